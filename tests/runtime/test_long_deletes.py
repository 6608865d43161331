"""Deletes of values with more entries than a transaction may hold."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pycrdt
import pytest

from crdtmem.api.space import Space
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.limits import Limits
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, Overloaded, UnknownName
from crdtmem.memory.memory import Memory
from crdtmem.replica.transaction import (
    Committed,
    Operation,
    Options,
    Transaction,
    WriteOptions,
)
from tests.support.batches import listen
from tests.support.memories import fresh_url, with_memory

SET = DATATYPES["set"].code
_FEW = Limits(batch_deltas=40)
_NAMES = [f"name {number}" for number in range(150)]


async def _fill(handle: Any) -> None:
    """Write more entries than one transaction may hold."""
    kind = type(handle).__name__.lower()
    for start in range(0, len(_NAMES), 30):
        part = _NAMES[start : start + 30]
        if kind == "map":
            await handle.update(dict.fromkeys(part, 1))
            await handle.apply(["typed", part[0]], "counter", "increment", 2)
            await handle.apply("inner", "set", "update", part)
        elif kind == "log":
            await handle.extend(part)
        elif kind == "document":
            for word in part:
                await handle.update(_insertion(word))
        else:
            await handle.update(part)


def _insertion(word: str) -> bytes:
    document = pycrdt.Doc({"text": pycrdt.Text(word)})
    return document.get_update()


def _handles(space: Space[Any]) -> dict[str, Any]:
    return {
        "set": space.set("k"),
        "set_remove_wins": space.set("k", remove_wins=True),
        "map": space.map("k"),
        "log": space.log("k"),
        "document": space.document("k"),
    }


def _play(body: Callable[[Memory], Awaitable[None]]) -> None:
    with_memory(fresh_url(), body, limits=_FEW)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["set", "set_remove_wins", "map", "log", "document"])
def test_value_of_many_entries_is_deleted(kind: str) -> None:
    async def body(memory: Memory) -> None:
        handle = _handles(memory.space("s"))[kind]
        await _fill(handle)
        await handle.delete()
        assert not (await handle.read()).exists

    _play(body)


def test_member_of_many_entries_is_removed_and_others_stay() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").map("k")
        await _fill(handle)
        await handle.apply("inner", "set", "clear")
        assert await handle.get("inner") is None
        await handle.update(dict.fromkeys(_NAMES[:30], 2))
        for start in range(0, 150, 30):
            await handle.apply("words", "log", "extend", _NAMES[start : start + 30])
        await handle.remove("words")
        whole = await handle.get()
        assert whole.keys() == {*_NAMES, "typed"}

    _play(body)


def test_entry_written_during_a_long_delete_survives() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")
        await _fill(handle)
        published = listen(memory)
        deletion = asyncio.ensure_future(handle.delete())
        await published.next()
        assert not deletion.done()
        await handle.add(_NAMES[-1])
        await handle.add("new")
        await deletion
        assert await handle.get() == [_NAMES[-1], "new"]

    _play(body)


def test_interrupted_delete_is_completed_by_another() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")
        await _fill(handle)
        published = listen(memory)
        deletion = asyncio.ensure_future(handle.delete())
        await published.next()
        deletion.cancel()
        await asyncio.wait([deletion])
        assert (await handle.read()).exists
        await handle.delete()
        assert not (await handle.read()).exists

    _play(body)


def test_repeated_long_delete_counts_once() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")

        async def delete() -> Committed:
            async with memory.transaction(operation_id="once") as opened:
                opened.space("s").set("k").delete()
            assert opened.committed is not None
            return opened.committed

        await _fill(handle)
        assert not (await delete()).repeated
        await _fill(handle)
        assert (await delete()).repeated
        assert len(await handle.get()) == len(_NAMES)

    _play(body)


def test_long_delete_past_its_deadline_is_completed_by_further_calls() -> None:
    async def body(memory: Memory) -> None:
        await _fill(memory.space("s").set("k"))
        left = [len(_NAMES)]
        while left[-1]:
            opened = memory.transaction()
            opened.space("s").set("k").delete()
            try:
                await memory.local_writes.written(opened.transaction, memory.options, until_us=0)
                left.append(0)
            except Overloaded as error:
                left.append(error.details["left"])
        assert len(left) > 3
        assert left == sorted(set(left), reverse=True)
        assert not (await memory.space("s").set("k").read()).exists

    _play(body)


def test_long_delete_is_refused_beside_other_writes_in_one_transaction() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")
        await _fill(handle)
        opened = memory.transaction()
        opened.space("s").set("k").delete()
        opened.space("s").put("other", 1)
        with pytest.raises(LimitExceeded, match="transaction of its own"):
            await memory.commit(opened.transaction)
        assert len(await handle.get()) == len(_NAMES)
        assert await memory.space("s").get("other") is None

    _play(body)


def test_long_delete_on_condition_is_refused_for_a_changed_value() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")
        await _fill(handle)
        before = await handle.read()
        await handle.add("new")
        with pytest.raises(ConditionFailed):
            await handle.delete(expect=before.observed)
        assert len(await handle.get()) == len(_NAMES) + 1
        await handle.delete(observed=before.observed)
        assert await handle.get() == ["new"]
        await _fill(handle)
        await handle.delete(expect=(await handle.read()).observed)
        assert not (await handle.read()).exists

    _play(body)


def test_long_document_is_read_whole_until_deleted() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").document("k")
        await _fill(handle)
        whole = await handle.get()
        seen = []
        deletion = asyncio.ensure_future(handle.delete())
        while not deletion.done():
            seen.append(await handle.get())
            # A reader that never pauses would leave no processor time to the store's thread.
            await memory.runtime.in_store(memory.runtime.store.last_ordinal)
        await deletion
        assert all(value in (whole, {}) for value in seen)
        assert await handle.get() == {}

    _play(body)


@pytest.mark.parametrize(
    ("space", "datatype", "key"),
    [(("s",), 999, "k"), (("s", 1), 8, "k"), ("s", 8, "k"), (("s",), 8, 5)],
)
def test_delete_of_malformed_place_is_refused(space: Any, datatype: Any, key: Any) -> None:
    async def body(memory: Memory) -> None:
        transaction = Transaction()
        transaction.steps.append(Operation(space, datatype, key, "delete"))
        with pytest.raises((InvalidValue, UnknownName)):
            await memory.commit(transaction)

    _play(body)


def test_member_is_read_by_the_names_of_its_space_and_datatype() -> None:
    async def body(memory: Memory) -> None:
        await memory.space("s").map("k").set("a", 1)
        unchecked: Any = memory
        assert (await unchecked.read_member("s", "map", "k", "a")).value == 1

    _play(body)


def test_repeated_conditional_delete_continues_after_timeout() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")
        await _fill(handle)
        seen = (await handle.read()).observed.dots

        def delete(identity: bytes) -> Transaction:
            transaction = Transaction(operation_id=identity)
            options = Options(observed=seen, conditional=True)
            transaction.add(Operation(("s",), SET, "k", "delete", (), options))
            return transaction

        with pytest.raises(Overloaded):
            await memory.local_writes.written(delete(b"one"), WriteOptions(), until_us=0)
        await handle.add("late")
        with pytest.raises(ConditionFailed):
            await memory.local_writes.written(delete(b"another"), WriteOptions())
        await memory.local_writes.written(delete(b"one"), WriteOptions())
        assert await handle.get() == ["late"]

    _play(body)


def test_conditional_delete_is_completed_by_calls_that_all_run_out_of_time() -> None:
    async def body(memory: Memory) -> None:
        handle = memory.space("s").set("k")
        await _fill(handle)
        seen = (await handle.read()).observed.dots
        timeouts = 0
        while (await handle.read()).exists:
            transaction = Transaction(operation_id=b"one")
            options = Options(observed=seen, conditional=True)
            transaction.add(Operation(("s",), SET, "k", "delete", (), options))
            try:
                await memory.local_writes.written(transaction, WriteOptions(), until_us=0)
            except Overloaded:
                timeouts += 1
        assert timeouts > 2

    _play(body)
