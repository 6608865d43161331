"""Recovery limits the table of events to the recovered state, after a snapshot was quarantined."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from crdtmem import Memory
from crdtmem.crdt.streams.event import EventRow, event_of
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreFailed
from crdtmem.runtime import recovery
from crdtmem.runtime.recovery import open_engine
from crdtmem.store import ENGINES, Store
from crdtmem.store.streams.table import EventTable
from tests.store.streams.event_rows import LIMITS, SPACE, insert
from tests.support.away import send_batches, send_snapshot, two_memories
from tests.support.store_places import Place, place_of

_ENGINES = [
    pytest.param(name, marks=pytest.mark.slow if name == "postgresql" else ())
    for name in sorted(ENGINES)
]


@pytest.fixture(params=_ENGINES)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    found = place_of(request.param, tmp_path)
    yield found
    if found.store is not None:
        found.store.close()


def rows_of(store: Store, after: VersionVector | None = None) -> list[EventRow]:
    read = partial(EventTable.read, space=SPACE, stream="calls", after=after or {}, **LIMITS)
    return store.read_events(read).rows


def values_of(store: Store, after: VersionVector | None = None) -> list[str]:
    return [event_of(row).value for row in rows_of(store, after)]


def fill_gap(store: Store, rows: list[EventRow]) -> None:
    (gap,) = store.read_events(EventTable.gaps)
    store.change_events(partial(EventTable.fill, gap=gap, rows=rows, ended=True))
    store.sync()


def quarantine_snapshot(place: Place, *, clustered: bool = True) -> list[EventRow]:
    """Open a store that has lost a batch and the snapshot after it; return all three events.

    The event ``kept`` stays in the log, ``cause`` was in the batch, and ``effect`` in the gap.
    """

    async def receive() -> tuple[int, list[EventRow]]:
        async with two_memories() as (eu, us), await Memory.open(place.url) as target:
            await eu.space(*SPACE).stream("calls").publish("kept")
            await send_batches(eu, target)
            ordinal = await target.runtime.in_store(target.runtime.store.last_ordinal)
            await eu.space(*SPACE).stream("calls").publish("cause")
            await send_batches(eu, target)
            await send_batches(eu, us)
            await us.space(*SPACE).stream("calls").publish("effect")
            await send_snapshot(us, target)
            return ordinal, await us.runtime.in_store(partial(rows_of, us.runtime.store))

    ordinal, rows = asyncio.run(receive())
    with closing(place.open()) as store:
        fill_gap(store, rows[2:])
        assert values_of(store) == ["kept", "cause", "effect"]
        store.note_clustered(clustered)
        store.drop_checkpoints()
        store.quarantine_after(ordinal, "a record is damaged")
    place.open()
    return rows


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_recovery_keeps_the_causal_order_when_quarantined_events_arrive_again(
    place: Place, by_snapshot: bool
) -> None:
    kept, cause, effect = quarantine_snapshot(place)
    store = place.store
    joined = open_engine(store, region="ap").state.vector
    assert values_of(store) == ["kept"]
    before_effect = VersionVector({cause.replica: cause.sequence})
    after_effect = VersionVector(before_effect | {effect.replica: effect.sequence})
    if by_snapshot:
        store.change_events(lambda table: table.open_gap(SPACE, "calls", joined, after_effect))
        store.sync()
        fill_gap(store, [cause, effect])
    else:
        insert(store, cause, effect)
    assert values_of(store) == ["kept", "cause", "effect"]
    # The positions that consumers have committed mean what they meant before.
    assert values_of(store, VersionVector({kept.replica: kept.sequence})) == ["cause", "effect"]
    assert values_of(store, before_effect) == ["effect"]
    assert values_of(store, after_effect) == []


def test_recovery_limits_the_events_after_a_crash_under_the_new_id(place: Place) -> None:
    quarantine_snapshot(place)
    failure = StoreFailed("the disk is gone")
    with mock.patch.object(recovery, "_load", side_effect=failure), pytest.raises(StoreFailed):
        open_engine(place.store, region="ap")
    store = place.again()
    assert store.boot.continuous
    open_engine(store, region="ap")
    assert values_of(store) == ["kept"]


def test_recovery_does_not_search_the_events_again_at_the_next_start(place: Place) -> None:
    quarantine_snapshot(place)
    with mock.patch.object(EventTable, "remove_beyond") as search:
        open_engine(place.store, region="ap")
        open_engine(place.again(), region="ap")
    assert search.call_count == 1


def test_recovery_keeps_the_only_copy_of_events_in_a_store_without_peers(place: Place) -> None:
    quarantine_snapshot(place, clustered=False)
    open_engine(place.store, region="ap")
    assert values_of(place.store) == ["kept", "effect"]
