"""Builds the text for a prompt from the hits of recall, and accounts for every hit.

Each hit gets a line with its authors and date, is quoted in the line of another hit, or is listed
as left out, with the reason. Only the budget and stored verdicts leave a hit out; what recall has
guessed from words orders the lines and does no more.

- A fact that a verdict replaces is left out if its replacement is a hit too. If it is the better
  answer, the question asks for the past: then it is quoted behind its replacement.
- Of facts that a verdict calls the same, the most trusted stands for all.
- Facts that conflict by a verdict share a line, the most trusted first.
- The line of a contested fact quotes its other claims of the same trust, if there is room.
- A turn is quoted in the line of the fact that was learned from it.
- An outdated turn has a line of its own, which quotes the facts that hold now.

Hits are offered the budget one at a time, the best first, but trusted answers before hits of lower
trust (see ``trusted_answers``). A hit that does not fit is skipped, and shorter ones may follow;
only the first one is cut. The text never exceeds the budget, as the caller counts tokens.

Events of a stream may follow the facts, the oldest first. They get at most half of the budget, and
the older ones are left out, as are those that an undo event among them takes back.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap
from numbers import Real
from typing import Any, Final, cast

from crdtmem.api.facts.checks import check_count
from crdtmem.api.facts.fact import Fact, one_line
from crdtmem.api.facts.folding import turn_groups
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.lines import (
    BRIEF,
    FULL,
    MOST_QUOTED,
    QUOTED_LETTERS,
    Line,
    Wording,
    other_claims,
)
from crdtmem.api.facts.outdated_turns import BY_EVIDENCE, changes_of
from crdtmem.api.facts.quoting import quoted_name, quoted_text
from crdtmem.api.facts.repetitions import same_groups
from crdtmem.api.facts.sections import Form, place_of, text_of, with_note
from crdtmem.api.facts.tokens import about_tokens, quarters_in, tokens_of
from crdtmem.api.facts.trusted_answers import trusted_answers
from crdtmem.api.taken_back import without_undone
from crdtmem.common.thawed import thawed
from crdtmem.crdt.codec import plain
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.facts.verdicts import CONFLICTS, REPLACED_BY, SAME
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue

HITS_FOR_PROMPTS: Final = 50
"""The number of hits that a prompt considers by default."""

BUDGET: Final = "budget"
REPLACED: Final = "replaced"
FILTER: Final = "filter"
PRESENT: Final = "present"
REPEATED: Final = "repeated"

REASONS: Final = {
    BUDGET: "it does not fit into the budget",
    REPLACED: "a verdict says that another fact replaces it",
    SAME: "a verdict says that another fact is the same",
    FILTER: "it replaces or contradicts a hit, but the filter excludes it",
    PRESENT: "the conversation has it already",
    REPEATED: "an equal text has a line",
}
"""The reasons for which a prompt lacks a fact, with their descriptions for users."""

_ONE_STATEMENT_LETTERS: Final = 300
"""A longer text says more than the thing that was replaced, so it stays, marked as outdated."""


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A fact that recall has found and that a prompt lacks, with the reason."""

    id: str
    """The id of the fact."""
    text: str
    """What the fact says; empty if the filter excludes it."""
    reason: str
    """``"budget"``; by a verdict ``"replaced"`` or ``"same"``; or ``"filter"``.

    ``Facts.prompt`` adds ``"present"`` for what the conversation has, and ``"repeated"`` for a text
    that equals another.
    """
    other_id: str = ""
    """The hit that replaces or repeats it; for ``filter`` the hit that it replaces or disputes."""

    def as_value(self) -> dict[str, Any]:
        """Return the fields as a plain dict."""
        return {"id": self.id, "text": self.text, "reason": self.reason, "other_id": self.other_id}


def left_out_of(rows: Iterable[Sequence[str]]) -> list[LeftOut]:
    """Return a ``LeftOut`` for each row of its fields; a prompt has over a hundred."""
    made = [*starmap(thawed(LeftOut), rows)]
    for one in made:
        one.__class__ = LeftOut
    return made


def leaving_out(fact: Fact, reason: str, other_id: str = "") -> LeftOut:
    """Return the entry for a fact that a prompt lacks."""
    return LeftOut(fact.id, str(fact), reason, other_id)


def trusted_equals(fact: Fact, find: Callable[[str], Fact | None]) -> list[Fact]:
    """Return the facts that are the same as a fact by a verdict, and have at least its trust."""
    return [one for one in map(find, fact._related(SAME)) if one and one.trust >= fact.trust]


