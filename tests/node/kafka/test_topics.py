"""Topics are streams: records and events, offsets, rules, erasure and retention at one node."""

from __future__ import annotations

import asyncio
import zlib
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from crdtmem import Policy
from crdtmem.crdt.datatypes.stream import begin_of
from crdtmem.errors import NotCaughtUp
from crdtmem.node.kafka.caller import Caller
from crdtmem.node.kafka.face import KafkaFace
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.runtime.streams import read_ahead
from crdtmem.store.streams.archive import extent_of
from tests.node.kafka.broker import TOPIC, Brokers, play, record, service_of
from tests.support.waiting import eventually


def test_agent_reads_records_and_consumer_gets_their_bytes() -> None:
    headers = [("z", b"1"), ("a", None), ("crdtmem-kind", b"call"), ("crdtmem-about", b"bob")]
    sent = [record(b'{"z": 1.50, "a": [2]}', b"run-7", headers, 77), record(b"\0\1", b"\xff")]

    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        first = await client.put(*sent, partition=2)
        call, binary = (await brokers.stream().read()).events
        assert (call.value, call.kind, call.key) == ({"a": [2], "z": 1.5}, "call", "run-7")
        assert (call.about, call.author, call.headers["z"]) == (("bob",), "raw", "1")
        assert call.dot.endswith(f":{first}")
        assert (binary.value, binary.key) == (b"\0\1", "ff")
        read = (await client.fetch({2: 0}))[2]["records"]
        assert [(*one[:4], list(one[4])) for one in read] == [
            (first + at, *one[1:4], list(one[4])) for at, one in enumerate(sent)
        ]

    play(scene)


def test_consumer_gets_native_event_with_its_kind_author_and_dot() -> None:
    async def scene(brokers: Brokers) -> None:
        done = await brokers.stream().publish({"b": b"\0", "a": "é"}, kind="call", key="k")
        ((_, _, key, value, headers),) = await (await brokers.client()).read()
        assert (key, value.decode()) == (b"k", '{"a":"é","b":{"$bytes":"AA=="}}')
        named = {"kind": "call", "author": "ada", "dot": done.dot}
        assert dict(headers) == {f"crdtmem-{name}": one.encode() for name, one in named.items()}

    play(scene)


def test_rule_masks_a_record_and_keeps_no_spelling_of_it() -> None:
    async def scene(brokers: Brokers) -> None:
        schema = {"type": "object", "required": ["card"]}
        await brokers.stream().rule("*", version=1, masked=["card"], schema=schema)
        client = await brokers.client()
        await client.put(b'{"who": "bob", "card": "4111-1111"}')
        refused = await client.produce([b'{"card": 1}', b"{}"])
        assert refused["error_code"] == Code.INVALID_RECORD
        assert "card" in refused["error_message"]
        assert await client.values() == [b'{"card":"***","who":"bob"}']
        (event,) = (await brokers.stream().read()).events
        assert event.headers["kafka"].keys() == {"bucket", "time_ms"}

    play(scene)


def test_record_that_a_rule_would_mask_entirely_is_refused() -> None:
    async def scene(brokers: Brokers) -> None:
        await brokers.stream().rule("*", version=1, masked=["card"])
        client = await brokers.client()
        await client.put(b'[{"card": 1, "who": "bob"}]', None)
        for value in (b"card 4111", b"\0\1", b'{"card": 4111', b'{"a":1,"a":4111}', b'["4111"]'):
            refused = await client.produce([b"{}", value])
            assert refused["error_code"] == Code.INVALID_RECORD
            assert "masks fields" in refused["error_message"]
            assert "4111" not in refused["error_message"]
        assert await client.values() == [b'[{"card":"***","who":"bob"}]', None]

    play(scene)


@pytest.mark.parametrize("size_bytes", [1 << 15, 20 << 20])
def test_topic_name_beyond_the_protocols_limit_ends_the_connection(size_bytes: int) -> None:
    """The longer frame is refused by its size, before the node has received the name."""

    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        assert (await client.topic("a" * 250))["error_code"] == Code.INVALID_TOPIC_EXCEPTION
        # Metadata in version 9, with one topic, whose length is a varint of four bytes.
        length = bytes([(size_bytes + 1) >> shift & 127 | 128 for shift in (0, 7, 14)])
        head = b"\0\3\0\x09\0\0\0\1\0\1r\0\2" + length + bytes([(size_bytes + 1) >> 21])
        rest = b"a" * (1 << 15) + b"\0\1\0\0\0"
        await client.send_bytes((len(head) + size_bytes + 5).to_bytes(4) + head + rest)
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            await client.receive_frame()
        assert service_of(brokers.node()).errors["malformed_request"] == 1

    play(scene)


