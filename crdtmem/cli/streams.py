"""``crdtmem stream``: publishes events, reads or follows streams, and consumes them in groups."""

from __future__ import annotations

import shutil
from itertools import groupby
from math import inf
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.cli.base import (
    about_option,
    ask,
    find_space,
    limit_option,
    node_options,
    parse_space,
    take_options,
    write_options,
)
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import json_text, print_json, print_result
from crdtmem.cli.operation_ids import counts_once, operation_id_option
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import find_moment, local_time
from crdtmem.cli.values import parse_value_argument
from crdtmem.client.client import Client
from crdtmem.crdt.streams.event import Event, EventsRead
from crdtmem.crdt.streams.rules import RULE
from crdtmem.crdt.text.counted import counted
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import UnknownName

if TYPE_CHECKING:
    from crdtmem.api.streams.groups import Group
    from crdtmem.api.streams.stream import Stream
    from crdtmem.replica.transaction import Committed

_SHOWN: Final = 20
"""The most open calls that are printed."""


@click.group("stream")
def stream_command() -> None:
    """Publish events, and read or follow the streams of a space."""


async def _stream_of(client: Client, space: str, name: str, *, to_read: bool) -> Stream[Any]:
    """Return a stream; with ``to_read``, warn on standard error if it has never had events."""
    found = client.space(await find_space(client, space, to_read=to_read))
    if to_read and not (await client.read(found.name, "stream", name)).exists:
        names = await found.keys("stream", limit=20)
        held = f"; the space has {one_line(', '.join(names))}" if names else ""
        click.echo(f"the stream {one_line(name)} has no events{held}", err=True)
    return found.stream(name)


@stream_command.command("publish")
@click.argument("space")
@click.argument("stream")
@click.argument("value")
@click.option("--kind", default="", help="The kind of the event, such as call or result.")
@click.option(
    "--key", default="", help="The key that groups related events, such as the id of a run."
)
@click.option(
    "--answers",
    default="",
    metavar="DOT",
    help="The dot of the event that this one answers, as a result answers a call.",
)
@click.option(
    "--undoes", default="", metavar="DOT", help="The dot of the event that this one takes back."
)
@click.option(
    "--basis",
    metavar="CONTEXT",
    help="The context of the read on which this decision was based; `crdtmem audit KEY` "
    "shows what was known then.",
)
@operation_id_option
@click.option("--text", is_flag=True, help="Take VALUE as text, even if it is valid JSON.")
@about_option
@write_options
@node_options
def _publish(space: str, stream: str, value: str, text: bool, as_json: bool, **given: Any) -> None:
    """Publish VALUE to STREAM of SPACE, and print the dot of the event.

    \b
    crdtmem stream publish team/runs calls '{"tool": "search"}' --kind call
    """
    writer = take_options(given, "author", "trust", "durability")
    writer["about"] = given.pop("about") or ()
    parts = take_options(given, "kind", "key", "answers", "undoes", "basis")
    operation_id = given.pop("operation_id")
    event = value if text else parse_value_argument(value)

    async def publish(client: Client) -> Committed:
        name = parse_space(space)
        session = client.session(**writer, timeout_ms=given["timeout_ms"])
        async with session.transaction(operation_id=operation_id) as alone:
            alone.space(name).stream(stream).publish(event, **parts)
        assert alone.committed is not None
        return alone.committed

    made = ask(publish, **given)
    if made.repeated:
        click.echo("this operation id was used before, so nothing was published", err=True)
    retry = {} if operation_id is None else {"repeated": made.repeated}
    print_result({"dot": made.dot, **retry}, made.dot, as_json=as_json)


@stream_command.command("rule")
@click.argument("space")
@click.argument("stream")
@click.argument("kind")
@click.argument("file", type=click.File("rb"))
@node_options
@counts_once()
def _rule(space: str, stream: str, kind: str, file: Any, as_json: bool, **where: Any) -> None:
    """Set the rule for events of KIND in STREAM of SPACE; the KIND * covers all other kinds.

    FILE, or standard input for -, holds the rule as JSON: the JSON Schema that values must fit, the
    authors that may publish, and the fields that are masked.

    \b
    {"version": 1, "schema": {…}, "authors": ["ada"], "masked": ["card.number"]}
    crdtmem stream rule team/runs calls payment rule.json
    """
    from crdtmem.api.transfer.export import value_of_json
    from crdtmem.cli.jsonc import read_json

    rule = value_of_json(read_json(file.read(), getattr(file, "name", "-")))

    async def write(client: Client) -> str:
        found = await _stream_of(client, space, stream, to_read=False)
        return str((await found.set(RULE + kind, rule)).context)

    context = ask(write, **where)
    print_result({"context": context}, context, as_json=as_json)


