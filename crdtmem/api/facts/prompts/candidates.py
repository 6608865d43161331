"""Defines the candidates of a prompt: ranked ids, whose facts are read only if they may fit."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple, Protocol

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.nearest import BY_LIKENESS
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.prompts.dialogue import Dialogue
from crdtmem.api.facts.prompts.phrases import has_cues
from crdtmem.api.facts.search_query import HITS_AT_MOST
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context

Ranking = tuple[float, Sequence[str]]
"""The weight of a question, and the ids of its hits, the best first."""

STANDING_WORDS: Final = (
    "allergic allergy intolerant coeliac diabetes epilepsy asthma pregnant wheelchair blind deaf "
    "dyslexia medication disease vegan vegetarian halal kosher name called addressed pronouns "
    "answers replies responses always never must cannot lives works units"
)
"""The question for facts that always matter, but lack the mark."""

BY_MEANING: Final = {**BY_LIKENESS, "semantic": 2_000}
"""The weights for facts: a request seldom has the words of the preference that applies to it."""

RECENT_TURNS: Final = 40
"""The most turns of the user among which the previous conversation is looked for."""
RECAP_RECORDS: Final = 4 * RECENT_TURNS
"""The most turns and facts of the previous conversation."""

VITAL, PROFILE, PREFERENCE = 1, 2, 4
"""The flags of ``cues_in``."""

_TOKENS_PER_HIT: Final = 20
_FEWEST_HITS: Final = 10
_OF_GUESS: Final = 0.5
"""The weight of a fact that only reads like a wish, beside a marked wish."""
_RANK_OFFSET: Final = 2


@dataclass(slots=True)
class Candidates:
    """The ids of all memories that a prompt may have, each list in the order of its choice."""

    dialogue: Dialogue
    hits: list[str] = field(default_factory=list)
    """The best of both facts and turns."""
    replies: list[str] = field(default_factory=list)
    """The assistant's turns that are among the best if they count as much as the user's."""
    facts: list[str] = field(default_factory=list)
    wishes: list[str] = field(default_factory=list)
    trusted: list[str] = field(default_factory=list)
    """The answers that keep their place against hits of lower trust."""
    unmarked: list[str] = field(default_factory=list)
    """The facts that are near ``STANDING_WORDS``."""
    previous: list[str] = field(default_factory=list)
    """The end of the previous conversation, in any order."""
    marked: list[str] = field(default_factory=list)
    """The facts of the kind ``always``, without ``unread_marked`` further ones."""
    unread_marked: int = 0
    few: list[str] = field(default_factory=list)
    """All facts, newest first, unless they are sure to exceed half of the budget."""
    texts: Mapping[str, str] = field(default_factory=dict)
    """The texts of some candidates, by which these are passed over without being read."""
    find: Callable[[str], Fact | None] = lambda _: None
    """Returns a candidate with its verdicts, or ``None`` if it is gone."""
    context: Context | None = None
    degraded: str = ""

    def ids(self) -> dict[str, None]:
        """Return the ids of all candidates, the best hit first."""
        searched = self.hits, self.replies, self.facts, self.wishes, self.trusted, self.unmarked
        return dict.fromkeys(chain(*searched, self.previous, self.marked, self.few))


class Nearest(NamedTuple):
    """The facts that are most like a text, with those that replace or contradict them."""

    facts: list[Fact]
    is_full: bool
    """Whether the search has found as many facts as it asked for."""
    is_by_meaning: bool
    """Whether all facts were compared; a search by words omits those that share no word."""
    marked: list[Fact] | None = None
    """The facts of the kind ``always``, or ``None`` if they have not been listed."""


class LocalPrompts(Protocol):
    """The reads for a prompt, of an agent or of an extractor, in the process of the index."""

    async def choose(
        self, space: SpaceName, wanted: PromptRequest, select: Callable[[Candidates], Assembled]
    ) -> Assembled | None:
        """Call ``select`` with the candidates; ``None`` if no single index has the user's facts."""

    async def nearest(
        self, space: SpaceName, scopes: Mapping[str, str], text: str, count: int
    ) -> Nearest | None:
        """Return ``SharedFact`` objects, without turns; ``None`` as ``choose`` does."""

    def existing(self, space: SpaceName, scopes: Mapping[str, str], ids: Iterable[str]) -> set[str]:
        """Return those of some ids that name a live fact of one user."""


def hits_for(budget_tokens: int, weight: float, dialogue: Dialogue) -> int:
    """Return the number of candidates that a question of some weight gets."""
    hits = max(int(budget_tokens * weight) // _TOKENS_PER_HIT, _FEWEST_HITS)
    # The facts of present turns stay candidates, since they may replace a hit.
    return min(hits + len(dialogue.present) // 2, HITS_AT_MOST)


def cues_in(text: str) -> int:
    """Return the flags that the words of a fact suggest."""
    is_vital, is_profile, is_preference = has_cues(text, "vital", "profile", "preference")
    return VITAL * is_vital | PROFILE * is_profile | PREFERENCE * is_preference


def is_crowded(copies: Counter[str], hits: int, count: int) -> bool:
    """Return whether a search for ``count`` hits is full, and mostly of repeated turns' texts."""
    return hits >= count and 2 * (copies.total() - len(copies)) > count


def fused(rankings: Sequence[Ranking]) -> list[str]:
    """Merge the hits of several questions by weighted reciprocal ranks."""
    if len(rankings) == 1:
        return [*rankings[0][1]]
    scores = defaultdict[str, float](float)
    for weight, ranked in rankings:
        for rank, name in enumerate(ranked, _RANK_OFFSET):
            scores[name] -= weight / rank
    return sorted(scores, key=scores.__getitem__)


def fused_wishes(marked: Sequence[Ranking], guessed: Sequence[Ranking]) -> list[str]:
    """Merge the marked wishes with the facts that only read like wishes."""
    return fused([*marked, *[(weight * _OF_GUESS, ranked) for weight, ranked in guessed]])