@dataclass(frozen=True, slots=True)
class Assembled:
    """The result of ``Facts.assemble``: a text for a prompt. ``str()`` of it is that text.

    Every hit of the question is in exactly one of ``facts``, ``quoted`` and ``left_out``.

    A replaced fact stays in the text, marked ``outdated``, if its replacement is filtered or gone,
    or if it has over 300 characters and so probably says several things. An assistant turn that
    seems to repeat a replaced number or name is marked too. A contested fact quotes up to three
    other claims of equal trust, as far as the budget and the filter allow. A text or author that
    could imitate the format of a line is written as a JSON string.
    """

    text: str
    """One line per fact and event, each with its authors and date; see also ``Facts.prompt``."""
    tokens: int
    """The size of the text, as ``count_tokens`` counts it."""
    facts: list[Fact]
    """The facts that have a line in the text, in their order."""
    context: Context | None
    """The context that the facts were recalled from: see ``Recalled.context``."""
    skipped: int = 0
    """The number of answers that did not fit into the budget."""
    cut: bool = False
    """Whether the best answer was shortened to fit."""
    events: list[Event] = field(default_factory=list)
    """The events in the text, the oldest first."""
    quoted: list[Fact] = field(default_factory=list)
    """The facts that stand in the line of another: as its rivals, turns, or what held before."""
    left_out: list[LeftOut] = field(default_factory=list)
    """The hits that the text lacks, and the facts that the filter kept from answering a hit."""
    degraded: str = ""
    """Why the text may lack answers: see ``Recalled.degraded``."""
    standing_left_out: int = 0
    """The number of facts of the kind ``always`` that the text of ``Facts.prompt`` lacks.

    The last line of the text then tells the model that some are missing.
    """

    def __str__(self) -> str:
        return self.text

    @property
    def _shown(self) -> list[Fact]:
        """The facts that the text has, in a line or quoted."""
        return self.facts + self.quoted

    def as_value(self) -> dict[str, Any]:
        """Return the text, its facts, events if there are any, and its context as a plain dict."""
        events = {"events": [event.as_value() for event in self.events]} if self.events else {}
        return {
            "text": self.text,
            "tokens": self.tokens,
            "facts": [fact.as_value() for fact in self.facts],
            "context": None if self.context is None else str(self.context),
            "skipped": self.skipped,
            "cut": self.cut,
            **events,
            "quoted": [fact.as_value() for fact in self.quoted],
            "left_out": [one.as_value() for one in self.left_out],
            "degraded": self.degraded,
            "standing_left_out": self.standing_left_out,
        }


def assembled(
    recalled: Recalled,
    budget_tokens: int,
    count: Callable[[str], int] = about_tokens,
    events: Sequence[Event] = (),
) -> Assembled:
    """Return the best answers that fit the budget, and the last events that fit half of it.

    Raises ``InvalidValue`` for a budget below 1, and if ``count`` returns no number.
    """
    budget_tokens = plain(budget_tokens)
    check_count("budget_tokens", budget_tokens, "pass a number")
    count = count if count is about_tokens else _checked(count)
    facts = [fact for hit in recalled.hits for fact in (hit.fact, *hit.turns)]
    return assembled_from(facts, recalled, budget_tokens, count, without_undone(events))