@stream_command.command("replay")
@click.argument("space")
@click.argument("stream")
@click.option(
    "--after",
    metavar="CURSOR",
    help="Begin after this cursor, dot or time, such as 2h. Default: at the first event.",
)
@click.option("--key", default="", help="Print only events with this key.")
@click.option(
    "--order",
    type=click.Choice(["arrival", "canonical"]),
    default="arrival",
    show_default=True,
    help="The order of the events: as they arrived at this node, or the canonical one, "
    "which is the same at every node.",
)
@limit_option("Print at most this many events.", default=1_000)
@node_options
def _replay(
    space: str,
    stream: str,
    after: str | None,
    key: str,
    order: str,
    limit: int,
    as_json: bool,
    **where: Any,
) -> None:
    """Print the events of STREAM of SPACE, oldest first, and then the cursor after them.

    Pass the cursor as --after to continue, at any node of any region.

    \b
    crdtmem stream replay team/runs calls --after yesterday --key run-17
    """

    async def replay(client: Client) -> None:
        found = await _stream_of(client, space, stream, to_read=True)
        cursor = None if after is None else await find_moment(client, found._space, after)
        left = limit
        with _Printer(as_json=as_json) as printer:
            while left > 0:
                page = await found.read(after=cursor, key=key, order=order, limit=min(left, 500))
                printer.show(page, is_first=left == limit)
                if page.lacking:
                    click.echo("later events follow once this node has the older ones", err=True)
                if page.ended or page.lacking:
                    return
                cursor, left = page.cursor, left - len(page.events)

    ask(replay, **where)


@stream_command.command("tail")
@click.argument("space")
@click.argument("stream")
@click.option(
    "--last",
    type=click.IntRange(1, 1_000),
    default=10,
    show_default=True,
    help="Begin with this many of the last events.",
)
@click.option("--key", default="", help="Print only events with this key.")
@node_options
def _tail(space: str, stream: str, last: int, key: str, as_json: bool, **where: Any) -> None:
    """Print the last events of STREAM of SPACE, and then those that come, until interrupted."""

    async def tail(client: Client) -> None:
        found = await _stream_of(client, space, stream, to_read=False)
        with _Printer(as_json=as_json) as printer:
            page = await found.read(last=last, key=key)
            while True:
                printer.show(page)
                page = await found.read(after=page.cursor, key=key, wait_ms=30_000)

    ask(tail, **where)


@stream_command.command("views")
@click.argument("space")
@click.argument("stream")
@node_options
def _views(space: str, stream: str, as_json: bool, **where: Any) -> None:
    """Show the events of STREAM of SPACE by kind, and the calls that have no answer yet."""
    from crdtmem.api.streams.views import CountBy, open_calls

    async def read(client: Client) -> tuple[dict[str, int], dict[str, Event]]:
        found = await _stream_of(client, space, stream, to_read=True)
        return await found.view(CountBy("kind")), await found.view(open_calls)

    counts, calls = ask(read, **where)
    if as_json:
        waiting = [event.as_value() for event in calls.values()]
        print_json({"kinds": counts, "open_calls": waiting})
        return
    for kind, count in sorted(counts.items()):
        click.echo(f"{count:>8}  {one_line(kind) or '-'}")
    for event in list(calls.values())[-_SHOWN:]:
        click.echo(f"open: {_line(event)}")
    if len(calls) > _SHOWN:
        click.echo(f"and {counted(len(calls) - _SHOWN, 'earlier open call')}: see --json")


