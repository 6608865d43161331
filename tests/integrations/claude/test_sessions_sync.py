"""The SDK's own reader lists and reads sessions that arrived from another machine."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from claude_agent_sdk import get_session_messages, list_sessions

from tests.integrations.sessions.machines import SESSION, Machine
from tests.support.capabilities import ROOT
from tests.support.linked import linked_nodes
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually_answered


def sync(machine: Machine, node: NodeProcess, *options: str) -> list[dict[str, Any]]:
    """Run the command as the user of a machine; return what it prints."""
    command = ["sessions", "sync", "claude-code", "--once", "--json", f"--author={machine.name}"]
    environment = {"HOME": str(machine.home), "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "-m", "crdtmem", *command, f"--node={node.url}", *options],
        env=environment, cwd=machine.checkout, capture_output=True, check=False, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.slow
def test_sdk_lists_and_reads_a_session_that_went_on_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Machine(tmp_path / "ann", "src/app")
    bob = Machine(tmp_path / "bob", "work/clients/app")

    def read(machine: Machine) -> list[str]:
        monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(machine.agent.home))
        found = list_sessions(directory=str(machine.checkout))
        assert [one.session_id for one in found] == [SESSION] * len(found)
        if not found:
            return []
        assert (found[0].cwd, found[0].first_prompt) == (str(machine.checkout), "hello")
        messages = get_session_messages(SESSION, directory=str(machine.checkout))
        return [one.message["content"] for one in messages]

    async def run() -> None:
        async with linked_nodes(tmp_path, "ab") as pair:

            async def arrives(machine: Machine, node: NodeProcess, texts: list[str]) -> None:
                async def is_there() -> bool:
                    await asyncio.to_thread(sync, machine, node)
                    return read(machine) == texts

                await eventually_answered(is_there, f"{texts} at {machine.name}")

            first = ann.say("hello", second=1)
            assert sync(ann, pair.a)[-1] == {"event": "equal", "left_alone": {}}
            await arrives(bob, pair.b, ["hello"])
            second = bob.say("go on", second=2, parent=first)
            sync(bob, pair.b)
            await arrives(ann, pair.a, ["hello", "go on"])
            pair.part()
            ann.say("from ann", second=3, parent=second)
            bob.say("from bob", second=4, parent=second)
            sync(ann, pair.a)
            sync(bob, pair.b)
            pair.join()
            # A question asked twice is a branch: the reader shows the later one.
            await arrives(ann, pair.a, ["hello", "go on", "from bob"])
            await arrives(bob, pair.b, ["hello", "go on", "from bob"])
            assert ann.said() == bob.said() == ["hello", "go on", "from ann", "from bob"]

    asyncio.run(run())
