"""``crdtmem conflicts``: lists the places that hold concurrent values, with all of them."""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterator
from typing import TYPE_CHECKING, Any

import click

from crdtmem.api.conflicts import content_text, forked_thread, one_per_fork
from crdtmem.api.facts.fact import Claim
from crdtmem.cli.base import ask, find_space, limit_option, node_options
from crdtmem.cli.exit_codes import json_text, plain_text, print_json
from crdtmem.cli.file_keys import files_of
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.crdt.edits import ABSENT, PartPath
from crdtmem.crdt.edits.lines import Style
from crdtmem.crdt.space_names import space_text
from crdtmem.teams.conflicts import support_text, topic_at
from crdtmem.teams.topic import Topic

if TYPE_CHECKING:
    from crdtmem.client.client import Client
    from crdtmem.replica.read_results import Conflict

_HEADER = ("place", "read", "author", "region", "time", "value")
_FACT = "fact"


@click.command("conflicts")
@click.argument("space", required=False)
@limit_option("The most conflicts to list.")
@node_options
def conflicts_command(space: str | None, limit: int, as_json: bool, **where: Any) -> None:
    """List what agents wrote concurrently, of SPACE or of all spaces.

    Readers see the value that is marked: the space's resolver has chosen or merged it. Where the
    rest of a dict, list or text has merged, only its contested parts are shown, each with its path;
    --json has the whole values too. A team's topic has a row for each side, and its leader is
    marked.

    \b
    crdtmem conflicts
    crdtmem conflicts team/plans
    crdtmem settle team/plans city --side ada
    """
    topics: dict[tuple[Any, str], Topic] = {}

    async def read(client: Client) -> tuple[list[Conflict], dict[tuple[Any, str], str], int]:
        name = None if space is None else await find_space(client, space, to_read=True, groups=True)
        found = await client.conflicts(name)
        if not as_json:
            found = [*one_per_fork(found, set())]
        shown, paths = found[:limit], dict[tuple[Any, str], str]()
        for held in dict.fromkeys(conflict.space for conflict in shown):
            keys = [conflict.key for conflict in shown if conflict.space == held]
            for key, file in (await files_of(client, held, keys)).items():
                if file is not None:
                    paths[held, key] = file.path
        for one in shown:
            if one.datatype == _FACT and (topic := await topic_at(client, one.space, one.key)):
                topics[one.space, one.key] = topic
        return shown, paths, len(found) - len(shown)

    shown, paths, more = ask(read, **where)
    if as_json:
        values = [{**conflict.as_value(), "path": conflict.path} for conflict in shown]
        for value, one in zip(values, shown, strict=True):
            if one.datatype == _FACT and (topic := topics.get((one.space, one.key))):
                value["sides"] = topic.as_value()["sides"]
        print_json({"conflicts": values, "more": more})
        return
    if not shown:
        click.echo("there are no conflicts", err=True)
        return
    rows: list[tuple[str, ...]] = []
    for one in shown:
        topic = topics.get((one.space, one.key)) if one.datatype == _FACT else None
        rows += _rows(one, paths) if topic is None else _rows_of_sides(one, topic)
    print_table(_HEADER, rows)
    for one in shown:
        if one.complaint:
            place = f"{space_text(one.space)} {'/'.join([one.key, *one.path])}"
            click.echo(one_line(f"{place}: the merge fails the schema: {one.complaint}"))
    if more:
        click.echo(f"there is more: --limit {len(shown) + more}", err=True)
    click.echo(one_line(_way_out(shown, topics)), err=True)


def _rows(
    conflict: Conflict, paths: dict[tuple[Any, str], str]
) -> Iterator[tuple[str, str, str, str, str, str]]:
    """Yield a row for each side of each contested part of a place."""
    key = paths.get((conflict.space, conflict.key), conflict.key)
    place = f"{space_text(conflict.space)}  {'/'.join([key, *conflict.path])}"
    if thread := forked_thread(conflict):
        place = f"{space_text(thread[:1])}  fork of thread {thread[1]}"
    is_read = [sibling["value"] == conflict.value for sibling in conflict.siblings]
    if thread or [*conflict.parts] in ([], [()]):
        texts = [
            "continued the thread" if thread else _text(conflict, sibling["value"])
            for sibling in conflict.siblings
        ]
        yield from _rows_of_part(conflict, place, texts, [mark and not thread for mark in is_read])
        return
    for path, parts in conflict.parts.items():
        texts = ["(removed)" if part is ABSENT else plain_text(part) for part in parts]
        if conflict.file is None or type(conflict.value) is str:
            # Otherwise it is a long file, which is listed by its hash.
            read = _part_at(conflict.value, path)
            is_read = [part == read for part in parts]
        yield from _rows_of_part(conflict, f"{place}  {json_text([*path])}", texts, is_read)


def _rows_of_part(
    conflict: Conflict, place: str, texts: list[str], is_read: list[bool]
) -> Iterator[tuple[str, str, str, str, str, str]]:
    for sibling, text, mark in zip(conflict.siblings, texts, is_read, strict=True):
        author, time = sibling["author"] or "-", local_time(sibling["time_us"])
        yield place, "*" * mark, author, sibling["region"], time, text
        place = ""


def _part_at(value: Any, path: PartPath) -> Any:
    """Return a contested part as it is read."""
    for step in path:
        if type(value) is dict:
            value = value.get(step, ABSENT)
        else:
            value = (Style.of(value).lines(value) if type(value) is str else value)[int(step)]
    return value


def _rows_of_sides(conflict: Conflict, topic: Topic) -> Iterator[tuple[str, ...]]:
    for at, (first, *_) in enumerate(topic.findings):
        place = ("", "") if at else (f"{space_text(conflict.space)}  {topic.name or topic.id}", "*")
        time = local_time(first.recorded_at_us)
        yield *place, support_text(topic, at, 1), first.region, time, str(first)


def _text(conflict: Conflict, value: Any) -> str:
    if conflict.datatype == _FACT:
        return str(Claim.of(value))
    if conflict.file is not None:
        return content_text(value)
    return plain_text(value)


def _way_out(shown: list[Conflict], topics: Container[tuple[Any, str]]) -> str:
    """Return how the first conflict is settled."""
    first = shown[0]
    space = space_text(first.space)
    if forked_thread(first):
        return "a thread's next run joins its branches; to compare them, open /conflicts of a node"
    if (first.space, first.key) in topics:
        return f"to settle one: crdtmem team settle {first.space[-1]} TEXT --topic {first.key}"
    if first.datatype == _FACT:
        return f"to settle one: crdtmem facts resolve {space} {first.key} --claim DOT"
    if first.datatype == "document":
        return "to settle one: edit that name, or open /conflicts of a node in a browser"
    member = [word for name in first.path for word in ("--member", name)]
    command = shlex.join(["crdtmem", "settle", space, first.file or first.key, *member])
    return f"to settle one: {command} --side AUTHOR, or --part PATH VALUE"
