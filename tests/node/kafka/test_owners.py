"""API keys with different rights that use one group name never move each other's offsets."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from crdtmem.node.kafka import commits, in_sync
from crdtmem.node.kafka.wire.codes import Code
from tests.node.kafka.broker import TOPIC, Brokers, KafkaClient, play
from tests.support.keyed import make_key

REFUSED = Code.GROUP_AUTHORIZATION_FAILED


async def _keyed(brokers: Brokers, role: str, *spaces: str, region: str = "eu") -> KafkaClient:
    key = await make_key(await brokers.fleet.client(), role, *spaces)
    await brokers.converge()
    return await brokers.client(region, key=key)


async def _fetch_codes(client: KafkaClient) -> set[int]:
    """Return the codes of the old, the usual and the newest OffsetFetch."""
    asked = {"group_id": "g", "topics": [{"name": TOPIC, "partition_indexes": [0]}]}
    return {
        (await client.ask("OffsetFetch", 1, **asked))["topics"][0]["partitions"][0]["error_code"],
        (await client.ask("OffsetFetch", 7, **asked))["error_code"],
        (await client.ask("OffsetFetch", 8, groups=[asked]))["groups"][0]["error_code"],
    }


async def _as_member(client: KafkaClient) -> dict[str, Any]:
    member = await client.join()
    generation = member["generation_id"]
    return {"member_id": member["member_id"], "generation_id_or_member_epoch": generation}


async def _delete(client: KafkaClient) -> int:
    return (await client.ask("DeleteGroups", groups_names=["g"]))["results"][0]["error_code"]


def test_key_with_other_rights_cannot_use_move_or_delete_offsets(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scene(brokers: Brokers) -> None:
        first = await _keyed(brokers, "write", "team")
        offset = await first.put(b"a", b"b", b"c") + 1
        assert await first.commit({0: offset}) == {Code.NONE}
        for spaces in (("team", "other"), ()):
            second = await _keyed(brokers, "write", *spaces)
            assert await second.commit({0: offset + 2}) == {REFUSED}
            assert await _fetch_codes(second) == {REFUSED}
            assert await _delete(second) == REFUSED
            topics = [{"name": TOPIC, "partitions": [{"partition_index": 0}]}]
            deleted = await second.ask("OffsetDelete", group_id="g", topics=topics)
            assert deleted["topics"][0]["partitions"][0]["error_code"] == REFUSED
            assert await second.commit({0: offset + 2}, **await _as_member(second)) == {REFUSED}
        assert await first.values(offsets=await first.committed()) == [b"b", b"c"]
        assert await brokers.stream().lag("g") == 2
        assert caplog.text.count("choose another group name") == 2

    play(scene)


def test_key_with_equal_rights_keeps_the_offsets() -> None:
    async def scene(brokers: Brokers) -> None:
        operator = await brokers.fleet.client()
        key = await make_key(operator, "write", "team", "other")
        old, new = await brokers.client(key=key), await _keyed(brokers, "admin", "other", "team")
        offset = await old.put(b"a", b"b") + 1
        await old.commit({0: offset})
        await operator.call("revoke_api_key", (key["id"],))
        member = await _as_member(new)
        assert (await new.committed())[0] == offset
        assert await new.commit({0: offset + 1}, **member) == {Code.NONE}

    play(scene)


def test_name_is_free_in_other_topics_and_deletion_spares_the_other_group() -> None:
    async def scene(brokers: Brokers) -> None:
        first = await _keyed(brokers, "write", "team")
        second = await _keyed(brokers, "write", "team", "other")
        offset = await first.put(b"a") + 1
        await first.commit({0: offset})
        own = {0: await second.put(b"b", topic="team.own") + 1}
        assert await second.commit(own, topic="team.own") == {Code.NONE}
        assert await _delete(second) == Code.NONE
        assert (await second.committed(topic="team.own"))[0] == -1
        assert (await first.committed())[0] == offset
        assert await _delete(first) == Code.NONE
        assert await second.commit({0: offset}) == {Code.NONE}

    play(scene)


def test_tools_see_the_offsets_but_consumers_with_their_keys_do_not() -> None:
    async def scene(brokers: Brokers) -> None:
        first = await _keyed(brokers, "write", "team")
        offset = await first.put(b"a", b"b") + 1
        await first.commit({0: offset})
        for client in (await _keyed(brokers, "read", "team"), await _keyed(brokers, "admin")):
            assert (await client.committed())[0] == offset
            member = await _as_member(client)
            assert await _fetch_codes(client) == {REFUSED}
            assert await client.commit({0: offset + 1}, **member) == {REFUSED}

    play(scene)


def test_commit_of_an_operator_hands_the_offsets_to_the_next_key() -> None:
    async def scene(brokers: Brokers) -> None:
        old, operator = await _keyed(brokers, "write", "team"), await _keyed(brokers, "admin")
        wider = await _keyed(brokers, "write", "team", "other")
        offset = await old.put(b"a", b"b") + 1
        await old.commit({0: offset})
        assert await operator.commit(await operator.committed()) == {Code.NONE}
        assert (await wider.committed())[0] == offset
        assert await wider.commit({0: offset + 1}) == {Code.NONE}
        assert await old.commit({0: offset}) == {REFUSED}

    play(scene)


def test_offsets_without_an_owner_go_to_the_first_key_that_commits() -> None:
    async def scene(brokers: Brokers) -> None:
        first, second = await _keyed(brokers, "write", "team"), await _keyed(brokers, "write")
        offset = await first.put(b"a", b"b") + 1
        with patch.object(commits, "owner_after_commit", return_value=""):
            await first.commit({0: offset})
        assert [(await one.committed())[0] for one in (first, second)] == [offset, offset]
        assert await first.commit({0: offset + 1}) == {Code.NONE}
        assert await second.commit({0: offset}) == {REFUSED}

    play(scene)


def test_native_consumer_hands_the_group_back_to_its_owner_only() -> None:
    async def scene(brokers: Brokers) -> None:
        first, second = await _keyed(brokers, "write", "team"), await _keyed(brokers, "write")
        await first.commit({0: await first.put(b"a", b"b") + 1})
        async with await brokers.stream().subscribe("g") as native:
            await native.take()
            await native.commit()
        await first.put(b"c")
        assert await first.values(offsets=await first.committed()) == [b"c"]
        assert await _fetch_codes(second) == {REFUSED}

    play(scene)


@pytest.mark.slow
@patch.object(in_sync, "LAG_US", 100_000)
def test_keys_that_begin_on_both_sides_of_a_cut_skip_nothing() -> None:
    async def scene(brokers: Brokers) -> None:
        slow = await _keyed(brokers, "write", "team")
        fast = await _keyed(brokers, "write", region="us")
        offset = await slow.put(b"a", b"b", b"c") + 1
        await brokers.converge()
        brokers.node("us").peers.pause()
        assert await slow.commit({0: offset}) == await fast.commit({0: offset + 2}) == {Code.NONE}
        brokers.node("us").peers.resume()
        await brokers.converge()
        assert [(await one.committed())[0] for one in (slow, fast)] == [offset, offset + 2]
        assert await slow.commit({1: 0}) == {Code.NONE}
        await brokers.converge()
        assert await fast.commit({0: offset + 2}) == {REFUSED}
        assert (await slow.committed())[0] == offset

    play(scene, "eu", "us")


def test_stored_owner_has_a_fixed_form() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await _keyed(brokers, "write", "team")
        await client.commit({0: await client.put(b"a") + 1})
        stored = (await brokers.node().memory.read("team", "stream", "calls")).value
        assert [*stored["attributes"]["offsets g"][-1]] == ["owner", "2564e2e6b8dd58cb"]

    play(scene)