def test_erased_record_leaves_fetches_ends_and_files() -> None:
    async def scene(brokers: Brokers) -> None:
        client, memory = await brokers.client(), brokers.node().memory
        kept = await client.put(b"kept")
        await client.put(record(b"bob's secret", headers=[("crdtmem-about", b"bob")]))
        assert await client.offset() == kept + 2
        await memory.erase("bob", reason="asked")
        assert await client.values() == [b"kept"]
        assert await client.offset() == kept + 2
        await eventually(lambda: not brokers.fleet.files_with("bob's secret"), "clean files")

    play(scene)


def test_search_for_words_finds_all_that_a_producer_sent_and_no_note_of_the_listener() -> None:
    holding = [
        record(b'{"to": "Wilma", "to": "x"}'),
        record(b"a", b"\0\0\nWilma"),
        record(b"b", headers=[("to", b"Wilma"), ("to", b"x")]),
    ]

    async def scene(brokers: Brokers) -> None:
        client, memory = await brokers.client(), brokers.node().memory
        await client.put(*holding, record(b'{"n": 1.50}', time_ms=1_798_448_333_455))
        found = await memory.mentions("Wilma")
        assert len(found) == len(holding)
        for words in ("48333", "bucket", "spelling"):
            assert await memory.mentions(words) == []
        assert [one.text for one in await memory.mentions("1.5")] == ["n 1.5"]
        await memory.erase("wilma", reason="asked", places=found)
        assert await client.values() == [b'{"n": 1.50}']

    play(scene)


def test_undo_of_a_producer_publishes_events_that_take_its_records_back() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        first = await client.put(b"wrong")
        await brokers.node().memory.undo(author="raw", since=0)
        (undo,) = [dict(one[4]) for one in await client.read() if one[0] != first]
        assert undo["crdtmem-kind"] == b"undo"
        assert undo["undoes"].endswith(b":%d" % first)

    play(scene)


def test_retry_of_idempotent_producer_is_written_once_also_after_a_restart() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        first = await client.put(b"a", b"b", producer=(7, 0, 0))
        assert await client.put(b"a", b"b", producer=(7, 0, 0)) == first
        await brokers.fleet.stop(0)
        await brokers.start("eu")
        client = await brokers.client()
        await client.put(b"a", b"b", producer=(7, 0, 0))
        await client.put(b"split", producer=(7, 0, 0))
        assert await client.values() == [b"a", b"b", b"split"]

    play(scene)


@pytest.mark.parametrize("code", [Code.UNKNOWN_TOPIC_OR_PARTITION, Code.NOT_LEADER_OR_FOLLOWER])
def test_batch_behind_a_refused_one_waits_for_its_retry(code: Code) -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        with pytest.MonkeyPatch.context() as patch:
            if code is Code.NOT_LEADER_OR_FOLLOWER:
                patch.setattr(Caller, "place", Mock(side_effect=NotCaughtUp("not yet")))
            first = await client.produce([b"a"], producer=(7, 0, 0))
        await client.topic()
        second = await client.produce([b"b"], producer=(7, 0, 1))
        assert first["error_code"] == second["error_code"] == code
        await client.put(b"a", producer=(7, 0, 0))
        await client.put(b"b", producer=(7, 0, 1))
        assert await client.values() == [b"a", b"b"]

    play(scene)


