"""Sessions that version 0.3.0 has sent and received go on, also while it runs beside this one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from crdtmem.integrations.sessions import Codex
from tests.compatibility.released_node import ReleasedNode, unpacked
from tests.integrations.sessions.machines import (
    SESSION,
    Machine,
    fork,
    length_below,
    offset_of,
    rollout,
)
from tests.support.capabilities import ROOT, needs

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReleasedNode]:
    needs("releases", "git")
    with ReleasedNode(tmp_path_factory.mktemp("node"), version="0.3.0") as running:
        yield running


def sync(node: ReleasedNode, machine: Machine, *, is_old: bool = False) -> list[str]:
    """Run the command of this version or of 0.3.0, and return what it did."""
    program = "codex" if isinstance(machine.agent, Codex) else "claude-code"
    code = unpacked("0.3.0", node.folder / "program")["PYTHONPATH"] if is_old else str(ROOT)
    options = "--once", "--json", f"--node={node.url}", f"--author={machine.name}"
    done = subprocess.run(
        [sys.executable, "-m", "crdtmem", "sessions", "sync", program, *options],
        env={"HOME": str(machine.home), "PATH": os.environ["PATH"], "PYTHONPATH": code},
        cwd=machine.home, capture_output=True, check=False, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    *events, last = map(json.loads, done.stdout.splitlines())
    assert last == {"event": "equal", "left_alone": {}}
    return [one["event"] for one in events]


def test_claude_code_goes_on_after_and_beside_the_release(
    node: ReleasedNode, tmp_path: Path
) -> None:
    ann, bob = Machine(tmp_path / "ann", "app"), Machine(tmp_path / "bob", "🚀/app")
    within = f"{SESSION}/tool-results/a.txt"
    result = ann.transcript.parent / within
    ann.say(f"see {result}", second=1)
    result.parent.mkdir(parents=True)
    result.write_text(f"{ann.checkout}\nno end")
    assert sync(node, ann, is_old=True) == ["sent"] * 2
    assert sync(node, bob, is_old=True) == ["received"] * 2
    assert not bob.transcript.exists()

    # Bob upgrades, and his files move to where Claude Code looks.
    assert sync(node, bob) == []
    assert (bob.transcript.parent / within).read_text() == f"{bob.checkout}\nno end"
    bob.say(f"bob in {bob.checkout}", second=2)
    (bob.transcript.parent / within).with_name("b.txt").write_text("line\n" * 100_000)
    ann.say("ann", second=3)
    sync(node, bob)
    sync(node, ann, is_old=True)
    assert sync(node, bob) == ["received"]
    assert ann.said()[1:] == bob.said()[1:] == [f"bob in {bob.checkout}", "ann"]
    assert {json.loads(line)["cwd"] for line in ann.transcript.read_text().splitlines()} == {
        str(ann.checkout)
    }
    assert result.with_name("b.txt").read_text() == "line\n" * 100_000

    # Ann upgrades without her journal, and a new machine gets all.
    before = ann.transcript.read_bytes()
    for journal in [*ann.home.rglob("sessions-*.db*")]:
        journal.unlink()
    assert (sync(node, ann), ann.transcript.read_bytes()) == ([], before)
    cat = Machine(tmp_path / "cat", "app")
    assert sync(node, cat) == ["received"] * 3
    assert cat.said() == [f"see {cat.transcript.parent / within}", *ann.said()[1:]]


def test_fork_that_the_release_received_gets_the_byte_of_its_machine(
    node: ReleasedNode, tmp_path: Path
) -> None:
    ann, bob = Machine(tmp_path / "ann", "src/app", "codex"), Machine(tmp_path / "b", "a", "codex")
    rollout(ann, "one", "two", first=1)
    own = fork(ann, ann.transcript, 3)
    there = bob.transcript.with_name(own.name)
    for one in (ann, bob):
        sync(node, one, is_old=True)
    assert offset_of(there) == offset_of(own)
    assert sync(node, bob) == ["mended"]
    assert offset_of(there) == length_below(bob.transcript, 3) != offset_of(own)
    # The release still reads the journal, and finds nothing to send.
    assert sync(node, bob, is_old=True) == []
