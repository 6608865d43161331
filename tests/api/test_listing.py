"""Spaces and keys are listed by prefix and page, the same in every face."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem import SyncMemory, UnknownName
from tests.support.depth import interfaces
from tests.support.faces import open_face
from tests.support.processes import NodeProcess

KEYS = ("a", "ab", "ab\x00", "ac", "aca", "b", "\ue000x", "\U0010ffff")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http=127.0.0.1:0") as started:
        yield started


@pytest.fixture(scope="module", params=interfaces("sync_embedded", "sync_client", "http"))
def memory(request: pytest.FixtureRequest, node: NodeProcess) -> Iterator[SyncMemory]:
    with open_face(request.param, node) as opened:
        space = opened.space("listed")
        space.put_many(dict.fromkeys(KEYS, 1))
        space.set("ab").add("x")
        space.counter("zeta").increment()
        yield opened


@pytest.mark.parametrize("prefix", ["", "a", "ab", "ab\x00", "ac", "\ue000", "\U0010ffff", "q"])
@pytest.mark.parametrize("limit", [None, 1, 2])
def test_keys_with_a_prefix_are_listed_in_pages(
    memory: SyncMemory, prefix: str, limit: int | None
) -> None:
    found: list[str] = []
    while page := memory.space("listed").keys(
        prefix=prefix, after=found[-1] if found else "", limit=limit
    ):
        assert limit is None or len(page) <= limit
        found += page
    assert found == [key for key in sorted(KEYS) if key.startswith(prefix)]


def test_listing_of_all_keys_names_their_datatypes(memory: SyncMemory) -> None:
    space = memory.space("listed")
    assert space.all_keys(prefix="ab") == {"ab": ["register", "set"], "ab\x00": ["register"]}
    assert [*space.all_keys(after="b", limit=1)] == ["zeta"]


def test_spaces_of_the_product_are_listed_on_request(memory: SyncMemory) -> None:
    assert ("listed",) in memory.spaces()
    assert ("crdtmem",) not in memory.spaces()
    assert ("crdtmem",) in memory.spaces(system=True)


def test_keys_of_an_unknown_datatype_are_refused(memory: SyncMemory) -> None:
    with pytest.raises(UnknownName, match="no datatype is called 'tree'"):
        memory.space("listed").keys("tree")


def test_keys_of_a_space_are_listed_over_http(node: NodeProcess) -> None:
    with open_face("http", node) as http:
        http.space("routed").put_many({"a": 1, "ab": 2, "b": 3})
        http.space("routed").counter("a").increment()
        path, rows = "/v1/spaces/routed/keys", list[Any]()
        cursor = None
        while not rows or cursor:
            query = {"limit": 1, "prefix": "a", **({"cursor": cursor} if cursor else {})}
            page = http.ask("GET", path, query=query)
            rows, cursor = rows + page["keys"], page["cursor"]
    assert rows == [
        {"key": "a", "datatypes": ["register", "counter"]},
        {"key": "ab", "datatypes": ["register"]},
    ]
