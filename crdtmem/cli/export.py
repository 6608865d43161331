"""``crdtmem export``: writes every event and live entry as a line of JSON."""

from __future__ import annotations

import gzip
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, BinaryIO, TextIO

import click

from crdtmem.api.holders import missing_versions_note
from crdtmem.cli.base import ask, find_space, node_options
from crdtmem.cli.exit_codes import json_text, print_json
from crdtmem.cli.progress import Watching
from crdtmem.cli.terminal import one_line
from crdtmem.client.client import Client
from crdtmem.crdt.space_names import parse_space
from crdtmem.crdt.text.counted import counted
from crdtmem.errors import InvalidValue


@click.command("export")
@click.argument("path", type=click.Path(path_type=Path, allow_dash=True), default="-")
@click.option(
    "--space",
    metavar="SPACE",
    help="Export only this space, such as team/notes. Default: all spaces.",
)
@click.option("--about", default="", metavar="NAME", help="Export only the data of this person.")
@click.option(
    "--history",
    is_flag=True,
    help="With --about: also export the person's earlier values, which were overwritten since.",
)
@click.option(
    "--find", "words", multiple=True, metavar="WORDS",
    help="With --about: also export the entries that contain these words; repeatable.",
)  # fmt: skip
@node_options
def export_command(
    path: Path,
    space: str | None,
    about: str,
    history: bool,
    words: tuple[str, ...],
    as_json: bool,
    **where: Any,
) -> None:
    """Write every event and live entry, at one moment, as JSON lines to PATH or standard output.

    PATH is created when the export is complete, and only its owner can read it. If its name ends
    with .gz, it is compressed.

    Each line is the operation that writes the entry again, with author, region, time and dot;
    `crdtmem import` reads it. With --json, PATH is required, and the number of records is printed.

    With --about, the file has all that was written about a person, for the person to take along.

    \b
    crdtmem export notes.jsonl.gz --space team/notes
    crdtmem export alice.jsonl --about alice --history
    """
    if (history or words) and not about:
        raise click.UsageError(f"{'--history' if history else '--find'} goes with --about")
    to_output = str(path) == "-"
    if as_json and to_output:
        raise click.UsageError("--json prints one object: give a PATH for the lines")
    if not to_output and path.exists():
        raise _exists(path)

    async def export(client: Client) -> int:
        count, name = 0, None if space is None else parse_space(space)
        with _output(path) as lines, Watching("exporting", quiet=as_json or to_output) as watching:
            async for record in client.export(name, about=about, history=history, words=words):
                lines.write(json_text(record) + "\n")
                count += 1
                if count % 1_000 == 0:
                    watching.update(count, None)
                name = name or tuple(record["space"])
        if space is not None and not count:
            await find_space(client, space, to_read=True)
        if history and name is not None:
            # Each page of versions lists the gaps of the node, whatever its key.
            missing = (await client.history(name, "register", "any", limit=1)).missing
            if note := await missing_versions_note(client, name, missing):
                click.echo(f"overwritten versions may be missing; {one_line(note)}", err=True)
        return count

    count = ask(export, **where)
    if as_json:
        print_json({"path": str(path), "records": count})
    elif not to_output:
        click.echo(f"{path}: {counted(count, 'record')}")


@contextmanager
def _output(path: Path) -> Iterator[TextIO]:
    """Open a temporary file that is renamed to ``path`` at the end, or removed on failure."""
    if str(path) == "-":
        yield sys.stdout
        return
    from crdtmem.store.files import replacing

    with replacing(path) as file:
        with _packed(file) if path.suffix == ".gz" else nullcontext(file) as written:
            lines = io.TextIOWrapper(written, encoding="utf-8")
            yield lines
            lines.flush()
            lines.detach()
        if path.exists():
            raise _exists(path)


def _packed(file: BinaryIO) -> gzip.GzipFile:
    return gzip.GzipFile(filename="", mode="wb", fileobj=file)


def _exists(path: Path) -> InvalidValue:
    return InvalidValue(f"{path} exists", hint="name a new file")