@stream_command.command("groups")
@click.argument("space")
@click.argument("stream")
@click.option(
    "--forget",
    metavar="GROUP",
    help="First remove this consumer group, so that retention no longer keeps events for it.",
)
@click.option("--group", "only", metavar="GROUP", help="Show only this group.")
@click.option("--after", default="", metavar="GROUP", help="Begin after this group.")
@click.option("--limit", type=click.IntRange(1), help="Show at most this many. Default: all.")
@node_options
@counts_once(in_steps=True)
def _groups(space: str, stream: str, forget: str | None, as_json: bool, **where: Any) -> None:
    """List the consumer groups of STREAM of SPACE by name, each with its lag and its cursor.

    Below a shared group stand its consumers, with their buckets. The lag is counted up to 10,000
    events. For the next page, pass the last name as --after.
    """
    from crdtmem.api.streams.lags import groups_with_lag

    selection = [where.pop(name) for name in ("only", "after", "limit")]

    async def behind(client: Client) -> list[tuple[Group, int]]:
        found = await _stream_of(client, space, stream, to_read=True)
        if forget is not None:
            await found.forget(forget)
        return [one async for one in groups_with_lag(found, await _selected(found, *selection))]

    groups = ask(behind, **where)
    if as_json:
        print_json({"groups": {group.name: _group_value(group, lag) for group, lag in groups}})
        return
    for group, lag in groups:
        more = "+" if lag == 10_000 else ""
        click.echo(f"{one_line(group.name)}  {lag}{more} behind  {group.cursor}")
        for one in group.consumers:
            renewed = f"lease renewed {local_time(one.renewed_us)}"
            name = one_line(f"{one.name}@{one.region}")
            click.echo(f"    {name}  {_buckets(one.buckets)}  {renewed}")
        if group.shared and not group.consumers:
            click.echo("    no consumer")
    if not groups:
        further = "further " if selection[1] else ""
        click.echo(f"no {further}group has read {one_line(stream)}", err=True)


async def _selected(
    stream: Stream[Any], only: str | None, after: str, limit: int | None
) -> list[Group]:
    """Return one group, or those after a name. Raises ``UnknownName`` if that one is missing."""
    if only is not None:
        if (group := await stream.group(only)) is None:
            raise UnknownName(f"the stream has no group {only!r:.60}", hint="leave out --group")
        return [group]
    groups: list[Group] = []
    while (left := int(min((limit or inf) - len(groups), 1_000))) and (
        page := await stream.list_groups(after=after, limit=left)
    ):
        groups, after = groups + page, page[-1].name
    return groups


def _group_value(group: Group, lag: int) -> dict[str, Any]:
    shared = {"consumers": [one.as_value() for one in group.consumers]} if group.shared else {}
    return {"behind": lag, "cursor": str(group.cursor), **shared}


def _buckets(numbers: tuple[int, ...]) -> str:
    """Return sorted numbers of buckets as ranges, such as ``buckets 0-10,31``."""
    runs = [[n for _, n in run] for _, run in groupby(enumerate(numbers), lambda at: at[1] - at[0])]
    ranges = [f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs]
    return f"buckets {','.join(ranges)}" if ranges else "no buckets"


