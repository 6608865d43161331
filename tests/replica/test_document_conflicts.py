"""Conflicts of documents are listed with all others, and only changed documents are merged."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pycrdt
import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.datatypes.codes import DOCUMENT
from crdtmem.crdt.slices import finish
from crdtmem.replica import document_conflicts
from tests.node.http.pages.page_reader import look, press
from tests.support.kernel_node import SPACE, KernelNode, operation
from tests.support.serving import Served, run


def _card(client: int, **names: Any) -> bytes:
    document: Any = pycrdt.Doc(client_id=client)
    document["card"] = pycrdt.Map(names)
    return bytes(document.get_update())


def _write(node: KernelNode, key: str, client: int, **names: Any) -> None:
    node.commit(operation("document", key, "update", _card(client, **names)))


def _places(node: KernelNode, space: Any = None, after: Any = None) -> list[tuple[str, Any]]:
    return [row[2:4] for row in node.replica.conflicts(space, 0, after)]


@pytest.mark.parametrize("space", [None, SPACE])
def test_listing_merges_only_the_documents_that_changed(
    space: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, other, merged = KernelNode(1), KernelNode(2), list[Any]()
    for number in range(20):
        _write(node, f"k{number}", 1, a=1, b=1)
    assert _places(node, space) == []
    rows_of = document_conflicts._rows_of

    def counting(entries: Any) -> Any:
        merged.append(entries)
        return rows_of(entries)

    monkeypatch.setattr(document_conflicts, "_rows_of", counting)
    _write(other, "k3", 2, a=2, b=2)
    node.join(other)
    both = [("k3", '["card", "a"]'), ("k3", '["card", "b"]')]
    assert _places(node, space) == _places(node, space) == both
    assert _places(node, space, (SPACE, DOCUMENT, *both[0])) == both[1:]
    assert len(merged) == 1
    assert _places(node.restarted(), space) == both
    node.commit(operation("document", "k3", "delete"))
    assert _places(node, space) == []


@pytest.mark.parametrize("most", [1, 100])
def test_documents_that_change_during_a_listing_are_listed(
    most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(document_conflicts, "MOST_CHANGED", most)
    node = KernelNode()
    _write(node, "a", 1, name=1)
    work = node.replica.document_conflicts.catch_up()
    next(work)
    for key in "abc":
        _write(node, key, 2, name=2)
        _write(node, key, 3, name=3)
    finish(work)
    assert [key for key, _ in _places(node)] == ["a", "b", "c"]


def test_conflict_is_shown_at_every_door_and_settled_on_its_page(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        for client, author, allergy in ((1, "ada", "nuts"), (2, "bob", "latex")):
            handle = memory.session(author=author).space("team").document("record")
            await handle.update(_card(client, allergies=pycrdt.Array([allergy])))
        async with await connect(served.node.readiness()["control"]) as owner:
            (conflict,) = await owner.space("team").conflicts()
        assert (await served.good("GET", "/v1/status"))["conflicts"] == 1
        assert [conflict] == await memory.conflicts()
        assert (conflict.path, conflict.value) == (("card", "allergies"), ["latex"])
        sides = [(one["author"], one["value"]) for one in conflict.siblings]
        assert sides == [("ada", ["nuts"]), ("bob", ["latex"])]
        (row,) = (await served.good("GET", "/v1/conflicts"))["conflicts"]
        assert (row["datatype"], row["field"]) == ("document", '["card", "allergies"]')
        (path,) = {one for one in (await look(served, "/conflicts")).hrefs if "/record" in one}
        page = await look(served, path)
        assert all(word in page.text for word in ("nuts", "latex", "card, allergies"))
        assert (await press(served, path, page.fields)).status == 303
        assert await memory.conflicts() == []
        assert await handle.get() == {"card": {"allergies": ["latex"]}}

    run(tmp_path, scene)
