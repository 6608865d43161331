"""Keeps a form from settling a conflict that somebody else has settled since its page was shown.

Such a form stores nothing, and leads to a page that names the other writer. The forms for one key
run one after the other, so of two that reach this process at once, the second sees the first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from crdtmem.api.facts import Fact
from crdtmem.crdt.facts.verdicts import REPLACED_BY, REPLACES
from crdtmem.errors import ConditionFailed
from crdtmem.node.http.pages.visit import Visit
from crdtmem.replica.read_results import EntryView

OVERTAKEN: Final = "overtaken"
"""The result in the audit log of such a form."""

_TURNS: Final = WeakValueDictionary[Hashable, asyncio.Lock]()


class Overtaken(ConditionFailed):
    """The conflict that a form showed has been settled, or one of its sides replaced."""

    def __init__(self) -> None:
        super().__init__("the conflict has changed since its page", hint="reload the page")


class Writer(NamedTuple):
    """The time, the author and the region of a write."""

    time_us: int
    author: str
    region: str


def turn_to_settle(visit: Visit) -> asyncio.Lock:
    """Return the lock of the forms for the key of a visit; it lives while a form uses it."""
    return _TURNS.setdefault((id(visit.exchange.face), visit.space, visit.key), asyncio.Lock())


def last_writer(entries: Iterable[EntryView]) -> Writer | None:
    """Return the writer of the latest of some entries."""
    last = max(entries, key=lambda one: one.order, default=None)
    return None if last is None else Writer(last.physical_us, last.author, last.region)


def last_writer_of_fact(fact: Fact) -> Writer:
    """Return the writer of a fact's latest claim, or of a later verdict that settles it."""
    verdicts = [one for one in fact.verdicts if one.relation in (REPLACES, REPLACED_BY)]
    writers = [Writer(one.recorded_at_us, one.author, one.region) for one in verdicts]
    writers += [Writer(one.recorded_at_us, one.author, one.region) for one in fact.claims or [fact]]
    return max(writers)
