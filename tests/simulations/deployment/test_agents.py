"""The turns and findings of a plan, against those of real agents in a cluster of the same size."""

from __future__ import annotations

import zlib
from random import Random

import pytest

from crdtmem import AgentMemory
from crdtmem.store.memory import MemoryStore
from crdtmem.testing import Regions
from simulations.deployment.description import Deployment, Workload
from simulations.deployment.english import english
from simulations.deployment.run import DeploymentRun

NAMES = [f"r{number}" for number in range(6)]


def real_sizes(act, times):
    with Regions(*NAMES) as regions:
        with AgentMemory(regions.shared("r0"), team="staff" if act is share else None) as agent:
            random = Random(1)
            for number in range(times):
                act(agent, number, random)
        return [len(entry.batch.data) for entry in regions.journal]


def take_turn(agent, number, random):
    chat = agent.of(f"user-{number // 20:06}", f"conversation-{number // 5:06}")
    memories = chat.before(english(random, Workload().message_bytes))
    chat.after(english(random, Workload().answer_bytes), memories)


def share(agent, number, random):
    text = english(random, Workload().finding_bytes)
    agent.of(author="assistant").share(text, topic=f"stock of item {number:06}")


@pytest.mark.parametrize(
    ("key", "act", "batches"), [("turns_per_hour", take_turn, 2), ("findings_per_hour", share, 1)]
)
def test_planned_batches_have_the_size_of_a_real_agents(monkeypatch, key, act, batches):
    regions = {name: {} for name in NAMES} | {"r0": {key: 1_200}}
    run = DeploymentRun(Deployment.model_validate({"duration": 60, "regions": regions}))
    machine, planned = run.world.machines["r0.1"], []
    append, own = MemoryStore.append, machine.engine.replica_id

    def note(store, records, **named):
        if store is machine.store:
            planned.extend(len(record.data) for record in records if record.replica == own)
        return append(store, records, **named)

    monkeypatch.setattr(MemoryStore, "append", note)
    summary = run.play()
    assert summary.writes == len(planned) > 10 * batches
    real = real_sizes(act, len(planned) // batches)
    assert len(real) == len(planned)
    assert sum(planned) == pytest.approx(sum(real), rel=0.05)


def test_english_has_its_size_and_compresses_like_prose():
    text = english(Random(1), 4_000)
    assert len(text.encode()) == 4_000
    assert 2 < len(text) / len(zlib.compress(text.encode())) < 3.5
