"""Publishes answers with a long basis, and counts the rows in which a store has packed ids."""

from __future__ import annotations

from crdtmem import SyncMemory
from crdtmem.store import Store
from crdtmem.store.packed_ids import MARK
from crdtmem.store.streams.table import EventTable


def packed_rows(store: Store) -> list[int]:
    """Return the number of packed rows in the log, the quarantine and the table of events."""

    def count(table: EventTable) -> list[int]:
        find = "SELECT count(*) FROM {} WHERE substr(data, 1, 4) = ?"
        names = "log", "quarantine", "event"
        return [table.connection.execute(find.format(one), (MARK,)).fetchone()[0] for one in names]

    return store.read_events(count)


def answer(memory: SyncMemory, user: str, times: int = 3) -> None:
    """Give a user 30 facts, and publish some answers that are based on them."""
    space = memory.session(about=[user]).space("app")
    facts = space.facts.of(user=user)
    for number in range(30):
        facts.add(f"The user stayed in hotel {number}.", key=f"hotel {number}")
    basis = facts.recall("Which hotel?", count=30)
    assert len(basis.hits) == 30
    for _ in range(times):
        space.stream("answers").publish("Booked.", kind="answer", key=user, basis=basis)
