"""Divides the budget of a prompt among its candidates, and accounts for each of them.

Standing facts come first, then all facts if they are few. The rest is shared by weighted fair
queueing among the whole search, replies, wishes, facts, and the previous conversation. Shares
are counted in tokens, so long replies take no room from facts, and an unused share goes to the
other queues. A candidate is read when it reaches the head of its queue and its text may fit.

Invariants: ``chosen`` is a pure function. Every candidate is in exactly one of ``facts``,
``quoted`` and ``left_out``. No replaced fact is chosen without a replacement that exists.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from itertools import chain, zip_longest
from typing import Final, NamedTuple

from crdtmem.api.facts.fact import Fact, began_us, one_line
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.kinds import ALWAYS, stored_kind
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.prompt import (
    BUDGET,
    PRESENT,
    REPEATED,
    REPLACED,
    Assembled,
    Holders,
    LeftOut,
    assembled_from,
    hiding_ending,
    left_out_of,
    line_of,
    shortened,
)
from crdtmem.api.facts.prompts.candidates import PROFILE, VITAL, Candidates, cues_in
from crdtmem.api.facts.prompts.dialogue import is_learned_from
from crdtmem.api.facts.prompts.phrases import has_cue, topic_words
from crdtmem.api.facts.repetitions import same_groups
from crdtmem.api.facts.shared_fact import once_per_fact, own_copy
from crdtmem.api.facts.tokens import about_tokens, tokens_of
from crdtmem.crdt.fact_ids import CITATION_PREFIX
from crdtmem.crdt.turns import ASSISTANT_TURN, SPEAKERS, USER_TURN
from crdtmem.crdt.verdicts import SAME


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
_SHORTEST_CUT_TOKENS: Final = 30
_CUT_MARK_TOKENS: Final = 4
_ORIGIN_TOKENS: Final = 3
"""The tokens that a turn saves by standing in the line of its fact."""
_SHORTEST_NOTES: Final = len("-  (YYYY-MM-DD)\n")


def exceed_half(texts: Iterable[str], budget_tokens: int) -> bool:
    """Return whether the lines of some texts exceed half of a budget, whatever their notes say."""
    characters = sum([len(text) + _SHORTEST_NOTES for text in texts])
    return 2 * tokens_of(characters - 1) > budget_tokens


def _fit_into_half(facts: Iterable[Fact], budget_tokens: int) -> bool:
    """Return whether the lines of the facts that hold, equal ones once, take half of a budget."""
    holding, seen = dict[Hashable, Fact](), set[str]()
    for fact in facts:
        if not fact.replaced_by and seen.isdisjoint(_equals(fact)):
            holding[_wording(fact), fact.trust] = fact
        seen.add(fact.id)
    if exceed_half([one_line(str(one)) for one in holding.values()], budget_tokens):
        return False
    lines = [f"- {line_of(one)}" for one in holding.values()]
    return 2 * about_tokens("\n".join(lines)) <= budget_tokens


def chosen(found: Candidates, budget_tokens: int) -> Assembled:
    """Return the prompt for some candidates. A best hit that finds no room is cut."""
    selection = _filled(found, budget_tokens)
    best = selection.best_hit()
    if best is not None and best.kind != ALWAYS and selection.lacks_room_for(best):
        selection = _filled(found, budget_tokens, too_long=best)
    return selection.prompt()


def _filled(found: Candidates, budget_tokens: int, too_long: Fact | None = None) -> _Selection:
    """Return a selection in which the hit ``too_long`` is cut to the share of all hits."""
    selection = _Selection(found, budget_tokens)
    standing = selection.standing

    # So many marks that they exceed half of the budget are partly wrong, and get less room.
    room = budget_tokens if _fit_into_half(standing, budget_tokens) else budget_tokens * 2 // 5
    selection.take(
        [one for one in standing if one.trust > standing[-1].trust], 3 * budget_tokens // 4
    )
    selection.take(standing, room)
    if _fit_into_half(few := selection.read(found.few), budget_tokens):
        selection.take(selection.read(filter({*found.few}.__contains__, found.hits)))
        selection.take(filter(selection.holds, few))
    selection.take(sorted(selection.read(found.trusted), key=lambda one: -one.trust))
    guessed = filter(selection.holds, _seemingly_standing(selection.read(found.unmarked), found))
    selection.take(guessed, max(budget_tokens // 4, selection.tokens + budget_tokens // 12))
    asked = found.dialogue.questions[0].text if found.dialogue.questions else ""
    shares = shares_for(asked)
    queues = [
        (_weight_of_previous(found, asked), _in_order_of_recap(selection.read(found.previous))),
        (shares.hits, found.hits),
        (shares.replies, found.replies if shares.replies else []),
        (shares.wishes, found.wishes + found.facts),
        (shares.facts, found.facts),
    ]
    if too_long is not None:
        selection.cut(too_long, shares.hits / sum([weight for weight, ids in queues if ids]))
    selection.share(queues)
    selection.take(standing)
    return selection


def _weight_of_previous(found: Candidates, asked: str) -> int:
    return _OF_PREVIOUS_WITH_TOPIC if found.previous and topic_words(asked) > 2 else _OF_PREVIOUS


@once_per_fact
def _cues(fact: Fact) -> int:
    return cues_in(str(fact))


@once_per_fact
def _urgency(fact: Fact) -> tuple[int, bool, bool, int, tuple[int, int]]:
    """Return the key that sorts standing facts: by trust, then by cues, then the oldest first."""
    cues = _cues(fact)
    return -fact.trust, not cues & VITAL, not cues & (VITAL | PROFILE), began_us(fact), fact.order


def _seemingly_standing(facts: Sequence[Fact], found: Candidates) -> list[Fact]:
    """Return the facts whose words suggest a missing mark, unless they were unmarked on purpose."""
    cued = [one for one in facts if _cues(one) & standing_cues(found)]
    return sorted([one for one in cued if stored_kind(one.metadata) != ""], key=_urgency)


def standing_cues(found: Candidates) -> int:
    """Return the cues that suggest a missing mark: fewer, if the user has marked facts."""
    return VITAL if found.marked else VITAL | PROFILE


def shares_for(message: str) -> Shares:
    """Return the weights for a question about the past, a request, or any other message."""
    if has_cue(message, "past"):
        return _FOR_RECALL
    if has_cue(message, "requests"):
        return _FOR_OTHERS if has_cue(message, "recalls") else _FOR_REQUEST
    return _FOR_RECALL if has_cue(message, "recalls") else _FOR_OTHERS


def _in_order_of_recap(conversation: Sequence[Fact]) -> list[str]:
    """Return facts and the user's turns alternately, from the end; the opening turn comes early."""
    newest = sorted(conversation, key=lambda one: (began_us(one), one.order), reverse=True)
    facts = [one.id for one in newest if one.source not in SPEAKERS]
    turns = [one.id for one in newest if one.source == USER_TURN]
    replies = [one.id for one in newest if one.source == ASSISTANT_TURN]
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

    def __init__(self, found: Candidates, budget_tokens: int) -> None:
        self._found = found
        self._budget = budget_tokens
        self._ranks = {name: at for at, name in enumerate(found.ids())}
        self._read: dict[str, Fact | None] = {}
        self._holders = Holders(self._fact)
        self._marked = {*found.marked}
        self._taken: list[str] = []
        self._said: dict[str, Fact] = {}
        """The facts that the text says, also by an equal one."""
        self._texts: dict[Hashable, Fact] = {}
        self._cited: set[str] = set()
        self._sizes: dict[str, int] = {}
        self._uncut: dict[str, Fact] = {}
        self.tokens = 0
        marked = [one for one in self.read(found.marked) if one.kind == ALWAYS]
        self.standing = sorted(filter(self.holds, marked), key=_urgency)
        """The marked facts that hold, the most urgent first."""

    def _fact(self, name: str) -> Fact | None:
        if name not in self._read:
            self._read[name] = self._found.find(name) if name in self._ranks else None
        return self._read[name]

    def read(self, ids: Iterable[str]) -> list[Fact]:
        """Return the facts of some candidates, without those that are gone."""
        return [fact for fact in map(self._fact, ids) if fact is not None]

    def _equal_to(self, fact: Fact) -> list[str]:
        """Return the ids that ``same`` connects with a fact by way of candidates."""
        linked, reached = {fact.id: fact}, [fact]
        for one in reached:
            new = self.read([name for name in _equals(one) if name not in linked])
            linked |= {other.id: other for other in new}
            reached += new
        groups = same_groups(reached)
        return [name for name in self._said if groups.get(name) == groups[fact.id]]

    def holds(self, fact: Fact) -> bool:
        """Return whether nothing replaces a fact."""
        return not fact.verdicts or (not fact.replaced_by and self._holders.of(fact).id == fact.id)

    def best_hit(self) -> Fact | None:
        """Return the first hit that the conversation lacks."""
        hits = map(self._fact, self._found.hits)
        return next((one for one in hits if one is not None and not self._is_present(one)), None)

    def lacks_room_for(self, fact: Fact) -> bool:
        """Return whether only the lines of other facts keep a fact out."""
        is_lacking = bool(self._taken) and fact.id not in self._taken
        return is_lacking and self._left_out(fact).reason == BUDGET

    def take(self, facts: Iterable[Fact], up_to: int | None = None) -> None:
        """Take each fact with which the selection stays within the budget, and within ``up_to``."""
        limit = self._budget if up_to is None else min(up_to, self._budget)
        for fact in facts:
            group = self._group(self._read[fact.id] or fact)
            if (tokens := self.tokens + sum(map(self._size, group))) <= limit:
                self.tokens = tokens
                for one in group:
                    self._add(one)

    def cut(self, fact: Fact, share: float) -> None:
        """Shorten a candidate so that its line takes a share of the remaining room."""
        notes = self._size(fact) - about_tokens(str(fact)) + _CUT_MARK_TOKENS
        tokens = int((self._budget - self.tokens) * share) - notes
        if _SHORTEST_CUT_TOKENS <= tokens < about_tokens(str(fact)):
            self._uncut[fact.id], self._read[fact.id] = fact, shortened(fact, tokens)
            del self._sizes[fact.id]

    def share(self, queues: Sequence[tuple[float, Sequence[str]]]) -> None:
        """Take facts from the queue that has used least of its share, until all are empty."""
        waiting = [_Queue(at, *queue) for at, queue in enumerate(queues)]
        waiting = [*filter(self._advance, waiting)]
        while waiting:
            queue, before = min(waiting, key=_Queue.turn), self.tokens
            self.take([queue.head])
            queue.used += self.tokens - before
            # A text that no longer fits must not hold up its queue.
            room = self._budget - self.tokens
            waiting = [
                one
                for one in waiting
                if (one is not queue and one.head_tokens <= room) or self._advance(one)
            ]

    def _advance(self, queue: _Queue) -> bool:
        """Make the next candidate that fits the head of a queue; return whether there is one."""
        room, texts, read = self._budget - self.tokens, self._found.texts, self._read
        # Most candidates fail by their bare texts, which spares reading them.
        longest = 4 * (room + _ORIGIN_TOKENS) - _SHORTEST_NOTES
        while queue.ids:
            name = queue.ids.popleft()
            if name in self._said or (name not in read and len(texts.get(name, "")) > longest):
                continue
            if (fact := self._fact(name)) is not None and (size := self._size(fact)) <= room:
                queue.head, queue.head_tokens = fact, size
                return True
        return False

    def _size(self, fact: Fact) -> int:
        if (size := self._sizes.get(fact.id)) is None:
            size = self._sizes[fact.id] = _line_tokens(fact)
        is_quoted = fact.id in self._cited and fact.source in SPEAKERS and not fact.verdicts
        return size - _ORIGIN_TOKENS * is_quoted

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
        holder = self._holders.of(fact)
        # A replaced fact that is the better hit answers a question about the past.
        names = [holder.id, *([fact.id] if self._ranks[fact.id] < self._ranks[holder.id] else [])]
        names += [name for name in holder.replaced_by if name not in changes_of(holder)]
        rivals = sorted(self.read(holder.rivals), key=lambda one: -one.trust)
        names += [one.id for one in rivals[:1] if one.trust >= holder.trust]
        return self.read([name for name in dict.fromkeys(names) if name not in self._said])

    def _add(self, fact: Fact) -> None:
        holder = self._holders.of(fact).id if fact.verdicts else fact.id
        # ``assembled`` quotes a replaced fact only if that precedes its replacement.
        at = self._taken.index(holder) if holder in self._taken else len(self._taken)
        self._taken.insert(at, fact.id)
        self._said[fact.id] = fact
        self._cited.update([one.removeprefix(CITATION_PREFIX) for one in fact.evidence])
        self._texts[_wording(self._uncut.get(fact.id, fact))] = fact

    def _is_present(self, fact: Fact) -> bool:
        dialogue = self._found.dialogue
        if fact.source in SPEAKERS and dialogue.has_text(str(fact)):
            return True
        return is_learned_from(
            fact, dialogue.newest if fact.id in self._marked else dialogue.present
        )

    def _needless(self, fact: Fact) -> LeftOut | None:
        """Return the reason for which a fact needs no room, if there is one."""
        if self._is_present(fact):
            return LeftOut(fact.id, str(fact), PRESENT)
        copy = self._texts.get(_wording(fact))
        if copy is not None and copy.trust >= fact.trust:
            return LeftOut(fact.id, str(fact), REPEATED, copy.id)
        if not fact.verdicts:
            return None
        if equals := _equals(fact):
            equals += self._equal_to(fact)
        for name in equals:
            if name in self._said and self._said[name].trust >= fact.trust:
                return LeftOut(fact.id, str(fact), SAME, name)
        holder = self._holders.of(fact)
        if name := hiding_ending(holder):
            return LeftOut(fact.id, str(fact), REPLACED, name)
        changes, gone = changes_of(holder), {one.fact_id for one in holder.verdicts if one.gone}
        for name in [name for name in holder.replaced_by if name not in gone]:
            if not (str(changes[name]) if name in changes else self._fact(name)):
                return LeftOut(fact.id, str(fact), REPLACED, name)
        return None

    def _left_out(self, fact: Fact) -> LeftOut:
        if fact.verdicts and (holder := self._holders.of(fact).id) != fact.id:
            return LeftOut(fact.id, str(fact), REPLACED, holder)
        return self._needless(fact) or LeftOut(fact.id, str(fact), BUDGET)

    def _others(self, offered: set[str]) -> list[LeftOut]:
        """Account for the candidates that were not offered; most of them have not been read."""
        others, texts = [name for name in self._ranks if name not in offered], self._found.texts
        unread = texts.keys() - self._read.keys()
        read = self.read([name for name in others if name not in unread])
        passed = left_out_of([(name, texts[name], BUDGET) for name in others if name in unread])
        return [*[self._left_out(self._uncut.get(one.id, one)) for one in read], *passed]

    def prompt(self) -> Assembled:
        """Return the text of the selection; if no line fits, the beginning of the best fact."""
        found, facts = self._found, self.read(self._taken)
        if not facts:
            best = self.standing[:1] or self.read(found.hits[:1])
            facts = [one for one in best if self.holds(one) and not self._needless(one)]
        notes = Recalled([], found.context, 0, "", found.degraded)
        prompt = assembled_from(facts, notes, self._budget)
        offered = {one.id for one in facts}
        left_out = [*prompt.left_out, *self._others(offered)]
        lacking = {one.id for one in left_out if one.reason == BUDGET}
        searched = [one for one in facts if one.kind == ALWAYS and one.id not in self._marked]
        unread = max(found.unread_marked - len(searched), 0)
        return replace(
            prompt,
            facts=self._own(prompt.facts),
            quoted=self._own(prompt.quoted),
            left_out=left_out,
            cut=prompt.cut or not offered.isdisjoint(self._uncut),
            skipped=len(lacking),
            standing_left_out=len([one for one in self.standing if one.id in lacking]) + unread,
        )

    def _own(self, facts: Iterable[Fact]) -> list[Fact]:
        return [own_copy(self._uncut.get(one.id, one), self._found.context) for one in facts]


class _Queue:
    """The candidates that wait for a share of the budget, and the tokens that it has used."""

    head: Fact

    def __init__(self, number: int, weight: float, ids: Sequence[str]) -> None:
        self._number, self._weight = number, weight
        self.ids = deque(ids)
        self.used = self.head_tokens = 0

    def turn(self) -> tuple[float, int]:
        """Return the key by which the next queue is chosen."""
        return (self.used + self.head_tokens / 2) / self._weight, self._number