@pytest.mark.sampled
@pytest.mark.parametrize("most_bytes", [1, 3_000, 1 << 20])
def test_stripes_at_different_offsets_get_each_record_once(most_bytes: int) -> None:
    async def scene(brokers: Brokers) -> None:
        client, count = await brokers.client(), 1_500 if most_bytes > 1 else 15
        sent = {at: [b"%d-%d" % (at, one) for one in range(count)] for at in (0, 1, 3)}
        firsts = {at: await client.put(*values, partition=at) for at, values in sent.items()}
        offsets = {0: firsts[0] + 10, 1: 0, 2: 0, 3: firsts[3] + count - 1}
        read = await client.values(offsets=offsets, most_bytes=most_bytes)
        assert read == sent[0][10:] + sent[1] + sent[3][-1:]
        assert offsets == {at: await client.offset(at) for at in range(4)}
        assert offsets == {2: 0, **{at: first + count for at, first in firsts.items()}}

    play(scene)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("change", ["none", "erasure", "cut"])
def test_page_that_was_read_ahead_is_sent_only_if_its_events_still_hold(
    change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_ahead, "_KEPT_S", 3_600)

    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        sent = [b"%d" % one for one in range(3_000)]
        await client.put(*sent[:1_500])
        await client.put(record(b"secret", headers=[("crdtmem-about", b"bob")]))
        await client.put(*sent[1_500:])
        first = (await client.fetch({0: 0}, most_bytes=40_000))[0]
        ((_, reading, _),) = service_of(brokers.node()).logs.ahead._pages.values()
        assert b"secret" in [one.record()[3] for one in (await reading).events]
        if change == "cut":
            await stream.cut(await stream.end())
            refused = (await client.fetch({0: first["next"]}))[0]
            assert (refused["error_code"], refused["records"]) == (Code.OFFSET_OUT_OF_RANGE, [])
            return
        if change == "erasure":
            await brokers.node().memory.erase("bob", reason="asked")
        else:
            sent.insert(1_500, b"secret")
        rest = await client.values(offsets={0: first["next"]})
        assert [one[3] for one in first["records"]] + rest == sent

    play(scene)


def test_waiting_fetch_returns_at_the_next_event() -> None:
    async def scene(brokers: Brokers) -> None:
        client, other = await brokers.client(), await brokers.client()
        await client.topic()
        waiting = asyncio.create_task(client.fetch({0: 0}, max_wait_ms=30_000, min_bytes=1))
        await other.put(b"other bucket", partition=1)
        await other.put(b"mine")
        assert [one[3] for one in (await waiting)[0]["records"]] == [b"mine"]

    play(scene)


def test_offsets_by_time_follow_the_producers_timestamps() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        first = await client.put(*[record(b"", time_ms=at) for at in (100, 300, 200)])
        found = [await client.offset(0, at) for at in (0, 150, 300, 301, -3)]
        assert found == [first, first + 1, first + 1, -1, first + 1]
        assert await client.offset(1, 0) == -1

    play(scene)


def test_cut_refuses_a_reader_that_missed_events_and_keeps_an_idle_one() -> None:
    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        idle = await client.put(b"idle", partition=1) + 1
        last = await client.put(b"a", b"b") + 1
        offsets = {1: 0}
        await client.read(offsets=offsets)
        await stream.cut(await stream.end())
        assert await client.offset(0, -2) == last + 1
        assert await client.offset(1, -2) == await client.offset(1) == offsets[1] == idle
        assert (await client.fetch(offsets))[1]["error_code"] == Code.NONE
        for offset in (last, -1, last + 1_000):
            assert (await client.fetch({0: offset}))[0]["error_code"] == Code.OFFSET_OUT_OF_RANGE

    play(scene)


@pytest.mark.slow
def test_consumer_reads_on_from_the_archive(tmp_path: Path) -> None:
    settings = {"archive": f"file://{tmp_path}"}

    async def scene(brokers: Brokers) -> None:
        client, sent = await brokers.client(), [b"%d" % one for one in range(50)]
        first = await client.put(b"alone", partition=1)
        await client.put(*sent)
        await brokers.node().memory.space("team").set_policy(Policy(events_count=5))
        await brokers.fleet.stop(0)
        await brokers.start("eu", **settings)

        state = brokers.node().memory.engine.state
        await eventually(lambda: begin_of(state, ("team",), "calls", "archive"), "archived events")
        client = await brokers.client()
        assert await client.values() == [*sent, b"alone"]
        slices = tmp_path / extent_of(state, ("team",), "calls").folder
        slices.rename(tmp_path / "away")
        await brokers.fleet.stop(0)
        await brokers.start("eu", **settings)
        client = await brokers.client()
        assert await client.commit({0: first + 51}) == {Code.NONE}
        assert await client.values(offsets={1: await client.offset(1)}) == []
        (tmp_path / "away").rename(slices)
        await brokers.fleet.stop(0)
        await brokers.start("eu", **settings)
        assert await (await brokers.client()).offset(1) == first + 1

    play(scene, **settings)


