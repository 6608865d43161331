"""``crdtmem register``: adds ``crdtmem mcp`` to the settings of an agent, or removes it.

The command changes only its own entry: comments, order and layout of the file stay. It shows the
change, asks, keeps a copy of the file, and replaces the file in one step.
"""

from __future__ import annotations

import contextlib
import difflib
import importlib.util
import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import click

from crdtmem.cli.base import NODE_VARIABLE, crdtmem_command, json_option, parse_space
from crdtmem.cli.exit_codes import print_json
from crdtmem.cli.jsonc import parse, with_member, without_member
from crdtmem.cli.mcp import is_for_everybody, is_spread, memory_options
from crdtmem.client.address import parse_address
from crdtmem.common.store_urls import is_lasting_store
from crdtmem.common.text_files import toml_of
from crdtmem.crdt.datatypes.fact import SCOPES
from crdtmem.errors import ConfigError, InvalidValue, UnknownName, without_passwords
from crdtmem.recall.embedders.choice import DETERMINISTIC, ModelChoice

_NAME: Final = "crdtmem"
_STORE: Final = "sqlite:///"
_START_S: Final = 60
"""How long Codex waits for the server; its default of 10 s is short for a busy machine."""


def _home(*parts: str, variable: str = "", folder: str = "") -> Path:
    """Return a path below the folder that a variable names, else below the home directory."""
    named = os.environ.get(variable) if variable else None
    return Path(named, *parts) if named else Path.home() / folder / Path(*parts)


def _application(*parts: str) -> Path:
    """Return a path where desktop programs keep their settings."""
    if sys.platform == "darwin":
        return Path.home() / "Library" / "Application Support" / Path(*parts)
    if sys.platform == "win32":
        return _home(*parts, variable="APPDATA", folder="AppData/Roaming")
    return _home(*parts, variable="XDG_CONFIG_HOME", folder=".config")


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """Where an agent is configured: its settings file, and the section that lists MCP servers."""

    title: str
    path: Callable[[], Path]
    section: str = "mcpServers"
    extra_fields: Mapping[str, Any] = field(default_factory=dict)
    """The fields of the server's entry besides its command."""
    shares: str = ""
    """Another agent whose settings this one reads, too."""


AGENTS: Final[Mapping[str, AgentSettings]] = {
    "claude-code": AgentSettings(
        "Claude Code",
        lambda: _home(".claude.json", variable="CLAUDE_CONFIG_DIR"),
        extra_fields={"type": "stdio"},
    ),
    "claude-desktop": AgentSettings(
        "Claude Desktop", lambda: _application("Claude", "claude_desktop_config.json")
    ),
    "codex": AgentSettings(
        "Codex",
        lambda: _home("config.toml", variable="CODEX_HOME", folder=".codex"),
        section="mcp_servers",
        extra_fields={"startup_timeout_sec": _START_S},
    ),
    "copilot": AgentSettings(
        "GitHub Copilot",
        lambda: _home("mcp-config.json", variable="COPILOT_HOME", folder=".copilot"),
        extra_fields={"type": "stdio", "tools": ["*"]},
    ),
    "cursor": AgentSettings("Cursor", lambda: _home(".cursor", "mcp.json")),
    "gemini": AgentSettings("Gemini CLI", lambda: _home(".gemini", "settings.json")),
    "vscode": AgentSettings(
        "VS Code",
        lambda: _application("Code", "User", "mcp.json"),
        section="servers",
        extra_fields={"type": "stdio"},
        # Its sessions with Copilot read the settings of Copilot's command line.
        shares="copilot",
    ),
    "windsurf": AgentSettings("Windsurf", lambda: _home(".codeium", "windsurf", "mcp_config.json")),
    "zed": AgentSettings(
        "Zed",
        lambda: _home("zed", "settings.json", variable="XDG_CONFIG_HOME", folder=".config"),
        section="context_servers",
    ),
}
"""The agents whose settings files are known, by the names that the command takes."""


# ------------------------------------------------------------------ the change


