"""``crdtmem changes``: prints the changes after a cursor, or as they happen."""

from __future__ import annotations

from typing import Any, Final

import click

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.covered_spaces import covered_spaces
from crdtmem.api.holders import members_hint
from crdtmem.api.shards.tenants import concerning
from crdtmem.cli.base import ask, find_space, node_options
from crdtmem.cli.exit_codes import json_text, print_json
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.client.client import Client
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import HistoryGap
from crdtmem.replica.changes import Lagging, Part

_START: Final = "start"


@click.command("changes")
@click.option(
    "--space",
    metavar="SPACE",
    help="Print only the changes of this space, such as team/notes. Default: all spaces.",
)
@click.option(
    "--after",
    metavar="CURSOR",
    help="Continue after this cursor of an earlier run; 'start' prints all stored changes.",
)
@click.option("--follow", is_flag=True, help="Print changes as they happen, until interrupted.")
@node_options
def changes_command(
    space: str | None, after: str | None, follow: bool, as_json: bool, **where: Any
) -> None:
    """Print the place, author, region, time and dot of each change.

    Without --follow, prints all changes up to now, from the first one in the node's log or
    after --after. With --follow, starts now unless --after is given. Each change is printed
    once, after the changes that it depends on. The cursor is printed last, on standard error.

    With --json, each line is one object: a cursor and the changes up to it. The cursor is null
    in all parts of a large batch but the last. {"lagging": n} reports that changes came faster
    than they were read; none is left out.

    \b
    crdtmem changes --space team/notes --follow
    """
    from_start = after == _START or (after is None and not follow)
    cursor = Context() if from_start else None if after is None else Context.parse(after)

    async def print_all(client: Client) -> None:
        name = (
            None
            if space is None
            else await find_space(client, space, to_read=not follow, groups=True)
        )
        with concerning(covered_spaces(name)):
            until = await client.joined()
        printer = _Printer(as_json=as_json)
        at = cursor
        while True:
            try:
                feed = await client.changes(name, after=at, redacted=from_start)
                at = await _print_changes(feed, None if follow else until, printer)
            except HistoryGap as gap:
                resume = gap.details["resume"]
                if not from_start:
                    gap.hint = _history_gap_hint(
                        gap, f"read the state again, then go on with --after {resume}"
                    )
                    raise
                said = (
                    f"{gap.message}; {_history_gap_hint(gap, 'take what follows, which is held')}"
                )
                click.echo(f"crdtmem: {one_line(said)}", err=True)
                at = Context.parse(resume)
            else:
                printer.end(at)
                return

    ask(print_all, **where)


def _history_gap_hint(gap: HistoryGap, otherwise: str) -> str:
    """Return the hint for a history gap.

    If the error lists members, as it does when a snapshot caused the gap, the hint first names
    those that have the missing history. ``otherwise`` is the general advice.
    """
    if "members" not in gap.details:
        return otherwise
    return members_hint([one for one in gap.details["members"] if one["holds"]], otherwise)


async def _print_changes(feed: ChangeFeed, until: Context | None, printer: _Printer) -> Context:
    """Print a feed up to a context or for ever, and close it; return the last cursor."""
    try:
        while until is None or not until <= feed.cursor:
            printer.show(await feed.next())
    except HistoryGap:
        raise
    except BaseException:
        # Interrupted, or the connection is lost: the user needs the cursor to continue.
        printer.end(feed.cursor)
        raise
    finally:
        await feed.close()
    return feed.cursor


class _Printer:
    """Prints parts of a feed, and the cursor once at the end."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._cursor: Context | None = None

    def show(self, part: Part | Lagging) -> None:
        """Print a part, or with ``--json`` also a ``Lagging`` report."""
        if self._as_json:
            print_json(part.as_value())
            self._cursor = part.cursor if isinstance(part, Part) else self._cursor
        elif isinstance(part, Part):
            for change in part.changes:
                space = one_line(space_text(change.space))
                place = f"{space} {change.datatype} {json_text(change.key)}"
                author = one_line(f"{change.author or '-'}@{change.region}")
                deed = "removed" if change.removed else "written"
                click.echo(f"{local_time(change.time_us)} {author} {deed} {place} {change.dot}")

    def end(self, cursor: Context) -> None:
        """Print the last cursor, unless the last line contained it."""
        if not self._as_json:
            click.echo(f"cursor: {cursor}", err=True)
        elif cursor != self._cursor:
            print_json(Part(cursor, []).as_value())
