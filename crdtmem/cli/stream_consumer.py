"""The loop of ``crdtmem stream consume``: handles the events of a shared group, and commits them.

An event is committed only after it was printed, or after its command has succeeded. So a consumer
that is killed loses no event, and one that gets SIGTERM repeats none.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

import click

from crdtmem.cli.exit_codes import json_text
from crdtmem.cli.terminal import one_line
from crdtmem.errors import ConditionFailed

if TYPE_CHECKING:
    from crdtmem.api.streams.shared import SharedSubscription
    from crdtmem.crdt.streams.event import Event

_PRINTED_PER_COMMIT: Final = 100
_LOOK_MS: Final = 500
"""How long an idle consumer may take to notice SIGTERM."""


async def consume(
    subscription: SharedSubscription,
    command: Sequence[str],
    show: Callable[[Event], None],
    *,
    limit: int | None,
    idle_ms: int | None,
    retry_ms: int,
) -> None:
    """Run a command for each event, or ``show`` it, until SIGTERM, ``limit`` or ``idle_ms``."""
    from crdtmem.api.working import stop_flag

    clock, left = asyncio.get_running_loop().time, inf if limit is None else limit
    longest_idle_ms, busy_s = inf if idle_ms is None else idle_ms, clock()
    with stop_flag(None) as stop:
        while left > 0 and not stop.is_set():
            most = 1 if command else int(min(left, _PRINTED_PER_COMMIT))
            events = await subscription.take(most, timeout_ms=int(min(_LOOK_MS, longest_idle_ms)))
            if not events:
                if (clock() - busy_s) * 1_000 >= longest_idle_ms:
                    return
                continue
            for event in events:
                if not command:
                    show(event)
                elif error := await _run(command, event):
                    await _fail(subscription, event, error, retry_ms)
            await _commit(subscription)
            left, busy_s = left - len(events), clock()


async def _run(command: Sequence[str], event: Event) -> str:
    """Run a command with an event on its input; return why it failed, or empty text."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, env=os.environ | {"EVENT_DOT": event.dot}
    )
    try:
        await process.communicate(f"{json_text(event.as_value())}\n".encode())
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.terminate()
        raise
    code = await process.wait()
    how = f"exited with {code}" if code > 0 else f"was ended by signal {-code}"
    return f"{command[0]} {how}" if code else ""


async def _fail(subscription: SharedSubscription, event: Event, error: str, retry_ms: int) -> None:
    try:
        is_rejected = await subscription.fail(event, error, retry_ms=retry_ms)
    except ConditionFailed:
        # If the subscription has ended instead, the commit that follows raises.
        outcome = "another consumer has its bucket now"
    else:
        outcome = "it is rejected" if is_rejected else "it comes again"
    click.echo(one_line(f"{event.dot}: {error}; {outcome}"), err=True)


async def _commit(subscription: SharedSubscription) -> None:
    try:
        await subscription.commit()
    except ConditionFailed as error:
        if "buckets" not in error.details:
            raise
        click.echo(one_line(error.message), err=True)
