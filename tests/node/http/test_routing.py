"""Paths, values and content types: any text and any value survives encoding, without a node."""

from __future__ import annotations

import json
import math
import socket
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.api.transfer.export import value_of_json
from crdtmem.api.wire.framing import decode_body
from crdtmem.errors import InvalidValue
from crdtmem.node.http.negotiation import (
    encode,
    is_json_body,
    json_form,
    prefers_msgpack,
    write_json,
)
from crdtmem.node.http.problems import Refusal
from crdtmem.node.http.route_table import ROUTES
from crdtmem.node.http.routing import Router, space_of, text_of
from tests.support.capabilities import needs
from tests.support.serving import Served, run, segment

_ROUTER = Router(ROUTES)
_TEXTS = st.text(min_size=1)
_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text() | st.just("$bytes"), inner),
    max_leaves=20,
)


@given(st.lists(_TEXTS, min_size=1, max_size=8), _TEXTS)
def test_any_space_and_key_survive_path_encoding(labels: list[str], key: str) -> None:
    path = f"/v1/spaces/{','.join(map(segment, labels))}/register/{segment(key)}"
    found = _ROUTER.find("GET", path + "?siblings=true")
    assert found.route.name == "read_register"
    assert found.query == "siblings=true"
    assert space_of(found.variables[0]) == tuple(labels)
    assert text_of(found.variables[1]) == key


@given(st.sampled_from(ROUTES))
def test_every_route_is_found_by_its_own_path(route: Any) -> None:
    path = route.path.replace("{space}", "{}").replace("{key}", "%7B%7D")
    assert _ROUTER.find(route.method, path).route is route


_AWKWARD = st.text(alphabet="/%.{}?#:, avV1\\\x00\udc80é", max_size=30)


@given(_AWKWARD, st.sampled_from(["GET", "PUT"]))
def test_any_request_target_is_routed_or_refused(target: str, method: str) -> None:
    status = 200
    try:
        found = _ROUTER.find(method, "/v1/spaces/" + target)
        space_of(found.variables[0])
        for variable in found.variables:
            text_of(variable).encode()
    except Refusal as refusal:
        status = refusal.status
    assert status in (200, 400, 404, 405)


@given(_VALUES)
def test_value_survives_json_and_msgpack(value: Any) -> None:
    assert value_of_json(json.loads(encode(value))) == value
    assert json.loads(encode(value)) == json.loads(write_json(json_form(value)))
    as_sent = decode_body(encode(value, msgpack=True))
    assert value_of_json(json.loads(encode(as_sent))) == value


def test_nan_and_infinity_survive_json() -> None:
    assert math.isnan(value_of_json(json.loads(encode(math.nan))))
    for text in ("NaN", "[1e999]", '{"a": [-Infinity]}'):
        with pytest.raises(InvalidValue):
            value_of_json(json.loads(text))


def test_invalid_unicode_in_answer_is_encoded() -> None:
    assert json.loads(encode({"detail": "\udcff"})) == {"detail": "\udcff"}


@pytest.mark.parametrize(
    ("content_type", "is_json"),
    [
        ("application/json", True),
        ("Application/JSON; charset=utf-8", True),
        ("application/msgpack", False),
        ("application/vnd.msgpack", False),
    ],
)
def test_bodies_are_decoded_by_content_type(content_type: str, is_json: bool) -> None:
    assert is_json_body(content_type) == is_json


@pytest.mark.parametrize("content_type", ["", "text/plain", "application/jsonx", "json", ";"])
def test_unsupported_content_type_is_refused(content_type: str) -> None:
    with pytest.raises(Refusal) as caught:
        is_json_body(content_type)
    assert caught.value.status == 415


@pytest.mark.parametrize(
    ("accept", "msgpack"),
    [
        ("*/*", False),
        ("", False),
        ("text/html", False),
        ("application/json", False),
        ("application/msgpack", True),
        ("application/msgpack, application/json", False),
        ("application/msgpack, application/json;q=0.9", True),
        ("application/x-msgpack;q=0.5, */*;q=0.1", True),
        ("application/msgpack;q=nonsense", False),
        ("application/msgpack;q=0", False),
    ],
)
def test_answer_format_follows_accept_header(accept: str, msgpack: bool) -> None:
    assert prefers_msgpack(accept) == msgpack


def _has_ipv6() -> bool:
    with socket.socket(socket.AF_INET6) as probe:
        try:
            probe.bind(("::1", 0))
        except OSError:
            return False
    return True


@pytest.mark.parametrize("listen", ["localhost:0", "127.0.0.1:0", "[::1]:0"])
def test_reported_address_accepts_requests(listen: str, tmp_path: Path) -> None:
    if "::" in listen and not _has_ipv6():
        needs("linux")
        listen = "127.0.0.2:0"

    async def scene(served: Served) -> None:
        assert (await served.ask("GET", "/v1/context")).status == 200
        if listen[0] == "[":
            assert served.base.startswith("http://[::1]:")

    run(tmp_path, scene, http__listen=listen)
