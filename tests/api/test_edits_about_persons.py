"""An edit never adds a person to a value, document or file, and no mark is dropped in silence."""

from __future__ import annotations

import json

import pytest

from crdtmem import ConditionFailed, InvalidValue, Memory, Observed, Policy, SyncMemory
from crdtmem.api.files import writer
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.datatypes import document
from crdtmem.crdt.datatypes.additions import MOST_BESIDE
from crdtmem.crdt.subjects import persons_of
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


def _spaces(memory):
    return [memory.session(about=person).space("shop") for person in ((), "alice", "bob")]


def _with_expect(handle, *arguments):
    handle.set(*arguments, expect=handle.read().observed)


READ_WRITES = {
    "number": lambda space: _with_expect(space.register("count"), 8),
    "dict": lambda space: _with_expect(space.register("stock"), SOLD),
    "observed": lambda space: _with_reading(space, "observed"),
    "multi_value": lambda space: _with_expect(space.multi_value("offers"), SOLD),
    "member": lambda space: _with_expect(space.map("shelves"), "left", SOLD),
    "part of a member": lambda space: _with_expect(space.map("shelves"), ["left", "tea"], 499),
}


@pytest.mark.parametrize("resolver", ["edits", "latest"])
@pytest.mark.parametrize("write", READ_WRITES)
def test_write_that_names_its_read_keeps_the_persons_and_adds_none(memory, write, resolver):
    shop, of_alice, of_bob = _spaces(memory)
    shop.set_policy(Policy(resolver=resolver))
    fill(of_alice)
    of_alice.put("count", 9)
    with pytest.raises(InvalidValue, match="put the whole value with about="):
        READ_WRITES[write](of_bob)
    READ_WRITES[write](shop)
    memory.erase("alice", reason="asked")
    assert shop.all_keys() == {}


def test_marked_step_of_a_transaction_may_not_edit_a_shared_number(memory):
    memory.space("shop").put("count", 9)
    read = memory.space("shop").register("count").read()
    with pytest.raises(InvalidValue, match="without about="), memory.transaction() as draft:
        draft.space("shop", about="alice").register("count").set(8, expect=read.observed)


@pytest.mark.parametrize(("chosen", "left"), [("Alice", None), ("Bob", "Bob")])
def test_choice_among_versions_has_the_persons_of_the_chosen_one(memory, chosen, left):
    shop, of_alice, of_bob = _spaces(memory)
    of_alice.put("seat", "Alice")
    of_bob.register("seat").set("Bob", observed=Observed())
    _with_expect(shop.register("seat"), chosen)
    memory.erase("alice", reason="asked")
    assert shop.get("seat") == left


WRITES_BACK = {
    "set": lambda rooms, new: rooms.set("room", rooms.get("room") | new),
    "expect": lambda rooms, new: _with_expect(rooms, "room", rooms.get("room") | new),
    "update": lambda rooms, new: rooms.update(rooms.get() | {"room": rooms.get("room") | new}),
}


@pytest.mark.parametrize("resolver", ["edits", "latest"])
@pytest.mark.parametrize("write", WRITES_BACK)
def test_unchanged_members_keep_their_persons(memory, write, resolver):
    memory.space("shop").set_policy(Policy(resolver=resolver))
    shared, of_alice, of_bob = [space.map("rooms") for space in _spaces(memory)]
    shared.set("room", {"price": 90, "floor": 1})
    shared.apply("guests", "counter", "increment", 2)
    of_bob.set(["room", "bob"], "nuts")
    WRITES_BACK[write](of_alice, {"alice": "tea"})
    WRITES_BACK[write](shared, {"price": 95})
    memory.erase("alice", reason="asked")
    assert shared.get() == {"guests": 2, "room": {"price": 95, "floor": 1, "bob": "nuts"}}
    memory.erase("bob", reason="asked")
    assert shared.get("room") == {"price": 95, "floor": 1}


@pytest.mark.parametrize("count", [1, 100], ids=["singly", "in bulk"])
def test_update_of_a_map_or_set_marks_only_what_it_changes(memory, count):
    shop, of_alice, _ = _spaces(memory)
    prices = {f"item {number}": number for number in range(count)}
    for space, new in (shop, prices), (of_alice, {"alice": 1}), (shop, {"open": 1}):
        space.map("prices").update(space.map("prices").get() | new)
        space.set("names").update([*space.set("names").get(), *new])
    memory.erase("alice", reason="asked")
    assert shop.map("prices").get() == prices | {"open": 1}
    assert shop.set("names").get() == sorted([*prices, "open"])


def test_additions_in_a_large_transaction_leave_those_of_others(memory):
    shop, names = memory.space("shop"), [f"tag {number:03}" for number in range(100)]
    shop.set("tags").update(names[:50])
    with memory.session(about="alice").transaction() as draft:
        for name in names:
            draft.space("shop").set("tags").add(name)
    memory.erase("alice", reason="asked")
    assert shop.set("tags").get() == names[:50]


ADDITIONS = {
    "set": lambda space: space.set("tags").add("billing"),
    "remove wins": lambda space: space.set("tags", remove_wins=True).add("billing"),
    "member": lambda space: space.map("tags").apply("open", "set", "add", "billing"),
    "flag": lambda space: space.flag("tags").enable(),
    "disable wins": lambda space: space.flag("tags", disable_wins=True).enable(),
}