def _entry(agent: AgentSettings, options: list[str]) -> dict[str, Any]:
    """Return the entry that starts ``crdtmem mcp`` with some options."""
    # Agents that are started from a desktop do not have the PATH of a terminal.
    command = crdtmem_command()
    return {"command": command[0], "args": [*command[1:], "mcp", *options], **agent.extra_fields}


def _parser_of(path: Path) -> Callable[[str], Any]:
    return toml_of if path.suffix == ".toml" else parse


def _changed(text: str, path: Path, section: str, entry: dict[str, Any] | None) -> str:
    """Return a settings file with the entry, or without it for ``None``.

    Raises ``InvalidValue`` for a file that cannot be changed safely.
    """
    is_toml, read = path.suffix == ".toml", _parser_of(path)
    before = read(text)
    if entry is not None:
        entry = _with_own_settings(entry, _entry_of(before, section))
        if entry == _entry_of(before, section):
            return text
    if is_toml:
        changed = _without_table(text, f"{section}.{_NAME}")
        if entry is not None:
            lines = [f"{name} = {_toml_value(value)}" for name, value in entry.items()]
            begin = f"{changed.rstrip()}\n\n" if changed.strip() else ""
            changed = f"{begin}[{section}.{_NAME}]\n" + "\n".join(lines) + "\n"
    elif entry is None:
        changed = without_member(text, (section, _NAME))
    else:
        changed = with_member(text, (section, _NAME), entry)
    try:
        after = read(changed)
    except InvalidValue as error:
        raise _unsafe(section) from error
    _check(before, after, section, entry)
    return changed


def _with_own_settings(entry: dict[str, Any], old: Any) -> dict[str, Any]:
    """Return an entry with what the user has added to the old one, such as variables.

    An entry without a command is of a server that listens, whose settings mean nothing here.
    """
    if not isinstance(old, dict) or "command" not in old:
        return entry
    return {**entry, **old, "command": entry["command"], "args": entry["args"]}


def _entry_of(settings: Any, section: str) -> Any:
    servers = settings.get(section) if isinstance(settings, dict) else None
    return servers.get(_NAME) if isinstance(servers, dict) else None


def _toml_value(value: Any) -> str:
    if isinstance(value, dict):
        members = [f"{json.dumps(name)} = {_toml_value(one)}" for name, one in value.items()]
        return f"{{ {', '.join(members)} }}"
    if isinstance(value, list):
        return f"[{', '.join(map(_toml_value, value))}]"
    # JSON and TOML write texts, numbers and booleans alike; of times TOML has types.
    return json.dumps(value, ensure_ascii=False, default=str)


def _without_table(text: str, name: str) -> str:
    """Return TOML without a table and its subtables; comments of the next table stay."""
    lines = text.splitlines(keepends=True)
    headers = [at for at, line in enumerate(lines) if line.startswith("[")]
    for at, end in reversed([*pairwise([*headers, len(lines)])]):
        if not re.match(rf"\[{re.escape(name)}(\.[^\]]*)?\]", lines[at]):
            continue
        while end > at + 1 and (not lines[end - 1].strip() or lines[end - 1].startswith("#")):
            end -= 1
        if at and not lines[at - 1].strip():
            at -= 1
        del lines[at:end]
    return "".join(lines)


def _check(before: Any, after: Any, section: str, entry: dict[str, Any] | None) -> None:
    """Raise ``InvalidValue`` unless a change touched this entry alone."""
    servers = {**before.get(section, {}), _NAME: entry}
    if entry is None:
        del servers[_NAME]
    expected = {**before, section: servers}
    if {section: {}, **after} != expected:
        raise _unsafe(section)


def _unsafe(section: str) -> InvalidValue:
    return InvalidValue(
        f"{section} is written in a form that cannot be changed safely",
        hint=f"add or remove {section}.{_NAME} by hand",
    )


