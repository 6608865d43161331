"""Sessions of coding agents go on in the checkouts of other machines."""

from __future__ import annotations

import json
import os
import resource
import uuid
from pathlib import Path

import pytest

from crdtmem.integrations.sessions.files import append
from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import SESSION, Machine, play


def test_session_goes_on_in_the_other_machines_folder(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        first = ann.say(f"read {ann.checkout}/a.py", second=1)
        os.utime(ann.transcript, (1_800_000_000, 1_800_000_000))
        assert await ann.sync(memory, about="ann") == {}
        assert "/a.py" in "".join(one.text for one in await memory.mentions(about="ann"))
        assert await bob.sync(memory) == {}
        assert bob.said() == [f"read {ann.checkout}/a.py"]
        assert json.loads(bob.transcript.read_text())["cwd"] == str(bob.checkout)
        assert bob.transcript.stat().st_mtime == 1_800_000_000
        bob.say("go on", second=2, parent=first)
        await bob.sync(memory)
        await ann.sync(memory)
        assert ann.done == [("received", f"example.org/me/app:{SESSION}.jsonl")]
        assert ann.said() == [f"read {ann.checkout}/a.py", "go on"]
        before = ann.transcript.stat()
        assert (await ann.sync(memory), ann.done) == ({}, [])
        assert ann.transcript.stat() == before

    play(tmp_path, body)


def test_lines_of_two_machines_are_all_kept_in_one_order(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        first = ann.say("hello", second=1)
        await ann.sync(memory)
        await bob.sync(memory)
        parents = {ann: first, bob: first}
        for second in range(2, 6):
            for one in (ann, bob):
                parents[one] = one.say(f"{one.name} {second}", second=second, parent=parents[one])
        for one in (ann, bob, ann, bob):
            await one.sync(memory)
        assert ann.said() == bob.said()
        branches = [[f"{name} {second}" for second in range(2, 6)] for name in ("ann", "bob")]
        assert ann.said() == ["hello", *branches[0], *branches[1]]

    play(tmp_path, body)


def test_file_is_not_changed_while_its_agent_has_it_open(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        first = ann.say("hello", second=1)
        await ann.sync(memory)
        await bob.sync(memory)
        note = bob.agent.home / "sessions" / "1.json"
        note.write_text(json.dumps({"pid": os.getpid(), "sessionId": SESSION}))
        ann.say("from ann", second=2, parent=first)
        bob.say("from bob", second=3, parent=first)
        before = bob.transcript.read_bytes()
        for one in (ann, bob, ann):
            await one.sync(memory)
        assert bob.transcript.read_bytes() == before
        assert ("open elsewhere", f"example.org/me/app:{SESSION}.jsonl, on bob") in ann.done
        assert ann.said() == ["hello", "from ann", "from bob"]
        bob.say("more from bob", second=4)
        await bob.sync(memory)
        note.unlink()
        for one in (bob, ann, bob):
            await one.sync(memory)
        assert ann.said() == bob.said() == ["hello", "from ann", "from bob", "more from bob"]
        assert "open elsewhere" not in dict(ann.done)

    play(tmp_path, body)


@pytest.mark.slow
def test_session_that_a_process_may_have_changed_to_counts_as_open(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        await ann.sync(memory)
        await bob.sync(memory)
        other = bob.transcript.with_name(f"{uuid.uuid4()}.jsonl")
        note = bob.agent.home / "sessions" / "1.json"
        started = {"pid": os.getpid(), "cwd": str(bob.checkout), "startedAt": 1_000}
        note.write_text(json.dumps({**started, "sessionId": other.stem}))

        async def receives(text: str) -> bool:
            ann.say(text, second=2)
            await ann.sync(memory)
            await bob.sync(memory)
            return text in bob.said()

        # The process has no file of its own, so it may continue any.
        assert not await receives("one")
        other.touch()
        assert await receives("two")
        # What the agent has written since it started may be open.
        bob.say("from bob", second=3)
        assert not await receives("three")
        note.write_text(json.dumps({**started, "cwd": "/elsewhere"}))
        assert await receives("four")

    play(tmp_path, body)


@pytest.mark.slow
def test_copies_from_before_the_first_run_count_once(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        note = {"type": "last-prompt", "lastPrompt": "hello", "sessionId": SESSION}
        ann.write(note, {"type": "mode", "sessionId": SESSION}, note)
        bob.transcript.parent.mkdir(parents=True)
        text = ann.transcript.read_text().replace(str(ann.checkout), str(bob.checkout))
        bob.transcript.write_text(text)
        for one in (ann, bob, ann):
            assert await one.sync(memory) == {}
        assert bob.transcript.read_text() == text
        assert len(ann.transcript.read_text().splitlines()) == 4

    play(tmp_path, body)


def test_session_with_a_secret_stays_unless_allowed(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        ann.say("my token is ghp_" + "a" * 36, second=2)
        name = f"example.org/me/app:{SESSION}.jsonl"
        left = {name: "line 2 holds a GitHub token (--allow-secrets sends it)"}
        assert await ann.sync(memory) == left
        await bob.sync(memory)
        assert not bob.transcript.exists()
        assert await ann.sync(memory, allow_secrets=True) == {}
        await bob.sync(memory)
        assert len(bob.said()) == 2

    play(tmp_path, body)


@pytest.mark.slow
def test_deleted_session_comes_back_when_it_goes_on_elsewhere(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        await ann.sync(memory)
        await bob.sync(memory)
        bob.transcript.unlink()
        await bob.sync(memory)
        assert not bob.transcript.exists()
        assert ann.transcript.exists()
        ann.say("more", second=2)
        await ann.sync(memory)
        await bob.sync(memory)
        assert bob.said() == ["hello", "more"]

    play(tmp_path, body)


@pytest.mark.slow
def test_long_lines_and_what_belongs_to_a_session_arrive(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        text = "x" * 1_500_000
        ann.say("hello", second=1)
        ann.say(text, second=2)
        ann.say("after it", second=3)
        beside = ann.transcript.with_suffix("")
        ann.write({"uuid": "1"}, path=beside / "subagents" / "agent-a1.jsonl")
        (beside / "tool-results").mkdir()
        (beside / "tool-results" / "b1.txt").write_text(f"{ann.checkout}\nno end")
        assert await ann.sync(memory) == {}
        assert await bob.sync(memory) == {}
        assert bob.said() == ["hello", text, "after it"]
        there = bob.transcript.with_suffix("")
        assert (there / "tool-results" / "b1.txt").read_text() == f"{ann.checkout}\nno end"
        assert (there / "subagents" / "agent-a1.jsonl").read_text() == '{"uuid":"1"}\n'
        assert (await bob.sync(memory), bob.done) == ({}, [])

    play(tmp_path, body)


@pytest.mark.slow
def test_notes_of_the_agent_on_a_project_go_along(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        note = ann.transcript.parent / "memory" / "MEMORY.md"
        note.parent.mkdir()
        note.write_text("Tests run by make.\n")
        await ann.sync(memory)
        await bob.sync(memory)
        copy = bob.transcript.parent / "memory" / "MEMORY.md"
        assert copy.read_text() == "Tests run by make.\n"
        copy.write_text("Tests run by make. Bob likes tea.\n")
        await bob.sync(memory)
        await ann.sync(memory)
        assert note.read_text() == "Tests run by make. Bob likes tea.\n"

    play(tmp_path, body)


@pytest.mark.slow
def test_dry_run_changes_nothing(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        name = f"example.org/me/app:{SESSION}.jsonl"
        ann.say("hello", second=1)
        await ann.sync(memory, dry_run=True)
        assert ann.done == [("to be sent", name)]
        assert await memory.spaces() == []
        await ann.sync(memory)
        await bob.sync(memory, dry_run=True)
        assert bob.done == [("to be received", name)]
        assert not bob.transcript.exists()

    play(tmp_path, body)


@pytest.mark.slow
def test_unknown_forms_and_projects_are_left_alone_with_a_reason(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        name = f"example.org/me/app:{SESSION}.jsonl"
        ann.say("hello", second=1, version="3.0.1")
        assert "Claude Code 3.0.1" in (await ann.sync(memory))[name]
        ann.transcript.unlink()
        ann.say("hello", second=1)
        await ann.sync(memory)
        index = bob.transcript.parent / "sessions-index.json"
        index.parent.mkdir(parents=True)
        index.write_text("{}")
        assert "which only it can write" in (await bob.sync(memory))[name]
        index.unlink()
        (bob.checkout / ".git" / "config").write_text("")
        assert "--project NAME=PATH" in (await bob.sync(memory))["example.org/me/app"]
        assert not bob.transcript.exists()
        await bob.sync(memory, named={"example.org/me/app": bob.checkout})
        assert bob.said() == ["hello"]

    play(tmp_path, body)


def test_unexpected_entries_of_the_space_change_nothing_outside_the_project(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        ann.say("hello", second=1)
        space, line = memory.space("sessions"), b'{"timestamp":"now"}\n'
        await space.register("open:eve").set(5)
        await space.stream(f"example.org/me/app///etc:{SESSION}.jsonl").publish(line)
        await space.stream(f"example.org/me/app:{SESSION}/../../a.txt").publish(line)
        # As after all its events have expired.
        await space.stream(f"example.org/me/app:{uuid.uuid4()}.jsonl").publish("no bytes")
        await ann.sync(memory)
        left = await bob.sync(memory)
        assert "example.org/me/app///etc" in left
        assert f"example.org/me/app:{SESSION}/../../a.txt" in left
        assert bob.transcripts() == [bob.transcript]

    play(tmp_path, body)


def test_file_is_as_before_if_the_disk_takes_only_half_a_line(tmp_path: Path) -> None:
    path = tmp_path / "session.jsonl"
    path.write_bytes(b"one\n")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        with pytest.raises(OSError, match="No space left"):
            append(path, [b"two\n", b"three\n"], 4)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert path.read_bytes() == b"one\n"


def test_link_to_a_file_elsewhere_is_not_sent(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        private = tmp_path / "private.jsonl"
        private.write_text('{"timestamp":"now"}\n')
        ann.transcript.parent.mkdir(parents=True)
        ann.transcript.symlink_to(private)
        sessions = ann.sessions(memory)
        await sessions.begin()
        await sessions.saw_paths({str(ann.transcript.relative_to(ann.agent.root))})
        await sessions.settle()
        sessions.close()
        assert await memory.space("sessions").keys("stream") == []

    play(tmp_path, body)
