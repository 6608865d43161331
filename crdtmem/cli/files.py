"""``crdtmem files``: lists, reads, explains and restores the files of a space."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from crdtmem.api.files import Files
from crdtmem.cli.base import ask, find_space, node_options, parse_space, take_options, write_options
from crdtmem.cli.exit_codes import print_json
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.reading_commands import only_reads
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line, visible
from crdtmem.cli.times import find_moment, local_time, moment_field
from crdtmem.client.client import Client

if TYPE_CHECKING:
    from crdtmem.api.files.files import FileHistory


_as_of_option = click.option(
    "--as-of",
    metavar="MOMENT",
    help="Read the files as they were at a time (yesterday, 2h, 2026-03-01T12:30), a dot "
    "or a context. Default: now.",
)


@click.group("files")
def files_command() -> None:
    """List, read, explain and restore the files of a space.

    `crdtmem folder` keeps a local folder equal to them.
    """


def _ask_files[T](
    space: str, work: Callable[[Files], Awaitable[T]], where: dict[str, Any], as_of: str | None
) -> T:
    """Do some work with the files of a space, now or as of a moment."""

    async def run(client: Client) -> T:
        files = client.space(await find_space(client, space, to_read=as_of is None)).files
        if as_of is not None:
            files = files.as_of(await find_moment(client, files._space, as_of))
        elif only_reads(click.get_current_context()):
            # A session that can write would store conflict copies while it reads.
            files = Files(files._backend, files._space, None)
        return await work(files)

    return ask(run, **where)


@files_command.command("list")
@click.argument("space")
@click.argument("folder", default="")
@_as_of_option
@node_options
def _list(space: str, folder: str, as_of: str | None, as_json: bool, **where: Any) -> None:
    """List the files of SPACE, or of a FOLDER in it, with their sizes."""
    found = _ask_files(space, lambda files: files.list(folder), where, as_of)
    if as_json:
        print_json({"files": [asdict(file) for file in found], **moment_field()})
        return
    for file in found:
        size = "merged" if file.size is None else str(file.size)
        click.echo(f"{size:>10}  {one_line(file.path)}")
    if not found:
        place = f"{space}, folder {folder}" if folder else space
        click.echo(f"no files in {one_line(place)}", err=True)


@files_command.command("read")
@click.argument("space")
@click.argument("path")
@_as_of_option
@node_options
def _read(space: str, path: str, as_of: str | None, as_json: bool, **where: Any) -> None:
    """Print the file PATH of SPACE as it is. With --json, only texts can be printed.

    A terminal gets a replacement character in place of each control character.
    """
    content = _ask_files(space, lambda files: files.read(path), where, as_of)
    if as_json:
        if isinstance(content, bytes):
            raise click.UsageError(f"{path} is binary, not text: read it without --json")
        print_json({"path": path, "text": content, **moment_field()})
        return
    if sys.stdout.isatty():
        text = content if isinstance(content, str) else content.decode(errors="replace")
        click.echo("\n".join(map(visible, text.replace("\r\n", "\n").split("\n"))), nl=False)
    else:
        sys.stdout.buffer.write(content.encode() if isinstance(content, str) else content)


@files_command.command("history")
@click.argument("space")
@click.argument("path")
@node_options
def _history(space: str, path: str, as_json: bool, **where: Any) -> None:
    """List each change of the file PATH of SPACE, oldest first.

    `crdtmem files read SPACE PATH --as-of DOT` prints the file after a change.
    """
    from crdtmem.api.holders import missing_versions_note

    async def read(client: Client) -> tuple[FileHistory, str]:
        name = await find_space(client, space, to_read=True)
        found = await client.space(name).files.history(path)
        return found, await missing_versions_note(client, name, found.missing)

    versions, note = ask(read, **where)
    if as_json:
        missing = [[f"{replica:016x}", *span] for replica, *span in versions.missing]
        print_json({"versions": [asdict(version) for version in versions], "missing": missing})
        return
    if note:
        click.echo(one_line(note), err=True)
    if not versions:
        click.echo(f"no file in {one_line(space)} was ever called {one_line(path)}", err=True)
        return
    rows = []
    for one in versions:
        size = "deleted" if not one.exists else "merged" if one.size is None else str(one.size)
        author = one.author or "-"
        rows.append((local_time(one.time_us), author, one.region, one.path, size, one.dot))
    print_table(("time", "author", "region", "path", "size", "dot"), rows)


@files_command.command("restore")
@click.argument("space")
@click.argument("path")
@click.option(
    "--as-of",
    metavar="MOMENT",
    required=True,
    help="The moment to go back to: a time (yesterday, 2h, 2026-03-01T12:30), a dot or a context.",
)
@write_options
@node_options
@counts_once(in_steps=True)
def _restore(space: str, path: str, as_of: str, as_json: bool, **given: Any) -> None:
    """Write PATH of SPACE as it was at a moment.

    A file gets its former content back. Of a folder, the files that were deleted since come back;
    those that exist stay as they are, also under a new name.

    \b
    crdtmem files restore me/notes projects --as-of 10m
    """
    writer = take_options(given, "author", "trust", "durability")

    async def restore(client: Client) -> list[str]:
        session = client.session(**writer, timeout_ms=given["timeout_ms"])
        files = session.space(parse_space(space)).files
        past = files.as_of(await find_moment(client, files._space, as_of))
        former = await past.list(path)
        if not former:
            await files.write(path, await past.read(path))
            return [path]
        present = await files.list()
        kept = {file.id for file in present} | {file.path for file in present}
        restored = [file.path for file in former if kept.isdisjoint((file.id, file.path))]
        for one in restored:
            await files.write(one, await past.read(one))
        return restored

    restored = ask(restore, **given)
    if as_json:
        print_json({"restored": restored, **moment_field()})
        return
    for one in restored:
        click.echo(f"restored: {one_line(one)}")
    if not restored:
        click.echo(f"no file of {one_line(path)} was deleted since", err=True)
