"""The HTTP API refuses what it does not support, and judges requests as other interfaces do."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from crdtmem.api.wire.framing import ANSWER_BYTES, decode_body
from crdtmem.client.client import connect
from crdtmem.errors import InvalidValue, Overloaded
from crdtmem.node.http.openapi import describe
from crdtmem.node.http.route_table import ROUTES
from crdtmem.runtime.admission import SMALL_BYTES, AdmissionControl, Bounds
from tests.support.serving import Served, run
from tests.support.waiting import PATIENCE_S

# ---------------------------------------------------------------- malformed and unusual requests


_CITY = "/v1/spaces/team/register/city"
_CODED = 'Transfer-Encoding: gzip, chunked\r\n\r\nb\r\n{"value":1}\r\n0\r\n\r\n'
_TIMESTAMP = b"\xd6\xff\x00\x00\x00\x01"


def test_msgpack_timestamp_is_refused_over_http(tmp_path: Path) -> None:
    """A MessagePack timestamp was accepted as a value, and stored as a float."""

    async def scene(served: Served) -> None:
        kind = {"Content-Type": "application/msgpack"}
        answer = await served.ask("PUT", _CITY, headers=kind, data=b"\x81\xa5value" + _TIMESTAMP)
        assert (answer.status, answer.code) == (400, "invalid_value")
        assert not (await served.good("GET", _CITY))["exists"]

    run(tmp_path, scene)


def test_msgpack_timestamp_is_refused_over_control_socket(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        step = (1, ("team",), 1, "city", "set", (decode_body(_TIMESTAMP),), None)
        client = await connect(served.node.readiness()["control"])
        with pytest.raises(InvalidValue):
            await client.call("commit", (("local", 10, None), ("", 0, None, None, (step,))))
        await client.close()

    run(tmp_path, scene)


def test_incomplete_bodies_leave_room_for_small_requests() -> None:
    """A few bodies that never ended held the whole byte budget."""
    admission = AdmissionControl(Bounds(in_flight_bytes=32 << 20))
    for _ in range(4):
        admission.share().ask(8 << 20)
    # Nothing was completed meanwhile, so that hardly anything is to be taken in.
    for second in (1, 2, 3):
        admission.sample(second * 1_000_000, 0)
    assert admission.size_bytes > 2 * admission.bytes_budget
    for size_bytes in (0, 100, SMALL_BYTES):
        admission.share().ask(size_bytes)
    with pytest.raises(Overloaded):
        admission.share().ask(SMALL_BYTES + 1)


@pytest.mark.parametrize(
    ("sent", "status", "code"),
    [
        (f"GET http://example.org{_CITY} HTTP/1.1\r\nHost: localhost\r\n\r\n", 421,
         "misdirected_request"),
        (f"GET {_CITY}\r\n\r\n", 400, "malformed_request"),
        (f"PUT {_CITY} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" + _CODED,
         415,
         "unsupported_media_type"),
    ],
    ids=["another host", "no version", "coded"],
)  # fmt: skip
def test_request_for_other_host_version_or_coding_is_refused(
    sent: str, status: int, code: str, tmp_path: Path
) -> None:
    """Requests for another host, without a version or with an unknown coding were answered."""

    async def scene(served: Served) -> None:
        wire = await served.wire()
        wire.send(sent.encode())
        found, _, body = await wire.answer()
        assert (found, json.loads(body)["code"]) == (status, code)
        await wire.close()
        assert not (await served.good("GET", _CITY))["exists"]

    run(tmp_path, scene)


# --------------------------------------------------------------------- description and behaviour


_PATHS = describe(ROUTES)["paths"]


@pytest.mark.parametrize("path", ["/v1/spaces", "/v1/spaces/team/register", "/v1/context"])
def test_invalid_timeout_header_is_refused_without_a_wait(path: str, tmp_path: Path) -> None:
    """An invalid timeout was ignored until the first request that had to wait."""

    async def scene(served: Served) -> None:
        answer = await served.ask("GET", path, headers={"X-Timeout-Ms": "soon"})
        assert (answer.status, answer.code) == (400, "invalid_value")

    run(tmp_path, scene)


def test_openapi_allows_longest_accepted_key(tmp_path: Path) -> None:
    """Keys and spaces were described as shorter than those accepted."""

    async def scene(served: Served) -> None:
        longest = served.node.settings.limits.key_bytes
        await served.good("PUT", f"/v1/spaces/team/register/{'k' * longest}", {"value": 1})
        for parameter in _PATHS["/v1/spaces/{space}/register/{key}"]["put"]["parameters"]:
            bound = parameter["schema"].get("maxLength", longest)
            assert parameter["in"] != "path" or bound >= longest

    run(tmp_path, scene)


@pytest.mark.parametrize("path", ["/v1/changes", "/v1/members/changes"])
def test_openapi_describes_fields_of_events(path: str) -> None:
    """An event of a stream was described as plain text."""
    (content,) = _PATHS[path]["get"]["responses"]["200"]["content"].values()
    assert content["schema"]["type"] == "object"
    assert {"event", "data"} <= set(content["schema"]["properties"])


_LACKING = {"operation": "decrement"}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/spaces/team/g_counter/visits", _LACKING),
        ("/v1/transactions",
         {"operations": [
             {"space": ["team"], "datatype": "g_counter", "key": "visits", "do": _LACKING}]}),
        ("/v1/transactions",
         {"operations": [{"space": ["team"], "datatype": "tree", "key": "oak", "do": {}}]}),
    ],
)  # fmt: skip
def test_unknown_operation_is_unknown_name_over_http(
    path: str, body: object, tmp_path: Path
) -> None:
    """HTTP reported ``invalid_value`` where other interfaces report ``unknown_name``."""

    async def scene(served: Served) -> None:
        answer = await served.ask("POST", path, body)
        assert (answer.status, answer.code) == (404, "unknown_name")

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize(("bound", "count", "status"), [(100, 101, 413), (20_000, 10_001, 200)])
def test_transaction_over_http_is_bounded_by_node_limits(
    bound: int, count: int, status: int, tmp_path: Path
) -> None:
    """HTTP had a bound of its own on transactions."""

    async def scene(served: Served) -> None:
        one = {"space": ["team"], "datatype": "counter", "key": "visits", "do": {
            "operation": "increment"}}  # fmt: skip
        many = {"operations": [one] * count}
        answer = await served.ask("POST", "/v1/transactions", many)
        assert answer.status == status, answer
        if status != 200:
            assert answer.code == "limit_exceeded"

    run(tmp_path, scene, limits__batch_deltas=bound)


# ------------------------------------------------------- conditions and bodies that were ignored


@pytest.mark.parametrize("name", ["If-Match", "If-None-Match", "If-Unmodified-Since"])
@pytest.mark.parametrize("method", ["PUT", "POST", "DELETE"])
def test_unsupported_conditional_header_is_refused(tmp_path: Path, name: str, method: str) -> None:
    """``If-Match`` was ignored, and the conditional write happened in any case."""
    body = {"PUT": {"value": "Oslo"}, "POST": {"operation": "set", "value": "Oslo"}}.get(method)

    async def scene(served: Served) -> None:
        await served.good("PUT", _CITY, {"value": "Rome"})
        answer = await served.ask(method, _CITY, body, {name: "*"})
        assert (answer.status, answer.code) == (400, "invalid_value")
        assert "expect" in answer.value["hint"]
        assert (await served.good("GET", _CITY))["value"] == "Rome"

    run(tmp_path, scene)


def test_body_of_delete_is_refused(tmp_path: Path) -> None:
    """``expect`` in the body of a DELETE was ignored, and whatever was there was deleted."""

    async def scene(served: Served) -> None:
        await served.good("PUT", _CITY, {"value": "Rome"})
        answer = await served.ask("DELETE", _CITY, {"expect": "o1.kA"})
        assert (answer.status, answer.code) == (400, "malformed_request")
        assert (await served.good("GET", _CITY))["value"] == "Rome"

    run(tmp_path, scene)


def test_bodies_of_admin_requests_count_towards_admission(tmp_path: Path) -> None:
    """Bodies of admin requests were not counted, and exceeded the node's room."""

    async def scene(served: Served) -> None:
        size_bytes = 4 * 1024 * 1024
        wires = [await served.wire() for _ in range(24)]
        for wire in wires:
            wire.send(
                b"POST /v1/admin/rescue HTTP/1.1\r\nHost: localhost\r\n"
                b"Content-Type: application/json\r\n"
                + f"Content-Length: {size_bytes}\r\n\r\n".encode()
            )
        answers = [asyncio.ensure_future(wire.answer()) for wire in wires]
        # Half of them, at most, have room; none of those is whole, so none is answered.
        async with asyncio.timeout(PATIENCE_S):
            done, _ = await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED)
        assert {answer.result()[0] for answer in done} == {429}
        assert served.node.admission.size_bytes < 24 * size_bytes
        assert (await served.ask("GET", "/v1/status")).status == 200
        for answer in answers:
            answer.cancel()
        for wire in wires:
            await wire.close()

    run(tmp_path, scene)


_VALUE = "x" * 1_000_000


def test_bulk_read_beyond_answer_limit_is_refused(tmp_path: Path) -> None:
    """One request for many large keys built an answer of gigabytes."""

    async def scene(served: Served) -> None:
        await served.good("PUT", "/v1/spaces/team/register/large", {"value": _VALUE})
        large = {"space": ["team"], "key": "large"}
        most = ANSWER_BYTES // len(_VALUE)
        answer = await served.ask("POST", "/v1/reads", {"reads": [large] * (most + 1)})
        assert (answer.status, answer.code) == (413, "limit_exceeded")
        assert answer.value["hint"]
        answer = await served.ask("POST", "/v1/reads", {"reads": [large] * 8})
        assert answer.status == 200
        assert [one["value"] for one in answer.value["readings"]] == [_VALUE] * 8

    run(tmp_path, scene)
