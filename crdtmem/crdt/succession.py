"""Decides which claims of a fact a write replaces: only those that it is about.

A *revision* changes the claims that its author has read, as ``update``, ``resolve`` and an undo do.
Any other write is a *statement*, whose author may know nothing of the fact.

* A statement about an earlier time replaces no claim about a later one.
* Equal claims of other authors and of other sources stay. If a statement changes only the case or
  the dates of a value, or a revision corrects it, each source of that value gets the new claim.
* A statement that repeats a value lasts at least as long as the claims that it replaces.
* A statement that repeats a claim and adds persons leaves the claim with the fewest.
* A claim that is written before its ``valid_at`` is *upcoming* until then. It stays beside the
  claims about other times, and readers put it in their place once it has begun. If it
  ends before them, they return.

A turn's source only names its speaker, and its date is that of its message, so turns are revisions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.crdt.entries import Entry
from crdtmem.crdt.facts.fact_ids import comparable
from crdtmem.crdt.facts.findings import FINDING
from crdtmem.crdt.resolvers.base import recency
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.text.spelling import same_text

MOST_SUPPORTERS: Final = 16
"""The equal claims of other authors that a write leaves of those that it has observed."""

MOST_SOURCES: Final = 32
"""The sources that a fact tells apart. A claim without a source stands for all earlier ones."""

REVISION: Final[Mapping[str, str]] = {"action": "update"}
"""The decision that marks a revision which cannot name the claims that it has read."""

_Claim = Mapping[str, Any]


def has_same_value(claim: _Claim, held: _Claim) -> bool:
    """Return whether two claims differ at most in spelling, dates and origin."""
    name = "object" if claim.get("object") is not None else "text"
    return comparable(claim, name) == comparable(held, name)


def is_earlier(claim: _Claim, held: _Claim, recorded_us: int) -> bool:
    """Return whether a claim begins or ends before another one, recorded at a time, begins.

    A claim without ``valid_at`` is known to hold when it was recorded, or just before its end.
    """
    begin_us, end_us = claim.get("valid_at_us"), claim.get("invalid_at_us")
    if (since_us := held.get("valid_at_us")) is None:
        since_us = min(recorded_us, held.get("invalid_at_us") or recorded_us)
        if has_same_value(claim, held):
            # A beginning only dates the value; a period that was over is another one.
            begin_us = None
    first_us = end_us if begin_us is None else begin_us
    return first_us is not None and bool(first_us < since_us)


def is_outdated(claim: _Claim, held: _Claim, recorded_us: int, now_us: float = math.inf) -> bool:
    """Return whether another claim has certainly taken over from a claim by now.

    It has not if it begins in the future, or if it has no date and the claim may still hold.
    """
    if not is_earlier(claim, held, recorded_us):
        return False
    if (since_us := held.get("valid_at_us")) is not None:
        return bool(since_us <= now_us)
    return is_earlier({**claim, "valid_at_us": None}, held, recorded_us)


def is_beyond_period(claim: _Claim, held: _Claim, now_us: int) -> bool:
    """Return whether another source states without dates what a claim says to have ended."""
    end_us = held.get("invalid_at_us")
    is_undated = claim.get("valid_at_us") is None and claim.get("invalid_at_us") is None
    is_of_other = claim.get("source") not in (None, held.get("source"))
    return is_undated and is_of_other and end_us is not None and bool(end_us <= now_us)


def is_upcoming(entry: Entry, now_us: int = 0) -> bool:
    """Return whether an entry is a claim that has not begun; by default, when it was written."""
    begin_us = entry[1].get("valid_at_us") if type(entry[1]) is dict else None
    return type(begin_us) is int and begin_us > max(now_us, entry[2].recorded_us)


def _since_us(entry: Entry) -> int:
    return int(entry[1].get("valid_at_us", entry[2].recorded_us))


def overtaken(claims: Sequence[Entry], now_us: int) -> list[Entry]:
    """Return the claims whose time is over by now, since one was upcoming and has begun.

    Either that claim has replaced them, or it has ended and an earlier one holds again. No claim
    gives way to one of lower trust.
    """
    over: set[int] = set()
    for new in [one for one in claims if is_upcoming(one) and not is_upcoming(one, now_us)]:
        end_us = lifetime(new[1].get("invalid_at_us"))
        for old in [one for one in claims if _since_us(one) < _since_us(new)]:
            outlasts = end_us <= now_us and end_us < lifetime(old[1].get("invalid_at_us"))
            if outlasts and old[2].trust >= new[2].trust:
                over.add(new[0])
            elif old[2].trust <= new[2].trust:
                over.add(old[0])
    return [one for one in claims if one[0] in over]


def current_claims(claims: Sequence[Entry], now_us: int) -> tuple[Entry, ...]:
    """Return the claims that compete at a time; if none has begun, those that begin first."""
    begun = [one for one in claims if not is_upcoming(one, now_us)]
    if claims and not begun:
        return current_claims(claims, min(map(_since_us, claims)))
    replaced = overtaken(begun, now_us)
    return tuple([one for one in begun if one not in replaced])


def of_other_times(claim: _Claim, live: list[Entry], now_us: int, *, revises: bool) -> list[Entry]:
    """Return the claims that stay beside a new one, because either of the two is upcoming.

    A revision still replaces the claim that it corrects: the shown one, if that only gets another
    date, or is upcoming and the only one.
    """
    begin_us, current = claim.get("valid_at_us", 0), current_claims(live, now_us)

    def stays(held: Entry) -> bool:
        is_redated = revises and has_same_value(claim, held[1])
        if is_upcoming(held, now_us):
            is_corrected = is_redated or (revises and len(current) == len(live))
            return _since_us(held) != begin_us and not (is_corrected and held in current)
        return begin_us > now_us and not is_redated

    return [*filter(stays, live)]


def without_outdated(claims: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return those of the ``current_claims`` from which no other one has certainly taken over."""
    outdated = {
        dot
        for dot, claim, _ in claims
        if "valid_at_us" in claim or "invalid_at_us" in claim
        if any(is_outdated(claim, e[1], e[2].recorded_us) for e in claims if e[0] != dot)
    }
    return tuple([entry for entry in claims if entry[0] not in outdated]) or claims


