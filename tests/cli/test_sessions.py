"""``crdtmem sessions sync`` on two machines, over one node."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from tests.cli.conftest import Outcome, Run
from tests.integrations.sessions.machines import Machine
from tests.support.capabilities import ROOT, needs
from tests.support.processes import NodeProcess


def test_session_arrives_in_the_folder_that_the_user_names(
    run: Run, node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    needs("git")
    monkeypatch.delenv("CLAUDE_CONFIG_DIR", raising=False)

    def sync(*options: str, code: int = 0) -> Outcome:
        command = "sessions", "sync", "claude-code", "--once"
        outcome = run(*command, f"--node={node.url}", *options)
        assert outcome.code == code, outcome
        return outcome

    def be(machine: Machine) -> None:
        monkeypatch.setenv("HOME", str(machine.home))
        monkeypatch.setenv("XDG_DATA_HOME", str(machine.home / "share"))

    ann, bob = Machine(tmp_path / "ann", "notes"), Machine(tmp_path / "bob", "texts/notes")
    for one in (ann, bob):
        (one.checkout / ".git" / "config").write_text("")
    ann.say("hello", second=1)
    be(ann)
    assert "is in no project with a git remote" in sync(code=2).err
    outcome = sync("--all-projects", code=6)
    assert "--project NAME=PATH names it" in outcome.err
    assert outcome.out == "incomplete; nothing had changed\n"
    assert "expected NAME=PATH of a folder" in sync("--project=notes", code=2).err
    assert "equal; 1 sent" in sync(f"--project=notes={ann.checkout}").out
    be(bob)
    assert "notes: no checkout is known here" in sync("--all-projects", code=6).err
    shown = sync(f"--project=notes={bob.checkout}", "--dry-run", "--json").out
    events = [json.loads(line)["event"] for line in shown.splitlines()]
    assert events == ["to be received", "incomplete"]
    # Names are remembered.
    monkeypatch.chdir(bob.checkout)
    assert "equal; 1 received" in sync().out
    assert bob.said() == ["hello"]


def test_absent_agent_is_named(
    run: Run, node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CODEX_HOME", str(tmp_path / "codex"))
    outcome = run("sessions", "sync", "codex", "--once", f"--node={node.url}")
    assert (outcome.code, "start Codex first" in outcome.err) == (2, True)


@pytest.mark.slow
def test_running_command_says_equal_only_when_nothing_is_left_alone(
    node: NodeProcess, tmp_path: Path
) -> None:
    needs("git")
    ann = Machine(tmp_path / "ann", "app")
    ann.say("hello", second=1)
    whole = ann.transcript.read_bytes()
    ann.transcript.write_bytes(whole + whole[:10])
    command = "sessions", "sync", "claude-code", "--json", "--space=running", f"--node={node.url}"
    environment = {"HOME": str(ann.home), "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        [sys.executable, "-m", "crdtmem", *command],
        env=environment,
        cwd=ann.checkout,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            events = (json.loads(line)["event"] for line in process.stdout or ())
            assert [*islice(events, 3)] == ["sent", "incomplete", "left alone"]
            with ann.transcript.open("ab") as file:
                file.write(whole[10:])
            assert [*islice(events, 2)] == ["sent", "equal"]
        finally:
            process.terminate()