def _read(path: Path) -> str:
    """Return the text of a settings file, empty if there is none; raises ``ConfigError``."""
    with contextlib.suppress(FileNotFoundError):
        try:
            return path.read_bytes().decode("utf-8")
        except UnicodeDecodeError as error:
            raise InvalidValue(f"{path} is not UTF-8", hint="save it as UTF-8 first") from error
    if not path.parent.is_dir():
        raise ConfigError(
            f"there is no folder {path.parent}",
            hint="install and start the agent first, or name its settings with --file",
        )
    return ""


def _write(path: Path, text: str, *, is_registered: bool) -> Path | None:
    """Replace a file in one step; return the path of its backup, ``None`` if it is new.

    If the file has crdtmem's entry already, an earlier backup is kept: it is from before that.
    """
    from crdtmem.store.files import copy_durably, replacing

    backup = None
    if path.exists():
        backup = path.with_name(f"{path.name}.before-crdtmem")
        if not (is_registered and backup.exists()):
            copy_durably(path, backup)
            shutil.copystat(path, backup)
    with replacing(path) as file:
        file.write(text.encode())
        if backup is not None:
            shutil.copymode(path, file.name)
    return backup


@dataclass(frozen=True, slots=True)
class _Change:
    """The change of one settings file; an entry of ``None`` is removed."""

    agent: AgentSettings
    path: Path
    entry: dict[str, Any] | None
    is_shared: bool = False
    """Whether the file belongs to another agent, which need not be installed."""

    def _texts(self) -> tuple[str, str]:
        """Return the settings as they are, and as they will be."""
        before = "" if self.is_shared and not self.path.exists() else _read(self.path)
        return before, _changed(before, self.path, self.agent.section, self.entry)

    def difference(self) -> str:
        """Return the lines that change, empty if none does."""
        before, after = self._texts()
        name = str(self.path)
        lines = before.splitlines(), after.splitlines()
        return "\n".join(difflib.unified_diff(*lines, name, name, lineterm="", n=2))

    def write(self) -> Path | None:
        """Write the change, and return the path of the backup: see ``_write``."""
        # The agent may have written the file while the question stood.
        before, after = self._texts()
        if self.is_shared:
            self.path.parent.mkdir(mode=0o700, exist_ok=True)
        is_registered = bool(_entry_of(_parser_of(self.path)(before), self.agent.section))
        return _write(self.path, after, is_registered=is_registered)


def _changes(program: str, file: str | None, options: list[str] | None) -> list[_Change]:
    """Return the changes that register an agent; without options, those that remove it."""
    agent = AGENTS[program]

    def change(of: AgentSettings, path: Path) -> _Change:
        entry = None if options is None else _entry(of, options)
        # A link, as in a repository of settings, stays a link.
        return _Change(of, path.resolve(), entry, is_shared=of is not agent)

    if file:
        return [change(agent, Path(file))]
    known = [agent, AGENTS[agent.shares]] if agent.shares else [agent]
    return [change(one, one.path()) for one in known]


# ------------------------------------------------------------------ the command


def _server_options(given: Mapping[str, Any]) -> list[str]:
    """Return the options of ``crdtmem mcp``, with paths that hold in every folder."""
    options: list[str] = []
    changes: dict[str, Callable[[str], str]] = {
        "key_file": _key_file, "node": _node_for_all_folders, "space": _space, "model": _model
    }  # fmt: skip
    for name in ("node", "key_file", "space", "author", *SCOPES, "tasks", "team", "model"):
        value = given.get(name)
        if value is not None:
            options += [f"--{name.replace('_', '-')}", changes.get(name, str)(value)]
    return options + ["--spread"] * is_spread(given) + ["--everybody"] * is_for_everybody(given)


def _model(name: str) -> str:
    """Return the name or absolute path of a model, and warn if its packages are missing."""
    model = ModelChoice.of(name)
    if model.name not in DETERMINISTIC:
        from crdtmem.recall.embedders.sentences import require_packages

        try:
            require_packages(model)
        except UnknownName as error:
            # No error: a node of another installation may run the model.
            click.echo(f"{error.message}; {error.hint}", err=True)
    return model.name