def staying_equals(
    claim: _Claim, author: str, equals: Sequence[Entry], *, revises: bool
) -> list[Entry]:
    """Return which of the live claims with the content of a new one stay beside it.

    Only some stay, so that they never fill the limit on siblings. A revision that names a new
    source moves its author's claims there.
    """
    source, newest = claim.get("source"), sorted(equals, key=recency)
    of_others = [entry for entry in newest if not same_text(entry[2].author, author)]
    is_moved = revises and source not in map(_source, equals)
    best = _best_by_source(of_others if is_moved else newest)
    best.pop(source, None)
    unnamed = [best.pop(None)] if None in best else []
    named = sorted(best.values(), key=lambda entry: (entry[2].trust, recency(entry)))
    named = named[-(MOST_SOURCES - (source is not None)) :]
    sources = {source, None, *map(_source, named)}
    supporters = [entry for entry in of_others if _source(entry) in sources]
    return [*named, *unnamed, *supporters[-MOST_SUPPORTERS:]]


def least_personal(equals: Iterable[Entry], persons: frozenset[str]) -> Entry | None:
    """Return the equal claim that stays because a repetition about some persons adds to its own.

    The erasure of an added person takes the repetition, and must leave what was known before.
    """
    fewer = [e for e in equals if persons_of([e]) < persons and FINDING not in e[2].metadata]
    return min(fewer, key=lambda entry: (len(persons_of([entry])), entry[0]), default=None)


def _source(entry: Entry) -> str | None:
    source: str | None = entry[1].get("source")
    return source


def _best_by_source(oldest_first: Iterable[Entry]) -> dict[str | None, Entry]:
    """Return the most trusted and longest lasting claim of each source."""
    ranked = sorted(oldest_first, key=lambda e: (e[2].trust, lifetime(e[2].expires_at_us)))
    return {_source(entry): entry for entry in ranked}


def lifetime(expires_at_us: int | None) -> float:
    """Return a key by which expiries are sorted; a claim without one comes last."""
    return math.inf if expires_at_us is None else expires_at_us


def heirs(
    claim: _Claim, replaced: Sequence[Entry], staying: Sequence[Entry], *, revises: bool
) -> dict[str | None, list[Entry]]:
    """Return the replaced claims that a new one continues, by the source that takes them over.

    A statement continues the claims with its value, and a revision those with the value that its
    source had. ``staying`` are the equal claims that stay. A source without room becomes none. A
    team's finding is one agent's vote, which no other write continues.
    """
    own, kept = claim.get("source"), {*map(_source, staying)}
    newest = sorted([e for e in replaced if FINDING not in e[2].metadata], key=recency)[::-1]
    if revises:
        revised = [entry[1] for entry in (*staying, *newest) if _source(entry) == own]
        if not revised:
            return {}
        claim = next((one for one in revised if has_same_value(claim, one)), revised[0])
    room = MOST_SOURCES - len((kept | {own}) - {None})
    found: dict[str | None, list[Entry]] = {}
    for entry in newest:
        source = _source(entry)
        if not has_same_value(claim, entry[1]) or (source != own and source in kept):
            continue
        if source not in (own, None, *found):
            source, room = source if room > 0 else None, room - 1
        found.setdefault(source, []).append(entry)
    return found
