"""Rules of streams: schemas, authors and masked fields of each kind of events."""

from __future__ import annotations

import asyncio
import re
import time
from datetime import datetime, timedelta
from datetime import time as time_of_day
from ipaddress import IPv6Address
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from pydantic import AnyUrl, TypeAdapter

from crdtmem import Forbidden, InvalidValue, LimitExceeded, Memory
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.streams.rules import (
    check_and_mask,
    exported_rule,
    stored_rule,
)
from tests.support.inside import cluster, run
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually_answered

_CALL = {
    "type": "object",
    "required": ["tool"],
    "properties": {"card": {"properties": {"no": {"type": "string"}}}},
}


_ESCAPED = {"$ref": "#/$defs/a~1b"}
_MATCHING = {"pattern": "a[ab]{5000}c"}
_DATED = {"properties": {"at": {"format": "date-time"}, "id": {"format": "uuid"}}}


def _doubling(levels: int) -> dict[str, Any]:
    """Return a schema in which each part refers to the next one twice."""
    parts: dict[str, Any] = {
        f"p{level}": {"allOf": [{"$ref": f"#/$defs/p{level + 1}"}] * 2} for level in range(levels)
    }
    return {"$defs": {**parts, f"p{levels}": {"type": "object"}}, "$ref": "#/$defs/p0"}


def _nested_unevaluated(levels: int) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "object"}
    for _ in range(levels):
        schema = {"allOf": [schema], "unevaluatedProperties": False}
    return schema


def test_event_that_breaks_the_rule_of_its_kind_is_refused_with_its_path() -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.session(author="ada").space("a").stream("s")
        await calls.rule("call", version=3, schema=_CALL, authors=["ada"])
        await calls.publish({"tool": "pay", "card": {"no": "4111"}}, kind="call")
        with pytest.raises(InvalidValue, match=r"version 3 .*'call'.*card\.no: .*\"string\""):
            await calls.publish({"tool": "pay", "card": {"no": 4111}}, kind="call")
        with pytest.raises(InvalidValue, match="bytes"):
            await calls.publish(b"pay", kind="call")
        with pytest.raises(Forbidden, match="'bob'"):
            await (
                memory.session(author="bob")
                .space("a")
                .stream("s")
                .publish({"tool": "pay"}, kind="call")
            )
        await calls.publish(5, kind="note")
        await calls.rule("*", version=1, schema={"type": "string"})
        with pytest.raises(InvalidValue, match="'note'"):
            await calls.publish(5, kind="note")
        assert [event.kind for event in (await calls.read()).events] == ["call", "note"]

    with_memory(fresh_url(), scene)


def test_masked_fields_are_stored_nowhere(tmp_path: Path) -> None:
    path = tmp_path / "agents.db"

    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        await calls.rule("call", version=1, schema=_CALL, masked=["card.no", "users.name", "pin"])
        value = {"tool": "pay", "card": {"no": "secret-1"}, "users": [{"name": "secret-2", "n": 1}]}
        await calls.publish(value, kind="call")
        # The card has another form than the rule expects.
        await calls.publish({"tool": "pay", "card": "secret-3", "pin": None}, kind="call")
        first, second = (await calls.read()).events
        assert first.value == {
            "tool": "pay", "card": {"no": "***"}, "users": [{"name": "***", "n": 1}]
        }  # fmt: skip
        assert second.value == {"tool": "pay", "card": "***", "pin": None}

    with_memory(f"sqlite:///{path}", scene)
    files = [file.read_bytes() for file in tmp_path.iterdir() if file.is_file()]
    assert any(b"***" in held for held in files)
    assert not any(b"secret-" in held for held in files)


