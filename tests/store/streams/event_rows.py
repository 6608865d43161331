"""Inserts rows into the table of events."""

from __future__ import annotations

from functools import partial

from crdtmem.crdt.streams.event import EventRow
from crdtmem.store.streams.table import EventTable

SPACE = ("team",)
LIMITS = {"limit": 100, "limit_bytes": 1 << 20}


def insert(store, *rows: EventRow) -> None:
    store.change_events(partial(EventTable.insert, rows=rows))
    store.sync()
