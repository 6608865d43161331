"""The steps of ``crdtmem evict``, for a member or a region: confirm, propose, await the votes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import click

from crdtmem.cli.members import is_alive
from crdtmem.client.client import Client
from crdtmem.errors import ConditionFailed

_POLL_S: Final = 0.1


def confirm_eviction(*, forced: bool) -> None:
    """Ask the operator for confirmation. Raises ``click.Abort``."""
    if forced:
        click.echo(
            "FORCED: it does not count in the majority. If it still runs with other members, there "
            "will be two clusters, and the nodes of one must `crdtmem rejoin` the other.",
            err=True,
        )
    try:
        click.confirm("Evict it?", abort=True, err=True)
    except click.Abort:
        click.echo("\nnothing was evicted; without a terminal, add --yes", err=True)
        raise


async def exclude_member(client: Client, replica: int, *, forced: bool, wait_ms: int) -> None:
    """Shut a member out, and exchange the keys."""
    await client.call("exclude", (replica, wait_ms, forced), wait_ms=wait_ms + 1_000)


async def propose_eviction(
    client: Client, body: tuple[int, ...], *, wait_ms: int, excluded: bool = False
) -> None:
    """Propose an eviction, and repeat it for ``wait_ms`` while acknowledgements may still arrive.

    An exclusion closes connections, so there may be no majority at all for a while.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + wait_ms / 1_000
    while True:
        try:
            await client.call("evict", body)
        except ConditionFailed as error:
            may_pass = excluded or error.details.get("passing")
            if not may_pass or loop.time() >= deadline_s:
                raise
            await asyncio.sleep(_POLL_S)
        else:
            return


class Outcome(NamedTuple):
    """Whether an eviction is final, or else the members that still have to agree."""

    is_final: bool
    awaited: Sequence[dict[str, Any]] = ()


async def follow_eviction(client: Client, victim: str, timeout_ms: int) -> Outcome:
    """Return the outcome of an eviction once it is final, or cannot be, or at the deadline.

    It cannot be final once it awaits only members that do not answer.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_ms / 1_000
    while True:
        rows = {row["replica"]: row for row in await client.call("members", ())}
        row = rows.get(victim)
        if row is None or not row["member"]:
            return Outcome(is_final=True)
        awaited = [rows[one] for one in row.get("eviction_awaits") or () if one in rows]
        is_stuck = bool(awaited) and not any(map(is_alive, awaited))
        if is_stuck or loop.time() >= deadline_s:
            return Outcome(is_final=False, awaited=awaited)
        await asyncio.sleep(_POLL_S)


def outcome_text(victim: str, outcome: Outcome) -> str:
    """Return the state of an eviction, and the way to finish it."""
    if outcome.is_final:
        return f"{victim} is not a member any more"
    later = f"`crdtmem members` shows when {victim} is not a member any more"
    if not outcome.awaited:
        return f"all members have agreed, but not all have acknowledged it yet; {later}"
    names = ", ".join(
        f"{one['node'] or one['replica']} ({one['state']})" for one in outcome.awaited
    )
    words = f"all remaining members must agree; it waits for {names}. "
    absent = [one["node"] or one["replica"] for one in outcome.awaited if not is_alive(one)]
    if absent:
        words += f"Start it, or if it is lost for good too: crdtmem evict {absent[0]} --force. "
    return f"{words}Then {later}"