def test_rule_is_replaced_by_a_higher_version_only_and_outlives_a_deletion() -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        await calls.rule("call", version=2, schema=_CALL)
        await calls.rule("call", version=2, schema=_CALL)
        for version in (1, 2):
            with pytest.raises(InvalidValue, match="version 2"):
                await calls.rule("call", version=version)
        await memory.space("a").handle("stream", "s").delete()
        with pytest.raises(InvalidValue, match="tool"):
            await calls.publish({}, kind="call")
        await calls.rule("call", version=3)
        await calls.publish({}, kind="call")
        held = await memory.space("a").handle("stream", "s").get()
        assert held["attributes"] == {"rule call": {"version": 3}}

    with_memory(fresh_url(), scene)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "rule",
    [
        {},
        {"version": 0},
        {"version": 1e300},
        {"version": 1, "masks": ["pin"]},
        {"version": 1, "authors": "ada"},
        {"version": 1, "schema": {"type": "text"}},
        {"version": 1, "schema": {"pattern": "(?=a)"}},
        {"version": 1, "schema": {"$ref": "#/$defs/absent"}},
        {"version": 1, "schema": {"$ref": "absent.json"}},
        {"version": 1, "schema": {"properties": {"next": {"$ref": "#"}}}},
        {"version": 1, "schema": {"$defs": {"a": {"$ref": "#/$defs/a"}}, "$ref": "#/$defs/a"}},
        {"version": 1, "schema": {"$schema": "http://json-schema.org/draft-04/schema#"}},
        {"version": 1, "schema": _doubling(16)},
        {"version": 1, "schema": _nested_unevaluated(9)},
        {"version": 1, "schema": {"pattern": "(.{200}){200}"}},
        {"version": 1, "schema": {"$defs": {"a~1b": {}, "a/b": {"items": _ESCAPED}}, **_ESCAPED}},
    ],
)
def test_unusable_rule_is_refused(rule: dict[str, Any]) -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        with pytest.raises(InvalidValue):
            await calls.rule("call", **rule)
        await calls.publish({}, kind="call")

    with_memory(fresh_url(), scene)


def test_pattern_that_would_backtrack_for_years_is_matched_at_once() -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        await calls.rule("call", version=1, schema={"pattern": "^(a+)+$"})
        begun_s = time.process_time()
        with pytest.raises(InvalidValue):
            await calls.publish("a" * 50_000 + "b", kind="call")
        assert time.process_time() - begun_s < 5

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize(
    "named",
    [
        {},
        {"$schema": "http://json-schema.org/draft-07/schema#"},
        {"$schema": "https://json-schema.org/draft/2020-12/schema"},
    ],
)
def test_formats_are_checked_with_and_without_a_draft(named: dict[str, str]) -> None:
    rules = [stored_rule({"version": 1, "schema": {**named, **_DATED}}, None)]
    good = {"at": "2026-01-02T03:04:05Z", "id": "123e4567-e89b-12d3-a456-426614174000"}
    assert check_and_mask(rules, "call", "", good) == good
    for name in good:
        with pytest.raises(InvalidValue, match=f"{name}: it is not a"):
            check_and_mask(rules, "call", "", {**good, name: "some day"})


def test_stored_rule_keeps_ignoring_formats_when_it_is_written_again() -> None:
    stored, rule = (1, freeze({"schema": _DATED})), {"version": 1, "schema": _DATED}
    assert stored_rule(rule, [1, {"schema": _DATED}]) == stored
    assert stored_rule(exported_rule(rule), None) == stored
    assert check_and_mask([stored], "call", "", {"at": "some day"})
    assert stored_rule({**rule, "version": 2}, [1, {"schema": _DATED}])[1]["formats"]


_MODELLED = [
    (datetime, datetime.fromisoformat("2026-01-02T03:04:05.000006")),
    (time_of_day, time_of_day(3, 4)),
    (timedelta, timedelta(seconds=1.5)),
    (timedelta, timedelta(days=-400, seconds=3)),
    (AnyUrl, AnyUrl("https://example.com/find?tags[]=a|b")),
    (IPv6Address, IPv6Address("fe80::1%eth0")),
]


