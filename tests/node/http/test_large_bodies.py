"""Large bodies are read on another thread, and have the same effects as small ones."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any

import pytest
from pydantic import TypeAdapter

from crdtmem.client.client import connect
from crdtmem.errors import LimitExceeded
from crdtmem.node.http.negotiation import read_in_slices
from crdtmem.node.http.routes.bulk import Transact
from tests.support.serving import Served, run

_LARGE = 40_000


def _step(key: str, value: Any, **more: Any) -> dict[str, Any]:
    do = {"operation": "set", "value": value, **more}
    return {"space": ["team"], "datatype": "register", "key": key, "do": do}


@pytest.mark.sampled
@pytest.mark.parametrize("size", [10, _LARGE])
def test_transaction_returns_dot_of_each_write(size: int, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        plain = [_step(f"k{n}", {"z": n, "a": [None, 1.5]}) for n in range(300)]
        plain.append(_step("k7", "x" * size))
        mixed = [*plain, _step("k8", 8, metadata={"why": "test"})]
        for steps in (plain, mixed):
            answer = await served.good("POST", "/v1/transactions", {"operations": steps})
            assert answer["count"] == len(answer["results"]) == len(steps)
            assert answer["results"][0] == answer["first"]
            for at in (0, 6, 300):
                key = steps[at]["key"]
                path = f"/v1/spaces/team/register/{key}?siblings=true"
                read = await served.good("GET", path)
                assert read["value"] == steps[at]["do"]["value"]
                assert [one["dot"] for one in read["siblings"]] == [answer["results"][at]]

    run(tmp_path, scene)


def test_large_body_is_read_on_another_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        loop, threads = threading.current_thread(), list[threading.Thread]()
        reader = next(r.reader for r in served.face.router.routes if r.name == "put_register")
        assert reader is not None
        validate = reader.validate_json

        def note(data: bytes) -> Any:
            threads.append(threading.current_thread())
            return validate(data)

        monkeypatch.setattr(reader, "validate_json", note)
        for value in ("small", {"text": "x" * _LARGE, "$dict": {"b": 1, "a": 2}}):
            await served.good("PUT", "/v1/spaces/team/register/city", {"value": value})
        assert threads[0] is loop
        assert threads[1] is not loop

    run(tmp_path, scene)


def test_value_with_many_items_is_read_as_it_was_written(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        value = {"rows": [{"n": n, "data": {"$bytes": "AAE="}} for n in range(1_000)]}
        path = "/v1/spaces/team/register/city"
        await served.good("PUT", path, {"value": value})
        answer = await served.ask("GET", path)
        assert answer.value["value"] == value
        assert answer.headers["x-context"].startswith("c1.")

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("datatype", "do"),
    [
        ("log", {"operation": "append"}),
        ("map", {"operation": "set", "path": ["a", "b"]}),
        ("map", {"operation": "apply", "path": "a", "datatype": "log", "name": "append"}),
        ("multi_value", {"operation": "set", "metadata": {"why": "test"}}),
    ],
    ids=["log", "map", "member", "multi_value"],
)
def test_operation_with_long_value_behaves_like_short_one(
    datatype: str, do: dict[str, Any], tmp_path: Path
) -> None:
    def body_of(value: Any) -> dict[str, Any]:
        return {**do, **({"arguments": [value]} if "name" in do else {"value": value})}

    async def scene(served: Served) -> None:
        long = {"rows": [{"b": n, "a": [1.5, None]} for n in range(1_500)]}
        client = await connect(served.node.readiness()["control"])
        async with client:
            found = []
            for key, value in (("short", 7), ("long", long)):
                path = f"/v1/spaces/team/{datatype}/{key}"
                await served.good("POST", path, body_of(value))
                found.append((await served.good("GET", path))["value"])
            assert found[1] == json.loads(json.dumps(found[0]).replace("7", json.dumps(long)))
            log = client.space("team").log("client")
            await log.append(long)
            assert await log.get() == [long]
            too_deep: Any = [[0]] * 2_100
            for _ in range(40):
                too_deep = [too_deep]
            with pytest.raises(LimitExceeded):
                await log.append(too_deep)

    run(tmp_path, scene)


def test_errors_in_large_bodies_are_located(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        steps = [_step(f"k{n}", "x" * 100) for n in range(500)]
        wrong: list[tuple[Any, int, str]] = [
            ({"operations": [*steps, {"space": ["team"]}]}, 400, "operations.500"),
            ({"operations": [*steps, _step("k", 1 << 70)]}, 400, "64 bits"),
            ({"operations": steps, "more": 1}, 400, "more"),
            ({"operations": [*steps, _step("k", "y" * 1_100_000)]}, 413, "the value of 'k'"),
        ]
        for body, status, said in wrong:
            answer = await served.ask("POST", "/v1/transactions", body)
            assert (answer.status, said in answer.value["detail"]) == (status, True), answer
        assert not (await served.good("GET", "/v1/spaces/team/register/k0"))["exists"]

    run(tmp_path, scene)


def test_body_read_in_slices_gives_same_model() -> None:
    reader: TypeAdapter[Any] = TypeAdapter(Transact)
    steps = [_step(f"k{n}", [n, "]}", None]) for n in range(250)]
    for count in (1, 99, 100, 101, 250):
        data = json.dumps({"operations": steps[:count]}, indent=1).encode()
        assert read_in_slices(reader, data, "operations") == reader.validate_json(data)
    whole = json.dumps({"operations": steps}).encode()
    for broken in (whole[:-1], whole + b"x", b"[]", b"\xff", whole.replace(b"null", b"NaN", 1),
                   whole.replace(b'"set"', b'"sit"', 1), b'{"operations": []}'):  # fmt: skip
        assert read_in_slices(reader, broken, "operations") is None
