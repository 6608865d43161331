"""An edit never adds a person to a value, document or file, and no mark is dropped in silence."""

from __future__ import annotations

import json

import pytest

from crdtmem import ConditionFailed, InvalidValue, Memory, SyncMemory
from crdtmem.api.files import writer
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.datatypes import document
from crdtmem.testing import Regions
from tests.membership.text_updates import UPDATES
from tests.support.memories import fresh_url, with_memory

STOCK = {"tea": 500, "rice": 9}
SOLD = {"tea": 499, "rice": 9}


@pytest.fixture
def memory():
    with SyncMemory.open("memory:") as opened:
        yield opened


def fill(space):
    space.put("stock", STOCK)
    space.multi_value("offers").set(STOCK)
    space.map("shelves").set("left", STOCK)
    space.document("menu").update(UPDATES[0])
    space.files.write("stock.txt", "tea: 500\n")


def _with_base(handle):
    handle.set(SOLD, base=handle.read())


def _with_reading(space, option):
    stock = space.register("stock")
    stock.set(SOLD, **{option: stock.read().observed})


EDITS = {
    "update": lambda space: space.update("stock", lambda _: SOLD),
    "base": lambda space: _with_base(space.register("stock")),
    "base by names": lambda space: _with_base(space.multi_value("offers")),
    "observed": lambda space: _with_reading(space, "observed"),
    "expect": lambda space: _with_reading(space, "expect"),
    "member": lambda space: space.map("shelves").apply(
        "left", "register", "change", [], SOLD, STOCK
    ),
    "document": lambda space: space.document("menu").update(UPDATES[1]),
    "file write": lambda space: space.files.write("stock.txt", "tea: 499\n"),
    "file bytes": lambda space: space.files.write("stock.txt", b"\xff"),
    "file edit": lambda space: space.files.str_replace("stock.txt", "500", "499"),
    "file rename": lambda space: space.files.rename("stock.txt", "mine.txt"),
}


def _exported(memory):
    return json.dumps([*memory.export("shop")], default=repr)


@pytest.mark.parametrize("owner", [(), "bob"])
@pytest.mark.parametrize("edit", EDITS)
def test_edit_that_would_add_a_person_is_refused(memory, edit, owner):
    fill(memory.session(about=owner).space("shop"))
    before = _exported(memory)
    with pytest.raises(InvalidValue, match="without about="):
        EDITS[edit](memory.session(about="alice").space("shop"))
    memory.erase("alice", reason="asked")
    assert _exported(memory) == before


@pytest.mark.parametrize("edit", EDITS)
def test_person_edits_her_own_data_and_it_goes_with_her(memory, edit):
    fill(memory.session(about=["alice", "bob"]).space("shop"))
    EDITS[edit](memory.session(about="alice").space("shop"))
    memory.erase("alice", reason="asked")
    assert memory.space("shop").all_keys() == {}


def test_change_by_names_keeps_the_persons_of_the_value(memory):
    memory.session(about="alice").space("shop").map("shelves").set("left", STOCK)
    memory.space("shop").map("shelves").apply("left", "register", "change", ["tea"], SOLD)
    assert [mention.key for mention in memory.mentions(about="alice")] == ["shelves"]


def test_new_file_does_not_inherit_the_person_of_a_deleted_one(memory):
    files = memory.session(about="alice").space("shop").files
    files.write("notes.md", "# Notes")
    files.delete("notes.md")
    memory.space("shop").files.write("notes.md", "# Notes")
    memory.erase("alice", reason="asked")
    assert memory.space("shop").files.read("notes.md") == "# Notes"


def test_concurrent_first_writes_about_different_persons_are_not_mixed():
    with Regions("eu", "us") as regions:
        regions.cut("eu")
        for region, person in ("eu", "alice"), ("us", ()):
            space = regions.sync(region).session(about=person).space("shop")
            space.update("stock", lambda old, name=region: {**old, name: 1}, default={})
        regions.heal()
        regions.converge()
        shop = regions.sync("us").space("shop")
        with pytest.raises(InvalidValue, match="different persons"):
            shop.update("stock", lambda old: {**old, "tea": 1})
        regions.sync("eu").erase("alice", reason="asked")
        regions.converge()
        assert shop.update("stock", lambda old: {**old, "tea": 1}) == {"us": 1, "tea": 1}


