"""Newcomers wrote two records for each past erasure, which stayed after their eviction."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import DONE, ERASURE
from crdtmem.engine import Engine
from crdtmem.replica.replica import Identity
from crdtmem.runtime.subjects.receipts import erasures_of, faults_of, keys_in
from tests.support.engines import World
from tests.support.erasure_sketches import record
from tests.support.inside import cluster, run, settings_of, started
from tests.support.kernel_node import operation, transaction_of
from tests.support.waiting import eventually


def test_sponsor_exempts_only_empty_stores():
    world = World(1)
    (sponsor,) = world.cluster("a")
    engine = sponsor.engine
    for key, value in (ERASURE + "e", record()), (f"{DONE}e {sponsor.id:016x}", {}):
        write = transaction_of(operation("register", key, "set", value, space=ERASURES_SPACE))
        sponsor.run(engine.submit(None, write.finalize(engine.limits), world.now_us))
    world.spend(1)
    exemptions = engine.replica.erased.exemptions
    stores = {11: {"predecessor": 5}, 13: {"vector": engine.state.vector.copy()}, 15: {}}
    for newcomer, past in stores.items():
        hello = replace(Engine(Identity(newcomer, "a")).hello(0), **past)
        sponsor.run(engine.greeted(hello, now_us=world.now_us, dialled=False))
    world.until(lambda: stores.keys() <= engine.epoch.members, "admission")
    assert [one for one in stores if exemptions.covers("e", one)] == [15]


@pytest.mark.deep
def test_newcomer_writes_no_record_of_a_complete_erasure_and_receipts_stay_valid(short_folder):
    async def play():
        async with cluster(short_folder, 2) as (first, second):
            engine, erased = first.memory.engine, first.memory.engine.replica.erased
            async with await connect(second.settings.control_socket) as client:
                await client.call("retire", (False, 30_000))
            await eventually(lambda: engine.membership.evictions.closed, "a closed eviction")
            await first.memory.session(about="ann").space("shop").register("old").set("Elm Street")
            await first.memory.erase("ann", reason="asked")
            await eventually(lambda: erasures_of(engine)[0]["complete"], "the erasure")
            (identity,) = erased.erasures
            ring = shutil.copy(short_folder / "n0" / "store.db.keys", short_folder / "ring")
            settings = settings_of(
                short_folder, "pod", mesh__keyring=str(ring), join=first.peers.address
            )
            for key in "after the join", "after a restart":
                async with started(settings) as pod:
                    held = pod.memory.engine.replica.erased
                    shop = pod.memory.session(about="ann").space("shop")
                    await shop.register(key).set("Oak Lane")
                    await eventually(
                        lambda held=held: held.scrubbed_arrivals == held.late_arrivals, "the pass"
                    )
                    await pod.memory.space("shop").register("last").set(key)
                    await first.memory.wait_for(await pod.memory.joined())
                    assert await first.memory.space("shop").register(key).get() == "Oak Lane"
                    assert {*erased.seen_by(identity), *erased.done[identity]} == {engine.epoch.own}
                    assert erasures_of(pod.memory.engine)[0]["complete"]
                    assert faults_of(await first.memory.receipt(identity)) == []
            async with started(settings) as pod:
                receipt = await pod.memory.receipt(identity)
                await first.memory.wait_for(await pod.memory.joined())
                assert faults_of(receipt, keys_in(await first.memory.receipt(identity))) == []

    run(play)
