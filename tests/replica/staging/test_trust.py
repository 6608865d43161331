"""A table of datatypes and verbs: a guest changes or hides no data of a trusted author."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

from crdtmem import Memory, Policy
from crdtmem.api.files.copies import Copies
from crdtmem.api.texts.updates import text_update
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.errors import ConditionFailed, Forbidden
from crdtmem.replica.transaction import Operation, Transaction
from tests.support.exported_records import record_transaction
from tests.support.memories import fresh_url, opened, with_memory
from tests.support.regions import Regions, in_regions

Call = tuple[Any, ...]
Verb = Callable[[Any], Awaitable[Any]]

SPACE = ("team",)
SINCE = datetime.now(UTC)
START, NOW, DOTS = object(), object(), object()
"""Stand for the context before the trusted writes, the present one, and the dots of the key."""

_REGISTER = [("set", {"a": 1})], [("set", 2), ("change", ["a"], {"a": 2})]
_FLAG = [("enable",)], [("disable",)]
_SET = [("add", "a")], [("remove", "a"), ("discard", "a"), ("clear",)]
TABLE: dict[str, tuple[list[Any], list[Any]]] = {
    "register": _REGISTER,
    "multi_value": _REGISTER,
    "flag": _FLAG,
    "flag_disable_wins": _FLAG,
    "set": _SET,
    "set_remove_wins": _SET,
    "g_counter": ([("increment", 5)], []),
    "counter": ([("increment", 5)], [("reset",)]),
    "bounded_counter": ([("mint", 5)], [("mint", 1), ("burn", 1)]),
    "log": ([("append", "a")], [("pop",), ("remove", DOTS)]),
    "document": ([("update", text_update([], "20"))], [("update", text_update([], "any"))]),
    "map": (
        [("set", "a", 1), ("apply", "s", "set", "add", "x")],
        [("set", "a", 2), ("set", ["a", "b"], 2), ("set", "s", 2), ("update", {"s": 2}),
         ("update", {"b": 2}, ["a"]), ("apply", "s", "register", "set", 2), ("delete", "a")],
    ),
    "stream": (
        [("publish", 1), ("set", "a", 1), ("commit", "g", START)],
        [("cut", NOW), ("set", "a", 2), ("set", "a", None), ("commit", "g", NOW),
         ("commit_from", "g", NOW, START), ("forget", "g")],
    ),
    "fact": (
        [("write", {"claim": {"text": "20"}, "tags": {"t": True}, "metadata": {"m": 1}})],
        [("write", {"claim": {"text": "any"}}), ("write", {"tags": {"t": False}}),
         ("write", {"metadata": {"m": 2}})],
    ),
}  # fmt: skip
"""By datatype: the trusted writes, and the operations besides ``delete`` that change them."""

ADDING = {
    "enable", "add", "append", "extend", "publish", "increment", "decrement", "consume", "release",
    "transfer",
}  # fmt: skip
_MAP = DATATYPES["map"]
assert isinstance(_MAP, MapType)
PLACES = [(name, False) for name in TABLE] + [(name, True) for name in _MAP.members]
CASES = [
    pytest.param(name, in_map, call, id=f"{'map-' * in_map}{name}-{call[0]}")
    for name, in_map in PLACES
    for call in [*TABLE[name][1], ("delete",)]
]


class Key:
    """A key or a member of a map, in a space that orders trust."""

    def __init__(self, memory: Memory, datatype: str, in_map: bool) -> None:
        self.memory, self.datatype, self.in_map = memory, datatype, in_map
        self.code = DATATYPES["map" if in_map else datatype].code
        self.start = ""

    async def fill(self, trust: int = 5) -> None:
        await spaces(self.memory)
        self.start = str(await self.memory.joined())
        for call in TABLE[self.datatype][0]:
            # Equal updates of two authors count once, so neither's undo would concern the other.
            is_other_text = self.datatype == "document" and trust != 5
            await self.write(("update", text_update([], "10")) if is_other_text else call, trust)

    async def write(self, call: Call, trust: int) -> None:
        dots = [entry[0] for entry in (await self.memory.read(SPACE, self.code, "k")).entries]
        known = {id(START): self.start, id(NOW): str(await self.memory.joined()), id(DOTS): dots}
        call = tuple(known.get(id(one), one) for one in call)
        name, *given = ("apply", "m", self.datatype, *call) if self.in_map else call
        transaction = Transaction(author=f"author {trust}", trust=trust)
        transaction.add(Operation(SPACE, self.code, "k", name, tuple(given)))
        await self.memory.commit(transaction)

    async def shown(self) -> Any:
        value = (await self.memory.read(SPACE, self.code, "k")).value
        if self.datatype == "stream":
            return value, len((await self.memory.space(*SPACE).stream("k").read()).events)
        if self.datatype == "fact" and value:
            return value["text"], value["tags"], value["metadata"]
        return value


async def spaces(memory: Memory, resolver: str = "latest") -> tuple[Any, Any]:
    """Order the space by trust; return it as a trusted author and as a guest write it."""
    await memory.space(*SPACE).set_policy(Policy(resolver, trust_ordered=True))
    trusted, guest = memory.session(author="legal", trust=5), memory.session(author="guest")
    return trusted.space(*SPACE), guest.space(*SPACE)


def test_table_has_every_operation_of_every_datatype() -> None:
    for name, kind in DATATYPES.items():
        # ``prolong`` has a test below, and ``share`` one among those of shared groups.
        # ``offer`` only reads.
        covered = {call[0] for call in TABLE[name][1]} | {"delete", "offer", "prolong", "share"}
        adding = ADDING | {"update"} if TABLE[name] is _SET else ADDING
        assert kind.operations.keys() <= covered | adding, name


@pytest.mark.slow
@pytest.mark.parametrize(("datatype", "in_map", "call"), CASES)
def test_operation_changes_data_only_with_its_trust(
    datatype: str, in_map: bool, call: Call
) -> None:
    async def body(memory: Memory) -> None:
        key = Key(memory, datatype, in_map)
        await key.fill()
        before = await key.shown()
        with suppress(Forbidden, ConditionFailed):
            await key.write(call, 0)
        assert await key.shown() == before
        await key.write(call, 5)
        assert await key.shown() != before

    with_memory(fresh_url(), body)


@pytest.mark.slow
@pytest.mark.parametrize(("datatype", "in_map"), PLACES)
@pytest.mark.parametrize("is_shared", [False, True])
def test_undo_lists_only_what_its_trust_changes(
    datatype: str, in_map: bool, is_shared: bool
) -> None:
    async def body(memory: Memory) -> None:
        key = Key(memory, datatype, in_map)
        if is_shared:
            await key.fill(trust=1)
        await key.fill()
        before = await key.shown()
        for dry_run in (True, False):
            (one,) = await memory.undo(author="author 5", since=SINCE, dry_run=dry_run)
            assert one.left
            assert not one.undone
        assert await key.shown() == before
        if not is_shared and datatype != "bounded_counter":
            (one,) = await memory.session(trust=5).undo(author="author 5", since=SINCE)
            assert one.undone
            assert await key.shown() != before

    with_memory(fresh_url(), body)


FILE_VERBS: dict[str, Verb] = {
    "write": lambda files: files.write("a/b", "any"),
    "write_bytes": lambda files: files.write("a/b", b"any"),
    "write_large": lambda files: files.write("a/b", bytes(1 << 20)),
    "write_from_base": lambda files: files.write("a/b", b"any", base=b"other"),
    "rename": lambda files: files.rename("a/b", "c"),
    "rename_folder": lambda files: files.rename("a", "c"),
    "delete": lambda files: files.delete("a/b"),
    "delete_folder": lambda files: files.delete("a"),
    "insert": lambda files: files.insert("a/b", 0, "not"),
    "str_replace": lambda files: files.str_replace("a/b", "20", "any"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "content"),
    [(verb, "20") for verb in FILE_VERBS] + [(verb, b"20") for verb in [*FILE_VERBS][:-2]],
)
def test_file_is_changed_only_with_its_trust(verb: str, content: str | bytes) -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = await spaces(memory)
        info = await trusted.files.write("a/b", content)
        joined = await memory.joined()
        with pytest.raises(Forbidden, match="trust 5"):
            await FILE_VERBS[verb](guest.files)
        assert await memory.joined() == joined
        await FILE_VERBS[verb](trusted.files)
        assert await guest.files.list() != [info]

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("content", ["20", b"20"])
def test_trusted_file_leads_and_the_files_beside_it_become_copies(content: str | bytes) -> None:
    async def body(regions: Regions) -> None:
        trusted, guest = await spaces(regions[0])
        await regions.exchange()
        info = await trusted.files.write("a", content)
        await regions[1].space(*SPACE).files.write("a", b"concurrent")
        await Copies(guest.files).add({"a": b"of a folder"})
        await regions[1].space(*SPACE).put_many({info.id: {"path": "elsewhere", "moves": 9}})
        await regions.exchange()
        for memory in regions.memories:
            files = memory.space(*SPACE).files
            assert await files.read("a") == content
            first, *copies = await files.list()
            assert (first.path, first.id) == ("a", info.id)
            assert {await files.read(copy.path) for copy in copies} == {
                b"concurrent",
                "of a folder",
            }

    in_regions(body, "eu", "us")


def test_purge_leaves_deleted_files_of_higher_trust() -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = await spaces(memory)
        for space, path in ((trusted, "a"), (guest, "b")):
            await space.files.write(path, b"20")
            await space.files.delete(path)
        assert [await guest.files.purge(), await trusted.files.purge()] == [1, 1]

    with_memory(fresh_url(), body)


def test_trusted_undo_leaves_a_file_open_to_its_authors() -> None:
    async def body(memory: Memory) -> None:
        _, guest = await spaces(memory)
        files = memory.space(*SPACE).files
        await files.write("a", "one")
        await guest.files.write("a", "two")
        await memory.session(trust=9).undo(author="guest", since=SINCE)
        await files.str_replace("a", "one", "three")
        assert await files.read("a") == "three"

    with_memory(fresh_url(), body)


def test_trusted_reader_leaves_a_merged_file_open_to_its_authors() -> None:
    async def body(regions: Regions) -> None:
        trusted, guest = await spaces(regions[0])
        await guest.files.write("a", "one\ntwo\n")
        await regions.exchange()
        await guest.files.str_replace("a", "one", "1")
        await regions[1].space(*SPACE).files.str_replace("a", "two", "2")
        await regions.exchange()
        assert (await Copies(trusted.files).fetch(["a"]))["a"].data == b"1\n2\n"
        await guest.files.delete("a")

    in_regions(body, "eu", "us")


@pytest.mark.parametrize("resolver", ["latest", "keep_all", "merge"])
def test_trusted_blob_stays_under_each_resolver(resolver: str) -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = await spaces(memory, resolver)
        await trusted.blob("k").write(bytes(600_000))
        await guest.blob("k").write(b"any")
        assert await guest.blob("k").size() == 600_000
        await guest.blob("k").delete()
        assert await guest.blob("k").read() == bytes(600_000)

    with_memory(fresh_url(), body)


EXPIRING: dict[str, Verb] = {
    "register": lambda key: key.set(1, ttl_ms=600_000),
    "multi_value": lambda key: key.set(1, ttl_ms=600_000),
    "flag": lambda key: key.enable(ttl_ms=600_000),
    "set": lambda key: key.add(1, ttl_ms=600_000),
    "map": lambda key: key.set("a", 1, ttl_ms=600_000),
    "log": lambda key: key.append(1, ttl_ms=600_000),
}


@pytest.mark.parametrize("datatype", [n for n, k in DATATYPES.items() if "prolong" in k.operations])
def test_expiry_is_prolonged_only_with_its_trust(datatype: str) -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = (space.handle(datatype, "k") for space in await spaces(memory))
        await EXPIRING[datatype](trusted)
        before = (await guest.read()).siblings[0].expires_at_us
        for key in (guest, trusted):
            await key.prolong(ttl_ms=6_000_000)
            assert ((await key.read()).siblings[0].expires_at_us > before) == (key is trusted)

    with_memory(fresh_url(), body)


def test_spending_does_not_change_the_trust_of_a_budget() -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = (space.bounded_counter("k") for space in await spaces(memory))
        await trusted.mint(5)
        await guest.consume(2)
        with pytest.raises(Forbidden):
            await guest.mint(100)
        with pytest.raises(ConditionFailed):
            await guest.delete()
        await memory.session(trust=9).space(*SPACE).bounded_counter("k").consume(1)
        await trusted.mint(1)
        assert await guest.held() == 3

    with_memory(fresh_url(), body)


def test_guest_takes_back_only_events_of_its_trust() -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = (space.stream("k") for space in await spaces(memory))
        await trusted.publish(1)
        await guest.publish(2)
        first, second = (await guest.read()).events
        with pytest.raises(Forbidden):
            await guest.publish(None, kind="undo", headers={"undoes": first.dot})
        assert (await memory.undo(author="guest", since=SINCE))[0].undone == (second.dot,)

    with_memory(fresh_url(), body)


def test_export_of_mixed_trust_is_imported_into_an_ordered_space() -> None:
    async def body(memory: Memory) -> None:
        trusted, guest = (memory.session(trust=trust).space(*SPACE) for trust in (5, 0))
        await trusted.set_policy(Policy(trust_ordered=False))
        for number, (space, path) in enumerate([(trusted, ["a"]), (guest, ["a", "b"])]):
            await space.files.write("f", f"text {number}")
            await space.map("m").set(path, number)
            await space.set("s").add("x", observed=(await space.set("none").read()).observed)
            await space.handle("fact", "k").write(
                {"claim": {"text": "t"}, "metadata": {"m": number}}
            )  # type: ignore[attr-defined]
        await spaces(memory)
        async with await opened(fresh_url()) as other:
            _, copy = await spaces(other)
            async for record in memory.export(SPACE):
                await other.commit(record_transaction([record], other.limits))
            assert await copy.files.read("f") == "text 1"
            assert await copy.map("m").get() == await guest.map("m").get()
            assert (await copy.handle("fact", "k").get())["metadata"] == {"m": 0}
            await copy.set("s").clear()
            assert await copy.set("s").contains("x")

    with_memory(fresh_url(), body)