def test_reader_does_not_become_a_person_of_a_conflict_copy():
    with Regions("eu", "us") as regions:
        regions.sync("eu").space("shop").files.write("stock.txt", "tea\n")
        regions.converge()
        regions.cut("eu")
        for region in "eu", "us":
            regions.sync(region).space("shop").files.write("stock.txt", f"{region}\n")
        regions.heal()
        regions.converge()
        regions.sync("eu").session(about="alice").space("shop").files.read("stock.txt")
        assert len(regions.sync("eu").space("shop").files.list()) == 2
        assert regions.sync("eu").mentions(about="alice") == []


@pytest.mark.parametrize("kind", ["value", "document", "file"])
def test_erasure_refuses_what_the_previous_release_has_mixed(memory, monkeypatch, kind):
    shop, of_alice = memory.space("shop"), memory.session(about="alice").space("shop")
    fill(shop)
    of_alice.put("address", "Oslo")
    for module in writer, document:
        monkeypatch.setattr(module, "require_same_persons", lambda *_: None)
    if kind == "value":
        memory.session(about=["alice", "bob"]).space("shop").put("stock", SOLD)
    else:
        EDITS["document" if kind == "document" else "file edit"](of_alice)
    with pytest.raises(ConditionFailed, match=r"nothing was erased.* in shop") as refusal:
        memory.erase("alice", reason="asked")
    key = {"value": "stock", "document": "menu", "file": "stock.txt"}[kind]
    assert refusal.value.details["keys"] == [["shop", key]]
    assert f"'{key}' in shop" in refusal.value.message
    assert (shop.get("address"), memory.erasures()) == ("Oslo", [])
    shop.put("stock", SOLD)
    shop.document("menu").delete()
    shop.files.write("kept.txt", shop.files.read("stock.txt"))
    shop.files.delete("stock.txt")
    memory.erase("alice", reason="asked")
    assert (shop.get("address"), shop.get("stock")) == (None, SOLD)
    assert shop.files.read("kept.txt").startswith("tea")


COUNTS = {
    "counter": lambda space: space.counter("visits").increment(),
    "budget": lambda space: space.bounded_counter("tokens").mint(5),
    "member": lambda space: space.map("wards").apply("oncology", "counter", "increment", 2),
    "deleted map": lambda space: space.map("wards").delete(),
}


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("count", COUNTS)
def test_counter_refuses_a_mark(memory, count, in_transaction):
    def write():
        if not in_transaction:
            return COUNTS[count](memory.session(about="alice").space("shop"))
        with memory.transaction() as draft:
            draft.space("shop").put("other", 1)
            return COUNTS[count](draft.space("shop", about="alice"))

    COUNTS["member"](memory.space("shop"))
    before = _exported(memory)
    with pytest.raises(InvalidValue, match="cannot be about a person"):
        write()
    assert _exported(memory) == before


def test_transaction_counts_beside_a_marked_write(memory):
    with memory.transaction() as draft:
        draft.space("shop", about="alice").put("order", "tea")
        draft.space("shop").counter("orders").increment()
    memory.erase("alice", reason="asked")
    assert (memory.space("shop").get("order"), memory.space("shop").counter("orders").get()) == (
        None,
        1,
    )


def test_import_about_a_person_writes_no_count_and_refuses_an_exported_one(tmp_path):
    path = tmp_path / "talk.jsonl"

    async def body(memory):
        path.write_text(json.dumps({"id": "1", "speaker": "Alice", "text": "Hello."}))
        await import_events(memory, read_events(path), ("talks",), about="alice")
        await memory.erase("alice", reason="asked")
        assert await memory.space("talks").all_keys() == {}
        await memory.space("shop").counter("visits").increment()
        path.write_text("\n".join([json.dumps(record) async for record in memory.export("shop")]))
        async with Memory.open(fresh_url()) as other:
            with pytest.raises(InvalidValue, match="cannot be about a person"):
                await import_events(other, read_events(path), ("shop",), about="alice")

    with_memory(fresh_url(), body)
