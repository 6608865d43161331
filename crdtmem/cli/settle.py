"""``crdtmem settle``: settles a conflict of a value or a file, by a side or part by part."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from crdtmem.api.choices import Choice, conflicts_to_settle, select_conflict, settle_by_choice
from crdtmem.cli.base import ask, find_space, node_options, take_options, write_options
from crdtmem.cli.exit_codes import print_result
from crdtmem.cli.values import parse_value_argument
from crdtmem.crdt.edits import ABSENT, PartPath
from crdtmem.errors import InvalidValue

if TYPE_CHECKING:
    from crdtmem.client.client import Client
    from crdtmem.replica.transaction import Committed


@click.command("settle")
@click.argument("space")
@click.argument("key")
@click.option(
    "--side",
    metavar="NAME",
    help="The sibling that decides the parts which you do not name: its author, region or dot. "
    "Default: those parts stay as they are read.",
)
@click.option(
    "--part",
    "parts",
    nargs=2,
    multiple=True,
    metavar="PATH VALUE",
    help="Decide one contested part. PATH is a name, a place, or a JSON array of those.",
)
@click.option("--remove", multiple=True, metavar="PATH", help="Remove one contested part.")
@click.option("--text", is_flag=True, help="Take each VALUE as text, even if it is valid JSON.")
@click.option(
    "--member", multiple=True, metavar="NAME", help="The member of a map; repeat it for a path."
)
@click.option(
    "--dot",
    "dots",
    multiple=True,
    metavar="DOT",
    help="Refuse unless the siblings are still these; repeat it for each of them, as "
    "`crdtmem conflicts --json` lists them.",
)
@write_options
@node_options
def settle_command(
    space: str,
    key: str,
    side: str | None,
    parts: tuple[tuple[str, str], ...],
    remove: tuple[str, ...],
    text: bool,
    member: tuple[str, ...],
    dots: tuple[str, ...],
    as_json: bool,
    **rest: Any,
) -> None:
    """Settle the conflict of KEY in SPACE, or of the file with the path KEY.

    All edits that have merged stay. `crdtmem conflicts` shows the sides, and the path of each
    contested part; places of items and lines count from 0.

    \b
    crdtmem settle team/users ada --side bob
    crdtmem settle team/users ada --part city Oslo --remove '["pets", 1]'
    crdtmem settle team/notes trip.md --part 12 'Leave at noon.'
    """
    decided = {_path(path): value if text else _value(value) for path, value in parts}
    choice = Choice(side, decided | dict.fromkeys(map(_path, remove), ABSENT))
    options = take_options(rest, "author", "trust", "durability")

    async def write(client: Client) -> Committed:
        session = client.session(**options, timeout_ms=rest["timeout_ms"])
        handle = session.space(await find_space(client, space, to_read=True))
        conflict = select_conflict(await conflicts_to_settle(handle), key, dots=dots, member=member)
        return await settle_by_choice(handle, conflict, choice)

    context = str(ask(write, **rest).context)
    print_result({"context": context}, context, as_json=as_json)


def _path(text: str) -> PartPath:
    path = parse_value_argument(text)
    if type(path) is not list:
        return (path if type(path) in (int, str) else text,)
    if not {*map(type, path)} <= {int, str}:
        raise InvalidValue(f"{text!r:.60} is no path", hint='write names and places: ["pets", 1]')
    return tuple(path)


def _value(text: str) -> Any:
    """Parse a typed value; a mistyped dict or list must not replace a part by a text."""
    value = parse_value_argument(text)
    if value == text and text.lstrip().startswith(("{", "[")):
        raise InvalidValue(f"{text!r:.60} is not valid JSON", hint="correct it, or pass --text")
    return value