@stream_command.command("consume")
@click.argument("space")
@click.argument("stream")
@click.argument("group")
@click.argument("command", nargs=-1)
@click.option(
    "--consumer",
    default="",
    help="This consumer's name, under which it gets its buckets back after a restart. "
    "Default: a random one.",
)
@click.option(
    "--after",
    metavar="CURSOR",
    help="A new group begins after this cursor, dot or time. Default: at the first event.",
)
@click.option(
    "--seek", metavar="CURSOR", help="First skip to this cursor, as after the error history_gap."
)
@click.option(
    "--lease",
    "lease_ms",
    type=Duration(100, 86_400_000, needs_unit=True),
    default="10s",
    show_default=True,
    help="How soon other consumers take over if this one is killed.",
)
@click.option(
    "--max-handling",
    "max_handling_ms",
    type=Duration(1, 86_400_000, needs_unit=True),
    default="5m",
    show_default=True,
    help="How long COMMAND may run before other consumers take over.",
)
@click.option(
    "--max-attempts",
    type=click.IntRange(1),
    help="Reject an event once COMMAND has failed for it this often. Default: never.",
)
@click.option(
    "--retry",
    "retry_ms",
    type=Duration(0, 86_400_000, needs_unit=True),
    default="1s",
    show_default=True,
    help="The pause before a failed event comes again.",
)
@click.option("--limit", type=click.IntRange(1), help="End after this many events or attempts.")
@click.option(
    "--idle",
    "idle_ms",
    type=Duration(0, needs_unit=True),
    help="End once no event has come for this long, such as 0s.",
)
@node_options
def _consume(
    space: str, stream: str, group: str, command: tuple[str, ...], as_json: bool, **where: Any
) -> None:
    """Consume STREAM of SPACE as one of the consumers that share GROUP, until SIGTERM.

    Events are printed and then committed. With COMMAND, written after --, that runs for each event
    instead, and reads it as one line of JSON. An exit code other than 0 is a failed attempt: the
    event comes again, and later events with its key wait for it. At SIGTERM the consumer finishes
    its current event, commits, and leaves the group.

    \b
    crdtmem stream consume shop orders billing --max-attempts 5 -- ./bill
    """
    from crdtmem.cli.stream_consumer import consume

    if command and shutil.which(command[0]) is None:
        # Otherwise the consumer would reject every event of the stream.
        raise click.UsageError(f"expected an executable program, got {command[0]!r}")
    terms = take_options(where, "consumer", "lease_ms", "max_handling_ms", "max_attempts")
    pace = take_options(where, "limit", "idle_ms", "retry_ms")
    moments = where.pop("after"), where.pop("seek")

    def show(event: Event) -> None:
        click.echo(json_text(event.as_value()) if as_json else _line(event))

    async def work(client: Client) -> None:
        found = await _stream_of(client, space, stream, to_read=True)
        after, seek = [
            await find_moment(client, found._space, text) if text else None for text in moments
        ]
        async with await found.subscribe(group, shared=True, after=after, **terms) as subscription:
            if seek is not None:
                subscription.seek(seek)
            await consume(subscription, command, show, **pace)

    ask(work, **where)


@stream_command.command("rejected")
@click.argument("space")
@click.argument("stream")
@click.option("--group", help="Print only the events that this group has rejected.")
@click.option("--after", metavar="CURSOR", help="Begin after this cursor, dot or time, such as 2h.")
@limit_option("Look at this many rejected events at most.", most=1_000)
@node_options
def _rejected(space: str, stream: str, group: str | None, as_json: bool, **where: Any) -> None:
    """Print the events of STREAM of SPACE that groups have rejected, each with its last error.

    They are the events of the stream STREAM.rejected, oldest first. Pass the cursor that follows
    them as --after to continue.
    """
    from crdtmem.api.streams.rejected import REJECTED_SUFFIX

    after, limit = where.pop("after"), where.pop("limit")

    async def read(client: Client) -> EventsRead:
        await _stream_of(client, space, stream, to_read=True)
        found = await _stream_of(client, space, stream + REJECTED_SUFFIX, to_read=False)
        cursor = None if after is None else await find_moment(client, found._space, after)
        return await found.read(after=cursor, limit=limit)

    page = ask(read, **where)
    events = [event for event in page.events if group in (None, event.headers.get("group"))]
    if as_json:
        print_json(EventsRead(events, page.cursor, page.ended, page.lacking).as_value())
        return
    for event in events:
        told = [event.headers.get(name, "-") for name in ("dot", "group", "attempts", "error")]
        click.echo(_line(event))
        click.echo("    " + one_line("{} rejected by {} at attempt {}: {}".format(*told)))
    click.echo(f"{'' if page.ended else 'more follow the '}cursor: {page.cursor}", err=True)


class _Printer:
    """Prints pages of events, and the cursor behind the last one at the end."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._cursor: Context | None = None

    def show(self, page: EventsRead, *, is_first: bool = False) -> None:
        """Print a page; with ``--json`` as one line, unless it is empty and not the first."""
        self._cursor = page.cursor
        if not self._as_json:
            for event in page.events:
                click.echo(_line(event))
        elif page.events or is_first:
            print_json(page.as_value())

    def __enter__(self) -> _Printer:
        return self

    def __exit__(self, *_: object) -> None:
        if self._cursor is not None and not self._as_json:
            click.echo(f"cursor: {self._cursor}", err=True)


def _line(event: Event) -> str:
    author = one_line(f"{event.author or '-'}@{event.region}")
    labels = " ".join(one_line(label) for label in (event.kind or "-", event.key) if label)
    return f"{local_time(event.at_us)} {author} {labels} {json_text(event.value)} {event.dot}"
