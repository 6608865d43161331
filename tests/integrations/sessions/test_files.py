"""All files of a session arrive byte for byte, or are named."""

from __future__ import annotations

import json
import os
import random
from pathlib import Path

import pytest

from crdtmem.integrations.sessions.transcript import TranscriptFile
from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import SESSION, Machine, play

TOKEN = "ghp_" + "x1" * 18


def result(machine: Machine, name: str, content: bytes | None = None) -> Path:
    """Return the file of a tool's result; write it if there is a content."""
    path = machine.transcript.with_suffix("") / "tool-results" / name
    if content is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
        former = path.stat().st_mtime_ns if path.exists() else 10**18
        path.write_bytes(content)
        os.utime(path, ns=(former + 10**9,) * 2)
    return path


@pytest.mark.slow
def test_results_of_tools_arrive_as_they_were_written(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        line = json.dumps({"cwd": str(ann.checkout), "uuid": "1", "version": "9"}).encode()
        contents = {
            "pdf 1/page (1).jpg": b"\0h\0p\0t" + random.Random(1).randbytes(600_000),
            "rows.jsonl": b"\n".join([line] * 3),
            "empty.txt": b"",
        }
        for name, content in contents.items():
            result(ann, name, content)
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        for one in (ann, bob):
            (one.home / "share" / "sessions.db").unlink()
            assert (await one.sync(memory), one.done) == ({}, [])
            assert {name: result(one, name).read_bytes() for name in contents} == contents

    play(tmp_path, body)


@pytest.mark.slow
def test_file_that_is_written_anew_replaces_the_old_one(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        for content in (b"", b"a\n", b"a\nb", b"c\nb", b"c\n", b"a\n", b""):
            result(ann, "a.txt", content)
            assert await ann.sync(memory) == await bob.sync(memory) == {}
            assert result(bob, "a.txt").read_bytes() == content
            ann, bob = bob, ann
        for one in (ann, bob):
            result(one, "a.txt", one.name.encode())
        for one in (ann, bob, ann):
            assert await one.sync(memory) == {}
        assert {result(one, "a.txt").read_text() for one in (ann, bob)} == {bob.name}
        # An older version is known for one without the journal, too.
        result(ann, "a.txt", b"c\nb")
        (ann.home / "share" / "sessions.db").unlink()
        await ann.sync(memory)
        assert result(ann, "a.txt").read_text() == bob.name

    play(tmp_path, body)


def test_file_that_was_sent_in_part_arrives_when_it_is_whole(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        await ann.sync(memory)
        name = f"example.org/me/app:{SESSION}/tool-results/a.pdf"
        stream = memory.space("sessions").stream(name)
        await stream.publish(b"first ", headers={"verbatim": True, "more": True})
        assert "only a part" in (await bob.sync(memory))[name]
        assert not result(bob, "a.pdf").exists()
        result(ann, "a.pdf", b"first second")
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        assert result(bob, "a.pdf").read_bytes() == b"first second"

    play(tmp_path, body)


@pytest.mark.sampled
@pytest.mark.parametrize("before", ["has:\n", "\x1b[32m", "\t"])
def test_token_behind_an_escape_stays_here(tmp_path: Path, before: str) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say(before + TOKEN, second=1)
        result(ann, "a.json", json.dumps(before + TOKEN).encode())
        result(ann, "b.bin", bytes(4 * 1024 * 1024 - 20) + (before + TOKEN).encode())
        assert ["a GitHub token" in why for why in (await ann.sync(memory)).values()] == [True] * 3
        assert await memory.space("sessions").keys("stream") == []

    play(tmp_path, body)


def test_equal_lines_of_one_file_all_arrive(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        for _ in range(2):
            ann.write(*[{"type": "queue-operation", "timestamp": "now"}] * 2)
            await ann.sync(memory)
        await bob.sync(memory)
        assert [one.transcript.read_text().count('"now"') for one in (ann, bob)] == [4, 4]

    play(tmp_path, body)


def test_what_cannot_go_along_is_named(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        with ann.transcript.open("a") as file:
            file.write('{"torn":')
        hidden, link = result(ann, ".hidden", b""), result(ann, "link")
        link.symlink_to(tmp_path)
        older = ann.transcript.with_name("agent-1.jsonl")
        older.touch()
        os.mkfifo(pipe := result(ann, "pipe"))
        unknown = "Claude Code is not known to have such a file"
        for _ in range(2):
            assert await ann.sync(memory) == {
                f"example.org/me/app:{SESSION}.jsonl": "its last line has no end, and stays here",
                str(link): "a link",
                str(pipe): "no regular file",
                str(hidden): unknown,
                str(older): unknown,
            }

    play(tmp_path, body)


def test_line_that_is_completed_during_a_sync_is_not_reported_as_equal(tmp_path, monkeypatch):
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        size = ann.transcript.stat().st_size
        ann.say("again", second=2)
        whole, exchange = ann.transcript.read_bytes(), TranscriptFile._exchange
        ann.transcript.write_bytes(whole[: size + 10])

        async def completed(syncer, known):
            equal = await exchange(syncer, known)
            ann.transcript.write_bytes(whole)
            return equal

        with monkeypatch.context() as patched:
            patched.setattr(TranscriptFile, "_exchange", completed)
            assert await ann.sync(memory)
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        assert bob.said() == ["hello", "again"]

    play(tmp_path, body)


def test_erased_lines_do_not_come_back_when_two_machines_go_on(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("private", second=1)
        result(ann, "a.txt", b"private")
        await ann.sync(memory, about="ann")
        await bob.sync(memory)
        await memory.erase("ann", reason="asked")
        result(bob, "a.txt").touch()
        ann.say("one", second=2)
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        for one in (ann, bob):
            one.say(one.name, second=3)
        await ann.sync(memory)
        for one in (bob, ann, bob):
            (reason,) = (await one.sync(memory)).values()
            assert "were erased or have expired" in reason
            assert one.said() == ["private", "one", one.name]
        space = memory.space("sessions")
        pages = [await space.stream(name).read() for name in await space.keys("stream")]
        values = [event.value for page in pages for event in page.events]
        assert [b"private" in value for value in values] == [False] * 3

    play(tmp_path, body)
