"""Takers: unfit items, large pages, times, names, and verifications."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import generate_latest

from crdtmem import ConfigError, Memory, Policy, Unreachable
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.client.client import connect
from crdtmem.common.wall_clock import now_us
from crdtmem.integrations.bridge.metrics import registry_of
from crdtmem.integrations.bridge.sink import AS, Sink, read_latest_write, source_columns
from crdtmem.integrations.bridge.source import SourceItem
from crdtmem.integrations.bridge.take_record import TakeRecord
from crdtmem.integrations.bridge.taker import Taker
from tests.integrations.bridge.systems import Log, Rows
from tests.support.keyed import make_key
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.serving import Served, run
from tests.support.waiting import eventually

HUGE = "x" * (2 << 20)


async def take(memory, source, become="values", what="t", *, about="", name="b", **how) -> Any:
    taker = Taker(memory, source, Sink(("shop",), become, what, about), f"{name} {what}")
    await taker.run(once=True, **how)
    return taker.progress


async def events(memory: Memory, *place: str) -> list[Any]:
    stream, found = memory.space(*place[:-1]).stream(place[-1]), []
    page = await stream.read()
    while page.events:
        found += page.events
        page = await stream.read(after=page.cursor)
    return found


async def rejections(memory: Memory) -> list[Any]:
    return await events(memory, "shop", "bridges", "rejected")


async def taken(memory: Memory, become: str) -> list[Any]:
    space = memory.space("shop")
    if become == "events":
        return [one.value for one in await events(memory, "shop", "t")]
    if become == "facts":
        return sorted(one.text for one in await space.facts.get_all(everybody=True))
    return await space.get_many(await space.keys())


def outcomes(progress) -> list[tuple[str, str, str]]:
    return [one[:3] for one in progress.report.differences]


@pytest.mark.parametrize("become", AS)
def test_unfit_items_are_rejected_once_and_the_others_are_taken(become: str) -> None:
    async def body(memory: Memory) -> None:
        unread = SourceItem("3", None, refusal="no schema")
        source = Log(
            SourceItem("0", "a"),
            SourceItem("1", HUGE),
            SourceItem("2", "b"),
            unread,
            SourceItem("4", "c"),
        )
        progress = await take(memory, source, become)
        await take(memory, source, become)
        assert await taken(memory, become) == ["a", "b", "c"]
        large, other = await rejections(memory)
        assert (large.kind, large.key, large.value["origin"]) == ("rejected", "b t", "log/1")
        assert "limit" in large.value["reason"]
        assert other.value == {"reason": "no schema", "key": "3", "origin": "log/3", "time_us": 0}
        assert (progress.written, progress.rejected) == (3, 2)
        metrics = generate_latest(registry_of(progress, "b"))
        assert b'crdtmem_bridge_rejected_total{bridge="b"} 2.0' in metrics

    with_memory(fresh_url(), body)


def test_item_with_an_unfit_key_or_person_is_rejected_without_them() -> None:
    async def body(memory: Memory) -> None:
        rows = [{"who": "p" * 5_000}, {"nobody": 1}, {"who": "ada"}, {"who": "tom"}]
        keys = ["0", "1", "\ud800", "3"]
        await take(memory, Log(*map(SourceItem, keys, rows, strict=False)), about="who")
        assert await taken(memory, "values") == [{"who": "tom"}]
        assert [one.value["origin"] for one in await rejections(memory)] == [
            "log/0", "log/1", "log/2"
        ]  # fmt: skip

    with_memory(fresh_url(), body)


def test_rejection_is_erased_with_its_person_and_the_item_is_not_taken_later() -> None:
    async def body(memory: Memory) -> None:
        stream = memory.space("shop").stream("t")
        await stream.rule("*", version=1, schema={"required": ["sum"]})
        source = Log(
            SourceItem("mira@shop", {"who": "mira"}), SourceItem("tom@shop", {"who": "tom"})
        )
        progress = await take(memory, source, "events", about="who", verify=True)
        assert [one[2] for one in outcomes(progress)] == ["left", "left"]
        await memory.erase("mira", reason="asked")
        assert not await memory.mentions("mira@shop")
        await stream.rule("*", version=2, schema={})
        progress = await take(memory, source, "events", about="who", verify=True)
        assert outcomes(progress) == [("rejected", "tom@shop", "mended")]
        assert not outcomes(await take(memory, source, "events", about="who", verify=True))
        assert await taken(memory, "events") == [{"who": "tom"}]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("kind", [Log, Rows])
@pytest.mark.parametrize("become", ["values", "facts"])
def test_rejected_item_stays_a_difference_until_its_key_is_corrected(kind, become: str) -> None:
    async def body(memory: Memory) -> None:
        source = kind(SourceItem("1", HUGE))
        progress = await take(memory, source, become, verify=True)
        assert outcomes(progress) == [("rejected", "1", "left")]
        source.add(SourceItem("1", "short"))
        assert not outcomes(await take(memory, source, become, verify=True))
        assert await taken(memory, become) == ["short"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("trimmed", [0, 2, 9])
def test_page_beyond_a_transaction_arrives_once_after_a_crash_within_it(
    monkeypatch, trimmed: int
) -> None:
    async def body(memory: Memory) -> None:
        source, read = (
            Log(*[SourceItem(str(at), "x" * 600_000) for at in range(12)]),
            TakeRecord.read,
        )

        async def crashing(record: TakeRecord, *joined: str) -> None:
            await read(record, *joined)
            if record.done.number:
                raise RuntimeError("killed")

        monkeypatch.setattr(TakeRecord, "read", crashing)
        with pytest.raises(RuntimeError):
            await take(memory, source, "events")
        monkeypatch.undo()
        assert len(await taken(memory, "events")) == 6
        source.first = trimmed
        await take(memory, source, "events")
        keys = [int(one.key) for one in await events(memory, "shop", "t")]
        assert keys == [*range(6), *range(max(6, trimmed), 12)]

    with_memory(fresh_url(), body)


def test_lost_items_are_a_difference_until_the_stream_of_rejections_is_cut() -> None:
    async def body(memory: Memory) -> None:
        source = Log(*[SourceItem(str(at), at) for at in range(5)])
        source.first = 3
        assert (await take(memory, source)).lost == 3
        assert (await take(memory, source, verify=True)).report.outcomes == {"left": 3}
        stream = memory.space("shop", "bridges").stream("rejected")
        await stream.cut(await stream.end())
        assert (await take(memory, source, verify=True)).report.as_value()["equal"]

    with_memory(fresh_url(), body)


def test_events_keep_their_times_origins_and_the_persons_of_the_session() -> None:
    async def body(memory: Memory) -> None:
        source = Log(SourceItem("k", {"who": "ada"}, "order", {"h": 1}, 1_700_000_000_000_000))
        await take(memory.session(about="tom"), source, "events", about="who")
        (event,) = await events(memory, "shop", "t")
        assert (event.at_us, event.kind, event.key) == (1_700_000_000_000_000, "order", "k")
        assert event.headers == {"h": 1, "crdtmem.origin": "log/0"}
        assert event.about == ("ada", "tom")

    with_memory(fresh_url(), body)


def test_fact_follows_a_row_whose_date_is_corrected() -> None:
    def row(home: str, year: int) -> SourceItem:
        return SourceItem("1", {"text": home, "valid_at": f"{year}-01-01T00:00Z"})

    async def body(memory: Memory) -> None:
        source = Rows(row("Oslo", 2024))
        await take(memory, source, "facts")
        source.add(row("Rome", 2019), row("Paris", 2015))
        await take(memory, source, "facts")
        assert await taken(memory, "facts") == ["Paris"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    "row",
    [
        {"id": 1, "user_id": 42, "text": "likes tea", "cups": 2},
        {"userId": "42", "content": "likes tea", "tags": "a, b", "since": "31.03.2024"},
        {"User ID": "42", "agent_id": "x", "subject": "Ada", "relation": "likes", "value": "tea"},
    ],
)
def test_row_becomes_the_fact_that_its_import_makes_and_is_erased_with_its_user(row, tmp_path):
    (tmp_path / "rows.jsonl").write_text(json.dumps(row))

    async def body(memory: Memory) -> None:
        await import_events(memory, read_events(tmp_path / "rows.jsonl"), ("imported",))
        source = Rows(SourceItem("1", row), SourceItem("2", {"user_id": 7, "text": "stays"}))
        assert not outcomes(await take(memory, source, "facts", verify=True))
        (fact,) = await memory.space("shop").facts.of(user="42").get_all()
        (twin,) = await memory.space("imported").facts.of(user="42").get_all()
        for name in ("text", "subject", "predicate", "object", "agent", "tags", "valid_at_us"):
            assert getattr(fact, name) == getattr(twin, name)
        await memory.erase("42", reason="asked")
        assert await taken(memory, "facts") == ["stays"]
        assert await memory.space("shop", "bridges", "scopes").keys() == ["2"]

    with_memory(fresh_url(), body)


def test_row_without_a_text_gets_one_and_an_unreadable_field_needs_a_meaning() -> None:
    row = {"id": 1, "owner": "ada", "subject": "Refund", "state": "open", "since": "spring"}

    async def body(memory: Memory) -> None:
        await take(memory, Rows(SourceItem("1", row)), "facts")
        (rejection,) = await rejections(memory)
        assert "--column since=metadata" in rejection.value["reason"]
        sink = Sink(
            ("shop",), "facts", columns=source_columns({"since": "metadata", "owner": "user"})
        )
        await Taker(memory, Rows(SourceItem("1", row)), sink, "again t").run(once=True)
        (fact,) = await memory.space("shop").facts.of(user="ada").get_all()
        assert fact.text == "subject: Refund; state: open; since: spring"
        assert fact.metadata == {"id": 1, "subject": "Refund", "state": "open", "since": "spring"}

    with_memory(fresh_url(), body)


def test_fact_of_a_user_follows_its_row_to_another_user_and_to_its_deletion() -> None:
    async def body(memory: Memory) -> None:
        source = Rows(
            SourceItem("1", {"text": "likes tea", "user": "ada"}), SourceItem("2", "gone soon")
        )
        source.add(SourceItem("2", None), SourceItem("1", {"text": "likes tea", "user": "tom"}))
        assert not outcomes(await take(memory, source, "facts", verify=True))
        found = await memory.space("shop").facts.get_all(everybody=True)
        assert [(one.text, one.user) for one in found] == [("likes tea", "tom")]
        source.add(SourceItem("1", None))
        await take(memory, source, "facts")
        assert await taken(memory, "facts") == []
        assert await memory.space("shop", "bridges", "scopes").keys() == []

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("become", ["values", "facts"])
def test_second_table_of_a_space_replaces_no_row_of_the_first(become: str) -> None:
    async def body(memory: Memory) -> None:
        first, second = Rows(SourceItem("1", "ticket")), Rows(SourceItem("1", "note"))
        await take(memory, first, become, "tickets")
        await take(memory, second, become, "notes")
        await take(memory, Rows(SourceItem("1", "note")), become, "notes", name="anew")
        await take(memory, Rows(SourceItem("1", "ticket")), become, "tickets", name="anew")
        assert sorted(await taken(memory, become)) == ["note", "ticket"]
        second.add(SourceItem("1", None))
        await take(memory, second, become, "notes")
        assert await taken(memory, become) == ["ticket"]

    with_memory(fresh_url(), body)


async def _take_into(memory: Memory, source: Any, sink: Sink) -> None:
    await Taker(memory, source, sink, f"b {sink.stream}").run(once=True)


def test_second_table_keeps_its_keys_on_request_also_without_the_option_later() -> None:
    async def body(memory: Memory) -> None:
        orders, plain = (
            Log(SourceItem("o-1", "order")),
            Sink(("shop",), "values", "orders", "", True),
        )
        await take(memory, Log(SourceItem("c-1", "customer")), what="customers")
        await _take_into(memory, orders, plain)
        orders.add(SourceItem("o-2", "order"))
        await take(memory, orders, what="orders")
        await take(memory, Log(SourceItem("c-1", "note")), what="notes")
        assert await memory.space("shop").keys() == ["c-1", "notes:c-1", "o-1", "o-2"]

    with_memory(fresh_url(), body)


def test_take_with_a_prefix_gets_plain_keys_only_after_its_removal() -> None:
    async def body(memory: Memory) -> None:
        plain = Sink(("shop",), "values", "orders", plain_keys=True)
        await take(memory, Rows(SourceItem("c-1", "customer")), what="customers")
        await take(memory, Rows(SourceItem("o-1", "order")), what="orders")
        with pytest.raises(ConfigError, match="begin with 'orders:'"):
            await _take_into(memory, Rows(SourceItem("o-1", "order")), plain)
        await Taker(memory, Rows(), plain, "b orders").remove()
        await _take_into(memory, Rows(SourceItem("o-1", "order")), plain)
        assert await memory.space("shop").keys() == ["c-1", "o-1", "orders:o-1"]

    with_memory(fresh_url(), body)


def test_one_of_two_first_takes_in_two_regions_stops_until_it_is_removed() -> None:
    async def body(regions: Regions) -> None:
        memory = regions[0]
        for one, what in zip(regions.memories, ("tickets", "notes"), strict=True):
            await take(one, Rows(SourceItem("1", what)), what=what)
        await regions.exchange()
        first, _ = await read_latest_write(
            memory.space("shop", "bridges", "owners").register("values")
        )
        (second,) = {"tickets", "notes"} - {first}
        with pytest.raises(ConfigError, match="replace each other's keys"):
            await take(memory, Rows(SourceItem("1", second)), what=second)
        for what in (first, second):
            await Taker(memory, Rows(), Sink(("shop",), "values", what), f"b {what}").remove()
        await memory.space("shop").delete("1")
        for what in (second, first):
            await take(memory, Rows(SourceItem("1", what)), what=what)
        assert await memory.space("shop").get_many(["1", f"{second}:1"]) == [first, second]

    in_regions(body, "eu", "us")


def test_event_has_the_time_of_its_take_on_request() -> None:
    async def body(memory: Memory) -> None:
        begun_us, sink = now_us(), Sink(("shop",), "events", "t", source_times=False)
        await _take_into(memory, Log(SourceItem("1", "old", time_us=1_000_000)), sink)
        (event,) = await events(memory, "shop", "t")
        assert event.at_us >= begun_us
        assert event.headers["crdtmem.time_us"] == 1_000_000

    with_memory(fresh_url(), body)


def test_takes_without_a_stored_prefix_keep_their_keys_and_a_new_one_spares_them() -> None:
    async def body(memory: Memory) -> None:
        await memory.space("shop").put("1", "ticket")
        for name in ("b tickets", "b orders"):
            await memory.space("shop", "bridges").put(name, "0")
        await take(memory, Log(SourceItem("1", "note")), what="notes")
        await take(memory, Log(SourceItem("2", "ticket")), what="tickets")
        await take(memory, Log(SourceItem("3", "order")), what="orders")
        assert await memory.space("shop").keys() == ["1", "2", "3", "notes:1"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("become", ["values", "facts"])
def test_verification_lists_and_keeps_what_the_memory_has_erased_or_changed(become: str) -> None:
    async def body(memory: Memory) -> None:
        source = Rows(*[SourceItem(who, {"text": f"{who} pays", "who": who}) for who in "abc"])
        await take(memory, source, become, about="who")
        await memory.erase("a", reason="asked")
        await memory.space("shop").put("b", "other")
        await memory.space("shop").facts.add("other", key="b")
        before = await taken(memory, become)
        progress = await take(memory, source, become, about="who", verify=True)
        assert outcomes(progress) == [("missing", "a", "kept"), ("changed", "b", "kept")]
        assert await taken(memory, become) == before

    with_memory(fresh_url(), body)


def test_idle_taker_verifies_when_it_is_made_due_and_then_goes_on() -> None:
    async def body(memory: Memory) -> None:
        source = Log(SourceItem("1", 1))
        taker = Taker(memory, source, Sink(("shop",)), "b")
        running = asyncio.create_task(taker.run())
        await eventually(lambda: taker.progress.written, "first item")
        taker.schedule.make_due()
        await eventually(lambda: taker.progress.report, "verification")
        source.add(SourceItem("2", 2))
        await eventually(lambda: taker.progress.written == 2, "second item")
        running.cancel()
        await asyncio.wait([running])
        assert taker.progress.report.checked == ["the log"]
        assert await taken(memory, "values") == [1, 2]

    with_memory(fresh_url(), body)


def test_taker_waits_at_its_start_only_for_a_server_that_has_answered(monkeypatch) -> None:
    async def body(memory: Memory) -> None:
        source = Log(SourceItem("1", 1))
        source.fails_at_begin = 1
        assert (await take(memory, source)).written == 1

        async def silent() -> str:
            raise Unreachable("no server listens")

        monkeypatch.setattr(source, "begin", silent)
        with pytest.raises(Unreachable):
            await take(memory, source)

    with_memory(fresh_url(), body)


def test_removed_taker_leaves_its_data_and_a_new_one_begins_anew() -> None:
    async def body(memory: Memory) -> None:
        source = Log(SourceItem("1", "a"))
        await take(memory, source)
        assert await Taker(memory, source, Sink(("shop",)), "b t").remove() == ["the position"]
        assert await taken(memory, "values") == ["a"]
        assert (await take(memory, source)).written == 1

    with_memory(fresh_url(), body)


def test_undo_of_the_bridge_takes_its_items_back_and_leaves_its_position() -> None:
    async def body(memory: Memory) -> None:
        source, bridge = Log(SourceItem("1", "a")), memory.session(author="bridge")
        await take(bridge, source)
        await bridge.space("shop", "bridges").put("golden gate", "data of a user")
        await memory.undo(author="bridge", since=0)
        assert await memory.space("shop", "bridges").keys() == ["b t"]
        source.add(SourceItem("2", "b"))
        await take(bridge, source)
        assert await taken(memory, "values") == ["b"]

    with_memory(fresh_url(), body)


def test_undo_does_not_restore_the_position_of_a_removed_bridge() -> None:
    async def body(memory: Memory) -> None:
        source, bridge = Log(SourceItem("1", "a")), memory.session(author="bridge")
        await take(bridge, source)
        since = memory.now_us()
        await Taker(bridge, source, Sink(("shop",), "values", "t"), "b t").remove()
        await memory.undo(author="bridge", since=since)
        await take(bridge, Log(SourceItem("2", "b")))
        assert await taken(memory, "values") == ["a", "b"]

    with_memory(fresh_url(), body)


def test_taker_with_a_key_for_one_space_has_the_time_in_a_header(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "write", "shop")
            source = Log(SourceItem("k", 1, time_us=1_700_000_000_000_000), SourceItem("l", HUGE))
            async with await connect(served.base, key=made["key"]) as client:
                session = client.session(durability="majority")
                assert (await take(session, source, "events", verify=True)).rejected == 1
                row = SourceItem("k", {"text": "tea", "user": "ada"}, time_us=1)
                await owner.erase("ada", reason="asked")
                later = SourceItem("l", {"text": "milk", "user": "ada"}, time_us=now_us())
                await take(session, Log(row, later), "facts", "u")
            (event,) = await events(owner, "shop", "t")
            assert event.headers["crdtmem.time_us"] == 1_700_000_000_000_000
            assert await taken(owner, "facts") == ["milk"]

    run(tmp_path, scene)


@pytest.mark.parametrize("become", ["values", "facts"])
def test_taker_reads_its_records_in_a_space_that_keeps_all_siblings(become: str) -> None:
    async def body(memory: Memory) -> None:
        await memory.space("shop").set_policy(Policy(resolver="keep_all", below=True))
        source = Rows(SourceItem("1", {"text": "tea", "user": "ada"}))
        await take(memory, source, become)
        source.add(SourceItem("1", {"text": "coffee", "user": "ada"}))
        progress = await take(memory, source, become, verify=True)
        assert (progress.written, outcomes(progress)) == (1, [])

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("become", ["values", "facts"])
def test_messages_without_keys_do_not_replace_each_other(become: str) -> None:
    async def body(memory: Memory) -> None:
        await take(memory, Log(SourceItem("", "a"), SourceItem("", "b")), become)
        assert await taken(memory, become) == ["a", "b"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("become", AS)
def test_items_from_before_an_erasure_are_dropped_and_later_ones_taken(
    tmp_path: Path, become: str
) -> None:
    def row(key: str, who: str, **more: Any) -> SourceItem:
        return SourceItem(key, {"text": f"{who}-{key}", "who": who}, time_us=now_us(), **more)

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            source = Log(row("1", "tom"), row("2", "mira"), row("3", "mira", refusal="unread"))
            await owner.erase("mira", reason="asked")
            source.add(row("4", "mira"))
            progress = await take(owner, source, become, about="who")
            assert (progress.written, progress.rejected) == (2, 0)
            found = [
                one if become == "facts" else one["text"] for one in await taken(owner, become)
            ]
            assert sorted(found) == ["mira-4", "tom-1"]

    run(tmp_path, scene)


def test_take_of_events_gives_the_first_take_of_values_no_prefix() -> None:
    async def body(memory: Memory) -> None:
        await memory.space("shop").put("own", 1)
        await take(memory, Log(SourceItem("1", "order")), "events", "orders")
        await take(memory, Log(SourceItem("1", "note")), what="notes")
        assert await memory.space("shop").keys() == ["1", "own"]

    with_memory(fresh_url(), body)
