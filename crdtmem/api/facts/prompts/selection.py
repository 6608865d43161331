"""Divides the budget of a prompt among its candidates, and accounts for each of them.

Standing facts come first, then all facts if they are few. The rest is shared by weighted fair
queueing among the whole search, replies, wishes, facts, and the previous conversation. Shares
are counted in tokens, so long replies take no room from facts, and an unused share goes to the
other queues.

Invariants: ``chosen`` is a pure function. Every candidate is in exactly one of ``facts``,
``quoted`` and ``left_out``. No replaced fact is chosen without a replacement that exists.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import chain, zip_longest
from typing import Final, NamedTuple

from crdtmem.api.facts.fact import Fact, began_us, one_line
from crdtmem.api.facts.hits import MILLION, Recalled, Recollection
from crdtmem.api.facts.kinds import ALWAYS, WISH, stored_kind
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.prompt import (
    BUDGET,
    PRESENT,
    REPEATED,
    REPLACED,
    Assembled,
    LeftOut,
    assembled,
    hiding_ending,
    holders_among,
    line_of,
    shortened,
)
from crdtmem.api.facts.prompts.dialogue import Dialogue, Question, is_learned_from
from crdtmem.api.facts.prompts.phrases import has_cue, topic_words
from crdtmem.api.facts.repetitions import same_groups
from crdtmem.api.facts.search_query import RecallHit
from crdtmem.api.facts.shared_fact import once_per_fact
from crdtmem.api.facts.tokens import about_tokens, tokens_of
from crdtmem.crdt.fact_ids import CITATION_PREFIX
from crdtmem.crdt.turns import ASSISTANT_TURN, SPEAKERS, USER_TURN
from crdtmem.crdt.verdicts import SAME
from crdtmem.crdt.version_vector import Context


class Shares(NamedTuple):
    """The weights by which the queues divide their tokens."""

    hits: float
    replies: float
    wishes: float
    facts: float


_FOR_RECALL: Final = Shares(6, 3, 0.3, 0.7)
_FOR_REQUEST: Final = Shares(2, 0, 6.5, 1.5)
_FOR_OTHERS: Final = Shares(5, 1.5, 2.5, 1)
_OF_PREVIOUS: Final = 20
_OF_PREVIOUS_WITH_TOPIC: Final = 3
"""The weight for "When was the last time I hiked in Norway?", which a search answers better."""
_OF_GUESS: Final = 0.5
"""The weight of a fact that only reads like a wish, beside a marked wish."""
_RANK_OFFSET: Final = 2
_SHORTEST_CUT_TOKENS: Final = 30
_CUT_MARK_TOKENS: Final = 4
_ORIGIN_TOKENS: Final = 3
"""The tokens that a turn saves by standing in the line of its fact."""


class Search(NamedTuple):
    """A question and the facts of its hits, with the fields of ``Recalled`` that a prompt needs."""

    question: Question
    facts: list[Fact]
    context: Context | None
    degraded: str
    trusted: tuple[str, ...]
    scored: Sequence[RecallHit] = ()

    def by_likeness(self) -> list[Fact]:
        """Return the facts by their own words and meaning, without those of their neighbours."""
        likeness = {
            hit.id: hit.parts.get("lexical", 0) / MILLION + hit.parts.get("semantic", 0) / MILLION
            for hit in self.scored
        }
        return sorted(self.facts, key=lambda one: -likeness[one.id])


@dataclass(slots=True)
class Candidates:
    """All memories that were read for a prompt."""

    marked: list[Fact] = field(default_factory=list)
    """The facts of the kind ``always``, without ``unread_marked`` further ones."""
    unread_marked: int = 0
    few: list[Fact] = field(default_factory=list)
    """All facts, if ``has_all_facts``: they fit into half of the budget."""
    has_all_facts: bool = False
    hits: list[Search] = field(default_factory=list)
    """The searches among both facts and turns."""
    replies: list[Search] = field(default_factory=list)
    """The search in which the assistant's turns count as much as the user's."""
    facts: list[Search] = field(default_factory=list)
    wishes: list[Search] = field(default_factory=list)
    unmarked: list[Search] = field(default_factory=list)
    """The search for standing facts that lack the mark."""
    previous: list[Search] = field(default_factory=list)
    """The end of the previous conversation."""
    outdated: list[Search] = field(default_factory=list)
    """Turns that the other searches have found without the change that outdates them."""

    @property
    def searches(self) -> list[Search]:
        """All searches, first those whose filter excludes no replacement."""
        filtered = *self.facts, *self.wishes, *self.unmarked, *self.previous, *self.outdated
        return [*self.hits, *self.replies, *filtered]


def fit_into_half(facts: Iterable[Fact], budget_tokens: int) -> bool:
    """Return whether the lines of the facts that hold, equal ones once, take half of a budget."""
    holding, seen = dict[Hashable, Fact](), set[str]()
    for fact in facts:
        if not fact.replaced_by and seen.isdisjoint(_equals(fact)):
            holding[_wording(fact), fact.trust] = fact
        seen.add(fact.id)
    shortest = "\n".join([f"- {one_line(str(one))} (YYYY-MM-DD)" for one in holding.values()])
    if 2 * tokens_of(len(shortest)) > budget_tokens:
        return False
    lines = [f"- {line_of(one)}" for one in holding.values()]
    return 2 * about_tokens("\n".join(lines)) <= budget_tokens


def chosen(dialogue: Dialogue, found: Candidates, budget_tokens: int) -> Assembled:
    """Return the prompt for a dialogue. A best hit that finds no room is cut."""
    hits = _fused([(one.question.weight, one.facts) for one in found.hits])
    prompt = _filled(dialogue, found, hits, budget_tokens)
    reasons = {one.id: one.reason for one in prompt.left_out}
    best = next((one for one in hits if reasons.get(one.id) != PRESENT), None)
    if best is None or reasons.get(best.id) != BUDGET or best.kind == ALWAYS:
        return prompt
    return _filled(dialogue, found, hits, budget_tokens, too_long=best)


def _filled(
    dialogue: Dialogue,
    found: Candidates,
    hits: list[Fact],
    budget_tokens: int,
    too_long: Fact | None = None,
) -> Assembled:
    """Return a prompt in which the hit ``too_long`` is cut to the share of all hits."""
    selection = _Selection(dialogue, found, budget_tokens)
    standing = sorted(filter(selection.holds, found.marked), key=_urgency)
    trusted = [name for one in (*found.hits, *found.facts) for name in one.trusted]

    # So many marks that they exceed half of the budget are partly wrong, and get less room.
    room = budget_tokens if fit_into_half(standing, budget_tokens) else budget_tokens * 2 // 5
    selection.take(
        [one for one in standing if one.trust > standing[-1].trust], 3 * budget_tokens // 4
    )
    selection.take(standing, room)
    few = {one.id for one in found.few}
    selection.take([one for one in hits if one.id in few])
    selection.take(filter(selection.holds, found.few))
    selection.take(sorted([selection.facts[name] for name in trusted], key=lambda one: -one.trust))
    guessed = filter(selection.holds, _seemingly_standing(found))
    selection.take(guessed, max(budget_tokens // 4, selection.tokens + budget_tokens // 12))
    queues = _queues(dialogue, found, hits, selection)
    if too_long is not None:
        weights = sum([weight for weight, queue in queues if queue])
        selection.cut(too_long, shares_for(dialogue.questions[0].text).hits / weights)
    selection.share(queues)
    selection.take(standing)

    prompt = selection.prompt([*standing, *hits][:1], found.searches)
    lacking = {one.id for one in prompt.left_out if one.reason == BUDGET}
    searched = {one.id for one in (*prompt.facts, *prompt.quoted) if one.kind == ALWAYS}
    unread = max(found.unread_marked - len(searched - {one.id for one in found.marked}), 0)
    missed = len([one for one in standing if one.id in lacking]) + unread
    return replace(prompt, skipped=len(lacking), standing_left_out=missed)


@once_per_fact
def _is_vital(fact: Fact) -> bool:
    return has_cue(str(fact), "vital")


@once_per_fact
def _is_profile(fact: Fact) -> bool:
    return has_cue(str(fact), "profile")


@once_per_fact
def _urgency(fact: Fact) -> tuple[int, bool, bool, int, tuple[int, int]]:
    """Return the key that sorts standing facts: by trust, then by cues, then the oldest first."""
    is_vital, is_profile = _is_vital(fact), _is_profile(fact)
    return -fact.trust, not is_vital, not (is_vital or is_profile), began_us(fact), fact.order


def _seemingly_standing(found: Candidates) -> list[Fact]:
    """Return the facts whose words suggest a missing mark, unless they were unmarked on purpose."""
    facts = [fact for one in found.unmarked for fact in one.facts]
    cued = [one for one in facts if _is_vital(one) or (not found.marked and _is_profile(one))]
    return sorted([one for one in cued if stored_kind(one.metadata) != ""], key=_urgency)


def _queues(
    dialogue: Dialogue, found: Candidates, hits: list[Fact], selection: _Selection
) -> list[tuple[float, list[Fact]]]:
    """Return the queues that share the budget, each with its weight."""
    asked = dialogue.questions[0].text if dialogue.questions else ""
    shares = shares_for(asked)
    alike = [(one.question.weight, one.by_likeness()) for one in found.facts]
    facts = _fused(alike)
    marked = [(one.question.weight, one.by_likeness()) for one in found.wishes]
    guessed = [(weight * _OF_GUESS, [*filter(_seems_wish, ranked)]) for weight, ranked in alike]
    wishes = _fused(marked + guessed)
    replies = [fact for one in found.replies for fact in one.facts]
    previous = _in_order_of_recap([fact for one in found.previous for fact in one.facts])
    return [
        (_OF_PREVIOUS_WITH_TOPIC if topic_words(asked) > 2 else _OF_PREVIOUS, previous),
        (shares.hits, hits),
        (shares.replies, [one for one in replies if one.source == ASSISTANT_TURN]),
        (shares.wishes, [*map(selection.holder_of, wishes + facts)]),
        (shares.facts, [*map(selection.holder_of, facts)]),
    ]


def shares_for(message: str) -> Shares:
    """Return the weights for a question about the past, a request, or any other message."""
    if has_cue(message, "past"):
        return _FOR_RECALL
    if has_cue(message, "requests"):
        return _FOR_OTHERS if has_cue(message, "recalls") else _FOR_REQUEST
    return _FOR_RECALL if has_cue(message, "recalls") else _FOR_OTHERS


@once_per_fact
def _seems_wish(fact: Fact) -> bool:
    return stored_kind(fact.metadata) not in (WISH, "") and has_cue(str(fact), "preference")


def _fused(rankings: Sequence[tuple[float, Sequence[Fact]]]) -> list[Fact]:
    """Merge the hits of several questions by weighted reciprocal ranks."""
    if len(rankings) == 1:
        return [*rankings[0][1]]
    scores, facts = defaultdict[str, float](float), dict[str, Fact]()
    for weight, ranked in rankings:
        for rank, fact in enumerate(ranked, _RANK_OFFSET):
            scores[fact.id] += weight / rank
            facts.setdefault(fact.id, fact)
    return sorted(facts.values(), key=lambda one: -scores[one.id])


def _in_order_of_recap(conversation: Sequence[Fact]) -> list[Fact]:
    """Return facts and the user's turns alternately, from the end; the opening turn comes early."""
    newest = sorted(conversation, key=lambda one: (began_us(one), one.order), reverse=True)
    facts = [one for one in newest if one.source not in SPEAKERS]
    turns = [one for one in newest if one.source == USER_TURN]
    replies = [one for one in newest if one.source == ASSISTANT_TURN]
    turns = [*turns[:2], *turns[-1:], *turns[2:4], *replies[:1], *turns[4:]]
    return [*filter(None, chain(*zip_longest(facts, turns))), *replies[1:]]


