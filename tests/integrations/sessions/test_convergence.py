"""Random work on several machines: no line is lost, and all have the same in the end."""

from __future__ import annotations

import json
import os
import random
from collections import Counter
from pathlib import Path

import pytest

from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import SESSION, Machine
from tests.support.capabilities import needs
from tests.support.depth import deep
from tests.support.memories import fresh_url, with_memory


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(deep(25, usually=10)))
def test_random_work_on_three_machines_keeps_all_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    needs("git")
    monkeypatch.setenv("HOME", str(tmp_path / "nobody"))
    chance = random.Random(seed)

    async def run(memory: Memory) -> None:
        machines = [Machine(tmp_path / name, f"in/{name}/app") for name in ("ann", "bob", "cat")]
        written: list[str] = []
        for step in range(40):
            one = chance.choice(machines)
            note = one.agent.home / "sessions" / "1.json"
            action = chance.choice(["say", "say", "note", "sync", "sync", "open", "close", "lose"])
            if action == "say":
                text = f"{step} " + "x" * chance.choice([0, 0, 300_000])
                one.say(text, second=step)
                written.append(text)
            elif action == "note":
                one.write({"type": "mode", "sessionId": SESSION})
            elif action == "sync":
                left = [*(await one.sync(memory)).values()]
                assert [reason.partition(",")[0] for reason in left] == ["open here"] * len(left)
            elif action == "open":
                note.write_text(json.dumps({"pid": os.getpid(), "sessionId": SESSION}))
            elif action == "close":
                note.unlink(missing_ok=True)
            else:
                (one.home / "share" / "sessions.db").unlink(missing_ok=True)
        for one in machines:
            (one.agent.home / "sessions" / "1.json").unlink(missing_ok=True)
        for one in [*machines, *machines]:
            assert await one.sync(memory) == {}
        for one in machines:
            assert (Counter(one.said()), one.said()) == (Counter(written), machines[0].said())
            assert (await one.sync(memory), one.done) == ({}, [])

    with_memory(fresh_url(), run)
