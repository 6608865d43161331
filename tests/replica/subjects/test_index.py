"""The index of subjects finds what a walk through the state finds, and stays small."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.slices import finish
from crdtmem.crdt.subjects import Erasure, subject_hash
from crdtmem.crdt.table import State
from crdtmem.replica.subjects import index as subject_index
from tests.support.away import send_batches, send_snapshot, two_memories
from tests.support.kernel_node import KernelNode
from tests.support.memories import crash, fresh_url, opened, with_memory

_PERSONS = ("alice", "bob", "Zoe\u0308")


def _entries(state: State, name: str) -> set[Any]:
    return {
        (table.space, table.datatype, key, field, dot)
        for table, key, field, (dot, _, stamp) in state.entries()
        if name in stamp.metadata.get(SUBJECTS, ())
    }


def _assert_complete(memory: Memory) -> None:
    replica = memory.engine.replica
    for name in _PERSONS:
        held = _entries(replica.state, name)
        assert held
        assert _entries(finish(replica.subjects.about(name)), name) == held
        secret = b"secret"
        erasure = Erasure("id", 1, subject_hash(secret, name), frozenset(), secret, "", "", 0)
        assert _entries(finish(replica.subjects.about_erased([erasure])), name) == held


async def _write(memory: Memory, random: Random, count: int) -> None:
    for _ in range(count):
        about = random.sample(_PERSONS, random.randrange(3))
        space = memory.session(about=about).space(random.choice("ab"))
        key, member = random.choice("klmno"), random.choice("xyz")
        deeds = (
            (space.put, key, 1),
            (space.put_many, dict.fromkeys((key, member), 2)),
            (space.delete, key),
            (space.set(key).add, member),
            (space.set(key).discard, member),
            (space.map(key).set, member, 3),
            (space.log(key).append, member),
            (space.stream(key).publish, member),
        )
        call, *arguments = random.choice(deeds)
        await call(*arguments)


@pytest.mark.slow
def test_index_is_complete_after_batches_sweeps_and_snapshots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subject_index, "_LEAST_SWEPT", 4)

    async def scene() -> None:
        random = Random(1)
        async with two_memories() as (present, away):
            for send in (send_batches, send_snapshot, send_batches):
                await _write(present, random, 80)
                await _write(away, random, 20)
                await send(present, away)
                _assert_complete(present)
                _assert_complete(away)

    asyncio.run(scene())


def test_index_is_complete_after_a_crash_and_beside_writes_during_its_rebuild() -> None:
    async def scene() -> None:
        url, random = fresh_url(), Random(2)
        memory = await opened(url)
        await _write(memory, random, 60)
        written = asyncio.get_running_loop().create_future()
        checkpointer = memory.runtime.checkpointer
        assert checkpointer is not None
        memory.runtime.start(checkpointer.checkpoint(), lambda *end: written.set_result(end))
        assert await written == (None, None)
        await _write(memory, random, 20)
        await crash(memory)
        async with await opened(url) as memory:
            replica = memory.engine.replica
            assert list(replica.subjects.catch_up()) == []
            _assert_complete(memory)
            # As a repair does.
            replica.replaced()
            assert next(replica.subjects.catch_up(), "ended") is None
            await _write(memory, random, 40)
            _assert_complete(memory)

    asyncio.run(scene())


def test_index_has_no_marks_of_unmarked_writes_and_drops_those_of_deleted_keys() -> None:
    async def scene(memory: Memory) -> None:
        index = memory.engine.replica.subjects
        await memory.space("s").put_many({f"plain {n}": n for n in range(500)})
        assert len(index) == 0
        for person in range(40):
            keys = [f"{person} {n}" for n in range(200)]
            await memory.session(about=f"p{person}").space("s").put_many(dict.fromkeys(keys, 1))
            await memory.space("s").put_many(dict.fromkeys(keys, 2))
        assert len(index) < 2 * subject_index._LEAST_SWEPT

    with_memory(fresh_url(), scene)


def test_index_drops_outdated_marks_although_searches_keep_marking_packed_tables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subject_index, "_LEAST_SWEPT", 8)
    node = KernelNode()
    index = node.replica.subjects
    for number in range(100):
        node.put(f"k{number}", 1, space=("busy",), metadata={SUBJECTS: ("ann",)})
        node.put(f"k{number}", 2, space=("busy",))
        node.put("k", number, space=("idle",))
        assert pack_table(node.replica.state.table(("idle",), REGISTER))
        finish(index.about("bob"))
    assert len(index) < 16


@pytest.mark.slow
def test_index_stays_within_a_multiple_of_the_live_marks_after_many_sweeps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subject_index, "_LEAST_SWEPT", 8)
    node, live = KernelNode(), 10
    for number in range(600):
        node.put(f"k{number}", 1, metadata={SUBJECTS: ("ann",)})
        node.put(f"k{number - live}", 2)
        assert len(node.replica.subjects) <= 4 * live


def test_sweep_skips_a_table_that_is_packed_meanwhile() -> None:
    node = KernelNode()
    for label in "ab":
        node.put("k", 1, space=(label,), metadata={SUBJECTS: ("ann",)})
    sweep = node.replica.subjects._sweep_all()
    next(sweep)
    assert pack_table(node.replica.state.table(("b",), REGISTER))
    assert list(sweep) == []
    assert len(_entries(finish(node.replica.subjects.about("ann")), "ann")) == 2


def test_search_for_newest_places_leaves_out_older_ones_and_tasks() -> None:
    async def body(memory: Memory) -> None:
        space = memory.session(about="alice").space("a")
        for key in "klmnok":
            await space.put(key, 1)
        await space.delete("o")
        await space.tasks.add("call her")
        index = memory.engine.replica.subjects
        for _ in range(2):
            found = _entries(finish(index.about("alice", newest=2)), "alice")
            assert {key for _, _, key, _, _ in found} == {"k", "n"}
            index.forget()

    with_memory(fresh_url(), body)
