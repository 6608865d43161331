"""``crdtmem import``: writes the events of files, one transaction per event."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.cli.base import (
    about_option,
    ask,
    column_meanings,
    column_option,
    node_options,
    parse_space,
)
from crdtmem.cli.exit_codes import exit_code_of, print_json
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.progress import Watching
from crdtmem.cli.terminal import one_line
from crdtmem.client.client import Client
from crdtmem.crdt.text.counted import counted
from crdtmem.errors import CrdtmemError

if TYPE_CHECKING:
    from crdtmem.agent.agent_memory import AgentMemory
    from crdtmem.api.transfer.importing.writing import ImportTotals

_DEFAULT_SPACE: Final = "imported"
_AGENTS_SPACE: Final = "memories"


@click.command("import")
@click.argument(
    "paths",
    nargs=-1,
    required=True,
    type=click.Path(path_type=Path, allow_dash=True),
    metavar="PATH...",
)
@click.option(
    "--space",
    metavar="SPACE",
    help=f"The space to write to, such as team/notes. Default: {_DEFAULT_SPACE}, but "
    "records of `crdtmem export` keep their own spaces. With this option, an export "
    "of one space is written to SPACE instead.",
)
@click.option(
    "--user",
    metavar="NAME",
    help="Store conversations as this user's turns, which the user's agent recalls. The default "
    f"space is then {_AGENTS_SPACE}.",
)
@click.option(
    "--encoding", metavar="NAME", help="Encoding of files that are not in Unicode, such as cp1252."
)
@column_option
@click.option(
    "--restore",
    is_flag=True,
    help="Also write the events again that were imported before and have been deleted since.",
)
@click.option(
    "--spread",
    is_flag=True,
    help="With --space: write each fact to its user's group, so that users spread over shards.",
)
@about_option
@node_options
@counts_once(in_steps=True)
def import_command(
    paths: tuple[Path, ...],
    space: str | None,
    user: str | None,
    encoding: str | None,
    columns: tuple[str, ...],
    restore: bool,
    spread: bool,
    about: str,
    as_json: bool,
    **where: Any,
) -> None:
    """Write the events of files; - is standard input.

    A file holds JSON lines, a JSON document, or a CSV of facts with a header, plain or gzip: the
    output of `crdtmem export`, conversation turns (id, speaker, text), messages of models,
    conversations of ChatGPT and Claude, sessions of Claude Code and Codex, memories of mem0, Claude
    and Letta, of the MCP memory server or of a LangGraph store. Other JSON objects become
    registers, and facts if they state one. A download of ChatGPT or Claude may be the zip file or
    its folder. Events that were imported before are left out. An
    invalid line ends the import with an error that names it; the events before it stay. Invalid
    values of other products are reported at the end, with exit code 4.

    Guide: docs/import.md.

    \b
    crdtmem import chatgpt-export.zip --user alice
    crdtmem import facts.csv --column Datum=valid_at --encoding cp1252
    """
    _check_options(space, user, restore=restore, spread=spread)
    redirect = space is not None and user is None
    options: dict[str, Any] = {"restore": restore, "about": about, "spread": spread}
    meanings = column_meanings(columns)

    async def run(client: Client) -> list[ImportTotals]:
        from crdtmem.agent.imported_turns import import_turns
        from crdtmem.api.facts.layout import find_layout
        from crdtmem.api.transfer.importing.formats import read_events
        from crdtmem.api.transfer.importing.writing import import_events, require_one_space

        name = parse_space(space or _DEFAULT_SPACE)
        if redirect and not (spread or restore):
            layout = await find_layout(client.space(name).facts)
            options["spread"] = bool(layout.is_spread) and layout.has_own is False
        done = []
        for path in paths:
            with (
                _rereadable(path, always=redirect) as held,
                Watching(f"importing {path.name}", quiet=as_json) as watching,
            ):
                if redirect:
                    require_one_space(read_events(held, encoding=encoding, columns=meanings))
                read = partial(read_events, held, encoding=encoding, columns=meanings)
                if user is None:
                    events = read(watching.update)
                    totals = await import_events(client, events, name, redirect=redirect, **options)
                else:
                    async with _agent(client, space, about, spread, where["timeout_ms"]) as agent:
                        totals = await import_turns(agent, user, read(), watching.update)
            totals.refused = [_with_original_path(path, held, error) for error in totals.refused]
            done.append(totals)
            if not as_json:
                click.echo(one_line(f"{path}: {_summary(totals)}"))
        return done

    _report(paths, ask(run, **where), as_json=as_json)


def _check_options(space: str | None, user: str | None, *, restore: bool, spread: bool) -> None:
    if spread and space is None and user is None:
        raise click.UsageError("--spread needs --space")
    if user is not None and not user.strip():
        raise click.BadParameter("expected a name", param_hint="--user")
    if user is not None and restore:
        raise click.UsageError("--user never restores deleted turns; leave --restore out")


def _report(paths: tuple[Path, ...], totals: list[ImportTotals], *, as_json: bool) -> None:
    """Print what follows the files' summaries, and exit with the code of a refused value."""
    if as_json:
        files = [
            {"path": str(path), **each.as_value()} for path, each in zip(paths, totals, strict=True)
        ]
        print_json({"files": files, "events": sum(each.events for each in totals)})
    elif any("chat" in each.shapes for each in totals):
        click.echo("crdtmem: an agent recalls conversations only with --user NAME", err=True)
    refused = [error for each in totals for error in each.refused]
    for error in refused if not as_json else ():
        click.echo(f"crdtmem: {one_line(f'{error.message} ({error.hint})')}", err=True)
    if refused:
        sys.exit(exit_code_of(refused[0]))


def _agent(
    client: Client, space: str | None, about: str, spread: bool, timeout_ms: int
) -> AgentMemory:
    """Return the memory of an agent, which stores turns where the user's own agent finds them."""
    from crdtmem.agent.agent_memory import AgentMemory

    session = client.session(about=about) if about else client
    options: dict[str, Any] = {"spread": True} if spread else {}
    return AgentMemory(session, space=space or _AGENTS_SPACE, timeout_ms=timeout_ms, **options)


@contextmanager
def _rereadable(path: Path, *, always: bool) -> Iterator[Path]:
    """Yield a path to read; if ``always``, standard input is copied, to be read twice."""
    if str(path) != "-" or not always:
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="crdtmem-") as folder:
        copied = Path(folder, "stdin")
        with copied.open("wb") as file:
            shutil.copyfileobj(sys.stdin.buffer, file)
        try:
            yield copied
        except CrdtmemError as error:
            raise _with_original_path(path, copied, error) from error


def _with_original_path(path: Path, held: Path, error: CrdtmemError) -> CrdtmemError:
    """Return a copy of an error that names the user's ``path``, not the temporary ``held``."""
    if held == path:
        return error
    message = error.message.replace(str(held), str(path))
    return type(error)(message, hint=error.hint, **{**error.details, "path": str(path)})


def _summary(totals: ImportTotals) -> str:
    """Return the outcome as text: the number of events, and those left out with the reason."""
    parts = [counted(totals.events, "event")]
    if totals.repeated:
        parts.append(f"{totals.repeated} known already")
    if totals.deleted:
        parts.append(f"{totals.deleted} of them deleted since (--restore writes them again)")
    if plain := totals.shapes.get("object"):
        parts.append(f"{plain} of no known format: kept as registers, which recall does not search")
    parts += [f"{count} skipped: {reason}" for reason, count in totals.skipped.items()]
    if totals.refused:
        parts.append(f"{len(totals.refused)} refused")
    return ", ".join(parts)
