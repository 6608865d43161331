"""Words the line of a fact for a model: ``- text (authors, date; notes)``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

from crdtmem.api.facts.fact import Claim, Fact, began_us, is_ahead, later_claims, one_line, until
from crdtmem.api.facts.long_messages import BEGINNING, beginning_of, first_part_in, first_part_of
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.quoting import quoted_name, quoted_note, quoted_text
from crdtmem.api.facts.shared_fact import once_per_fact
from crdtmem.crdt.facts.turns import EXTRACTOR, SPEAKERS, offset_us_in
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.units import DAY_US

QUOTED_LETTERS: Final = 300
MOST_QUOTED: Final = 3
"""The most rivals, and the most replaced facts, in the line of a fact."""


class Line(NamedTuple):
    """The line of a fact, with the facts that it quotes."""

    fact: Fact
    rivals: tuple[Claim, ...] = ()
    before: tuple[Fact, ...] = ()
    turns: tuple[Fact, ...] = ()
    text: str = ""


class Wording:
    """Words lines. The author ``unnamed`` is left out wherever it is the only one."""

    def __init__(self, unnamed: str = "") -> None:
        self._unnamed = unnamed
        self.whole = once_per_fact(self._whole)
        """Returns the text of a fact's line, with the other claims of a contested fact."""

    def _whole(self, fact: Fact) -> str:
        return self.worded(Line(fact, other_claims(fact))).text

    def worded(self, line: Line) -> Line:
        """Return a line with the text for its fact, rivals, replaced facts and turns."""
        fact, rivals, before, turns, _ = line
        said = [f"; {SPEAKERS[one.source]} said: {_said(one)}{_part_note(one)}" for one in turns]
        notes = self.notes(fact, rivals, before) + "".join(said)
        return line._replace(text=f"- {_said(fact)} ({notes})")

    def notes(self, fact: Fact, rivals: Sequence[Claim] = (), before: Sequence[Fact] = ()) -> str:
        """Return the brackets behind a fact: its origin and state, rivals, and what it replaced."""
        if not (fact.verdicts or fact.claims or rivals or before) and fact.object is None:
            return self._provenance(fact) + _part_note(fact)
        notes = [self._provenance(fact)]
        if fact.text is not None and fact.object is not None:
            # ``update`` may have changed the object alone.
            if str(fact.object).casefold() not in fact.text.casefold():
                notes.append(quoted_note(str(replace(fact, text=None))))
        if len(rivals) < len(fact.rivals) and not fact.contested:
            notes[0] += ", contested"
        if fact.replaced_by:
            notes[0] += ", outdated"
        changes = filter(str, changes_of(fact).values())
        notes += ["now: {} ({})".format(*self._cited(one)) for one in changes]
        for one in later_claims(fact)[:MOST_QUOTED]:
            word = "later" if one.invalid_at_us is None else "except"
            notes.append("{}: {}, {}".format(word, *self._cited(one)))
        notes += ["contradicted by: {}, {}".format(*self._cited(rival)) for rival in rivals]
        notes += [f"before: {quoted_note(str(one))}, {self._provenance(one)}" for one in before]
        return one_line("; ".join(notes)) + _part_note(fact)

    def _cited(self, claim: Claim) -> tuple[str, str]:
        """Return the beginning of a claim and its origin, for the line of another fact."""
        said = str(claim)
        said = said if len(said) <= QUOTED_LETTERS else f"{said[:QUOTED_LETTERS]}…"
        return quoted_note(said), self._origin(claim, (claim.author,))

    def _origin(self, claim: Claim, authors: Sequence[str]) -> str:
        """Return the authors and the dates of a claim."""
        if len(authors) == 1 and authors[0] == self._unnamed:
            return _dates(claim)
        return ", ".join((*filter(None, map(quoted_name, authors)), _dates(claim)))

    def _provenance(self, fact: Fact) -> str:
        """Return a fact's authors, its dates, and ``contested`` if its claims differ."""
        speaker = SPEAKERS.get(fact.source)
        origin = f"{speaker} said, {_dates(fact)}" if speaker else self._origin(fact, fact.authors)
        return f"{origin}, contested" if fact.contested else origin


FULL: Final = Wording()
BRIEF: Final = Wording(EXTRACTOR)
"""The wording of an agent's prompt, in which nearly all facts are the extractor's."""


def line_of(fact: Fact) -> str:
    """Return a fact with its origin and its state, as a prompt words it."""
    return FULL.whole(fact).removeprefix("- ")


def other_claims(fact: Fact) -> tuple[Claim, ...]:
    """Return the claims that a resolver has passed over, although they have as much trust."""
    if not fact.contested:
        return ()
    later = later_claims(fact)
    claims = [one for one in fact.claims if one.trust >= fact.trust and one not in later]
    other = {str(one): one for one in claims if str(one) != str(fact)}
    if len(other) > MOST_QUOTED:
        from crdtmem.api.facts.claim_order import by_support

        other = {said: other[said] for said in map(str, by_support(claims)) if said in other}
    return tuple(other.values())[:MOST_QUOTED]


def _said(fact: Fact) -> str:
    return quoted_text(f"…{fact}" if fact.metadata and first_part_of(fact) else str(fact))


def _part_note(turn: Fact) -> str:
    """Return the note on a part of a long message, with its semicolon; empty for any other fact."""
    if turn.source not in SPEAKERS or not first_part_in(turn.metadata):
        return ""
    if not first_part_of(turn):
        return "; the first part of a long message"
    if not (began := turn.metadata.get(BEGINNING)):
        return "; a later part of a long message, which may quote another person"
    shown = json.dumps(one_line(beginning_of(str(began).removesuffix("…"))), ensure_ascii=False)
    return f"; a later part of a long message that began: {shown}"


def _dates(claim: Claim) -> str:
    """Return the day since which a claim holds, in the zone of its user, and its end if any."""
    offset_us = offset_us_in(claim.metadata) if isinstance(claim, Fact) and claim.metadata else 0
    day = _day_text((began_us(claim) + offset_us) // DAY_US)
    return "from " * is_ahead(claim) + day + until(claim, offset_us)


@lru_cache(1_024)
def _day_text(day: int) -> str:
    return as_text(day * DAY_US)[:10]
