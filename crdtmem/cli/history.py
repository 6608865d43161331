"""``crdtmem history``: lists every write and removal of one key, in order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from crdtmem.api.versions import KeyHistory, Version
from crdtmem.cli.base import ask, find_space, limit_option, node_options
from crdtmem.cli.exit_codes import json_text, plain_text, print_json
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.cli.values import datatype_option
from crdtmem.client.client import Client
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.entries import written_us


def page_options[F: Callable[..., Any]](command: F) -> F:
    """Add ``--after`` and ``--limit``."""
    after = click.option(
        "--after",
        metavar="CURSOR",
        help="Continue after the cursor that an earlier page has printed.",
    )
    return after(limit_option("The most versions to list.", 10_000)(command))


@click.command("history")
@click.argument("space")
@click.argument("key")
@datatype_option
@page_options
@node_options
def history_command(
    space: str,
    key: str,
    datatype: str,
    after: str | None,
    limit: int,
    as_json: bool,
    **where: Any,
) -> None:
    """List each write and removal of KEY in SPACE, with author, region and time.

    The order is the same on all nodes. If there are more versions, the cursor of the next page is
    printed last, on standard error, as is the number of changes that the node no longer has.

    \b
    crdtmem history team/notes plan
    """
    code = DATATYPES[datatype].code

    async def read(client: Client) -> tuple[KeyHistory, str]:
        from crdtmem.api.holders import missing_versions_note

        name = await find_space(client, space, to_read=True)
        page = await client.history(name, code, key, after=after, limit=limit)
        return page, await missing_versions_note(client, name, page.missing)

    history, note = ask(read, **where)
    if as_json:
        print_json(history.as_value())
    else:
        show_history(history, note, lambda version: json_text(version.value))


def show_history(history: KeyHistory, note: str, said: Callable[[Version], str]) -> None:
    """Print a page of versions, and a note on its gaps; ``said`` returns the text of a version."""
    rows = [
        (
            local_time(written_us(version.metadata, version.physical_us)),
            version.author or "-",
            version.region,
            "" if version.field is None else plain_text(version.field),
            "removed" if version.removed else said(version),
            version.dot,
            "?" if version.superseded is None else " ".join(version.superseded),
        )
        for version in history.versions
    ]
    print_table(
        ("time", "author", "region", "field", "value", "dot", "superseded"),
        rows,
        wrap=("value", "superseded"),
    )
    if note:
        click.echo(one_line(note), err=True)
    if history.cursor is not None:
        click.echo(f"there is more: --after {history.cursor}", err=True)
