"""A command that handles a task has ended, and is reaped, when its handler ends."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from crdtmem.cli.task_command import run_command
from tests.support.waiting import eventually


def test_killed_command_is_reaped_when_handler_is_cancelled_repeatedly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stopping worker cancels a slow handler twice, and ``asyncio.run`` cancels it once more."""
    started, create, killpg = tmp_path / "started", asyncio.create_subprocess_exec, os.killpg
    command = ["sh", "-c", """trap '' TERM; : > "$0"; exec sleep 600""", str(started)]
    processes = []

    async def create_and_record(*words, **options):
        processes.append(await create(*words, **options))
        return processes[-1]

    def kill_after_cancellations(group: int, handler: asyncio.Task, left: int) -> None:
        if left and handler.cancel():
            handler.get_loop().call_later(0.001, kill_after_cancellations, group, handler, left - 1)
        else:
            killpg(group, signal.SIGKILL)

    def send(group: int, number: int) -> None:
        if number == signal.SIGKILL:
            kill_after_cancellations(group, asyncio.current_task(), 3)
        else:
            killpg(group, number)

    async def scene() -> None:
        handler = asyncio.create_task(run_command(command, 100, SimpleNamespace(value=7, kind="")))
        await eventually(lambda: processes and started.exists(), "start of the command")
        handler.cancel()
        with pytest.raises(asyncio.CancelledError):
            await handler
        assert [process.returncode for process in processes] == [-signal.SIGKILL]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", create_and_record)
    monkeypatch.setattr(os, "killpg", send)
    asyncio.run(scene())
