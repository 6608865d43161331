"""A member's traffic for a write, and the waits for distant members, in large clusters."""

from __future__ import annotations

import pytest

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.replica.transaction import Transaction
from crdtmem.replication import acknowledgements, broadcast_tree, replica_names, session
from simulations.executor import Ticket
from simulations.random_plans import draw_plan
from simulations.runner import run
from tests.bench.large_clusters import bytes_per_write_and_member, formed, write
from tests.support.depth import deep


@pytest.mark.parametrize(
    ("members", "most_bytes"),
    [
        pytest.param(10, 400, marks=pytest.mark.slow),
        pytest.param(50, 750, marks=pytest.mark.deep),
        pytest.param(100, 1_200, marks=pytest.mark.deep),
    ],
)
def test_traffic_of_a_write_hardly_grows_with_the_members(members, most_bytes):
    assert bytes_per_write_and_member(formed(members)) <= most_bytes


@pytest.mark.deep
def test_durable_write_waits_about_a_round_trip_and_tombstones_go():
    world = formed(50)
    machines = [*world.machines.values()]
    for machine in machines[5::11]:
        for number in range(15):
            world.after(number / 5, write, world, number)
        answers, executor = [], machine.executor
        transaction = Transaction()
        transaction.put(("notes",), REGISTER, "durable", machine.name)
        machine.commit(transaction, lambda done, _, answers=answers: answers.append(done))
        world.run_until(answers.__len__, "commit", within_s=1, step_s=0.001)
        ticket, now_us = (
            Ticket(lambda *it, answers=answers: answers.append(it)),
            executor.steady_us(),
        )
        vector = answers.pop().context.vector
        executor.apply(
            machine.engine.await_durability(ticket, vector, "all", now_us, now_us + 10**7)
        )
        world.run_until(answers.__len__, "answer", within_s=0.7, step_s=0.01)
        assert answers[0][1] is None
        world.run(3)

    def is_stable():
        engines = [machine.engine for machine in machines]
        return all(one.epoch.stable_vector(one.state.vector) == one.state.vector for one in engines)

    world.run_until(is_stable, "stability of all writes", within_s=15)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(1, 1 + deep(8)))
def test_random_faults_break_nothing_with_the_savings_of_a_large_cluster(seed, monkeypatch):
    """Random plans have few machines, so the thresholds of the savings are lowered."""
    for module in acknowledgements, broadcast_tree, session:
        monkeypatch.setattr(module, "FEW_MEMBERS", 2)
    monkeypatch.setattr(replica_names, "_LEAST_IDS", 1)
    monkeypatch.setattr(replica_names, "MOST_NAMES", 3)
    outcome = run(draw_plan(seed))
    assert outcome.passed, outcome.details
