"""An erasure stays pending, with its reason, until the archive and each store were seen clean."""

from __future__ import annotations

import asyncio
import shutil
import zlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from obstore.store import MemoryStore

from crdtmem import CrdtmemError, Memory, Policy, cli
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.subjects import ERASURE, erasure_of, record_value
from crdtmem.errors import StoreFull
from crdtmem.node.health import subjects as erasures
from crdtmem.node.health.subjects import erasure_findings
from crdtmem.replica.subjects.mentions import MentionQuery
from crdtmem.runtime import history_expiry
from crdtmem.runtime.slices import Slicer
from crdtmem.runtime.streams import retention
from crdtmem.runtime.streams.retention import Retention
from crdtmem.runtime.subjects import scrub as subject_scrub
from crdtmem.runtime.subjects.copied_erasures import copy_erasures
from crdtmem.runtime.subjects.receipts import faults_of
from crdtmem.runtime.subjects.requests import find_events
from crdtmem.store.streams.archive import Archive, open_archive
from tests.product_model.doors.command import run_command
from tests.support.inside import cluster, run
from tests.support.memories import with_memory
from tests.support.waiting import eventually, eventually_answered


@pytest.fixture(autouse=True)
def _prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let passes begin at once, and retention run only when a test says so."""
    monkeypatch.setattr(retention, "_SOON_US", 3_600 * 1_000_000)
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 100)
    monkeypatch.setattr(subject_scrub, "_SOON_US", 20_000)
    monkeypatch.setattr(subject_scrub, "_REST", 0)
    monkeypatch.setattr(history_expiry, "_QUIET_WAIT_US", 0)
    monkeypatch.setattr(history_expiry, "_LONGEST_WAIT_US", 20_000)


async def _retain(memory: Memory) -> None:
    for _ in range(2):
        with suppress(CrdtmemError):
            await memory.runtime.perform(Retention(memory.runtime).run())
        await memory.space("x").put("y", 1)


async def _plant(memory: Memory) -> None:
    for _ in range(6):
        await memory.session(about="alice").space("a").stream("s").publish("Zebulon " * 9)
    await memory.space("a").stream("s").publish("other")
    await memory.space("a").set_policy(Policy(events_count=1))


async def _erased(memory: Memory) -> str:
    """Erase, and wait until the store has been through it."""
    identity = await memory.erase("alice", reason="asked")
    await eventually(lambda: identity in memory.engine.replica.erased.done, "end of the pass")
    return identity


def _slices(folder: Path) -> list[Path]:
    return sorted(folder.glob("*/*"))


def _is_kept(folder: Path) -> bool:
    bodies = [zlib.decompress(unpack(path.read_bytes())[-1]) for path in _slices(folder)]
    return any(b"Zebulon" in body for body in bodies)


def _play(tmp_path: Path, scene: Callable[[Memory], Awaitable[None]]) -> None:
    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=f"file://{tmp_path}/old")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("trouble", "words"),
    [
        ("folder away", "not mounted"),
        ("empty mount point", "not mounted"),
        ("folder of a stream away", "lacks slices"),
        ("folder of a cut stream away", "lacks slices"),
        ("first slice away", "lacks slices"),
        ("middle slice away", "lacks slices"),
        ("last slice away", "lacks slices"),
        ("damaged slice", "damaged"),
        ("no setting", "has no archive"),
        ("storage fails", "cannot be reached"),
    ],
)
def test_erasure_waits_for_the_whole_archive(tmp_path: Path, trouble: str, words: str) -> None:
    folder, copy = tmp_path / "old", tmp_path / "copy"

    def spoil(memory: Memory) -> None:
        slices = _slices(folder)
        if trouble.endswith("slice away"):
            slices[{"first": 0, "middle": 1, "last": -1}[trouble.split()[0]]].unlink()
        elif trouble == "damaged slice":
            slices[0].write_bytes(slices[0].read_bytes()[:-1])
        elif trouble == "no setting":
            memory.runtime.archive = Archive()
        elif trouble == "storage fails":
            memory.runtime.archive.storage = _Failing()
        elif "stream away" in trouble:
            shutil.rmtree(slices[0].parent)
        else:
            shutil.rmtree(folder)
            if trouble == "empty mount point":
                folder.mkdir()

    async def scene(memory: Memory) -> None:
        await _plant(memory)
        await _retain(memory)
        assert len(_slices(folder)) > 2
        shutil.copytree(folder, copy)
        spoil(memory)
        if "cut" in trouble:
            stream = memory.space("a").stream("s")
            await stream.cut(await stream.end())
        identity = await _erased(memory)
        await _retain(memory)
        (listed,) = await memory.erasures()
        assert (listed["complete"], listed["in_archive"]) == (False, True)
        assert words in listed["archive_waits"]
        assert (await memory.receipt(identity))["waits"] == {"archive": listed["archive_waits"]}
        (finding,) = erasure_findings(memory.runtime)
        assert words in finding.message
        shutil.copytree(copy, folder, dirs_exist_ok=True)
        memory.runtime.archive = open_archive(f"file://{folder}")
        await _retain(memory)
        assert (await memory.erasures())[0]["complete"]
        assert not _is_kept(folder)
        assert not list(erasure_findings(memory.runtime))
        assert (await memory.receipt(identity))["not_covered"]["places"] == []

    _play(tmp_path, scene)


class _Failing:
    prefix = Path("old")

    def __getattr__(self, name: str) -> Any:
        raise OSError("no answer")


def test_slices_that_a_crash_has_left_are_erased(tmp_path: Path, monkeypatch) -> None:
    folder = tmp_path / "old"

    async def scene(memory: Memory) -> None:
        await _plant(memory)
        with monkeypatch.context() as patches:
            # The slices are written, and the cut is lost.
            patches.setattr(Retention, "_write", lambda *_: None)
            await _retain(memory)
        await memory.space("a").set_policy(Policy())
        shutil.copy(_slices(folder)[0], f"{_slices(folder)[0]}#1")
        await _erased(memory)
        assert _is_kept(folder)
        assert not (await memory.erasures())[0]["complete"]
        await _retain(memory)
        assert (await memory.erasures())[0]["complete"]
        assert not _is_kept(folder)

    _play(tmp_path, scene)


def test_receipt_names_the_versions_of_a_bucket(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        memory.runtime.archive = Archive(_Bucket())
        memory.runtime.archive.taker = memory.replica_id
        await _plant(memory)
        await _retain(memory)
        identity = await _erased(memory)
        await _retain(memory)
        assert (await memory.erasures())[0]["complete"]
        receipt = await memory.receipt(identity)
        (outside,) = receipt["not_covered"]["places"]
        assert "versions and soft-deleted objects" in outside["place"]
        assert faults_of(receipt) == []

    _play(tmp_path, scene)


class _Bucket(MemoryStore):
    prefix = None


def _obstruct(memory: Memory, obstacles: list[str | Exception]) -> None:
    """Let the scrubs of a store wait or fail as long as a list has an item."""
    scrub = memory.runtime.store.scrub

    def obstructed() -> Iterator[str | None]:
        while found := obstacles[:1]:
            if isinstance(found[0], Exception):
                raise found[0]
            yield found[0]
        yield from scrub()

    memory.runtime.store.scrub = obstructed


async def _shows(memory: Memory, **wanted: Any) -> bool:
    listed = await memory.erasures()
    shown = {**listed[0], "waits": [one["waits"] for one in listed[0]["members"] if one["waits"]]}
    return all(shown[name] == value for name, value in wanted.items())


def test_checkpoints_go_on_and_late_data_reopens_an_erasure(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        await _plant(memory)
        identity = await _erased(memory)
        _obstruct(memory, obstacles := ["a dump runs"])
        scrubbing = memory.runtime.checkpointer._expiry.scrub
        # A member that was away brings data of the person.
        memory.runtime.checkpointer._expiry.scrub = lambda at, note_wait: scrubbing(
            at, partial(note_wait, again=[identity])
        )
        memory.engine.replica.erased.late_arrivals += 1
        await memory.space("x").put("y", 1)
        await eventually_answered(lambda: _shows(memory, complete=False), "reopened erasure")
        assert await _shows(memory, waits=["a dump runs"])
        assert faults_of(await memory.receipt(identity))
        assert not memory.runtime.checkpointer.busy
        obstacles.clear()
        await eventually_answered(lambda: _shows(memory, complete=True, waits=[]), "end")

    with_memory(f"sqlite:///{tmp_path}/a.db", scene)


def test_index_that_cannot_be_erased_leaves_the_erasure_pending(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        failures = [StoreFull("the disk of the index is full")]

        async def purge() -> None:
            if failures:
                raise failures[0]

        memory.runtime.on_redacted.append(lambda _: memory.runtime.purge(purge))
        await memory.erase("alice", reason="asked")
        reason = [failures[0].message]
        await eventually_answered(lambda: _shows(memory, complete=False, waits=reason), "reason")
        failures.clear()
        await eventually_answered(lambda: _shows(memory, complete=True), "end")

    with_memory(f"sqlite:///{tmp_path}/a.db", scene)


@pytest.mark.slow
def test_other_member_shows_why_a_store_cannot_erase(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as (full, other):
            _obstruct(full.memory, obstacles := [StoreFull("the disk is full", hint="free space")])
            await _plant(other.memory)
            identity = await other.memory.erase("alice", reason="asked")
            reason = ["the disk is full"]
            await eventually_answered(lambda: _shows(other.memory, waits=reason), "reason")
            await eventually(lambda: other.health.board.standing, "alarm")
            node = other.settings.control_socket
            (receipt,) = await asyncio.to_thread(run_command, "receipt", identity, node=node)
            assert [*receipt["waits"].values()] == reason
            (alarm,) = other.health.board.as_value()
            assert alarm["name"] == "erasure_pending"
            assert reason[0] in alarm["message"]
            for words in (["receipt"], ["receipt", identity], ["doctor"]):
                asked = partial(CliRunner().invoke, cli._root, [*words, f"--node={node}"])
                assert reason[0] in (await asyncio.to_thread(asked)).output, words
            obstacles.clear()
            await eventually_answered(lambda: _shows(other.memory, complete=True), "end")
            await eventually(lambda: not other.health.board.standing, "end of the alarm")

    run(scene)


@pytest.mark.slow
def test_erasure_that_waits_for_a_stopped_member_raises_the_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as (stopped, other):
            await stopped.stop()
            await other.memory.erase("alice", reason="asked")
            assert not [*erasures.erasure_findings(other.runtime)]
            monkeypatch.setattr(erasures, "_ANSWER_US", -1)
            (finding,) = erasures.erasure_findings(other.runtime)
            assert "has not answered since the erasure" in finding.message

    asyncio.run(scene())


def test_archived_events_are_searched_by_space_and_taken_by_a_copy(
    tmp_path: Path,
) -> None:
    async def scene(memory: Memory) -> None:
        await _plant(memory)
        await _retain(memory)
        assert _is_kept(tmp_path / "old")
        query = MentionQuery(about="alice")
        for label, count in ("a", 6), ("b", 0):
            assert len(await find_events(memory.runtime, Slicer(), query, (label,), None)) == count
            assert (
                len(await find_events(memory.runtime, Slicer(), query, None, (label,).__eq__))
                == count
            )
            assert len([one async for one in memory.export(label, about="alice")]) == count
        older = erasure_of(ERASURE + "e", 1, record_value(b"secret", "alice", (), "", "", 1))
        await copy_erasures(memory.runtime, memory.slicer, [older])
        assert await find_events(memory.runtime, Slicer(), query, None, None) == []

    _play(tmp_path, scene)


def test_memory_erases_the_archive_before_it_closes(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        await _plant(memory)
        await _retain(memory)
        assert _is_kept(tmp_path / "old")
        await memory.erase("alice", reason="asked")

    _play(tmp_path, scene)
    assert not _is_kept(tmp_path / "old")
