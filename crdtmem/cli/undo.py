"""``crdtmem undo``: takes back what one author has written since a time."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from crdtmem.cli.base import ask, find_space, limit_option, node_options
from crdtmem.cli.exit_codes import EXIT_STORE, field_text, print_json
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.progress import Watching
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import time_of
from crdtmem.crdt.space_names import space_text

if TYPE_CHECKING:
    from crdtmem.api.undo import Undone
    from crdtmem.client.client import Client

_SHOWN_FIELDS = 5
_INCOMPLETE = (
    "crdtmem: keys are left because this node lacks their history "
    "(undo again once `crdtmem status` shows no gap, or at another member)"
)


@click.command("undo")
@click.option("--author", required=True, help="The author whose writes are taken back.")
@click.option(
    "--since",
    required=True,
    metavar="TIME",
    help="Take back the writes from this time on, such as 14:30, 2h (ago) or "
    "2026-03-01T12:30; UTC without a zone.",
)
@click.option(
    "--space",
    metavar="SPACE",
    help="Undo only in this space and its groups, such as team/notes. Default: all spaces.",
)
@click.option("--dry-run", is_flag=True, help="Only list what would be done.")
@click.option(
    "--as",
    "by",
    default="",
    metavar="NAME",
    help="The author of the writes that restore the earlier values.",
)
@click.option(
    "--trust",
    default=0,
    show_default=True,
    help="The trust of the restoring writes. In a trust-ordered space, writes of higher "
    "trust are not taken back.",
)
@limit_option("The most keys to list; --json lists all.")
@node_options
@counts_once(in_steps=True)
def undo_command(
    author: str,
    since: str,
    space: str | None,
    dry_run: bool,
    by: str,
    trust: int,
    limit: int,
    as_json: bool,
    **where: Any,
) -> None:
    """Take back what one author has written since a time, by restoring the earlier values.

    Use it for planted memories, a bad import, or an agent that ran wild. What other authors have
    written since stays, and is listed with everything else that cannot be undone. The history keeps
    both the writes and their undoing.

    After an interruption, run the command again.

    Guide: docs/past.md.

    \b
    crdtmem undo --author crawler --since 14:30 --dry-run
    crdtmem undo --author crawler --since 14:30 --as ops
    """
    from crdtmem.api.undo.places import GAP_REASON
    from crdtmem.api.undo.run import CUT, undo

    cut: list[tuple[str, ...]] = []

    async def run(client: Client) -> list[Undone]:
        since_us = time_of(since, client.now_us())
        name = None if space is None else await find_space(client, space, to_read=True, groups=True)
        session = client.session(author=by, trust=trust)
        what: dict[str, Any] = {"author": author, "since": since_us, "space": name}
        what |= {"dry_run": dry_run, "on_cut": cut.append}
        with Watching(f"undoing {author}", quiet=as_json) as watching:
            return await undo(client, session, progress=watching.update, **what)

    undone = ask(run, **where)
    if as_json:
        keys = [one.as_value() for one in undone]
        print_json({"dry_run": dry_run, "keys": keys, "cut": [list(name) for name in cut]})
    else:
        for name in cut:
            click.echo(f"in {one_line(space_text(name)) or 'all spaces'} {CUT}", err=True)
        _print_table(undone, limit, dry_run=dry_run)
    # No member can undo more where the history has expired.
    if () not in cut and any(GAP_REASON in one.left and one.space not in cut for one in undone):
        if not as_json:
            click.echo(_INCOMPLETE, err=True)
        sys.exit(EXIT_STORE)


def _print_table(undone: list[Undone], limit: int, *, dry_run: bool) -> None:
    # What needs a decision comes first.
    rows = [row for one in undone for row in _left(one)]
    left = len(rows)
    rows += [_done(one, dry_run=dry_run) for one in undone if one.undone]
    if rows:
        print_table(("space", "key", ""), rows[:limit])
    if len(rows) > limit:
        click.echo(f"there is more: --limit {len(rows)}", err=True)
    would = "would be " if dry_run else ""
    click.echo(f"{would}undone: {len(rows) - left}, left as they are: {left}", err=True)


def _left(one: Undone) -> Iterator[tuple[str, str, str]]:
    for reason, fields in one.left.items():
        yield *_place(one), f"left{_named(fields)}: {reason}"


def _done(one: Undone, *, dry_run: bool) -> tuple[str, str, str]:
    return *_place(one), f"{'to undo' if dry_run else 'undone'}{_named(one.undone)}"


def _place(one: Undone) -> tuple[str, str]:
    from crdtmem.crdt.file_keys import is_file_key

    key = one.key.rpartition("//")[0] if is_file_key(one.key) else one.key
    return space_text(one.space), f"{key} ({one.datatype})"


def _named(fields: tuple[Any, ...]) -> str:
    """Return the first fields as text, empty for a value without fields."""
    named = [field_text(one) for one in fields if one is not None]
    if not named:
        return ""
    more = f" and {len(named) - _SHOWN_FIELDS} more" if len(named) > _SHOWN_FIELDS else ""
    return f" {', '.join(named[:_SHOWN_FIELDS])}{more}"
