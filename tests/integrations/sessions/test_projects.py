"""Projects have one name on all machines, and a session belongs to its own working folder."""

from __future__ import annotations

import asyncio
import json
import subprocess
import uuid
from pathlib import Path

import pytest

from crdtmem.integrations.sessions import projects
from crdtmem.integrations.sessions.projects import Projects, remote_name
from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import SESSION, Machine, clone, play


@pytest.mark.parametrize(
    "url",
    [
        "git@example.org:me/app.git",
        "ssh://git@example.org:22/me/app",
        "https://ann:secret@example.org/Me/App.git/",
        "example.org:/me/app",
    ],
)
def test_forms_of_one_remote_have_one_name(url: str) -> None:
    assert remote_name(url) == "example.org/me/app"


@pytest.mark.parametrize("url", ["/srv/git/app.git", "file:///srv/app", "../app", "C:/app", ""])
def test_local_remotes_name_nothing(url: str) -> None:
    assert remote_name(url) == ""


def test_project_is_found_while_another_thread_examines_its_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for arguments in (["init", "-q"], ["remote", "add", "origin", "git@example.org:me/app.git"]):
        subprocess.run(["git", "-C", str(tmp_path), *arguments], check=True)
    known, found = Projects({}, lambda: [str(tmp_path)]), []

    def find_meanwhile(top: Path) -> Path:
        monkeypatch.undo()
        found.append(known.find("example.org/me/app"))
        return top

    monkeypatch.setattr(projects, "_main_checkout", find_meanwhile)
    found.append(known.find("example.org/me/app"))
    assert [project and project.top for project in found] == [tmp_path.resolve()] * 2


def start(machine: Machine, folder: Path, text: str, name: str = "") -> Path:
    """Write a new session of a working folder into Claude Code's folder, or one with a name."""
    path = machine.agent.place(folder, f"{uuid.uuid4()}.jsonl") if not name else None
    path = path or machine.agent.root / name / f"{uuid.uuid4()}.jsonl"
    machine.write({"type": "queue-operation"}, {"cwd": str(folder), "uuid": text}, path=path)
    return path


def texts(machine: Machine, folder: Path) -> list[str]:
    place = machine.agent.place(folder, "")
    assert place is not None
    return [json.loads(one.read_bytes().splitlines()[1])["uuid"] for one in place.glob("*.jsonl")]


def test_projects_that_share_a_folder_keep_their_own_sessions(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        named = {}
        for name, folder in (("client", "外注/app"), ("private", "個人/app")):
            path = start(ann, clone(ann.home / folder, f"git@example.org:{name}"), name)
            ann.write({"uuid": name}, path=path.with_suffix("") / "subagents" / "a.jsonl")
            named[f"example.org/{name}"] = clone(bob.home / name, f"git@example.org:{name}")
        (path.parent / "memory").mkdir()
        (path.parent / "memory" / "MEMORY.md").write_text("of both")
        unknown = path.with_stem(SESSION)
        ann.write({"type": "queue-operation"}, path=unknown)
        left = await ann.sync(memory)
        assert left.pop(str(unknown)) == "it does not say in which folder it ran"
        assert sorted(left) == ["example.org/client: memory", "example.org/private: memory"]
        assert await bob.sync(memory, named=named) == {}
        assert [texts(bob, folder) for folder in named.values()] == [["client"], ["private"]]
        assert len([one for one in bob.agent.root.rglob("*") if one.is_file()]) == 4

    play(tmp_path, body)


def test_session_arrives_in_the_main_checkout_and_its_files_beside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        tree = bob.checkout.with_name("a-fix")
        git = [
            "git",
            "-C",
            str(bob.checkout),
            "-c",
            "user.name=b",
            "-c",
            "user.email=b@example.org",
        ]
        for words in (["commit", "--allow-empty", "-mfirst"], ["worktree", "add", str(tree)]):
            await asyncio.to_thread(subprocess.run, [*git, *words], check=True, capture_output=True)
        monkeypatch.chdir(tree)
        own = start(bob, tree, "in the worktree")
        start(ann, ann.checkout, "from ann")
        for one in (ann, bob, ann):
            named = {"example.org/me/app": ann.checkout} if one is ann else {}
            assert await one.sync(memory, named=named) == {}
        assert (texts(bob, bob.checkout), texts(bob, tree)) == (["from ann"], ["in the worktree"])
        ann.write({}, path=ann.transcript.with_name(own.stem) / "tool-results" / "a.json")
        assert await ann.sync(memory) == await bob.sync(memory) == {}
        assert (own.with_suffix("") / "tool-results" / "a.json").exists()

    play(tmp_path, body)


def test_folder_of_a_path_with_an_emoji_has_two_dashes(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        cat = Machine(tmp_path / "cat", "🚀é/app")
        assert cat.transcript.parent.name.endswith("-cat-----app")
        ann.say("hello", second=1)
        assert await ann.sync(memory) == await cat.sync(memory) == {}
        start(cat, cat.checkout, "from cat")
        assert await cat.sync(memory) == await ann.sync(memory) == {}
        assert cat.said() == ["hello"]
        assert len(ann.transcripts()) == 2

    play(tmp_path, body)


def test_folder_whose_name_ends_in_a_hash_is_found_by_its_sessions(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        cat = Machine(tmp_path / "cat", "x" * 200)
        ann.say("hello", second=1)
        await ann.sync(memory)
        (reason,) = (await cat.sync(memory)).values()
        assert "start it there once" in reason
        name = "".join(one if one.isalnum() else "-" for one in str(cat.checkout))[:200] + "-1x2y"
        start(cat, cat.checkout, "from cat", name)
        assert await cat.sync(memory) == await ann.sync(memory) == {}
        assert (cat.agent.root / name / f"{SESSION}.jsonl").exists()
        assert len(ann.transcripts()) == 2

    play(tmp_path, body)
