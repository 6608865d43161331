"""``crdtmem select``: finds items in all spaces below a prefix, by filter and page."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import click

from crdtmem.cli.base import ask, empty_space_message, limit_option, node_options, parse_space
from crdtmem.cli.exit_codes import print_json, print_result
from crdtmem.cli.fact_options import filter_of
from crdtmem.cli.file_keys import files_of, size_text
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.values import datatype_option

if TYPE_CHECKING:
    from crdtmem.api.select import Selected
    from crdtmem.client.client import Client
    from crdtmem.crdt.batch import SpaceName

_Row = tuple[str, str, str]


@click.command("select")
@click.argument("prefix", required=False)
@click.option(
    "--where",
    metavar="JSON",
    help='Only items whose value matches this filter, such as \'{"days": {"$gte": 3}}\'.',
)
@datatype_option
@click.option("--newest", is_flag=True, help="Show the latest writes first.")
@click.option("--count", "counts", is_flag=True, help="Print only the number of items.")
@click.option(
    "--after", metavar="CURSOR", help="Continue after the cursor that an earlier page has printed."
)
@limit_option("The most items to show.", 1_000)
@node_options
def select_command(
    prefix: str | None,
    where: str | None,
    datatype: str,
    newest: bool,
    counts: bool,
    after: str | None,
    limit: int,
    as_json: bool,
    **node: Any,
) -> None:
    """Show the items of all spaces whose names begin with PREFIX.

    Files are shown by their paths; --json has the keys under which they are kept.

    \b
    crdtmem select team --where '{"kind": "trip"}'
    crdtmem select --newest --limit 10
    """
    space = () if prefix is None else parse_space(prefix)
    selection: dict[str, Any] = {"datatype": datatype, "where": filter_of(where)}
    if counts:
        found = ask(lambda client: client.count(space, **selection), **node)
        print_result({"count": found}, str(found), as_json=as_json)
        return

    async def read(client: Client) -> tuple[Selected, list[_Row]]:
        cursor, rows = after, list[_Row]()
        while True:
            page = await client.select(space, **selection, newest=newest, after=cursor, limit=limit)
            rows = [] if as_json else await _rows(client, page)
            if as_json or rows or page.after is None:
                if prefix is not None and not page.items and not await client.spaces(prefix=space):
                    click.echo(await empty_space_message(client, space), err=True)
                return page, rows
            cursor = page.after

    page, rows = ask(read, **node)
    if as_json:
        items = [
            {"space": list(item.space), "key": item.key, **item.reading.as_value(siblings=True)}
            for item in page
        ]
        print_json({"items": items, "after": page.after})
        return
    if rows:
        print_table(("space", "key", "value"), rows)
    if page.after is not None:
        click.echo(f"there is more: --after {one_line(page.after)}", err=True)


async def _rows(client: Client, page: Selected) -> list[_Row]:
    """Return what people see of a page: each file once, by its path."""
    from crdtmem.api.transfer.export import to_json

    keys: dict[SpaceName, list[str]] = {}
    for item in page:
        keys.setdefault(item.space, []).append(item.key)
    files = {space: await files_of(client, space, held) for space, held in keys.items()}
    rows: list[_Row] = []
    for item in page:
        name = "/".join(item.space)
        if item.key not in files[item.space]:
            rows.append((name, item.key, json.dumps(to_json(item.value), ensure_ascii=False)))
        elif (file := files[item.space][item.key]) is not None:
            rows.append((name, file.path, size_text(file)))
    return rows
