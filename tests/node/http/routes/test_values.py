"""Values over HTTP: every operation of every datatype, and the options of writes."""

from __future__ import annotations

import asyncio
import inspect
import json
from pathlib import Path
from typing import Any

import msgpack
import pycrdt
import pytest

from crdtmem.api.transfer.export import to_json
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.memory.memory import Memory
from crdtmem.node.http.models.requests import OPERATIONS, OperationBody
from crdtmem.replica.transaction import Transaction
from tests.support.serving import Served, run, segment

_UPDATE = pycrdt.Doc(
    {"text": pycrdt.Text("hello"), "files": pycrdt.Map({"icon": b"\x00\xff", "more": [b"a"]})}
).get_update()


def _names(model: type[OperationBody]) -> str:
    (name,) = model.model_fields["operation"].annotation.__args__  # type: ignore[union-attr]
    return str(name)


@pytest.mark.parametrize("datatype", DATATYPES)
def test_each_datatype_has_exactly_the_operations_of_its_mutators(datatype: str) -> None:
    kind = DATATYPES[datatype]
    # Only subscriptions write these; over HTTP, consumers use the routes of groups.
    of_consumers = ["share", "commit_from"] if datatype == "stream" else []
    offered = [_names(model) for model in OPERATIONS[datatype]]
    assert sorted(offered + of_consumers) == sorted(kind.operations)


@pytest.mark.parametrize("datatype", DATATYPES)
def test_operation_has_as_many_arguments_as_its_mutator(datatype: str) -> None:
    kind = DATATYPES[datatype]
    for model in OPERATIONS[datatype]:
        method = getattr(kind, kind.operations[_names(model)])
        parameters = list(inspect.signature(method).parameters.values())[1:]
        named = [p for p in parameters if p.kind is not inspect.Parameter.VAR_POSITIONAL]
        own = set(model.model_fields) - {
            *("operation", "observed", "expect", "expires_at_us", "ttl_ms", "metadata"),
            "arguments_",
            # A handle, not the mutator, waits for rights and makes these headers of an event.
            *("timeout_ms", "undoes", "basis"),
        }
        assert len(own) == len(named), f"{datatype}: {model.__name__} and {method}"


