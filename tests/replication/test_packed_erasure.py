"""A snapshot brings packed entries of a subject whose erasure its sender has not joined."""

from __future__ import annotations

import pytest

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.snapshot import encode_chunks
from crdtmem.crdt.subjects import ERASURE, record_value
from crdtmem.replica.install_snapshot import Assembler, Installation, Kind
from crdtmem.replica.transaction import Transaction
from tests.support.engines import EngineNode, World


def write(
    node: EngineNode, transaction: Transaction, space: tuple[str, ...], key: str, value: object
) -> None:
    transaction.put(space, REGISTER, key, value)
    node.run(node.engine.submit(object(), transaction.finalize(DEFAULT_LIMITS), node.world.now_us))
    node.world.spend(0.1)


@pytest.mark.parametrize("is_shared", [False, True], ids=["adopted", "merged"])
def test_erased_entries_and_authors_in_a_snapshot_leave_its_packed_tables(is_shared: bool) -> None:
    world = World()
    here, away = world.cluster("ab")
    for node in (here, away):
        node.engine.state.packing.allowance_bytes = 0
    for space in ("letters", "notes") if is_shared else ():
        write(here, Transaction(), (space,), "common", 1)
    world.settle()
    world.cut(here)
    erasure = record_value(bytes(32), "alice", (), "asked", "dpo", world.now_us, ["alice"])
    write(here, Transaction(), ERASURES_SPACE, ERASURE + "one", erasure)
    write(away, Transaction(metadata={SUBJECTS: ("alice",)}), ("letters",), "hers", "a secret")
    write(away, Transaction(author="alice"), ("notes",), "by her", "stays")
    write(away, Transaction(), ("others",), "of bob", "stays")
    state, assembler = here.engine.state, Assembler(here.engine.state)
    whole = Installation(Kind.WHOLE, away.engine.snapshot_header(), away.engine.state)
    *_, arrived = [assembler.feed(marker) for marker in whole.markers()]
    assert arrived is not None
    assert arrived.state.packing.packed_tables == 3
    others = arrived.state.table(("others",), REGISTER).packed
    here.run(here.engine.install(arrived, world.now_us))
    world.until(lambda: not here.engine.replica.installations, "the installation")
    world.spend(1)
    assert not here.engine.eraser.has_work
    held = b"".join(encode_chunks(state))
    assert (b"alice" in held, b"a secret" in held, held.count(b"stays")) == (False, False, 2)
    assert state.table(("others",), REGISTER).packed is others
