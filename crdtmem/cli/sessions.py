"""``crdtmem sessions``: keeps the transcripts of coding agents equal on all machines."""

from __future__ import annotations

import os
import platform
import sys
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from crdtmem.cli.base import node_options, own_store_file, parse_space
from crdtmem.cli.exit_codes import EXIT_FOUND
from crdtmem.cli.folder import SyncPrinter, require_watcher, run_with_memory
from crdtmem.cli.register import AGENTS

if TYPE_CHECKING:
    from crdtmem.client.client import Client
    from crdtmem.integrations.sessions import ClaudeCode, Codex, Sessions


@click.group("sessions")
def sessions_command() -> None:
    """Sync the sessions of a coding agent, so that you can resume them on any machine.

    Guide: docs/sessions.md.
    """


@sessions_command.command("sync")
@click.argument("program", metavar="AGENT", type=click.Choice(["claude-code", "codex"]))
@click.option(
    "--space", metavar="SPACE", help="The space that holds the sessions. Default: sessions/AGENT."
)
@click.option(
    "--project",
    "projects",
    metavar="NAME=PATH",
    multiple=True,
    help="Sync this folder too, under the same project name on all machines. Needed if it has "
    "no git remote, or if its checkout is not found. Repeatable; the name is remembered.",
)
@click.option(
    "--all-projects",
    is_flag=True,
    help="Sync the sessions of all projects. Default: those of the working folder's project.",
)
@click.option("--once", is_flag=True, help="Sync once and end, instead of watching for changes.")
@click.option(
    "--dry-run",
    is_flag=True,
    help="Change nothing: only show what would be sent or received.",
)
@click.option(
    "--allow-secrets", is_flag=True, help="Also send sessions in which a key or token was found."
)
@click.option(
    "--author",
    help="The name of this machine in the history and in notes on open sessions. Default: "
    "its host name.",
)
@click.option(
    "--about",
    default="",
    metavar="NAME",
    help="Mark the sessions as data of this person, so that `crdtmem erase NAME` removes "
    "them from the space.",
)
@node_options
def _sync(
    program: str,
    space: str | None,
    projects: tuple[str, ...],
    all_projects: bool,
    once: bool,
    dry_run: bool,
    allow_secrets: bool,
    author: str | None,
    about: str,
    as_json: bool,
    **where: Any,
) -> None:
    """Keep this project's sessions of AGENT equal on all machines, until interrupted.

    AGENT is claude-code or codex. Its own "resume" then lists the sessions of all machines, in the
    checkout with the same git remote. Files of sessions that are open are not changed.

    \b
    crdtmem sessions sync claude-code --node 127.0.0.1:7480
    crdtmem sessions sync codex --once --project notes=~/notes
    """
    if not (once or dry_run):
        require_watcher()
    named = dict(map(_project, projects))
    from crdtmem.integrations.folder.service import keep_equal, make_equal
    from crdtmem.integrations.sessions import Sessions

    agent, text = _agent_of(program), space or f"sessions/{program}"
    mark = blake2b(f"{agent.home}\n{text}".encode(), digest_size=8).hexdigest()
    journal = own_store_file().with_name(f"sessions-{mark}.db")

    skipped: dict[str, str] = {}

    async def work(client: Client, *, is_named: bool = True) -> None:  # noqa: ARG001
        name = parse_space(text)
        printer = SyncPrinter(as_json=as_json)
        undone: set[str] = set()

        def report(event: str, path: str) -> None:
            if event.startswith("to be "):
                undone.add(path)
            printer.show(event, path)

        def open_sessions() -> Sessions:
            return Sessions(
                agent,
                client,
                name,
                journal,
                machine=author or platform.node(),
                about=about,
                named=named,
                working_folder=None if all_projects else Path.cwd(),
                allow_secrets=allow_secrets,
                dry_run=dry_run,
                report=report,
            )

        with printer:
            if not (once or dry_run):
                await keep_equal(agent.root, name, client, open_sessions, report, is_strict=True)
            skipped.update(await make_equal(open_sessions(), report))
        printer.end(skipped, is_equal=not (skipped or undone))

    run_with_memory(work, where)
    if skipped:
        sys.exit(EXIT_FOUND)


def _agent_of(program: str) -> ClaudeCode | Codex:
    from crdtmem.integrations.sessions import ClaudeCode, Codex

    settings = AGENTS[program].path()
    if program == "codex":
        return Codex(settings.parent, settings)
    home = os.environ.get("CLAUDE_CONFIG_DIR")
    return ClaudeCode(Path(home) if home else settings.parent / ".claude", settings)


def _project(text: str) -> tuple[str, Path]:
    """Return the name and the folder of a project. Raises ``click.BadParameter``."""
    name, _, folder = text.partition("=")
    path = Path(folder).expanduser()
    if not name or ":" in name or "//" in name or not folder or not path.is_dir():
        raise click.BadParameter(
            f"expected NAME=PATH of a folder, got {text!r:.80}", param_hint="--project"
        )
    return name, path