@pytest.mark.parametrize("add", ADDITIONS)
@pytest.mark.parametrize(
    ("writers", "stays_after"),
    [
        ([(), "alice", "alice"], ["alice", "bob"]),
        (["bob", "alice"], ["alice"]),
        (["alice", "bob"], ["alice"]),
        (["alice", ()], []),
        (["alice", "bob", ()], ["alice", "bob"]),
    ],
)
def test_element_stays_while_the_addition_of_another_does(memory, add, writers, stays_after):
    for about in writers:
        ADDITIONS[add](memory.session(about=about).space("shop"))
    for person in "alice", "bob":
        memory.erase(person, reason="asked")
        assert bool(memory.space("shop").all_keys()) == (person in stays_after)


def test_element_keeps_a_bounded_number_of_additions_and_one_removal_takes_them(memory):
    tags = memory.space("shop").set("tags")
    tags.add("billing")
    for number in range(MOST_BESIDE + 5):
        ADDITIONS["set"](memory.session(about=f"customer {number}").space("shop"))
    entries = tags.read().entries
    assert (len(entries), persons_of(entries[:1])) == (MOST_BESIDE + 2, frozenset())
    tags.remove("billing")
    assert tags.get() == []


def test_import_keeps_the_additions_of_each_person(tmp_path):
    path = tmp_path / "shop.jsonl"

    async def body(memory):
        for about, tags in ((), ["shared"]), ("bob", ["bob"]), ("alice", ["shared", "bob", "own"]):
            await memory.session(about=about).space("shop").set("tags").update(tags)
        path.write_text("\n".join([json.dumps(record) async for record in memory.export("shop")]))
        async with Memory.open(fresh_url()) as other:
            await import_events(other, read_events(path), ("shop",))
            await other.erase("alice", reason="asked")
            assert await other.space("shop").set("tags").get() == ["bob", "shared"]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("earlier", ["", "Shared"])
def test_edit_of_empty_unmarked_data_makes_it_the_persons(memory, earlier):
    shop, of_alice, of_bob = _spaces(memory)
    for text in earlier, "":
        shop.put("cart", [*text])
        shop.put("note", text)
        shop.files.write("notes.md", text)
    of_alice.update("cart", lambda old: [*old, "tea"])
    _with_expect(of_alice.register("note"), "Alice")
    of_alice.files.write("notes.md", "Alice")
    shop.put("count", 0)
    of_bob.put("basket", [])
    for key in "count", "basket":
        with pytest.raises(InvalidValue, match="without about="):
            of_alice.update(key, lambda _: [1])
    memory.erase("alice", reason="asked")
    assert (shop.keys(), shop.files.list()) == (["basket", "count"], [])


def test_own_unmarked_data_is_marked_as_the_refusal_says(memory):
    shop, of_alice, _ = _spaces(memory)
    shop.put("profile", {"city": "Oslo"})
    shop.files.write("notes.md", "Oslo")
    of_alice.put("profile", {"city": "Oslo"})
    of_alice.files.delete("notes.md")
    of_alice.files.write("notes.md", "Oslo")
    memory.erase("alice", reason="asked")
    assert (shop.get("profile"), shop.files.list()) == (None, [])


@pytest.mark.parametrize("kind", ["document", "text", "bytes"])
@pytest.mark.parametrize("erasing", ["eu", "us"])
def test_erasure_refuses_what_was_begun_at_once_with_and_without_a_mark(kind, erasing):
    with Regions("eu", "us") as regions:
        regions.sync("eu").space("shop").files.write("notes", "")
        regions.converge()
        regions.cut("eu")
        for region, person in ("eu", "alice"), ("us", ()):
            space = regions.sync(region).session(about=person).space("shop")
            if kind == "document":
                space.document("notes").append_text("text", region)
            else:
                space.files.write("notes", region if kind == "text" else region.encode())
        regions.heal()
        regions.converge()
        with pytest.raises(ConditionFailed, match="'notes' in shop"):
            regions.sync(erasing).erase("alice", reason="asked")


def test_unmarked_edit_of_a_persons_document_goes_with_her(memory):
    shop, of_alice, _ = _spaces(memory)
    for space in of_alice, shop:
        space.document("notes").append_text("text", "words")
    memory.erase("alice", reason="asked")
    assert shop.all_keys() == {}


def test_cut_outlasts_the_erasure_of_its_sessions_person(memory):
    shop, of_alice, _ = _spaces(memory)
    shop.stream("events").publish(0)
    of_alice.stream("events").cut(shop.register("any").read().context)
    assert memory.mentions(about="alice") == []


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
def test_group_outlasts_the_erasure_of_their_sessions_person(tmp_path, shared):
    with SyncMemory.open(tmp_path / "a.db") as memory:
        events = memory.space("shop").stream("events")
        for number in range(3):
            events.publish(number)
        marked = memory.session(about="alice-17").space("shop").stream("events")
        with marked.subscribe("billing", shared=shared) as group:
            assert len(group.take(timeout_ms=0)) == 3
            group.commit()
        events.publish(3)
        memory.erase("alice-17", reason="asked")
        with events.subscribe("billing", shared=shared) as group:
            assert [event.value for event in group.take(timeout_ms=0)] == [3]
    assert not [path for path in tmp_path.glob("a.db*") if b"alice-17" in path.read_bytes()]
