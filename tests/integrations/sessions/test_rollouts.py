"""Sessions of Codex go along when they are numbered, forked, compressed and archived."""

from __future__ import annotations

import fcntl
import json
import os
import uuid
from pathlib import Path

import pytest
import zstandard

from crdtmem.errors import LimitExceeded
from crdtmem.integrations.sessions.rollouts import decompress
from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import (
    ROLLOUT,
    SESSION,
    Machine,
    fork,
    length_below,
    numbered,
    offset_of,
    play,
    rollout,
)

NAME = f"example.org/me/app:{ROLLOUT}"


def compress(path: Path) -> Path:
    packed, data = path.with_suffix(".jsonl.zst"), path.read_bytes()
    packed.write_bytes(zstandard.compress(data[:20]) + zstandard.compress(data[20:]))
    path.unlink()
    return packed


def archive(machine: Machine) -> Path:
    folder = machine.agent.home / "archived_sessions"
    folder.mkdir(exist_ok=True)
    return machine.transcript.rename(folder / machine.transcript.name)


def files(machine: Machine) -> list[str]:
    found = machine.agent.home.rglob("rollout-*")
    return sorted(f"{path.parent.name}/*{''.join(path.suffixes)}" for path in found)


def test_codex_session_goes_on_and_merges(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello")
        await ann.sync(memory)
        await bob.sync(memory)
        assert json.loads(bob.transcript.read_text().splitlines()[0])["payload"]["cwd"] == str(
            bob.checkout
        )
        rollout(ann, "one", "two")
        rollout(bob, "three", "four")
        for one in (ann, bob, ann):
            assert await one.sync(memory) == {}
        contents = [
            [
                json.loads(line)["payload"].get("content")
                for line in one.transcript.read_text().splitlines()
            ]
            for one in (ann, bob)
        ]
        assert contents == [[None, "hello", "one", "two", "three", "four"]] * 2

    play(tmp_path, body, "codex")


@pytest.mark.slow
def test_numbered_lines_of_codex_go_on_but_do_not_merge(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello", first=1)
        await ann.sync(memory)
        await bob.sync(memory)
        rollout(bob, "more", first=2)
        await bob.sync(memory)
        assert await ann.sync(memory) == {}
        assert ann.transcript.read_text().count("\n") == 3
        for one, text in ((ann, "a"), (bob, "b")):
            rollout(one, text, first=3)
        kept = bob.transcript.read_bytes()
        await ann.sync(memory)
        (reason,) = (await bob.sync(memory)).values()
        assert "numbers its lines" in reason
        assert bob.transcript.read_bytes() == kept

    play(tmp_path, body, "codex")


@pytest.mark.slow
def test_codex_session_with_a_held_lock_is_open(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello")
        await ann.sync(memory)
        await bob.sync(memory)
        rollout(ann, "more")
        await ann.sync(memory)
        before = bob.transcript.read_bytes()
        lock = bob.agent.home / "thread-writer-locks" / f"{SESSION}.lock"
        with lock.open("w") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            await bob.sync(memory)
            assert bob.transcript.read_bytes() == before
        await bob.sync(memory)
        assert bob.transcript.read_bytes().count(b"\n") == 3

    play(tmp_path, body, "codex")


@pytest.mark.slow
def test_forks_of_forks_name_the_bytes_of_each_machine(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "one", "two", "three", first=1)
        family = [(ann.transcript, 0)]
        for ordinal in (4, 6, 8, 10):
            family.append((fork(ann, family[-1][0], ordinal), ordinal))
        written = [path.read_bytes() for path, _ in family]
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        there = [bob.transcript.with_name(path.name) for path, _ in family]
        for base, path, (own, ordinal) in zip(there, there[1:], family[1:], strict=False):
            assert offset_of(path) == length_below(base, ordinal) != offset_of(own)
        # The bytes differ, and still the lines count as the same when all is compared again.
        for one in (bob, ann):
            (one.home / "share" / "sessions.db").unlink()
            assert (await one.sync(memory), one.done) == ({}, [])
        assert [path.read_bytes() for path, _ in family] == written

    play(tmp_path, body, "codex")


@pytest.mark.slow
def test_fork_waits_for_its_base_and_finds_it_compressed(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "ghp_" + "a" * 36, first=1)
        path = bob.transcript.with_name(fork(ann, ann.transcript, 3).name)
        await ann.sync(memory)
        (reason,) = (await bob.sync(memory)).values()
        assert f"it goes on from the session {SESSION}" in reason
        assert files(bob) == []
        await ann.sync(memory, allow_secrets=True)
        assert await bob.sync(memory) == {}
        size = bob.transcript.stat().st_size
        assert offset_of(path) == size
        compress(bob.transcript)
        second = bob.transcript.with_name(fork(ann, ann.transcript, 3).name)
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        assert offset_of(second) == size

    play(tmp_path, body, "codex")


def test_fork_is_not_put_onto_other_lines_with_the_same_numbers(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello", first=1)
        await ann.sync(memory)
        await bob.sync(memory)
        for one in (ann, bob):
            rollout(one, one.name, first=2)
        fork(ann, ann.transcript, 4)
        await ann.sync(memory)
        assert len(await bob.sync(memory)) == 2
        assert files(bob) == ["01/*.jsonl"]

    play(tmp_path, body, "codex")


def test_compressed_session_is_sent_and_becomes_plain_when_it_goes_on(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello", first=1)
        plain = ann.transcript.read_bytes()
        before = compress(ann.transcript).read_bytes()
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        assert (await ann.sync(memory), ann.done) == ({}, [])
        assert ann.transcript.with_suffix(".jsonl.zst").read_bytes() == before
        rollout(bob, "more", first=2)
        assert await bob.sync(memory) == await ann.sync(memory) == {}
        assert files(ann) == ["01/*.jsonl"]
        assert (
            ann.transcript.read_bytes() == plain + bob.transcript.read_bytes().splitlines(True)[2]
        )
        compress(bob.transcript)
        assert (await bob.sync(memory), bob.done, files(bob)) == ({}, [], ["01/*.jsonl.zst"])

    play(tmp_path, body, "codex")


@pytest.mark.parametrize("fault", ["cut off", "damaged", "holds a GitHub token"])
def test_compressed_session_with_a_fault_stays_and_is_named(tmp_path: Path, fault: str) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "see:\nghp_" + "a" * 36 if "token" in fault else "hello")
        packed = compress(ann.transcript)
        ends = {"cut off": zstandard.compress(b"{}\n")[:-2], "damaged": b"no frame"}
        packed.write_bytes(packed.read_bytes() + ends.get(fault, b""))
        (reason,) = (await ann.sync(memory)).values()
        assert fault in reason
        assert await memory.space("sessions").keys("stream") == []

    play(tmp_path, body, "codex")


def test_decompression_ends_at_its_limit(tmp_path: Path) -> None:
    (tmp_path / "a.zst").write_bytes(zstandard.compress(bytes(3 << 20)))
    with pytest.raises(LimitExceeded, match="over 2 MiB"):
        decompress(tmp_path / "a.zst", tmp_path / "a", 2 << 20)


def test_archived_session_arrives_in_the_archive_and_goes_on_there(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello")
        await ann.sync(memory)
        await bob.sync(memory)
        archived = archive(ann)
        compress(archived)
        assert (await ann.sync(memory), ann.done) == ({}, [])
        rollout(bob, "more")
        assert await bob.sync(memory) == await ann.sync(memory) == {}
        assert b"more" in archived.read_bytes()
        cat, dan = [Machine(tmp_path / name, "app", "codex") for name in ("cat", "dan")]
        assert await cat.sync(memory) == {}
        assert files(ann) == files(cat) == ["archived_sessions/*.jsonl"]
        archived.rename(ann.transcript)
        assert await ann.sync(memory) == await dan.sync(memory) == {}
        assert files(bob) == files(dan) == ["01/*.jsonl"]

    play(tmp_path, body, "codex")


def test_running_sync_follows_a_session_into_the_archive(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello")
        sessions = ann.sessions(memory)
        await sessions.begin()
        await sessions.settle()
        rollout(ann, "last words")
        archive(ann)
        await sessions.saw_paths({ROLLOUT})
        await sessions.settle()
        sessions.close()
        assert sessions.problems == await bob.sync(memory) == {}
        (arrived,) = (bob.agent.home / "archived_sessions").iterdir()
        assert b"last words" in arrived.read_bytes()

    play(tmp_path, body, "codex")


def test_lock_ends_while_a_starting_process_has_a_copy_of_its_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flock, copies = fcntl.flock, []

    def copy_and_lock(file, operation: int) -> None:
        copies.append(os.dup(file.fileno()))
        flock(file, operation)

    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        (ann.agent.home / "thread-writer-locks" / ".coordination.lock").touch()
        with monkeypatch.context() as patch:
            patch.setattr(fcntl, "flock", copy_and_lock)
            answers = [ann.agent.is_open(ann.transcript) for _ in range(2)]
        for copy in copies:
            os.close(copy)
        assert answers == [False, False]

    play(tmp_path, body, "codex")


@pytest.mark.slow
def test_many_sessions_do_not_take_each_others_lock_for_that_of_codex(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        for thread in [uuid.uuid4() for _ in range(8)]:
            path = ann.transcript.with_name(f"rollout-2026-12-01T10-00-00-{thread}.jsonl")
            ann.write(numbered(0, "session_meta", {"cwd": str(ann.checkout)}), path=path)
        for one in (ann, bob):
            (one.agent.home / "thread-writer-locks" / ".coordination.lock").touch()
            assert await one.sync(memory) == {}
        assert len(files(bob)) == 8

    play(tmp_path, body, "codex")


def test_reverted_session_is_open_by_the_lock_of_its_thread(tmp_path: Path) -> None:
    ann = Machine(tmp_path / "ann", "app", "codex")
    path = ann.transcript.with_stem(f"{ann.transcript.stem}_{uuid.uuid4()}")
    assert not ann.agent.is_open(path)
    with (ann.agent.home / "thread-writer-locks" / f"{SESSION}.lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert ann.agent.is_open(path)


def test_session_that_codex_rewrote_with_numbers_is_not_mixed_with_the_old(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        rollout(ann, "hello")
        await ann.sync(memory)
        ann.transcript.unlink()
        rollout(ann, "hello", first=1)
        rewritten = ann.transcript.read_bytes()
        assert "has rewritten it" in (await ann.sync(memory))[NAME]
        assert await bob.sync(memory) == {}
        assert ann.transcript.read_bytes() == rewritten
        assert b"ordinal" not in bob.transcript.read_bytes()

    play(tmp_path, body, "codex")
