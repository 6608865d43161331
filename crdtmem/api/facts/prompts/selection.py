"""Divides the budget of a prompt among its candidates, and accounts for each of them.

Standing facts come first, then all facts if they are few. The rest goes to the lists of
``relevance``, in the order of ``_fill_searched``: facts that match, relevant turns, and other
facts. A turn that is on no list stays out even if there is room. A candidate is read only if its
text may fit.

Invariants: ``chosen`` is a pure function. Every candidate is in exactly one of ``facts``,
``quoted`` and ``left_out``. No replaced fact is chosen without a replacement that exists. A text
that lacks a standing fact says so, unless the whole budget is too small for that note.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, zip_longest
from typing import Final

from crdtmem.api.facts.fact import Fact, by_beginning, has_ended, one_line
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.kinds import stored_kind
from crdtmem.api.facts.lines import BRIEF, FULL
from crdtmem.api.facts.linked import learned_ids
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.phrases import has_cue, topic_words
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
    leaving_out,
    left_out_of,
    shortened,
    trusted_equals,
)
from crdtmem.api.facts.prompts.candidates import PROFILE, VITAL, Candidates, cues_in
from crdtmem.api.facts.prompts.dialogue import is_learned_from
from crdtmem.api.facts.prompts.relevance import Searched
from crdtmem.api.facts.repetitions import same_groups
from crdtmem.api.facts.sections import (
    LABEL_TOKENS,
    LEAST_BUDGET_TOKENS,
    NOTE_TOKENS,
    PLAIN_NOTE_TOKENS,
    Form,
)
from crdtmem.api.facts.shared_fact import once_per_fact, own_copy
from crdtmem.api.facts.tokens import about_tokens, quarters_in, tokens_of
from crdtmem.crdt.datatypes.fact import ALWAYS
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, LEARNED, SPEAKERS, USER_TURN
from crdtmem.crdt.facts.verdicts import SAME

_OF_PREVIOUS: Final = 2 / 3
_OF_PREVIOUS_WITH_TOPIC: Final = 1 / 4
"""The share for "When was the last time I hiked in Norway?", which a search answers better."""
_BEST_HITS, _BEST_FACTS = 3, 6
"""So many hits, and so many facts or wishes, go before the turns."""
_OF_BEST_HITS, _OF_ENTRIES, _OF_FEW_TURNS, _OF_ANSWERS = 0.6, 0.5, 0.25, 0.85
_NEWEST_MARKS: Final = 3
"""So many of the latest marks count like those with a vital cue, which a new medicine may lack."""
_SHORTEST_TURN_TOKENS: Final = 12
_SHORTEST_CUT_TOKENS: Final = 30
_CUT_MARK_TOKENS: Final = 4
_SHORTEST_NOTES: Final = len("-  (YYYY-MM-DD)\n")


def exceed_half(texts: Iterable[str], budget_tokens: int) -> bool:
    """Return whether the lines of some texts exceed half of a budget, whatever their notes say."""
    characters = sum([len(text) + _SHORTEST_NOTES for text in texts])
    return 2 * tokens_of(characters - 1) > budget_tokens


def _fit_into_half(facts: Iterable[Fact], budget_tokens: int) -> bool:
    """Return whether the lines of the facts that hold, equal ones once, take half of a budget."""
    holding, seen = dict[Hashable, Fact](), set[str]()
    for fact in facts:
        if not fact.replaced_by and seen.isdisjoint(fact._related(SAME)):
            holding[_wording(fact), fact.trust] = fact
        seen.add(fact.id)
    if exceed_half([one_line(str(one)) for one in holding.values()], budget_tokens):
        return False
    lines = [*map(BRIEF.whole, holding.values())]
    return 2 * about_tokens("\n".join(lines)) <= budget_tokens


def chosen(found: Candidates, budget_tokens: int) -> Assembled:
    """Return the prompt for some candidates. A best hit that finds no room is cut."""
    selection = _with_best_hit(found, budget_tokens, note_first=False)
    prompt = selection.prompt()
    if prompt.standing_left_out and not selection.has_room_for_note:
        return _with_best_hit(found, budget_tokens, note_first=True).prompt()
    return prompt


def _with_best_hit(found: Candidates, budget_tokens: int, *, note_first: bool) -> _Selection:
    selection = _filled(found, budget_tokens, note_first)
    best = selection.best_hit()
    if best is not None and best.kind != ALWAYS and selection.lacks_room_for(best):
        return _filled(found, budget_tokens, note_first, too_long=best)
    return selection


def _filled(
    found: Candidates, budget_tokens: int, note_first: bool, too_long: Fact | None = None
) -> _Selection:
    """Return a selection in which the hit ``too_long`` is cut to the share of the best hits.

    With ``note_first``, the note on lacking facts gets its room before any fact does.
    """
    selection = _Selection(found, budget_tokens)
    if note_first:
        selection.keep_room_for_note()
    standing = selection.standing

    # So many marks that they exceed half of the budget are partly wrong, and get less room.
    room = budget_tokens if _fit_into_half(standing, budget_tokens) else budget_tokens * 2 // 5
    selection.take(
        [one for one in standing if one.trust > standing[-1].trust], 3 * budget_tokens // 4
    )
    selection.take(standing, room)
    if _fit_into_half(few := selection.read(found.few), budget_tokens):
        selection.take(selection.read(filter({*found.few}.__contains__, found.searched.hits)))
        selection.take(filter(selection.holds, few))
    selection.take(sorted(selection.read(found.trusted), key=lambda one: -one.trust))
    guessed = filter(selection.holds, _seemingly_standing(selection.read(found.unmarked), found))
    selection.take(guessed, max(budget_tokens // 4, selection.tokens + budget_tokens // 12))
    if too_long is not None:
        selection.cut(too_long, _OF_BEST_HITS)
    if found.previous:
        has_topic = topic_words(found.dialogue.questions[0].text) > 2
        share = _OF_PREVIOUS_WITH_TOPIC if has_topic else _OF_PREVIOUS
        selection.fill(_in_order_of_recap(selection.read(found.previous)), share)
    if too_long is not None:
        selection.fill([too_long.id])
    _fill_searched(selection, found.searched)
    return selection


def _fill_searched(selection: _Selection, lists: Searched) -> None:
    """Fill the room that standing facts have left. Each share is of the room that then remains."""
    turns = [*lists.entries, *lists.turns, *lists.possible_answers, *lists.related_statements]
    best = selection.read(lists.hits[:_BEST_HITS])
    selection.fill([one.id for one in best if _is_relevant(one, turns)], _OF_BEST_HITS)
    if selection.has_sections:
        selection.keep_room_for_note()
    selection.fill(lists.matching)
    selection.fill(lists.entries, _OF_ENTRIES)
    selection.fill([*lists.facts[:_BEST_FACTS], *lists.hit_facts[:_BEST_HITS]])
    selection.fill(lists.turns, _OF_ANSWERS if lists.possible_answers else _OF_FEW_TURNS)
    selection.fill(lists.possible_answers, _OF_ANSWERS)
    selection.fill(lists.matching_statements, _OF_FEW_TURNS)
    selection.fill(lists.facts)
    selection.fill(lists.hit_facts)
    selection.take(selection.standing)
    selection.fill(turns)
    selection.fill(selection.unlearned(lists.statements))
    selection.note_lacking([*lists.matching, *lists.entries])


def _is_relevant(hit: Fact, turns: Sequence[str]) -> bool:
    return hit.source not in SPEAKERS or hit.id in turns


@once_per_fact
def _cues(fact: Fact) -> int:
    return cues_in(str(fact))


@once_per_fact
def _says_ended(fact: Fact) -> bool:
    return has_cue(str(fact), "ended")


def _by_urgency(facts: Iterable[Fact]) -> list[Fact]:
    """Sort standing facts by trust, then by cues, and otherwise from both ends of their history.

    The first statements of a user are a profile, and the latest are the present state, such as a
    new medicine. The ailments of past years lie between.
    """
    by_age = sorted(facts, key=by_beginning)

    def urgency(place: int) -> tuple[int, bool, int, int]:
        fact, newer = by_age[place], len(by_age) - 1 - place
        cues = _cues(fact)
        rank = 0 if cues & VITAL or newer < _NEWEST_MARKS else 1 if cues & PROFILE else 2
        return -fact.trust, _says_ended(fact), rank, min(2 * newer, 2 * place + 1)

    return [by_age[at] for at in sorted(range(len(by_age)), key=urgency)]


def _seemingly_standing(facts: Sequence[Fact], found: Candidates) -> list[Fact]:
    """Return the facts whose words suggest a missing mark, unless they were unmarked on purpose."""
    cued = [
        one for one in facts if _cues(one) & standing_cues(found) and LEARNED not in one.metadata
    ]
    return _by_urgency([one for one in cued if stored_kind(one.metadata) != ""])


def standing_cues(found: Candidates) -> int:
    """Return the cues that suggest a missing mark: fewer, if the user has marked facts."""
    return VITAL if found.marked else VITAL | PROFILE


def _in_order_of_recap(conversation: Sequence[Fact]) -> list[str]:
    """Return facts and the user's turns alternately, from the end; the opening turn comes early."""
    newest = sorted(conversation, key=by_beginning, reverse=True)
    facts = [one.id for one in newest if one.source not in SPEAKERS]
    turns = [one.id for one in newest if one.source == USER_TURN]
    replies = [one.id for one in newest if one.source == ASSISTANT_TURN]
    turns = [*turns[:2], *turns[-1:], *turns[2:4], *replies[:1], *turns[4:]]
    return [*filter(None, chain(*zip_longest(facts, turns))), *replies[1:]]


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
        self.has_sections = budget_tokens >= LEAST_BUDGET_TOKENS
        self._form = Form.SECTIONS if self.has_sections else Form.PLAIN
        self._line_of = (BRIEF if self.has_sections else FULL).whole
        self._budget = budget_tokens - (LABEL_TOKENS if self.has_sections else 0)
        """The tokens for lines."""
        self._ranks = {name: at for at, name in enumerate(found.ids())}
        self._read: dict[str, Fact | None] = {}
        self._holders = Holders(self._fact)
        self._marked = {*found.marked}
        self._taken: list[str] = []
        self._said: dict[str, Fact] = {}
        """The facts that the text says, also by an equal one."""
        self._texts: dict[Hashable, Fact] = {}
        self._sizes: dict[str, int] = {}
        self._uncut: dict[str, Fact] = {}
        self.has_room_for_note = False
        self.tokens = 0
        marked = [one for one in self.read(found.marked) if one.kind == ALWAYS]
        self.standing = _by_urgency(filter(self.holds, marked))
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
            new = self.read([name for name in one._related(SAME) if name not in linked])
            linked |= {other.id: other for other in new}
            reached += new
        groups = same_groups(reached)
        return [name for name in self._said if groups.get(name) == groups[fact.id]]

    def holds(self, fact: Fact) -> bool:
        """Return whether nothing replaces a fact, and its validity has not ended."""
        if has_ended(fact, self._found.now_us):
            return False
        return not fact.verdicts or (not fact.replaced_by and self._holders.of(fact).id == fact.id)

    def best_hit(self) -> Fact | None:
        """Return the first hit that the conversation lacks, if that is relevant."""
        lists = self._found.searched
        hits = map(self._fact, lists.hits)
        best = next((one for one in hits if one is not None and not self._is_present(one)), None)
        is_strong = best is not None and _is_relevant(best, [*lists.turns, *lists.possible_answers])
        return best if is_strong else None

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

    def fill(self, ids: Iterable[str], share: float = 1) -> None:
        """Take the candidates that fit into a share of the remaining room."""
        limit, texts = self.tokens + int((self._budget - self.tokens) * share), self._found.texts
        for name in ids:
            # Most candidates fail by their bare texts, which spares reading them.
            longest = 4 * (limit - self.tokens) - _SHORTEST_NOTES
            if name in self._said or (
                name not in self._read and len(texts.get(name, "")) > longest
            ):
                continue
            if (fact := self._fact(name)) is not None and not self._is_told_by_facts(fact):
                self.take((fact,), limit)

    def unlearned(self, ids: Iterable[str]) -> Iterator[str]:
        """Yield the turns that no extractor has read, while a short line would fit."""
        for name in ids:
            if self._budget - self.tokens < _SHORTEST_TURN_TOKENS:
                return
            if (turn := self._fact(name)) is not None and LEARNED not in turn.metadata:
                yield name

    def keep_room_for_note(self) -> None:
        """Set the tokens aside that the note on lacking facts takes, if they are left."""
        tokens = NOTE_TOKENS if self.has_sections else PLAIN_NOTE_TOKENS
        if not self.has_room_for_note and self.tokens + tokens <= self._budget:
            self.has_room_for_note = True
            self._budget -= tokens

    def note_lacking(self, ids: Sequence[str]) -> None:
        """Let the text say so if some facts did not fit."""
        lacking = filter(None, (self._fact(name) for name in ids if name not in self._said))
        has_room = self.has_sections and self.has_room_for_note
        if has_room and any(self._left_out(fact).reason == BUDGET for fact in lacking):
            self._form = Form.INCOMPLETE

    def _is_told_by_facts(self, turn: Fact) -> bool:
        """Return whether all facts of a turn have lines, and the turn is no longer than they."""
        learned = learned_ids(turn)
        if turn.verdicts or not (learned and all(map(self._said.__contains__, learned))):
            return False
        return len(str(turn)) <= sum([len(str(self._said[one])) for one in learned])

    def _size(self, fact: Fact) -> int:
        if (size := self._sizes.get(fact.id)) is None:
            size = self._sizes[fact.id] = tokens_of(quarters_in(self._line_of(fact)) + 1)
        return size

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
        if (fuller := self._fuller(fact)) is not None:
            return self._group(fuller)
        holder = self._holders.of(fact)
        # A replaced fact that is the better hit answers a question about the past.
        names = [holder.id, *([fact.id] if self._ranks[fact.id] < self._ranks[holder.id] else [])]
        names += [name for name in holder.replaced_by if name not in changes_of(holder)]
        rivals = sorted(self.read(holder.rivals), key=lambda one: -one.trust)
        names += [one.id for one in rivals[:1] if one.trust >= holder.trust]
        return self.read([name for name in dict.fromkeys(names) if name not in self._said])

    def _fuller(self, fact: Fact) -> Fact | None:
        """Return a longer fact that is the same: "has type 1 diabetes" for "has diabetes"."""
        if not self.holds(fact):
            return None
        equals = trusted_equals(fact, self._fact)
        longer = [one for one in equals if len(str(one)) > len(str(fact)) and self.holds(one)]
        usable = [one for one in longer if one.kind == fact.kind and not self._needless(one)]
        return max(usable, key=lambda one: len(str(one)), default=None)

    def _add(self, fact: Fact) -> None:
        holder = self._holders.of(fact).id if fact.verdicts else fact.id
        # ``assembled`` quotes a replaced fact only if that precedes its replacement.
        at = self._taken.index(holder) if holder in self._taken else len(self._taken)
        self._taken.insert(at, fact.id)
        self._said[fact.id] = fact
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
            return leaving_out(fact, PRESENT)
        copy = self._texts.get(_wording(fact))
        if copy is not None and copy.trust >= fact.trust:
            return leaving_out(fact, REPEATED, copy.id)
        if not fact.verdicts:
            return None
        if equals := [*fact._related(SAME)]:
            equals += self._equal_to(fact)
        for name in equals:
            if name in self._said and self._said[name].trust >= fact.trust:
                return leaving_out(fact, SAME, name)
        holder = self._holders.of(fact)
        if name := hiding_ending(holder):
            return leaving_out(fact, REPLACED, name)
        changes, gone = changes_of(holder), {one.fact_id for one in holder.verdicts if one.gone}
        for name in [name for name in holder.replaced_by if name not in gone]:
            if not (str(changes[name]) if name in changes else self._fact(name)):
                return leaving_out(fact, REPLACED, name)
        return None

    def _left_out(self, fact: Fact) -> LeftOut:
        if fact.verdicts and (holder := self._holders.of(fact).id) != fact.id:
            return leaving_out(fact, REPLACED, holder)
        return self._needless(fact) or leaving_out(fact, BUDGET)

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
            best = self.standing[:1] or [*filter(None, [self.best_hit()])]
            facts = [one for one in best if self.holds(one) and not self._needless(one)]
        notes = Recalled([], found.context, 0, "", found.degraded)
        worded = partial(assembled_from, facts, notes, self._budget, now_us=found.now_us)
        prompt = worded(form=self._form)
        offered = {one.id for one in facts}
        left_out = [*prompt.left_out, *self._others(offered)]
        lacking = {one.id for one in left_out if one.reason == BUDGET}
        searched = [one for one in facts if one.kind == ALWAYS and one.id not in self._marked]
        unread = max(found.unread_marked - len(searched), 0)
        standing_left_out = len([one for one in self.standing if one.id in lacking]) + unread
        if standing_left_out and self.has_room_for_note:
            form = Form.LACKS_STANDING if self.has_sections else Form.PLAIN_LACKS_STANDING
            prompt = worded(form=form)
        return replace(
            prompt,
            facts=self._own(prompt.facts),
            quoted=self._own(prompt.quoted),
            left_out=left_out,
            cut=prompt.cut or not offered.isdisjoint(self._uncut),
            skipped=len(lacking),
            standing_left_out=standing_left_out,
        )

    def _own(self, facts: Iterable[Fact]) -> list[Fact]:
        return [own_copy(self._uncut.get(one.id, one), self._found.context) for one in facts]