def _space(text: str) -> str:
    """Return the name of a space. Raises ``click.BadParameter`` for a text that names none."""
    parse_space(text)
    return text


def _key_file(path: str) -> str:
    """Return the absolute path of a file with an API key; raises ``ConfigError`` if it is none."""
    if not Path(path).is_file():
        raise ConfigError(
            f"there is no file {path}", hint="write the agent's API key into it first"
        )
    return str(Path(path).absolute())


def _node_for_all_folders(url: str) -> str:
    """Return the URL of a node or store with an absolute path.

    An agent starts its servers in the folder of each project, where a relative path would name
    another store. Raises ``ConfigError`` for a URL that names neither.
    """
    if url.startswith(_STORE):
        return f"{_STORE}{Path(url.removeprefix(_STORE)).absolute()}"
    if is_lasting_store(url):
        if without_passwords(url) != url:
            raise ConfigError(
                "the password of the store would be written into the agent's settings",
                hint="leave it out of the URL, and put it into ~/.pgpass",
            )
        return url
    path = parse_address(url).path
    if not path:
        return url
    if Path(path).suffix == ".db":
        raise ConfigError(f"{url} is a store and no node", hint=f"write {_STORE}{url}")
    return str(Path(path).absolute())


@click.command("register")
@click.argument("program", metavar="AGENT", type=click.Choice([*AGENTS]))
@click.option("--remove", is_flag=True, help="Remove crdtmem from the agent's settings.")
@click.option("--yes", is_flag=True, help="Write the change without asking for confirmation.")
@click.option(
    "--file", "file", metavar="PATH", help="The agent's settings file, if it is not the usual one."
)
@click.option(
    "--node",
    metavar="URL",
    envvar=NODE_VARIABLE,
    help=f"The node or store that the agent uses. Default: {NODE_VARIABLE}, else the one "
    "that `crdtmem mcp` finds.",
)
@click.option(
    "--key-file",
    metavar="PATH",
    help="A file with the agent's API key; the settings get its path, not the key.",
)
@memory_options
@json_option
def register_command(
    program: str, remove: bool, yes: bool, file: str | None, as_json: bool, **given: Any
) -> None:
    """Add crdtmem to the MCP servers of AGENT, for all its projects.

    AGENT is claude-code, claude-desktop, codex, copilot, cursor, gemini, vscode, windsurf or zed.
    The change is shown first, and the former file is kept beside it. With --json and without --yes
    nothing is written.

    \b
    crdtmem register claude-code
    crdtmem register cursor --node 127.0.0.1:7480 --key-file agent.key
    crdtmem register codex --remove
    """
    changes = _changes(program, file, None if remove else _server_options(given))
    differences = [change.difference() for change in changes]
    shown = "\n".join(filter(None, differences))
    is_agreed = bool(shown) and (yes or (not as_json and _confirmed(shown)))
    results: list[dict[str, Any]] = []
    for change, difference in zip(changes, differences, strict=True):
        is_written = is_agreed and bool(difference)
        backup = change.write() if is_written else None
        result = {"file": str(change.path), "change": difference, "written": is_written}
        results.append({**result, "backup": None if backup is None else str(backup)})
        if as_json:
            continue
        if is_written:
            done = f"{'removed' if remove else 'added'}; restart {AGENTS[program].title}"
            click.echo(f"{change.path}: {done}")
        elif not difference:
            done = "has no such entry" if remove else "has this entry already"
            click.echo(f"{change.path}: {done}")
    if as_json:
        print_json({"agent": program, **results[0], "shared": results[1:]})
    if not remove and importlib.util.find_spec("mcp") is None:
        click.echo(
            "`crdtmem mcp` needs a library; in the clone of crdtmem: pip install '.[mcp]'", err=True
        )


def _confirmed(difference: str) -> bool:
    """Show a change, and return whether the user wants it."""
    click.echo(difference, err=True)
    try:
        return click.confirm("Write this?", default=True, err=True)
    except click.Abort:
        click.echo("\nnothing was written; --yes writes without a question", err=True)
        raise