def test_rule_takes_the_json_of_its_model_unless_it_is_strict_and_never_other_texts() -> None:
    cases = [(TypeAdapter(kind), value) for kind, value in _MODELLED]
    written = [(one.json_schema(), one.dump_python(value, mode="json")) for one, value in cases]
    written += [({"format": "email"}, "jörg@bücher.example")]

    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        for version, (schema, value) in enumerate(written, 1):
            await calls.rule("usual", version=version, schema=schema)
            await calls.rule("strict", version=version, schema=schema, formats=True)
            await calls.rule("unchecked", version=version, schema=schema, formats=False)
            await calls.publish(value, kind="usual")
            await calls.publish("some day", kind="unchecked")
            for kind, wrong in (("usual", "some day"), ("usual", ""), ("strict", value)):
                with pytest.raises(InvalidValue, match="refuses this"):
                    await calls.publish(wrong, kind=kind)
        await calls.rule("search", version=1, schema=TypeAdapter(re.Pattern).json_schema())
        await calls.publish(r"(?P<word>\w+)\Z" * 50, kind="search")

    with_memory(fresh_url(), scene)


def test_rule_that_was_strict_in_a_release_stays_strict() -> None:
    naive, rule = {"at": "2026-01-02T03:04:05"}, {"version": 1, "schema": _DATED}
    draft = {"$schema": "http://json-schema.org/draft-07/schema#", **_DATED}

    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        await calls.rule("draft", version=1, schema=draft)
        # A stored or exported strict rule meets the program that sets the rule at each start.
        for kind, order in (("stored", (True, None)), ("imported", (None, True, None))):
            for formats in order:
                await calls.rule(kind, **rule, **({"formats": True} if formats else {}))
        for kind in ("draft", "stored", "imported"):
            with pytest.raises(InvalidValue, match="at: it is not a"):
                await calls.publish(naive, kind=kind)

    with_memory(fresh_url(), scene)


def test_lenient_rule_is_exported_as_the_call_that_set_it() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("a").stream("s").rule("call", version=1, schema=_DATED, limits=False)
        (record,) = [one async for one in memory.export("a")]
        assert record["arguments"][1] == {"version": 1, "schema": _DATED, "limits": False}

    with_memory(fresh_url(), scene)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"items": {"allOf": [{"minimum": -at} for at in range(1_000)]}}, [1] * 20_000),
        ({"$defs": _doubling(10)["$defs"], "items": {"$ref": "#/$defs/p0"}}, [{}] * 20_000),
        ({"properties": {"text": {"pattern": "a[ab]{5000}c"}}}, {"text": "ab" * 20_000}),
        ({"patternProperties": {"a[ab]{5000}c": {}}}, {"ab" * 20_000: 1}),
        ({"$ref": "#a", "$defs": {"x": {"$anchor": "a", **_MATCHING}}}, "ab" * 20_000),
        ({"$ref": "#/$defs/a%20b", "$defs": {"a b": _MATCHING}}, "ab" * 20_000),
        ({"uniqueItems": True}, [2**63 + at for at in range(2_000)]),
    ],
    ids=["keywords", "references", "pattern", "names", "anchor", "escape", "hashes"],
)
def test_event_whose_check_would_take_long_is_refused(schema: Any, value: Any) -> None:
    with pytest.raises(LimitExceeded, match="too long to check"):
        check_and_mask([stored_rule({"version": 1, "schema": schema}, None)], "call", "", value)


def test_large_event_passes_a_usual_schema() -> None:
    row = {"properties": {"id": {"pattern": "^[a-z]{1,64}-[0-9]{1,255}$"}, "n": {"minimum": 0}}}
    rows = {"uniqueItems": True, "items": {"anyOf": [row, {"type": "null"}]}}
    schema = {"properties": {"rows": rows, "text": {"pattern": "^.{1,5000}$"}}}
    value = {"rows": [{"id": "a-1", "n": n} for n in range(5_000)], "text": "x" * 4_000}
    value["output"] = "x" * 400_000
    assert (
        check_and_mask([stored_rule({"version": 1, "schema": schema}, None)], "call", "", value)
        == value
    )


def test_masks_take_one_pass_however_many_there_are() -> None:
    masked = ["b.c", "b", "a.b", "a.b.c", *(f"field{number}" for number in range(20_000))]
    rules = [stored_rule({"version": 1, "masked": masked}, None)]
    value = [{"a": {"b": {"c": 1, "d": 2}, "e": 3}, "b": [{"c": 4}, None]}] * 1_000
    begun_s = time.process_time()
    stored = check_and_mask(rules, "call", "", value)
    assert time.process_time() - begun_s < 5
    assert stored == [{"a": {"b": "***", "e": 3}, "b": ["***", None]}] * 1_000


