"""A split that would move nothing does not begin, and one that has begun waits for its nodes."""

from __future__ import annotations

import pytest

from crdtmem import ConditionFailed
from crdtmem.cli.shards.survey import survey
from crdtmem.node.shards.shard_file import Split, read_shard_file, write_shard_file
from tests.support.inside import run
from tests.support.shard_fleet import Fleet, fleet_of


async def refusal(fleet: Fleet, prefix: tuple[str, ...] | None = None) -> str:
    """Begin a split of shard 0 as the command does, and abandon it; return why it was refused."""
    content = read_shard_file(fleet.file)
    placement = content.map.placement.after_split(0, 2, prefix)
    split = Split.of(content.map, placement, fleet.site(2, ["eu"]))
    try:
        await fleet.command().begin(content, split, must_move=True, is_named=prefix is not None)
    except ConditionFailed as error:
        assert read_shard_file(fleet.file) == content
        return error.message
    write_shard_file(fleet.file, content)
    return ""


@pytest.mark.slow
def test_split_is_refused_only_if_the_source_has_data_and_all_would_stay() -> None:
    async def scene() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            client, content = await fleet.client(), read_shard_file(fleet.file)
            await fleet.begin_split(0, 2)  # It waits until the nodes are ready.
            write_shard_file(fleet.file, content)
            await fleet.stop(1)
            assert await refusal(fleet) == ""
            await client.space("mem0").facts.of(user="ada").add("Likes tea.")
            assert "the shard has none" in await refusal(fleet)
            assert "'mem0' is one tenant, with all its users" in await refusal(fleet, ("mem0",))
            assert await refusal(fleet, ("later",)) == ""
            after = content.map.placement.after_split(0, 2)
            await client.space(*fleet.tenant_on(0, after)).put("key", 1)
            assert "1 tenant below 'app'" in await refusal(fleet)
            await client.space(*fleet.tenant_on(2, after)).put("key", 1)
            assert await refusal(fleet) == ""

    run(scene)


@pytest.mark.slow
def test_split_waits_for_a_ready_node_that_lacks_the_record_of_the_split(monkeypatch) -> None:
    lacking = 2

    async def without_record(*arguments):
        nonlocal lacking
        states = await survey(*arguments)
        if lacking and states[0].shard == 1 and not states[0].problem:
            lacking -= 1
            states[0].status["shard"]["split"] = None
        return states

    async def scene() -> None:
        async with fleet_of({"": [0]}) as fleet:
            assert (await fleet.split(0, 1))["to"] == 1

    monkeypatch.setattr("crdtmem.cli.shards.split.survey", without_record)
    run(scene)
    assert not lacking