def assembled_from(
    facts: Sequence[Fact],
    recalled: Recalled,
    budget_tokens: int,
    count: Callable[[str], int] = about_tokens,
    events: Sequence[Event] = (),
    form: Form = Form.PLAIN,
    now_us: int = 0,
) -> Assembled:
    """Do as ``assembled`` for some facts in place of the hits, with checked arguments.

    A ``form`` with sections has no events. Its labels and its note come on top of the budget. A
    marked fact that has ended by ``now_us`` stands among the other facts.
    """
    recent = _recent_event_lines(events, budget_tokens // 2, count)
    # Each turn follows its fact, and so finds that line.
    groups = None if form.has_sections else turn_groups(facts).values()
    grouped = facts if groups is None else [facts[at] for one in groups for at in one]
    hits = {fact.id: fact for fact in grouped}
    holders = holders_among(hits)
    order = _in_order_of_lines(hits, holders)
    judged = [fact for fact in hits.values() if fact.verdicts]
    draft = _Draft(order, recent, budget_tokens, count, same_groups(judged), form, now_us)
    for name in _in_order_of_offers(order, holders, [*hits.values()], recalled.trusted):
        draft.offer(hits[name], holders[name])
    text = draft.text(lines := draft.lines())
    quoted = [hits[name] for name in order if name in draft.quoted]
    left_out = [
        draft.left_out.get(name) or leaving_out(fact, REPLACED, holders[name])
        for name, fact in hits.items()
        if not draft.has(name)
    ]
    return Assembled(
        text, about_tokens(text) if form else draft.tokens,
        [line.fact for line in lines], recalled.context,
        len([one for one in left_out if one.reason == BUDGET]), draft.is_cut,
        list(events[len(events) - len(recent) :]), quoted, [*left_out, *_filtered(recalled, hits)],
        recalled.degraded,
    )  # fmt: skip


def reworded(
    facts: Sequence[Fact], events: Sequence[Event], form: Form = Form.PLAIN, now_us: int = 0
) -> str:
    """Return the text of a prompt from its ``facts``, followed by its ``quoted``, and its events.

    No budget applies, so a line that was shortened to fit is whole.
    """
    hits = {fact.id: fact for fact in facts}
    recent = _recent_event_lines(events, 0, lambda _: 0)
    draft = _Draft([*hits], recent, 0, lambda _: 0, same_groups(facts), form, now_us)
    for name, holder in holders_among(hits).items():
        draft.offer(hits[name], holder)
    return draft.text(draft.lines())


def places_in(prompt: Assembled) -> dict[str, str]:
    """Return for the id of each hit some words on how a prompt has it, or on why it does not."""
    return {
        **{one.id: f"left out: {REASONS[one.reason]}" for one in prompt.left_out},
        **{fact.id: "quoted in another line" for fact in prompt.quoted},
        **{fact.id: "has a line" for fact in prompt.facts},
    }


def _filtered(recalled: Recalled, hits: Mapping[str, Fact]) -> Iterator[LeftOut]:
    """Yield the facts that the filter has kept from replacing or contradicting a hit."""
    for name in recalled.filtered:
        related = [one.id for one in hits.values() if any(v.fact_id == name for v in one.verdicts)]
        yield LeftOut(name, "", FILTER, related[0] if related else "")


def _related(fact: Fact, hits: Mapping[str, Fact], *relations: str) -> list[Fact]:
    """Return the hits to which a fact has one of some relations, the most trusted first."""
    if not fact.verdicts:
        return []
    found = [one.fact_id for one in fact.verdicts if one.relation in relations]
    return sorted([hits[name] for name in found if name in hits], key=lambda one: -one.trust)


class Holders:
    """Finds the last of some facts in a chain of replacements; ``find`` returns these facts by id.

    A fact is also replaced together with an equal one of at least its trust. Facts that replace
    each other in a circle all stay.
    """

    def __init__(self, find: Callable[[str], Fact | None]) -> None:
        self._find = find
        self._ends: dict[str, Fact] = {}

    def of(self, fact: Fact) -> Fact:
        """Return the fact that holds in place of a fact: itself if none replaces it."""
        last, passed = fact, set[str]()
        while last.id not in passed:
            if (end := self._ends.get(last.id)) or not (newer := self._successor(last)):
                self._ends |= dict.fromkeys([*passed, last.id], end or last)
                return end or last
            passed.add(last.id)
            last = newer
        return last

    def _successor(self, fact: Fact) -> Fact | None:
        if not fact.verdicts or len(str(fact)) > _ONE_STATEMENT_LETTERS:
            return None
        equals = trusted_equals(fact, self._find)
        excluded = {fact.id, *changes_of(fact)}
        for each in (fact, *sorted(equals, key=lambda one: -one.trust)):
            for one in each.verdicts:
                if one.relation == REPLACED_BY and not (one.gone or one.fact_id in excluded):
                    if (newer := self._find(one.fact_id)) is not None:
                        return newer
        return None


def holders_among(hits: Mapping[str, Fact]) -> dict[str, str]:
    """Return for the id of each hit that of the hit which holds in its place: see ``Holders``."""
    holders = Holders(hits.get)
    return {name: holders.of(fact).id if fact.verdicts else name for name, fact in hits.items()}


def hiding_ending(fact: Fact) -> str:
    """Return the id of a replacement that is gone, if it keeps a fact out of an agent's prompt."""
    says_more = fact.source not in SPEAKERS and len(str(fact)) > _ONE_STATEMENT_LETTERS
    stored = [one.fact_id for one in fact.verdicts if one.gone and one.judge != BY_EVIDENCE]
    return stored[0] if stored and not says_more else ""


def _in_order_of_lines(hits: Mapping[str, Fact], holders: Mapping[str, str]) -> list[str]:
    """Return the ids of the hits that the text should have, in its order.

    A hit gives its rank to its replacement, and follows that. It also lets its equals and rivals
    of higher trust go first.
    """
    order: dict[str, None] = {}

    def place(fact: Fact) -> None:
        for other in _related(fact, hits, SAME, CONFLICTS):
            if other.trust > fact.trust and holders[other.id] == other.id and other.id not in order:
                place(other)
        order.setdefault(fact.id)

    ranks = {name: at for at, name in enumerate(hits)}
    for name, fact in hits.items():
        if not fact.verdicts:
            order.setdefault(name)
            continue
        place(hits[holders[name]])
        if ranks[name] < ranks[holders[name]]:
            order[name] = None
    return [*order]


def _in_order_of_offers(
    order: Sequence[str],
    holders: Mapping[str, str],
    hits: Sequence[Fact],
    trusted: Sequence[str],
) -> list[str]:
    """Return ``order`` with each trusted answer before the first hit of lower trust."""
    offers = [*order]
    trusts = {fact.id: fact.trust for fact in hits} if trusted else {}
    for at in trusted_answers([*trusts.values()], [name in trusted for name in trusts]):
        answer = hits[at]
        name = holders[answer.id]
        lower = [one for one in offers[: offers.index(name)] if trusts[one] < answer.trust]
        if lower:
            offers.remove(name)
            offers.insert(offers.index(lower[0]), name)
    return offers


def shortened(fact: Fact, tokens: int) -> Fact:
    """Return a fact with as much of its text as a number of tokens allows."""
    text = str(fact)
    end = bisect_right(range(1, len(text) + 1), tokens, key=lambda at: about_tokens(text[:at]))
    return fact if end == len(text) else replace(fact, text=f"{text[:end]}…", object=None)


class _Draft:
    """The lines that fit so far. ``order`` has their ids; ``recent`` are the lines of events."""

    def __init__(
        self,
        order: Sequence[str],
        recent: Sequence[str],
        budget: int,
        count: Callable[[str], int],
        groups: Mapping[str, str],
        form: Form,
        now_us: int,
    ) -> None:
        self._form, self._now_us = form, now_us
        self._wording: Wording = BRIEF if form.has_sections else FULL
        self._order = order
        self._groups = groups
        self._recent = recent
        self._budget = budget
        self._count = count
        self._lines: dict[str, Line] = {}
        # The trust of each fact that the text says, also by an equal one.
        self._said: dict[str, int] = {}
        self.tokens = count("\n".join(recent)) if recent else 0
        # The price of all lines for ``about_tokens``, each with its line break.
        self._quarters = sum([quarters_in(line) + 1 for line in recent])
        self.is_cut = False
        self.quoted: set[str] = set()
        self.left_out: dict[str, LeftOut] = {}

    def lines(self) -> list[Line]:
        """Return the lines in their order."""
        lines = [self._lines[name] for name in self._order if name in self._lines]
        if self._form.has_sections:
            lines.sort(key=lambda one: place_of(one, self._now_us))
        return lines

    def text(self, lines: Sequence[Line]) -> str:
        """Return the text of ``lines``, and of the events."""
        if self._form.has_sections:
            return text_of(lines, self._form, self._now_us)
        return with_note([*[line.text for line in lines], *self._recent], self._form)

    def has(self, name: str) -> bool:
        """Return whether a fact has a line, or is quoted whole."""
        return name in self._lines or name in self.quoted

    def offer(self, fact: Fact, holder: str) -> None:
        """Add a fact, or note why it is left out. The fact ``holder`` holds in its place."""
        if holder != fact.id:
            self._quote_as_former(fact, holder)
            return
        if fact.verdicts and (said := self._said_equals(fact)):
            self.left_out[fact.id] = leaving_out(fact, SAME, said[0])
        elif not (
            self._quote_as_turn(fact)
            or self._quote_as_rival(fact)
            or self._take_line(fact)
            or self._take_cut(fact)
        ):
            self.left_out[fact.id] = leaving_out(fact, BUDGET)
            return
        self._said[fact.id] = fact.trust

    def _said_equals(self, fact: Fact) -> list[str]:
        """Return the facts in the text that are the same as a fact, and of at least its trust."""
        if equals := [*fact._related(SAME)]:
            equals += [one for one in self._said if self._groups.get(one) == self._groups[fact.id]]
        return [one for one in equals if self._said.get(one, fact.trust - 1) >= fact.trust]

    def _quote_as_former(self, fact: Fact, holder: str) -> None:
        """Quote a replaced fact in the line of the fact that holds, if there is room."""
        line = self._lines.get(holder)
        if line is not None and len(line.before) < MOST_QUOTED and not self.is_cut:
            if self._reword(line._replace(before=(*line.before, fact))):
                self.quoted.add(fact.id)

    def _quote_as_turn(self, turn: Fact) -> bool:
        """Quote a turn in the line of a fact that was learned from it; return whether it fits."""
        if self._form.has_sections or self.is_cut:
            return False
        if turn.source not in SPEAKERS or turn.contested or turn.verdicts:
            return False
        cited = citation(turn.id)
        for line in self._lines.values():
            if cited in line.fact.evidence:
                if self._reword(line._replace(turns=(*line.turns, turn))):
                    self.quoted.add(turn.id)
                break
        return turn.id in self.quoted

    def _quote_as_rival(self, fact: Fact) -> bool:
        """Quote a fact in the line of a rival; return whether all of it stands there."""
        if self.is_cut or fact.contested or not fact.verdicts:
            return False
        for name in [name for name in fact.rivals if name in self._lines]:
            line = self._lines[name]
            if len(line.rivals) < MOST_QUOTED and line.fact.trust >= fact.trust:
                is_quoted = self._reword(line._replace(rivals=(*line.rivals, fact)))
                if is_quoted and len(str(fact)) <= QUOTED_LETTERS:
                    self.quoted.add(fact.id)
                break
        return fact.id in self.quoted

    def _take_line(self, fact: Fact) -> bool:
        """Add the line of a fact, with its other claims if they fit."""
        if self._count is about_tokens:
            # Most hits fail by their bare texts, which spares wording their lines.
            if tokens_of(self._quarters + len(one_line(str(fact)))) > self._budget:
                return False
        claims = other_claims(fact)
        whole = Line(fact, claims, text=self._wording.whole(fact))
        return self._take(whole) or bool(claims and self._reword(Line(fact)))

    def _take_cut(self, fact: Fact) -> bool:
        """Add the beginning of a fact, if it is the first that is offered."""
        if self._lines or self.left_out:
            return False
        origin = f" ({self._wording.notes(fact)})"
        text = _cut(one_line(str(fact)), origin, self._budget, self._size_with)
        self.is_cut = bool(text) and self._take(Line(fact, text=text))
        return self.is_cut

    def _reword(self, line: Line) -> bool:
        return self._take(self._wording.worded(line))

    def _take(self, line: Line) -> bool:
        """Add or replace a line, if the text then fits."""
        former = self._lines.get(line.fact.id)
        quarters = self._quarters + quarters_in(line.text)
        quarters += 1 if former is None else -quarters_in(former.text)
        if self._count is about_tokens:
            size = tokens_of(quarters - 1)
        else:
            lines = {**self._lines, line.fact.id: line}
            size = self._size_with(*[lines[name].text for name in self._order if name in lines])
        if size <= self._budget:
            self._lines[line.fact.id], self.tokens, self._quarters = line, size, quarters
        return size <= self._budget

    def _size_with(self, *lines: str) -> int:
        # The whole text is counted, since a tokenizer may join the ends of two lines.
        return self._count("\n".join((*lines, *self._recent)))


def _recent_event_lines(
    events: Sequence[Event], budget_tokens: int, count: Callable[[str], int]
) -> list[str]:
    """Return the lines of the last events that fit the budget, the oldest first."""
    lines: list[str] = []
    for event in reversed(events):
        value = event.value
        said = (
            value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
        )
        origin = filter(None, (event.kind, event.author, as_text(event.at_us)[:10]))
        line = f"- {quoted_text(said)} ({', '.join(map(quoted_name, origin))})"
        if count("\n".join((line, *lines))) > budget_tokens:
            break
        lines.insert(0, line)
    return lines


def _checked(count: Callable[[str], int]) -> Callable[[str], int]:
    """Return ``count``, but raise ``InvalidValue`` where it returns the tokens themselves."""

    def tokens(text: str) -> int:
        size: Any = count(text)
        if not isinstance(size, Real):
            raise InvalidValue(
                f"count_tokens returned a {type(size).__name__}, not a number",
                hint="return the length: lambda text: len(encoding.encode(text))",
            )
        return cast("int", size)

    return tokens


def _cut(text: str, origin: str, budget_tokens: int, count: Callable[[str], int]) -> str:
    """Return the longest beginning of a text that fits as a line; empty text if none does."""
    fits, too_long = 0, len(text)
    while too_long - fits > 1:
        middle = (fits + too_long) // 2
        if count(f"- {quoted_text(text[:middle] + '…')}{origin}") <= budget_tokens:
            fits = middle
        else:
            too_long = middle
    return f"- {quoted_text(text[:fits] + '…')}{origin}" if fits else ""