# The operations, in an order in which each is possible, and the same ones embedded.
_PLAYED: dict[str, list[tuple[dict[str, Any], tuple[Any, ...]]]] = {
    "register": [
        ({"operation": "set", "value": {"a": [1, None, 2.5]}}, ({"a": [1, None, 2.5]},)),
        ({"operation": "change", "names": ["b"], "value": {"b": 1}}, (["b"], {"b": 1})),
        (
            {"operation": "change", "value": {"a": [1, 3]}, "base": {"a": [1]}},
            ([], {"a": [1, 3]}, {"a": [1]}),
        ),
        ({"operation": "delete"}, ()),
        ({"operation": "set", "value": {"$bytes": "AAH/"}}, (b"\x00\x01\xff",)),
    ],
    "multi_value": [
        ({"operation": "set", "value": "x"}, ("x",)),
        ({"operation": "prolong", "until_us": 4_000_000_000_000_000}, (4_000_000_000_000_000,)),
    ],
    "flag": [
        ({"operation": "enable"}, ()),
        ({"operation": "disable"}, ()),
        ({"operation": "enable"}, ()),
    ],
    "flag_disable_wins": [
        ({"operation": "enable"}, ()),
        ({"operation": "disable"}, ()),
        ({"operation": "delete"}, ()),
    ],
    "g_counter": [
        ({"operation": "increment"}, (1,)),
        ({"operation": "increment", "amount": 4}, (4,)),
    ],
    "counter": [
        ({"operation": "increment", "amount": 5}, (5,)),
        ({"operation": "decrement", "amount": 2}, (2,)),
        ({"operation": "reset"}, ()),
        ({"operation": "decrement"}, (1,)),
    ],
    "bounded_counter": [
        ({"operation": "mint", "amount": 9}, (9,)),
        ({"operation": "consume", "amount": 3}, (3,)),
        ({"operation": "release", "amount": 1}, (1,)),
        ({"operation": "burn", "amount": 2}, (2,)),
    ],
    "set": [
        ({"operation": "add", "element": "red"}, ("red",)),
        ({"operation": "update", "elements": [1, {"$bytes": "AA=="}]}, ([1, b"\0"],)),
        ({"operation": "remove", "element": "red"}, ("red",)),
        ({"operation": "discard", "element": 1}, (1,)),
    ],
    "set_remove_wins": [
        ({"operation": "add", "element": 7}, (7,)),
        ({"operation": "clear"}, ()),
        ({"operation": "add", "element": 8}, (8,)),
    ],
    "map": [
        ({"operation": "set", "path": "city", "value": "Rome"}, ("city", "Rome")),
        ({"operation": "set", "path": ["a", "b"], "value": 1}, (["a", "b"], 1)),
        ({"operation": "update", "values": {"x": 1, "y": None}}, ({"x": 1, "y": None},)),
        ({"operation": "update", "values": {"z": 2}, "path": "a"}, ({"z": 2}, "a")),
        (
            {
                "operation": "apply",
                "path": "visits",
                "datatype": "counter",
                "name": "increment",
                "arguments": [3],
            },
            ("visits", "counter", "increment", 3),
        ),
        ({"operation": "delete", "path": ["a", "b"]}, (["a", "b"],)),
    ],
    "log": [
        ({"operation": "append", "value": "one"}, ("one",)),
        ({"operation": "extend", "values": ["two", {"three": 3}]}, (["two", {"three": 3}],)),
        ({"operation": "pop"}, ()),
    ],
    "stream": [
        ({"operation": "publish", "value": {"a": 1}}, ({"a": 1},)),
        (
            {"operation": "publish", "value": 2, "kind": "call", "headers": {"b": True}},
            (2, "call", "", {"b": True}),
        ),
        ({"operation": "delete"}, ()),
    ],
    "fact": [
        (
            {"operation": "write", "changes": {"claim": {"text": "hi"}, "tags": {"a": True}}},
            ({"claim": {"text": "hi"}, "tags": {"a": True}},),
        ),
        ({"operation": "delete", "decision": "over"}, ("over",)),
        (
            {"operation": "write", "changes": {"claim": {"object": {"$bytes": "AA=="}}}},
            ({"claim": {"object": b"\0"}},),
        ),
    ],
}  # fmt: skip


def _unstamped(value: Any) -> Any:
    """Return a value without the origin and time of facts."""
    if type(value) is not dict or "recorded_at_us" not in value:
        return value
    return {k: v for k, v in value.items() if k not in ("dot", "recorded_at_us", "region")}


