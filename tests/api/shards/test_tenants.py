"""Calls about some spaces work while other shards are away, also the source of a split."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from crdtmem.api.shards.tenants import concerning
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import EVENTS_PER_PART, import_events
from crdtmem.crdt.placement import Placement
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.target import Selection
from tests.integrations.bridge.systems import Dicts
from tests.support.inside import run
from tests.support.processes import crdtmem
from tests.support.shard_fleet import fleet_of


def test_each_shard_has_a_space_that_reaches_it() -> None:
    place = {"": [3], "a": 1, "a/b": {"0-1022": 0, "1023": 2}, "c": [3, 4]}
    placement = Placement.from_value(place)
    assert [placement.owner(placement.some_space_of(one)) for one in range(5)] == [*range(5)]


@pytest.mark.slow
def test_import_bridge_and_past_of_an_heir_do_not_need_its_source(tmp_path: Path) -> None:
    async def scene() -> None:
        async with fleet_of({"": [0]}) as fleet:
            client, target, path = await fleet.client(), Dicts(), tmp_path / "team.jsonl"
            team, selection = client.space("team"), Selection((("team",),))
            await team.put("city", "Rome")
            await Follower(client, target, selection).run(once=True)
            await team.counter("visits").increment(2)
            await team.stream("calls").publish("first")
            path.write_text(
                "".join([json.dumps(one) + "\n" async for one in client.export("team")])
            )
            await fleet.split(0, 1, ("team",), whole=True)
            await fleet.stop(0)

            client = await fleet.client(1)
            team = client.space("team")
            # The records have dots of the source, and are known all the same.
            done = await import_events(client, read_events(path), ("imported",))
            assert (done.repeated, await team.counter("visits").get()) == (done.events, 2)
            with concerning([team.name]):
                moment = await client.moment(at_us=client.now_us())
            await team.put("city", "Oslo")
            assert (await team.register("city").read(as_of=moment)).value == "Rome"
            for copy in (target, Dicts()):
                await Follower(client, copy, selection).run(verify=True)
                assert sorted(map(str, copy.held.values())) == ["2", "Oslo", "first"]

    run(scene)


@pytest.mark.slow
def test_import_knows_the_records_of_a_shard_that_only_a_later_part_concerns(
    tmp_path: Path,
) -> None:
    async def scene() -> None:
        async with fleet_of({"": [0], "b": 1}) as fleet, fleet_of({"": [0], "b": 1}) as other:
            client, path = await fleet.client(), tmp_path / "all.jsonl"
            await client.space("a").put_many({f"k{at}": at for at in range(EVENTS_PER_PART)})
            await client.space("b").log("notes").append("once")
            path.write_text("".join([json.dumps(one) + "\n" async for one in client.export()]))
            for memory in (client, await other.client(), await other.client()):
                await import_events(memory, read_events(path), ("imported",))
                assert len((await memory.space("b").log("notes").read()).value) == 1

    run(scene)


@pytest.mark.deep
def test_commands_about_one_space_work_while_another_shard_is_away() -> None:
    commands = (
        "get team city --as-of now", "changes --space team", "get empty city",
        "stream replay team calls --after 1h", "facts list team --user ada",
    )  # fmt: skip

    async def scene() -> None:
        async with fleet_of({"": [0], "other": 1}) as fleet:
            team = (await fleet.client()).space("team")
            await team.put("city", "Rome")
            await team.stream("calls").publish("first")
            await fleet.stop(1)
            for command in commands:
                done = await asyncio.to_thread(crdtmem, *command.split(), f"--node={fleet.url(0)}")
                is_missing = command == "get empty city"
                assert "the space is empty" in done.stderr if is_missing else not done.returncode, (
                    done
                )

    run(scene)
