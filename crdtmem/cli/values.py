"""``crdtmem get`` and ``crdtmem set``: reads or writes one key of any datatype."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import click

from crdtmem.cli.base import (
    about_option,
    ask,
    find_space,
    node_options,
    parse_space,
    write_options,
)
from crdtmem.cli.durations import ttl_options
from crdtmem.cli.exit_codes import json_text, print_json, print_result
from crdtmem.cli.operation_ids import REPEATED, operation_id_option
from crdtmem.cli.times import find_moment, local_time, moment_field
from crdtmem.client.client import Client
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.base import DISPLACED
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.datatypes.member import check_path
from crdtmem.crdt.edits import has_parts, is_stub
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Committed, Operation, Options

_DEFAULT_OPERATIONS: Final = {
    "register": "set",
    "multi_value": "set",
    "flag": "enable",
    "flag_disable_wins": "enable",
    "g_counter": "increment",
    "counter": "increment",
    "bounded_counter": "consume",
    "set": "add",
    "set_remove_wins": "add",
    "map": "set",
    "log": "append",
    "document": "update",
    "fact": "write",
    "stream": "publish",
}

_WITH_MEMBERS: Final = ("map", "set", "set_remove_wins")

datatype_option = click.option(
    "--type",
    "datatype",
    type=click.Choice(list(DATATYPES)),
    default="register",
    show_default=True,
    help="The datatype of the key. One name can hold a separate value for each datatype.",
)


def parse_value_argument(text: str) -> Any:
    """Parse a command-line value, without loading the codec when the command is only listed."""
    from crdtmem.api.transfer.export import from_text

    return from_text(text)


@click.command("get")
@click.argument("space")
@click.argument("key")
@datatype_option
@click.option("--siblings", is_flag=True, help="Also show every concurrent value, with authors.")
@click.option(
    "--at-least",
    metavar="CONTEXT",
    help="First wait until the node has all writes of this context, such as the one that "
    "`crdtmem set` printed at another node.",
)
@click.option(
    "--as-of",
    metavar="MOMENT",
    help="Read as of a context, a dot or a time: 2026-03-01T12:30, 16:20, yesterday, 2h (ago); "
    "in UTC unless it names a zone. Of a region: TIME@REGION.",
)
@click.option("--last", type=click.IntRange(1), help="Read this many entries from a log's end.")
@click.option(
    "--before",
    metavar="CURSOR",
    help="Read the entries of a log before the cursor that an earlier page has printed.",
)
@click.option(
    "--member",
    metavar="NAME",
    help="Read one member of a map, by its name or a path as a JSON array, or look for an element "
    "of a set.",
)
@node_options
def get_command(
    space: str,
    key: str,
    datatype: str,
    siblings: bool,
    at_least: str | None,
    as_of: str | None,
    last: int | None,
    before: str | None,
    member: str | None,
    as_json: bool,
    **where: Any,
) -> None:
    """Read KEY of SPACE (labels separated by /, such as team/notes).

    Prints the value as JSON. An absent key is printed as null, with exit code 0; with --json,
    "exists" distinguishes it from the value null.

    For --as-of, a time is the state of this node at that time; TIME@REGION the known state of that
    region; a dot, as printed by changes and history, the state that its writer had seen.

    \b
    crdtmem get team/notes plan --siblings
    crdtmem get team/notes plan --as-of yesterday
    crdtmem get team/notes visits --type counter
    """
    context = None if at_least is None else Context.parse(at_least)
    is_page = last is not None or before is not None
    if is_page and datatype not in ("log", "register"):
        raise click.UsageError(f"--last and --before are for logs, not for a {datatype}")
    if member is not None and datatype not in _WITH_MEMBERS:
        raise click.UsageError(f"--member is for maps and sets, not for a {datatype}")
    code = DATATYPES["log" if is_page else datatype].code

    async def read(client: Client) -> Reading:
        wait_ms = int(where["timeout_ms"])
        is_now = as_of is None and context is None
        name = await find_space(client, space, to_read=is_now)
        past = None if as_of is None else await find_moment(client, name, as_of)
        if is_page:
            page = client.read_log(
                name,
                key,
                last=last,
                before=before,
                at_least=context,
                as_of=past,
                timeout_ms=wait_ms,
            )
            return await page
        if member is not None:
            from crdtmem.api.transfer.export import member_from_text

            named = member_from_text(datatype, member)
            return await client.read_member(
                name, code, key, named, at_least=context, as_of=past, timeout_ms=wait_ms
            )
        return await client.read(name, code, key, at_least=context, as_of=past, timeout_ms=wait_ms)

    reading = ask(read, **where)
    if as_json:
        past = {} if as_of is None else {"as_of": str(reading.context), **moment_field()}
        page = {"before": reading.before} if is_page else {}
        print_json({**reading.as_value(siblings=siblings), **past, **page})
        return
    if as_of is not None:
        click.echo(f"as of {reading.context}", err=True)
    _show(reading)
    if siblings:
        _show_siblings(reading)


def _show(reading: Reading) -> None:
    """Print a value, and notes on standard error: more pages, other datatypes, conflicts."""
    click.echo(json_text(reading.value))
    if reading.before is not None:
        click.echo(f"there is more: --before {reading.before}", err=True)
    if not reading.exists and not reading.also:
        click.echo("nothing is held under this key", err=True)
    for other in reading.also:
        click.echo(f"also held under this key: a {other}", err=True)
    if any(other.startswith(DISPLACED) for other in reading.also):
        click.echo("contested: crdtmem conflicts shows the displaced values", err=True)
    elif reading.contested:
        click.echo(
            f"contested: {len(reading.entries)} concurrent values, shown by {reading.resolver}",
            err=True,
        )


def _show_siblings(reading: Reading) -> None:

    from crdtmem.cli.tables import print_table

    rows = [
        (json_text(one.value), one.author or "-", one.region, local_time(one.physical_us), one.dot)
        for one in reading.siblings
    ]
    print_table(("value", "author", "region", "time", "dot"), rows, wrap=("value",))


@click.command("set")
@click.argument("space")
@click.argument("key")
@click.argument("values", nargs=-1, metavar="[VALUE]...")
@datatype_option
@click.option(
    "--operation",
    metavar="NAME",
    help="The operation of the datatype, such as remove for a set. Default: the usual one, "
    "as listed above.",
)
@click.option("--text", is_flag=True, help="Take each VALUE as text, even if it is valid JSON.")
@ttl_options("Let the entry expire after this time")
@click.option(
    "--observed",
    metavar="TOKEN",
    help="Replace only the values that a read has shown, and keep later ones as siblings; "
    'TOKEN is the "observed" of `crdtmem get --json`.',
)
@click.option(
    "--expect",
    metavar="TOKEN",
    help='Refuse if the key has changed since it was read; TOKEN is the "observed" of '
    "`crdtmem get --json`.",
)
@operation_id_option
@about_option
@write_options
@node_options
def set_command(
    space: str,
    key: str,
    values: tuple[str, ...],
    datatype: str,
    operation: str | None,
    text: bool,
    as_json: bool,
    about: str,
    author: str,
    trust: int,
    durability: str,
    operation_id: str | None,
    **rest: Any,
) -> None:
    """Write KEY of SPACE: set a register, or carry out an operation of another datatype.

    A VALUE is parsed as JSON if it is valid JSON, else it is text: 5 is a number; "5" and hello
    are texts, and so is a number that would be printed differently, such as 3.10 or 12E4. Put --
    before a value that looks like an option, such as -x.
    Prints the context of the write, for `crdtmem get --at-least`.

    Without --operation, a register is set, a counter incremented, an element added to a set, an
    entry appended to a log, a flag enabled, and a member of a map set (PATH VALUE).

    \b
    crdtmem set team/notes plan '{"step": 1}'
    crdtmem set team/notes visits 3 --type counter
    crdtmem set team/notes tags blue --type set --operation remove
    """
    options = _options(rest.pop("observed"), rest.pop("expect"), rest.pop("ttl_ms"))
    arguments = tuple([value if text else parse_value_argument(value) for value in values])
    code, name = DATATYPES[datatype].code, operation or _DEFAULT_OPERATIONS[datatype]

    async def write(client: Client) -> Committed:
        session = client.session(
            author=author,
            trust=trust,
            durability=durability,
            about=about or (),
            timeout_ms=rest["timeout_ms"],
        )

        async def commit(step: Operation, identity: str | None = None) -> Committed:
            async with session.transaction(operation_id=identity) as opened:
                opened.transaction.add(step)
            assert opened.committed is not None
            return opened.committed

        step = Operation(parse_space(space), code, key, name, arguments, options)
        committed = await commit(step, operation_id)
        settling = None if committed.repeated and operation_id else await _settling(client, step)
        return committed if settling is None else await commit(settling)

    committed = ask(write, **rest)
    context = str(committed.context)
    retry = {} if operation_id is None else {"repeated": committed.repeated}
    if retry.get("repeated"):
        click.echo(REPEATED, err=True)
    print_result({"context": context, "count": committed.count, **retry}, context, as_json=as_json)


async def _settling(client: Client, written: Operation) -> Operation | None:
    """Return the write that settles a conflict in which a person has typed the leading scalar.

    The plain write of that value has kept the conflict listed, since it changed nothing.
    """
    options, given = written.options or Options(), written.arguments
    is_whole = bool(given) and not has_parts(freeze(given[-1]))
    if written.name != "set" or options.observed is not None or not is_whole:
        return None
    place = written.space, written.datatype, written.key
    if written.datatype == MAP and len(given) == 2:
        reading = await client.read_member(*place, check_path(given[0]))
    elif written.datatype == REGISTER:
        reading = await client.read(*place)
    else:
        return None
    if not any(map(is_stub, reading.entries)) or reading.value != given[-1]:
        return None
    return replace(written, options=replace(options, observed=reading.observed.dots))


def _options(observed: str | None, expect: str | None, ttl_ms: int | None) -> Options | None:
    """Return the options of a write, ``None`` if there are none; raises ``click.UsageError``."""
    if observed is None and expect is None and ttl_ms is None:
        return None
    if observed is not None and expect is not None:
        raise click.UsageError("give --observed or --expect, not both")
    token = observed if expect is None else expect
    return Options(
        observed=None if token is None else Observed.parse(token).dots,
        conditional=expect is not None,
        ttl_ms=ttl_ms,
    )
