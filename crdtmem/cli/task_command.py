"""Runs a command as the handler of a task, for ``crdtmem tasks work``.

The command gets a process group of its own, so that it ends together with all that it has started,
and so that Ctrl-C reaches only the worker, which then gives the task back.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.transfer.export import from_text
from crdtmem.cli.exit_codes import json_text

if TYPE_CHECKING:
    from crdtmem.api.tasks.tasks import Task

_KILL_AFTER_S: Final = 1.0
"""How long a command may take to end after SIGTERM."""


class CommandFailed(Exception):
    """The command of a task has failed."""


async def run_command(command: Sequence[str], most_bytes: int, task: Task) -> Any:
    """Run a command with a task's value on its input, and return its output as a value.

    Raises ``CommandFailed`` if it exits with an error, or prints more than ``most_bytes``.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | {"TASK_CLAIM": str(task), "TASK_KIND": task.kind},
        start_new_session=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(f"{json_text(task.value)}\n".encode())
        process.stdin.close()
        output = bytearray()
        while part := await process.stdout.read(most_bytes):
            output += part
            if len(output) > most_bytes:
                raise CommandFailed(f"{command[0]} printed more than {most_bytes:,} bytes")
        code = await process.wait()
    except asyncio.CancelledError, CommandFailed:
        await _end(process)
        raise
    if code:
        how = f"exited with {code}" if code > 0 else f"was ended by signal {-code}"
        raise CommandFailed(f"{command[0]} {how}")
    text = output.decode(errors="replace").removesuffix("\n")
    return from_text(text) if text else None


async def _end(process: asyncio.subprocess.Process) -> None:
    """End the process group of a command: by SIGTERM, and what is left then by SIGKILL."""

    def send(number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, number)

    async def wait(until_s: float) -> None:
        assert process.stdout is not None
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                # The pipe is closed only once it is read to its end.
                while await process.stdout.read(1 << 16):
                    continue
                await process.wait()

    async def reap(until_s: float) -> None:
        try:
            await wait(until_s)
        except asyncio.CancelledError:
            # A stopping worker cancels its handler again now, and so does the loop as it closes.
            if clock() < until_s:
                await reap(until_s)
            raise

    clock = asyncio.get_running_loop().time
    send(signal.SIGTERM)
    try:
        await wait(clock() + _KILL_AFTER_S)
    finally:
        send(signal.SIGKILL)
        await reap(clock() + _KILL_AFTER_S)