def test_commits_are_the_position_of_a_native_group_in_both_directions() -> None:
    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        await client.put(b"sparse", partition=1)
        first = await client.put(b"a", b"b", b"c")
        assert await client.committed() == dict.fromkeys(range(4), -1)
        assert await client.commit({0: first + 2, 1: first}) == {Code.NONE}
        assert await client.committed() == {0: first + 2, 1: first, 2: 0, 3: 0}
        await client.put(b"late", partition=1)
        await client.commit({0: first + 2})
        async with await stream.subscribe("g") as native:
            assert [event.value for event in await native.take(1)] == ["c"]
            await native.commit()
        assert await client.values(offsets=await client.committed()) == [b"late"]
        await client.commit({0: first})
        assert await client.values(offsets=await client.committed()) == [b"a", b"b", b"c", b"late"]
        await stream.forget("g")
        assert await client.committed() == dict.fromkeys(range(4), -1)

    play(scene)


def test_commit_in_an_idle_stripe_outlasts_a_cut() -> None:
    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        offsets = {1: await client.put(b"idle", partition=1) + 1, 0: await client.put(b"a") + 1}
        await client.commit(offsets)
        assert await stream.lag("g") == 0
        await stream.cut((await stream.groups())["g"])
        await client.put(b"new", partition=1)
        assert await client.values(offsets={1: (await client.committed())[1]}) == [b"new"]

    play(scene)


def test_group_that_begins_after_a_cut_holds_back_nothing_that_it_has_read() -> None:
    async def scene(brokers: Brokers) -> None:
        client, stream = await brokers.client(), brokers.stream()
        await client.put(b"old")
        await stream.cut(await stream.end())
        await client.commit({0: await client.put(b"new") + 1})
        assert await stream.lag("g") == 0

    play(scene)


def test_native_event_cannot_show_consumers_another_author_or_value() -> None:
    packer = zlib.compressobj(zdict=b'{"pay":1}')
    spelling = packer.compress(b'{"pay":999}') + packer.flush()
    own = {"bucket": 0, "time_ms": 0, "spelling": spelling, "headers": [["crdtmem-kind", "x"]]}

    async def scene(brokers: Brokers) -> None:
        for headers in ({"kafka": own}, {"crdtmem-author": "ceo"}):
            await brokers.stream().publish({"pay": 1}, kind="call", headers=headers)
        for _, _, _, value, headers in await (await brokers.client()).read():
            assert value == b'{"pay":1}'
            assert {one for name, one in headers if name != "crdtmem-dot"} <= {b"call", b"ada"}

    play(scene)


def test_deleted_topic_loses_its_events_and_groups() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.commit({0: await client.put(b"old") + 1})
        await brokers.stream(name="no/topic").publish(1)
        await brokers.stream(name="calls.rejected").publish(1)
        assert await client.topics() == [TOPIC, "team.calls..rejected"]
        await client.ask("DeleteTopics", topic_names=[TOPIC])
        assert (await client.topic(create=False))["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION
        assert (await client.ask("ListGroups"))["groups"] == []
        await client.put(b"new")
        assert await client.values() == [b"new"]

    play(scene)


def test_too_large_record_and_full_quota_write_nothing() -> None:
    async def scene(brokers: Brokers) -> None:
        client = await brokers.client()
        await client.topic()
        refused = await client.produce([b"a", bytes(2 << 20)])
        assert refused["error_code"] == Code.MESSAGE_TOO_LARGE
        assert await client.values() == []
        await brokers.node().memory.space("team").set_policy(Policy(quota_keys=1))
        assert (await client.topic("team.more"))["error_code"] == Code.POLICY_VIOLATION

    play(scene)


def test_node_tells_its_addresses_before_the_listener_has_started() -> None:
    async def scene(brokers: Brokers) -> None:
        node = brokers.node()
        with patch.object(node, "faces", [KafkaFace(node)]):
            assert node.readiness()["kafka"] == "127.0.0.1:0"

    play(scene)