@pytest.mark.sampled
@pytest.mark.parametrize("datatype", [name for name in DATATYPES if name != "document"])
def test_operations_over_http_and_embedded_have_equal_results(
    datatype: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        path = f"/v1/spaces/team,notes/{datatype}/key"
        async with await Memory.open("memory:", tune_gc=False) as memory:
            handle = memory.space("team", "notes").handle(datatype, "key")
            for body, arguments in _PLAYED[datatype]:
                written = await served.good("POST", path, body)
                await handle._do(body["operation"], arguments)
                seen = await served.good("GET", path)
                reading = await handle.read()
                assert written["count"] >= 0
                assert not written["repeated"]
                # A bounded counter tells who holds its rights.
                here, there = served.node.memory.replica_id, memory.replica_id
                value = json.dumps(to_json(seen["value"])).replace(f"{here:016x}", f"{there:016x}")
                assert _unstamped(json.loads(value)) == _unstamped(to_json(reading.value))
                assert seen["exists"] == reading.exists
                assert seen["contested"] == reading.contested

    run(tmp_path, scene)


def test_transfer_reads_the_id_as_hexadecimal_and_refuses_one_that_is_no_member(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/bounded_counter/tokens"
        await served.good("POST", path, {"operation": "mint", "amount": 9})
        transfer = {"operation": "transfer", "amount": 1, "to_replica": "00000000000000ff"}
        with pytest.raises(AssertionError, match="00000000000000ff is no member"):
            await served.good("POST", path, transfer)
        assert [*(await served.good("GET", path))["value"]["rights"].values()] == [9]

    run(tmp_path, scene)


def test_change_takes_either_a_base_or_names(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path, change = "/v1/spaces/team/register/list", {"operation": "change", "value": ["a", "c"]}
        await served.good("PUT", path, {"value": ["b", "a"]})
        for wrong in ({}, {"names": [], "base": ["a"]}):
            with pytest.raises(AssertionError, match="either base or names"):
                await served.good("POST", path, change | wrong)
        await served.good("POST", path, change | {"base": ["a"]})
        assert (await served.good("GET", path))["value"] == ["b", "a", "c"]

    run(tmp_path, scene)


def test_document_accepts_updates_and_returns_text_and_binary_data(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/document/plan"
        packed = msgpack.packb({"operation": "update", "update": _UPDATE})
        kind = {"Content-Type": "application/msgpack"}
        answer = await served.ask("POST", path, headers=kind, data=packed)
        assert answer.status == 200
        answer = await served.ask("GET", path)
        files = {"icon": {"$bytes": "AP8="}, "more": [{"$bytes": "YQ=="}]}
        assert answer.value["value"] == {"files": files, "text": "hello"}

    run(tmp_path, scene)


def test_log_entry_is_removed_by_its_dot(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/log/journal"
        written = await served.good("POST", path, {"operation": "extend", "values": [1, 2, 3]})
        (dots,) = written["results"]
        seen = await served.good("GET", path + "?siblings=true")
        assert [sibling["dot"] for sibling in seen["siblings"]] == dots
        removed = await served.good("POST", path, {"operation": "remove", "dots": dots[1:2]})
        assert removed["results"] == [1]
        assert (await served.good("GET", path))["value"] == [1, 3]

    run(tmp_path, scene)


def test_popped_value_is_written_as_in_answer_to_read(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/log/journal"
        value = {"data": {"$bytes": "AAH/"}, "none": {"$float": "nan"}}
        await served.good("POST", path, {"operation": "extend", "values": [1, value]})
        popped = [await served.good("POST", path, {"operation": "pop"}) for _ in range(3)]
        assert json.dumps(to_json([one["results"] for one in popped])) == json.dumps(
            [[[value]], [[1]], [[]]]
        )

    run(tmp_path, scene)


def test_entry_has_author_trust_expiry_and_metadata_of_request(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        body = {"value": "Rome", "expires_at_us": 4_000_000_000_000_000, "metadata": {"c": 0.5}}
        await served.good("PUT", path, body, X_Author="zoë", X_Trust="7")
        (sibling,) = (await served.good("GET", path + "?siblings=true"))["siblings"]
        assert sibling["author"] == "zoë"
        assert sibling["trust"] == 7
        assert sibling["expires_at_us"] == 4_000_000_000_000_000
        assert sibling["metadata"]["c"] == 0.5

    run(tmp_path, scene)


def test_read_accepts_relative_and_calendar_times(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        written = await served.good("PUT", path, {"value": "Rome", "ttl_ms": "2h"})
        for moment in ("yesterday", "2h", "2026-03-01T12:30+02:00"):
            assert not (await served.good("GET", f"{path}?as_of={moment}"))["exists"]
        for moment in ("now", written["first"], written["context"]):
            assert (await served.good("GET", f"{path}?as_of={moment}"))["value"] == "Rome"
        found = await served.good("GET", "/v1/moments?at=2026-03-01T12:30%2B02:00")
        assert found["time"] == "2026-03-01T10:30:00+00:00"

    run(tmp_path, scene)


def test_write_with_outdated_expectation_is_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        await served.good("PUT", path, {"value": "Rome"})
        seen = await served.good("GET", path)
        await served.good("PUT", path, {"value": "Oslo", "expect": seen["observed"]})
        late = await served.ask("PUT", path, {"value": "Bonn", "expect": seen["observed"]})
        assert (late.status, late.code) == (409, "condition_failed")
        assert late.value["siblings"][0]["value"] == "Oslo"
        gone = await served.ask("DELETE", f"{path}?expect={seen['observed']}")
        assert gone.code == "condition_failed"
        now = (await served.good("GET", path))["observed"]
        await served.good("DELETE", f"{path}?expect={now}")
        assert not (await served.good("GET", path))["exists"]

    run(tmp_path, scene)


def test_write_with_observation_supersedes_only_observed_values(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/multi_value/city"
        nothing = str(Observed())
        await served.good("PUT", path, {"value": "Rome"})
        await served.good("PUT", path, {"value": "Oslo", "observed": nothing})
        seen = await served.good("GET", path)
        assert seen["contested"]
        assert sorted(seen["value"]) == ["Oslo", "Rome"]
        both = await served.ask("PUT", path, {"value": 1, "observed": nothing, "expect": nothing})
        assert both.code == "invalid_value"

    run(tmp_path, scene)


def test_idempotency_key_is_replicated_as_operation_id(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/counter/visits"
        body = {"operation": "increment", "amount": 3}
        first = await served.good("POST", path, body, Idempotency_Key="order-17")
        again = await served.good("POST", path, body, Idempotency_Key='"order-17"')
        assert not first["repeated"]
        assert again["repeated"]
        assert again["first"] == first["first"]
        # The same id through another face is the same operation.
        embedded = Transaction(operation_id=b"order-17")
        embedded.count(("team",), DATATYPES["counter"].code, "visits", 3)
        assert (await served.node.memory.commit(embedded)).repeated
        assert (await served.good("GET", path))["value"] == 3

    run(tmp_path, scene)


def test_idempotency_key_of_other_request_is_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path, once = "/v1/spaces/team/bounded_counter/budget", {"Idempotency-Key": "order-17"}
        spend = {"operation": "consume", "amount": 3}
        assert (await served.ask("POST", path, spend, once)).code == "insufficient_rights"
        # What was refused wrote nothing: its key is free for the corrected request.
        await served.good("POST", path, {"operation": "mint", "amount": 9}, Idempotency_Key="m")
        await served.good("POST", path, {**spend, "amount": 2}, Idempotency_Key="order-17")
        for other in (path, f"{path}-2"):
            refused = await served.ask("POST", other, spend, once)
            assert (refused.status, refused.code) == (422, "idempotency_key_reused")
        again = await served.good("POST", path, {**spend, "amount": 2}, Idempotency_Key="order-17")
        assert again["repeated"]
        assert (await served.good("GET", path))["value"]["available"] == 7

    run(tmp_path, scene)


def test_x_context_is_returned_and_waited_for(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        written = await served.ask("PUT", path, {"value": "Rome"})
        token = written.headers["x-context"]
        assert Context.parse(token) == served.node.memory.engine.replica.context
        seen = await served.ask("GET", path, headers={"X-Context": token})
        assert seen.value["value"] == "Rome"
        assert seen.headers["x-context"] == token
        mine = served.node.memory.replica_id
        ahead = str(Context({mine: Context.parse(token).vector[mine] + 1}))
        waiting = asyncio.create_task(served.ask("GET", path, headers={"X-Context": ahead}))
        await served.good("PUT", path, {"value": "Oslo"})
        assert (await waiting).value["value"] == "Oslo"
        never = {"X-Context": str(Context({mine: 1 << 40})), "X-Timeout-Ms": "1"}
        for method, body in (("GET", None), ("PUT", {"value": 1})):
            late = await served.ask(method, path, body, never)
            assert (late.status, late.code) == (412, "not_covered"), method

    run(tmp_path, scene)


@pytest.mark.parametrize(
    "key", ["a/b", "ключ", "..", "%2F", "a b+c", "x?y#z", "\x00", "{}", "policy", "é" * 500]
)
def test_any_text_can_be_a_key(key: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = f"/v1/spaces/{segment('a,b')},c/register/{segment(key)}"
        await served.good("PUT", path, {"value": key})
        assert (await served.good("GET", path))["value"] == key
        assert await served.node.memory.keys(("a,b", "c"), DATATYPES["register"].code) == [key]

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "value",
    [
        None,
        False,
        -(1 << 63),
        (1 << 64) - 1,
        1e300,
        "",
        "\u0000\U0001f600",
        [],
        {},
        {"$bytes": "AAECAw=="},
        {"$dict": {"$bytes": "AA==", "a": 1}},
        {"$float": "inf"},
        [[[[{"deep": [1]}]]]],
    ],
)
def test_value_survives_write_and_read(value: Any, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/value"
        assert (await served.ask("PUT", path, {"value": value})).status == 200
        assert (await served.ask("GET", path)).value["value"] == value

    run(tmp_path, scene)


def test_msgpack_carries_the_same_values(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/value"
        value = {"bytes": b"\x00\xff", "float": float("inf"), "list": [1, [2]]}
        packed = msgpack.packb({"value": value})
        kind = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
        answer = await served.ask("PUT", path, headers=kind, data=packed)
        assert answer.headers["content-type"] == "application/msgpack"
        written = msgpack.unpackb(answer.value)
        assert written["count"] == 1
        answer = await served.ask("GET", path, headers={"Accept": "application/x-msgpack"})
        assert msgpack.unpackb(answer.value)["value"] == value
        plain = await served.ask("GET", path)
        assert plain.value["value"]["bytes"] == {"$bytes": "AP8="}

    run(tmp_path, scene)


def test_pages_of_keys_are_complete(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        names = sorted(f"key {number:02}" for number in range(25))
        async with served.node.memory.transaction() as transaction:
            transaction.put_many(("team",), dict.fromkeys(names, 1))
        found: list[str] = []
        cursor = ""
        while True:
            page = await served.good("GET", f"/v1/spaces/team/register?limit=10{cursor}")
            assert len(page["keys"]) <= 10
            found += page["keys"]
            if page["cursor"] is None:
                break
            cursor = f"&cursor={page['cursor']}"
        assert found == names
        wrong = await served.ask("GET", "/v1/spaces/team/register?cursor=zzz!")
        assert wrong.code == "invalid_token"

    run(tmp_path, scene)


def test_keys_of_a_datatype_are_listed_by_prefix_and_backwards(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for key in ("a1", "a2", "a3", "b1"):
            await served.node.memory.space("team").put(key, 1)
        path = "/v1/spaces/team/register?prefix=a&reverse=true&limit=2"
        page = await served.good("GET", path)
        assert page["keys"] == ["a3", "a2"]
        rest = await served.good("GET", f"{path}&cursor={page['cursor']}")
        assert (rest["keys"], rest["cursor"]) == (["a1"], None)

    run(tmp_path, scene)


def test_expiry_is_prolonged_by_a_lifetime_or_until_a_time(tmp_path: Path) -> None:
    path = "/v1/spaces/team/register/city"

    async def scene(served: Served) -> None:
        async def expires_at_us() -> int:
            (entry,) = (await served.good("GET", path + "?siblings=true"))["siblings"]
            return int(entry["expires_at_us"])

        await served.good("PUT", path, {"value": "Rome", "ttl_ms": "1h"})
        before_us = await expires_at_us()
        await served.good("POST", path, {"operation": "prolong", "ttl_ms": "2h"})
        later_us = await expires_at_us()
        assert before_us + 3_599_000_000 < later_us
        until_us = later_us + 1
        await served.good("POST", path, {"operation": "prolong", "until_us": until_us})
        assert await expires_at_us() == until_us
        for times in ({}, {"ttl_ms": 5, "until_us": until_us}, {"expires_at_us": until_us}):
            refused = await served.ask("POST", path, {"operation": "prolong", **times})
            assert (refused.status, refused.code) == (400, "invalid_value")

    run(tmp_path, scene)


@pytest.mark.parametrize(
    ("datatype", "writes"),
    [
        ("log", [{"operation": "append", "value": name} for name in "abc"]),
        ("set", [{"operation": "add", "element": name} for name in "abc"]),
        ("map", [{"operation": "set", "path": [name], "value": 1} for name in "abc"]),
    ],
)
def test_lifetime_renews_the_earlier_entries_and_a_fixed_expiry_does_not(
    datatype: str, writes: list[dict[str, Any]], tmp_path: Path
) -> None:
    path = f"/v1/spaces/team/{datatype}/session"

    async def scene(served: Served) -> None:
        async def ends_us() -> list[int]:
            entries = (await served.good("GET", path + "?siblings=true"))["siblings"]
            return sorted(entry["expires_at_us"] for entry in entries)

        await served.good("POST", path, {**writes[0], "ttl_ms": "1h"})
        (first_us,) = await ends_us()
        written = await served.good("POST", path, {**writes[1], "ttl_ms": "1h"})
        assert len(written["results"]) == 1
        renewed_us, second_us = await ends_us()
        assert first_us < renewed_us == second_us
        await served.good("POST", path, {**writes[2], "expires_at_us": 2 * second_us})
        assert await ends_us() == [second_us, second_us, 2 * second_us]

    run(tmp_path, scene)


def test_listing_many_keys_yields_to_other_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each slice is a turn, however fast the machine is.
    monkeypatch.setattr("crdtmem.runtime.slices._TURN_S", 0)

    async def scene(served: Served) -> None:
        names = sorted(f"key {number:06}" for number in range(50_000))
        for start in range(0, len(names), 10_000):
            async with served.node.memory.transaction() as transaction:
                transaction.put_many(("team",), dict.fromkeys(names[start : start + 10_000], 1))
        turns = 0

        async def count_turns() -> None:
            nonlocal turns
            while True:
                await asyncio.sleep(0)
                turns += 1

        code = DATATYPES["register"].code
        counting = asyncio.ensure_future(count_turns())
        page = await served.node.memory.keys(("team",), code, after=names[30_000], limit=5)
        counting.cancel()
        assert page == names[30_001:30_006]
        assert turns >= 2

    run(tmp_path, scene)


def test_context_of_each_answer_covers_latest_write(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path, replica = "/v1/spaces/team/register/city", served.node.memory.engine.replica
        seen = set()
        for city in ("Rome", "Oslo"):
            written = await served.ask("PUT", path, {"value": city})
            assert written.headers["x-context"] == str(replica.context)
            async with served.node.memory.transaction() as transaction:
                transaction.put(("team",), "other", city)
            for _ in range(2):
                read = await served.ask("GET", path)
                assert read.headers["x-context"] == str(replica.context)
            seen |= {written.headers["x-context"], read.headers["x-context"]}
        assert len(seen) == 4

    run(tmp_path, scene)


@pytest.mark.slow
def test_head_answers_as_get_without_a_body(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        await served.good("PUT", path, {"value": "Rome"})
        head = await served.ask("HEAD", path)
        assert head.status == 200
        assert "x-context" in head.headers
        assert head.value == b""
        for other in ("/docs", "/openapi.json", "/v1/status"):
            assert (await served.ask("HEAD", other)).status == 200

    run(tmp_path, scene)


def test_header_names_the_persons_whose_data_is_written(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/register/city"
        await served.good("PUT", path, {"value": "Rome"}, X_About="alice, Miller%2C Bob")
        found = await served.node.memory.mentions(about="Miller, Bob")
        assert [(one.key, one.about) for one in found] == [("city", ("alice", "Miller, Bob"))]

    run(tmp_path, scene)
