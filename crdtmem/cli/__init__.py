"""The ``crdtmem`` command.

Each command reports what it did, what went wrong and what to do about it. A table lists the
commands, and each one's module is imported only when it is called, so that ``--help`` and ``get``
start quickly. Every command but ``demo``, ``node``, ``restore``, ``config``, ``keyring generate``
and ``keys generate`` asks the running node over its control socket.

Every command takes ``--help`` and ``--json``. Exit codes:

==== ==================================================================
code meaning
==== ==================================================================
0    done
1    a defect of this program, or an error without a code of its own
2    the command line or a setting is wrong
3    the node cannot be reached, or is of another version
4    refused; nothing was changed (or: durable here, not yet as asked)
5    the store: locked, full, read-only, corrupt, failed
6    not converged, or a check found problems
7    the node found a defect of its own and stopped; start it again
130  interrupted
==== ==================================================================

An error is one line on standard error, ``crdtmem: MESSAGE (HINT)``; with ``--json`` it is
``{"error": {"code", "message", "hint", "details"}}`` on standard output.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import click

from crdtmem.cli.exit_codes import EXIT_USAGE, fail
from crdtmem.cli.terminal import prepare_output, typed_text
from crdtmem.common.addresses import without_secrets
from crdtmem.runtime.process_tuning import own_process
from crdtmem.system import require_posix
from crdtmem.version import __version__

__all__ = ["COMMANDS", "CommandEntry", "main"]


_OPTION: Final = re.compile(r"--?[A-Za-z][A-Za-z0-9_-]*(=.*)?", re.DOTALL)


class CommandEntry(NamedTuple):
    """The module of a command, and its line in the overview."""

    module: str
    summary: str


_GROUPS: Final = {
    "Begin": {
        "demo": CommandEntry(
            "crdtmem.cli.demo.command", "Run three regions, cut a link, and compare them."
        ),
        "node": CommandEntry("crdtmem.cli.node", "Run a node in the foreground."),
        "console": CommandEntry("crdtmem.cli.console", "Open the pages of a store in a browser."),
        "token": CommandEntry("crdtmem.cli.owner_token", "Print the owner's token for clients."),
        "invite": CommandEntry("crdtmem.cli.join", "Print a line that lets a machine join."),
        "join": CommandEntry("crdtmem.cli.join", "Join the cluster that a line invites to."),
        "status": CommandEntry("crdtmem.cli.status", "Show the state and the load of a node."),
    },
    "Facts": {
        "facts": CommandEntry("crdtmem.cli.facts", "Add and find facts, and settle conflicts."),
        "learn": CommandEntry("crdtmem.cli.learn", "Let a model learn facts from agents' turns."),
        "relearn": CommandEntry("crdtmem.cli.relearn", "List failed turns, or learn turns again."),
        "prompt": CommandEntry("crdtmem.cli.recall", "Show the memories that an agent gets."),
        "recall": CommandEntry("crdtmem.cli.recall", "Search facts by a question, with scores."),
        "conflicts": CommandEntry("crdtmem.cli.conflicts", "List values that compete."),
        "settle": CommandEntry("crdtmem.cli.settle", "Settle a conflict of a value or a file."),
        "judge": CommandEntry(
            "crdtmem.cli.judge", "Let a model find facts that contradict others."
        ),
        "drift": CommandEntry("crdtmem.cli.facts", "List facts of instructions that changed."),
        "index": CommandEntry("crdtmem.cli.recall", "Show, verify or rebuild recall's indexes."),
    },
    "Data": {
        "get": CommandEntry("crdtmem.cli.values", "Read one key."),
        "set": CommandEntry("crdtmem.cli.values", "Write one key."),
        "list": CommandEntry("crdtmem.cli.list_keys", "List the spaces, or the keys of one."),
        "select": CommandEntry("crdtmem.cli.select", "Find items in many spaces by their values."),
        "history": CommandEntry("crdtmem.cli.history", "List every write of one key, in order."),
        "changes": CommandEntry("crdtmem.cli.changes", "Print changes, or follow them."),
        "stream": CommandEntry("crdtmem.cli.streams", "Publish events, and read or follow them."),
        "files": CommandEntry("crdtmem.cli.files", "List and read files, now or in the past."),
        "import": CommandEntry("crdtmem.cli.import_files", "Write the events of files."),
        "export": CommandEntry("crdtmem.cli.export", "Write all events and entries as JSON lines."),
        "bridge": CommandEntry(
            "crdtmem.cli.bridge", "Keep PostgreSQL or another system equal to a memory."
        ),
        "policy": CommandEntry("crdtmem.cli.policy", "Show or change a space's policy and quotas."),
        "usage": CommandEntry("crdtmem.cli.usage", "Show how much a space holds, and its quotas."),
        "subject": CommandEntry("crdtmem.cli.subjects", "List all that is held about a person."),
        "erase": CommandEntry("crdtmem.cli.subjects", "Erase the data of a person everywhere."),
        "receipt": CommandEntry("crdtmem.cli.subjects", "Print or check the proof of an erasure."),
    },
    "Agents": {
        "register": CommandEntry("crdtmem.cli.register", "Add crdtmem to an agent's settings."),
        "mcp": CommandEntry("crdtmem.cli.mcp", "Serve a memory to Claude Code, Codex and others."),
        "team": CommandEntry("crdtmem.cli.team", "Share, show and settle a team's findings."),
        "tasks": CommandEntry("crdtmem.cli.tasks", "Hand out tasks, and claim and finish them."),
        "folder": CommandEntry("crdtmem.cli.folder", "Keep a local folder and a space equal."),
        "sessions": CommandEntry(
            "crdtmem.cli.sessions", "Go on with an agent's sessions on all machines."
        ),
        "undo": CommandEntry("crdtmem.cli.undo", "Take back what one author wrote."),
    },
    "Cluster": {
        "members": CommandEntry("crdtmem.cli.members", "Show the members of the cluster."),
        "shards": CommandEntry(
            "crdtmem.cli.shards.command", "Run, show and split the shards of a memory."
        ),
        "retire": CommandEntry("crdtmem.cli.retire", "Take a node out of the cluster for good."),
        "leave": CommandEntry("crdtmem.cli.members", "Stop a node once others have its changes."),
        "evict": CommandEntry("crdtmem.cli.rescue", "Evict a member for good."),
        "keys": CommandEntry("crdtmem.cli.keys", "Create, list and revoke clients' API keys."),
        "keyring": CommandEntry("crdtmem.cli.keyring", "Create a key ring, or rotate its keys."),
        "audit": CommandEntry("crdtmem.cli.keys", "Show the audit log of the cluster."),
        "config": CommandEntry("crdtmem.cli.config", "Check and explain the settings."),
        "backup": CommandEntry("crdtmem.cli.backup", "Copy a running node's store."),
    },
    "Repair": {
        "doctor": CommandEntry("crdtmem.cli.doctor", "List a node's problems with their remedies."),
        "verify": CommandEntry("crdtmem.cli.status", "Check everything that a node has stored."),
        "restore": CommandEntry("crdtmem.cli.backup", "Create a new store from a backup."),
        "rescue": CommandEntry("crdtmem.cli.rescue", "List or re-apply writes beyond a cut."),
        "rejoin": CommandEntry("crdtmem.cli.rescue", "Rejoin the cluster that evicted this node."),
        "budgets": CommandEntry("crdtmem.cli.budgets", "Take back the budgets of lost nodes."),
    },
}
"""The commands under their headings in the overview."""

COMMANDS: Final[Mapping[str, CommandEntry]] = MappingProxyType(
    {name: entry for group in _GROUPS.values() for name, entry in group.items()}
)
"""Every command. The module has it under its name, with ``_command`` appended."""

_ONLY_POSIX: Final = frozenset({"bridge", "folder", "sessions", "shards"})


class _Commands(click.Group):
    """A group that imports a command's module only when it is needed."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names, in the order of the table."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return one command."""
        entry = COMMANDS.get(cmd_name)
        if entry is None:
            return None
        if cmd_name in _ONLY_POSIX:
            require_posix(f"the command {cmd_name}")
        module = importlib.import_module(entry.module)
        command: click.Command = getattr(module, f"{cmd_name}_command")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that the arguments name; an unknown one fails with the nearest."""
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            from difflib import get_close_matches

            near = get_close_matches(args[0], COMMANDS, 1)
            if not near or "such command" not in error.message:
                raise
            raise click.UsageError(f"{error.message} Did you mean {near[0]!r}?", ctx) from error

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. A reader that has seen enough of its output, such as head, ends it."""
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except OSError as error:
            from crdtmem.system.process import is_output_unread

            if not is_output_unread(error):
                raise
            # The interpreter flushes what is left of the output at its end.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return 0
        except SystemExit as ended:
            # rich has done the same, and ends with 1.
            if not isinstance(ended.__context__, BrokenPipeError):
                raise
            return 0
        return result

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the overview from the table alone."""
        width = max(map(len, COMMANDS))
        for heading, group in _GROUPS.items():
            rows = [(name.ljust(width), entry.summary) for name, entry in group.items()]
            with formatter.section(heading):
                formatter.write_dl(rows)


def _separate_values(root: click.Group, arguments: Sequence[str]) -> list[str]:
    """Return a command line with options first, then ``--`` and values, such as ``-5 °C at night``.

    An option is one or two dashes and a name without spaces. Any other argument that begins with a
    dash is a value, and is moved behind ``--``, where click accepts it. A command line without such
    values is returned unchanged.
    """
    given = list(arguments)
    options_end = given.index("--") if "--" in given else len(given)
    if all(_OPTION.fullmatch(a) or a == "-" or a[:1] != "-" for a in given[:options_end]):
        return given
    command: click.Command | None = root
    context, at = click.Context(root), 0
    while isinstance(command, click.Group):
        if at == len(given) or given[at].startswith("-"):
            return given
        command = command.get_command(context, given[at])
        at += 1
    return given if command is None else [*given[:at], *_options_first(command, given[at:])]


def _options_first(command: click.Command, arguments: list[str]) -> list[str]:
    """Return the options with their values, then ``--`` and the other arguments."""
    taken = {
        name: 0 if option.is_flag or option.count else option.nargs
        for option in command.params
        if isinstance(option, click.Option)
        for name in option.opts
    }
    options: list[str] = []
    values: list[str] = []
    rest = iter(arguments)
    for argument in rest:
        if argument == "--":
            values += rest
        elif _OPTION.fullmatch(argument):
            options.append(argument)
            options += islice(rest, taken.get(argument, 0))
        else:
            values.append(argument)
    return [*options, "--", *values]


def _explain_dashes(error: click.ClickException) -> click.ClickException:
    """Add to the error for an unknown option how to pass it as a value, if the command takes any.

    Other errors are returned unchanged.
    """
    if not isinstance(error, click.NoSuchOption) or error.ctx is None:
        return error
    if not any(isinstance(parameter, click.Argument) for parameter in error.ctx.command.params):
        return error
    way_out = f"If {error.option_name} is a value, put -- before it."
    return click.UsageError(f"{error.format_message()} {way_out}", error.ctx)


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(
    __version__,
    prog_name="crdtmem",
)
def _root() -> None:
    """One memory for a fleet of agents, replicated and written in every region.

    Run `crdtmem COMMAND --help` for a command's options. Most commands ask a running node: the one
    that --node names, else the node of this folder or of this machine.

    A SPACE is labels separated by /, such as team/notes. A DURATION is a number with a unit, such
    as 90s, 10min, 2h or 7d; options that end in -ms also take a bare number of milliseconds.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line, and exit with one of the documented codes."""
    if arguments is None:
        # The process ends with the command. Garbage collections during the imports and at the exit
        # would take a tenth of a short command's time.
        own_process()
        gc.set_threshold(100_000)
        atexit.register(gc.freeze)
    prepare_output()
    given = [typed_text(one) for one in (sys.argv[1:] if arguments is None else arguments)]
    as_json = "--json" in given
    result: Any = 0
    try:
        given = _separate_values(_root, given)
        result = _root.main(args=given, prog_name="crdtmem", standalone_mode=False)
    except click.ClickException as error:
        error = _explain_dashes(error)
        # A database URL without its option is quoted as an extra argument.
        error.message = without_secrets(error.message, given)  # type: ignore[misc]
        if as_json:
            fail(error, as_json=True)
        error.show()
        sys.exit(EXIT_USAGE)
    except click.Abort, KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:  # noqa: BLE001 - the last resort is still one line and a code
        fail(error, as_json=as_json)
    sys.exit(result if type(result) is int else 0)
