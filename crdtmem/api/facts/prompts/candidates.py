"""Defines the candidates of a prompt: ranked ids, whose facts are read only if they may fit."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple, Protocol

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.nearest import BY_LIKENESS
from crdtmem.api.facts.phrases import has_cues
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.prompts.dialogue import Dialogue
from crdtmem.api.facts.prompts.relevance import Searched
from crdtmem.api.facts.search_query import HITS_AT_MOST
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context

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

VITAL, PROFILE, PREFERENCE, NUMBER = 1, 2, 4, 8
"""The flags of ``cues_in``."""

TOKENS_PER_HIT, TOKENS_PER_FACT, TOKENS_PER_STATEMENT = 36, 14, 50
"""The budget for which a search gets one candidate: among all texts, facts, and statements."""
TOKENS_PER_STANDING: Final = 20
"""The same for ``STANDING_WORDS``."""

_FEWEST_HITS: Final = 10
_DIGIT: Final = re.compile(r"\d")


@dataclass(slots=True)
class Candidates:
    """The ids of all memories that a prompt may have, each list in the order of its choice."""

    dialogue: Dialogue
    searched: Searched = field(default_factory=Searched)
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
    now_us: int = 0
    """The time by which the validity of a marked fact may have ended."""

    def ids(self) -> dict[str, None]:
        """Return the ids of all candidates, the best hit first."""
        found = self.searched
        searched = found.hits, found.facts, found.statements, self.trusted, self.unmarked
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
        self, space: SpaceName, scopes: Mapping[str, str], text: str, count: int, wanted: int
    ) -> Nearest | None:
        """Return ``SharedFact`` objects, without turns; ``None`` as ``choose`` does.

        Of ``count`` hits, the first are read until more than ``wanted`` facts hold.
        """

    def existing(self, space: SpaceName, scopes: Mapping[str, str], ids: Iterable[str]) -> set[str]:
        """Return those of some ids that name a live fact of one user."""


def hits_for(budget_tokens: int, weight: float, dialogue: Dialogue, tokens_per_hit: int) -> int:
    """Return the number of candidates that a question of some weight gets."""
    hits = max(int(budget_tokens * weight) // tokens_per_hit, _FEWEST_HITS)
    # The facts of present turns stay candidates, since they may replace a hit.
    return min(hits + len(dialogue.present) // 2, HITS_AT_MOST)


def cues_in(text: str) -> int:
    """Return the flags that the words of a fact suggest."""
    is_vital, is_profile, is_preference = has_cues(text, "vital", "profile", "preference")
    cued = VITAL * is_vital | PROFILE * is_profile | PREFERENCE * is_preference
    return cued | NUMBER * (_DIGIT.search(text) is not None)


def is_crowded(copies: Counter[str], hits: int, count: int) -> bool:
    """Return whether a search for ``count`` hits is full, and mostly of repeated turns' texts."""
    return hits >= count and 2 * (copies.total() - len(copies)) > count