def _equals(fact: Fact) -> list[str]:
    return [one.fact_id for one in fact.verdicts if one.relation == SAME]


@once_per_fact
def _line_tokens(fact: Fact) -> int:
    return about_tokens(f"- {line_of(fact)}\n")


@once_per_fact
def _wording(fact: Fact) -> Hashable:
    """Return a key that copies share. A replaced or disputed fact says more than its text."""
    if fact.source in SPEAKERS:
        return fact.source, str(fact).casefold()
    if fact.replaced_by or fact.rivals or fact.contested:
        return fact.id
    return fact.user, str(fact), repr(fact.object), fact.invalid_at_us


class _Selection:
    """The candidates that have got room so far, in the order of their lines."""

    def __init__(self, dialogue: Dialogue, found: Candidates, budget_tokens: int) -> None:
        self._dialogue = dialogue
        self._budget = budget_tokens
        self.facts: dict[str, Fact] = {}
        searched = [fact for one in found.searches for fact in one.facts]
        for fact in (*searched, *found.marked, *found.few):
            self.facts.setdefault(fact.id, fact)
        self.facts |= {fact.id: fact for one in found.outdated for fact in one.facts}
        self._ranks = {name: at for at, name in enumerate(self.facts)}
        self._groups = same_groups([one for one in self.facts.values() if one.verdicts])
        self._holders = holders_among(self.facts)
        self._marked = {one.id for one in found.marked}
        self._taken: list[str] = []
        self._said: dict[str, Fact] = {}
        """The facts that the text says, also by an equal one."""
        self._texts: dict[Hashable, Fact] = {}
        self._cited: set[str] = set()
        self._sizes: dict[str, int] = {}
        self._uncut: dict[str, Fact] = {}
        self.tokens = 0

    def holder_of(self, fact: Fact) -> Fact:
        """Return the candidate that holds in place of a fact, or else that fact."""
        return self.facts[self._holders[fact.id]]

    def holds(self, fact: Fact) -> bool:
        """Return whether nothing replaces a fact."""
        return self._holders[fact.id] == fact.id and not fact.replaced_by

    def take(self, facts: Iterable[Fact], up_to: int | None = None) -> None:
        """Take each fact with which the selection stays within the budget, and within ``up_to``."""
        limit = self._budget if up_to is None else min(up_to, self._budget)
        for fact in facts:
            group = self._group(self.facts[fact.id])
            if (tokens := self.tokens + sum(map(self._size, group))) <= limit:
                self.tokens = tokens
                for one in group:
                    self._add(one)

    def cut(self, fact: Fact, share: float) -> None:
        """Shorten a candidate so that its line takes a share of the remaining room."""
        whole = self.facts[fact.id]
        notes = self._size(whole) - about_tokens(str(whole)) + _CUT_MARK_TOKENS
        tokens = int((self._budget - self.tokens) * share) - notes
        if _SHORTEST_CUT_TOKENS <= tokens < about_tokens(str(whole)):
            self._uncut[fact.id], self.facts[fact.id] = whole, shortened(whole, tokens)
            del self._sizes[fact.id]

    def share(self, queues: Sequence[tuple[float, Sequence[Fact]]]) -> None:
        """Take facts from the queue that has used least of its share, until all are empty."""
        waiting = {at: deque(facts) for at, (_, facts) in enumerate(queues) if facts}
        used = dict.fromkeys(waiting, 0)

        def turn_of(at: int) -> float:
            return (used[at] + self._size(waiting[at][0]) / 2) / queues[at][0]

        while waiting:
            at, before = min(waiting, key=turn_of), self.tokens
            self.take([waiting[at].popleft()])
            used[at] += self.tokens - before
            # A text that no longer fits must not hold up its queue.
            for at, queue in [*waiting.items()]:
                while queue and not self._has_room_for(queue[0]):
                    queue.popleft()
                if not queue:
                    del waiting[at]

    def _has_room_for(self, fact: Fact) -> bool:
        # Most candidates fail by their bare texts, which spares wording their lines.
        room = self._budget - self.tokens
        may_fit = fact.id in self._sizes or tokens_of(len(str(self.facts[fact.id]))) < room
        return may_fit and self._size(self.facts[fact.id]) <= room

    def _size(self, fact: Fact) -> int:
        if fact.id not in self._sizes:
            self._sizes[fact.id] = _line_tokens(self.facts[fact.id])
        is_quoted = fact.source in SPEAKERS and not fact.verdicts and fact.id in self._cited
        return self._sizes[fact.id] - _ORIGIN_TOKENS * is_quoted

    def _group(self, fact: Fact) -> list[Fact]:
        """Return a fact with its replacements and rivals, as far as the selection lacks them."""
        if fact.id in self._said:
            return []
        if reason := self._needless(fact):
            if reason.reason == SAME:
                self._said[fact.id] = fact
            return []
        if not fact.verdicts:
            return [fact]
        holder = self.holder_of(fact)
        # A replaced fact that is the better hit answers a question about the past.
        names = [holder.id, *([fact.id] if self._ranks[fact.id] < self._ranks[holder.id] else [])]
        names += [name for name in holder.replaced_by if name not in changes_of(holder)]
        rivals = [self.facts[name] for name in holder.rivals if name in self.facts]
        names += [
            one.id
            for one in sorted(rivals, key=lambda one: -one.trust)[:1]
            if one.trust >= holder.trust
        ]
        lacking = [name for name in dict.fromkeys(names) if name not in self._said]
        return [self.facts[name] for name in lacking if name in self.facts]

    def _add(self, fact: Fact) -> None:
        holder = self._holders[fact.id]
        # ``assembled`` quotes a replaced fact only if that precedes its replacement.
        at = self._taken.index(holder) if holder in self._taken else len(self._taken)
        self._taken.insert(at, fact.id)
        self._said[fact.id] = fact
        self._cited.update([one.removeprefix(CITATION_PREFIX) for one in fact.evidence])
        self._texts[_wording(self._uncut.get(fact.id, fact))] = fact

    def _needless(self, fact: Fact) -> LeftOut | None:
        """Return the reason for which a fact needs no room, if there is one."""
        dialogue = self._dialogue
        present = dialogue.newest if fact.id in self._marked else dialogue.present
        if dialogue.has_text_of(fact) or is_learned_from(fact, present):
            return LeftOut(fact.id, str(fact), PRESENT)
        copy = self._texts.get(_wording(fact))
        if copy is not None and copy.trust >= fact.trust:
            return LeftOut(fact.id, str(fact), REPEATED, copy.id)
        if not fact.verdicts:
            return None
        if equals := _equals(fact):
            group = self._groups.get(fact.id, fact.id)
            equals += [name for name in self._said if self._groups.get(name) == group]
        for name in equals:
            if name in self._said and self._said[name].trust >= fact.trust:
                return LeftOut(fact.id, str(fact), SAME, name)
        holder = self.holder_of(fact)
        if name := hiding_ending(holder):
            return LeftOut(fact.id, str(fact), REPLACED, name)
        changes, gone = changes_of(holder), {one.fact_id for one in holder.verdicts if one.gone}
        for name in [name for name in holder.replaced_by if name not in gone]:
            if not (str(changes[name]) if name in changes else name in self.facts):
                return LeftOut(fact.id, str(fact), REPLACED, name)
        return None

    def _left_out(self, fact: Fact) -> LeftOut:
        if (holder := self._holders[fact.id]) != fact.id:
            return LeftOut(fact.id, str(fact), REPLACED, holder)
        return self._needless(fact) or LeftOut(fact.id, str(fact), BUDGET)

    def prompt(self, best: Sequence[Fact], searches: Sequence[Search]) -> Assembled:
        """Return the text of the selection; if no line fits, the beginning of the ``best`` fact."""
        facts = [self.facts[name] for name in self._taken]
        facts = facts or [one for one in best if self.holds(one) and not self._needless(one)]
        contexts = [one.context for one in searches if one.context is not None]
        recalled = Recalled(
            [Recollection(one, 0, {}, one.dot) for one in facts],
            reduce(Context.merge, contexts) if len(contexts) == len(searches) > 0 else None,
            behind=0,
            model="",
            degraded=next((one.degraded for one in searches if one.degraded), ""),
        )
        prompt, offered = assembled(recalled, self._budget), {one.id for one in facts}
        whole = self.facts | self._uncut
        others = [self._left_out(one) for one in whole.values() if one.id not in offered]
        return replace(
            prompt,
            facts=[whole[one.id] for one in prompt.facts],
            quoted=[whole[one.id] for one in prompt.quoted],
            left_out=[*prompt.left_out, *others],
            cut=prompt.cut or not offered.isdisjoint(self._uncut),
        )
