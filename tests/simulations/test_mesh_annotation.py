"""The hash in a simulated node's probes follows its writes as closely as a real node's does."""

from __future__ import annotations

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.replica.transaction import Transaction
from crdtmem.replication.anti_entropy import vector_hash
from tests.simulations.mesh_worlds import mesh_of, world_of


def test_hash_of_a_write_is_announced_within_a_fifth_of_a_second(monkeypatch):
    """A later hash hides short pauses between writes, in which real nodes open detours."""
    world = world_of(kind="lan")
    machine, announced = world.machines["m0"], []
    monkeypatch.setattr(mesh_of(machine).mesh, "annotate", announced.append)
    for number in range(20):
        transaction = Transaction()
        transaction.put(("notes",), REGISTER, "key", number)
        machine.commit(transaction, lambda *_: None)
        world.run(0.23)
        assert announced[-1:] == [vector_hash(machine.engine.state.vector)]