def test_value_without_fields_is_refused_unless_it_is_masked_already() -> None:
    rules = [stored_rule({"version": 1, "masked": ["card"]}, None)]
    for value in ("card 4111", b"4111", 4111, [{}, "4111"]):
        with pytest.raises(InvalidValue, match="masked entirely"):
            check_and_mask(rules, "call", "", value)
    for kept in ("***", None, [], [{"who": "bob"}, "***"]):
        assert check_and_mask(rules, "call", "", kept) == kept


def test_rule_holds_for_transactions_imports_and_undos() -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.session(author="ada").space("a").stream("s")
        await calls.publish({"pin": "SECRET"}, kind="call")
        (record,) = [one async for one in memory.export("a") if one.get("operation") == "publish"]
        ruled = memory.space("b").stream("s")
        await ruled.rule("*", version=1, schema={"type": "object"}, masked=["pin"])

        def imported(value: Any) -> Any:
            moved = {**record, "space": ["b"], "arguments": [value, "call"]}
            return import_events(
                memory, [ImportEvent("record", "", "file", 1, to_json(moved))], ("b",)
            )

        async def commit(value: Any) -> None:
            async with memory.transaction() as draft:
                draft.space("b").stream("s").publish(value)

        for way in (imported, commit):
            with pytest.raises(InvalidValue, match="refuses this"):
                await way("SECRET")
            await way({"pin": "SECRET"})
        assert [one.value for one in (await ruled.read()).events] == [{"pin": "***"}] * 2
        await calls.rule("*", version=1, schema={"type": "object"})
        (undone,) = await memory.undo(author="ada", since=0, space="a")
        assert any("refuses this" in reason for reason in undone.left)
        assert [one.kind for one in (await calls.read()).events] == ["call"]

    with_memory(fresh_url(), scene)


def test_schemas_of_shared_parts_and_older_drafts_are_checked() -> None:
    async def scene(memory: Memory) -> None:
        calls = memory.space("a").stream("s")
        item = {"type": "object", "properties": {"n": {"type": "string"}}}
        await calls.rule("new", version=1, schema={
            "$id": "urn:calls", "$defs": {"Item": item}, "items": {"$ref": "#/$defs/Item"}
        })  # fmt: skip
        await calls.rule("old", version=1, schema={
            "$schema": "http://json-schema.org/draft-07/schema#",
            "definitions": {"Item": item}, "items": [{"$ref": "#/definitions/Item"}],
        })  # fmt: skip
        for kind in ("new", "old"):
            await calls.publish([{"n": "x"}], kind=kind)
            with pytest.raises(InvalidValue, match=r"0\.n"):
                await calls.publish([{"n": 5}], kind=kind)

    with_memory(fresh_url(), scene)


def test_version_may_be_written_with_a_point() -> None:
    closed, opened = (
        stored_rule({"version": 2.0, "authors": ["ada"]}, None),
        stored_rule({"version": 3}, None),
    )
    assert check_and_mask([closed, opened], "call", "bob", "go") == "go"


def test_highest_version_of_concurrent_rules_counts_in_every_region(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            here, there = [node.memory for node in nodes]
            streams = [memory.space("a").stream("s") for memory in (here, there)]
            kinds = (f"call {number}" for number in count())

            async def contested_kind() -> str:
                kind = next(kinds)
                outcomes = await asyncio.gather(
                    streams[0].rule(kind, version=5, schema={"type": "object"}),
                    streams[1].rule(kind, version=4, schema={"type": "string"}),
                    return_exceptions=True,
                )
                # A region that has joined version 5 already refuses version 4.
                return "" if any(isinstance(one, Exception) for one in outcomes) else kind

            kind = await eventually_answered(contested_kind, "pair of concurrent rules")
            contexts = [await memory.joined() for memory in (here, there)]
            for memory, stream in zip((here, there), streams, strict=True):
                for context in contexts:
                    await memory.wait_for(context, timeout_ms=20_000)
                with pytest.raises(InvalidValue, match="version 5"):
                    await stream.publish("text", kind=kind)
                await stream.publish({}, kind=kind)

    run(scene)
