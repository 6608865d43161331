"""Describes the HTTP API, the commands and the MCP tools as sorted lines without prose.

A line has one fact, such as a parameter with its type and default, so that a change shows as a few
differing lines. The previous release has its lines beside this file, and ``test_interfaces``
compares the present ones with them.

At a release, replace that file by the output of ``python -m tests.compatibility.interfaces``, and
remove the paragraphs of ``interface_changes.txt``.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import click
from mcp import Client

from crdtmem import Memory
from crdtmem.cli import _root
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from crdtmem.node.http.route_table import _description
from simulations.__main__ import main as simulator

_PROSE = {"description", "summary", "title", "examples", "help", "prompt", "tags"}

_MAPS_BY_NAME = {"properties", "patternProperties", "$defs", "headers"}
"""The keys whose members are named by the API, which may call a field ``description``."""

_LITERALS = {"default", "const", "enum"}

_DEFAULT_IN_WORDS = re.compile(r"If absent: `(.*)`\.$")
"""How the OpenAPI description gives the default of a model's field."""


def without_prose(value: Any) -> Any:
    """Return a schema, or a part of a description, without its texts for readers."""
    if isinstance(value, list | tuple):
        return [without_prose(item) for item in value]
    if not isinstance(value, Mapping):
        return value
    kept = {}
    for key, member in value.items():
        if key in _LITERALS:
            kept[key] = member
        elif key in _MAPS_BY_NAME:
            kept[key] = {name: without_prose(schema) for name, schema in member.items()}
        elif key not in _PROSE:
            kept[key] = without_prose(member)
    if default := _DEFAULT_IN_WORDS.search(value.get("description") or ""):
        kept["default"] = json.loads(default[1])
    return kept


def _line(subject: str, value: Any) -> str:
    text = json.dumps(value, sort_keys=True, separators=(",", ":"))
    return f"{subject}: {text.replace('#/components/schemas/', '')}"


def _schema_lines(subject: str, schema: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each field of a schema without prose, and one for the rest of it."""
    rest = dict(schema)
    for name, definition in rest.pop("$defs", {}).items():
        yield from _schema_lines(f"{subject} {name}", definition)
    fields, required = rest.pop("properties", {}), rest.pop("required", ())
    for name in {*fields, *required}:
        presence = "required" if name in required else "optional"
        yield _line(f"{subject} .{name} {presence}", fields.get(name))
    yield _line(subject, rest)


# ------------------------------------------------------------------ HTTP


def http_lines() -> Iterator[str]:
    """Yield the lines of what a node serves as ``/openapi.json``."""
    description = json.loads(_description())
    components = description["components"]
    yield _line("http openapi", description["openapi"])
    yield _line("http security", description["security"])
    for name, schema in components.pop("schemas").items():
        yield from _schema_lines(f"http schema {name}", without_prose(schema))
    for kind, parts in components.items():
        yield from (_line(f"http {kind} {name}", without_prose(parts[name])) for name in parts)
    for path, operations in description["paths"].items():
        for method, operation in operations.items():
            yield from _operation_lines(f"http {method.upper()} {path}", operation)


def _operation_lines(subject: str, operation: dict[str, Any]) -> Iterator[str]:
    for parameter in without_prose(operation.pop("parameters")):
        yield _line(f"{subject} {parameter.pop('in')} {parameter.pop('name')}", parameter)
    if body := operation.pop("requestBody", None):
        yield _line(f"{subject} body", without_prose(body))
    problems = []
    for status, response in operation.pop("responses").items():
        if "$ref" in response:
            problems.append(response["$ref"].rpartition("/")[2].removeprefix("Problem"))
        else:
            yield _line(f"{subject} response {status}", without_prose(response))
    yield f"{subject} problems: {' '.join(sorted(problems))}".rstrip()
    yield _line(subject, without_prose(operation))


# ------------------------------------------------------------------ commands


def command_lines(name: str, command: click.Command) -> Iterator[str]:
    """Yield the parameters of a command, and those of all commands below it."""
    yield f"command {name}"
    arguments = [parameter for parameter in command.params if isinstance(parameter, click.Argument)]
    for parameter in command.params:
        label = " ".join([*parameter.opts, *parameter.secondary_opts])
        if parameter in arguments:
            label = f"argument {arguments.index(parameter) + 1} {label}"
        yield _line(f"command {name} {label}", _traits_of(parameter))
    names = sorted(parameter.name for parameter in command.params)
    if "operation_id" in names:
        # An operation id covers these names, so a retry across an upgrade fails if one changes.
        function = f"{command.callback.__module__}.{command.callback.__name__}"
        yield f"command {name} is retried as: {function}({', '.join(names)})"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for below in command.list_commands(context):
            yield from command_lines(f"{name} {below}", command.get_command(context, below))


def _traits_of(parameter: click.Parameter) -> dict[str, Any]:
    """Return a parameter's type, and how it differs from one optional value without a default."""
    described = parameter.to_info_dict()
    kind = dict(described["type"])
    del kind["param_type"]
    traits = {"type": kind.pop("name"), **kind}
    for key in ("required", "multiple", "envvar", "count", "is_flag", "hidden", "default"):
        traits[key] = described.get(key)
    traits = _present(traits)
    if described["nargs"] != 1:
        traits["nargs"] = described["nargs"]
    if traits.get("is_flag") and not isinstance(described["flag_value"], bool):
        traits["flag_value"] = described["flag_value"]
    if parameter.secondary_opts:
        # For ``--below/--no-below``, ``False`` and ``None`` are different defaults.
        traits["default"] = described["default"]
    return traits


def _present(traits: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in traits.items() if value is not None and value is not False}


# ------------------------------------------------------------------ MCP


async def mcp_lines() -> list[str]:
    """Return the tools and resources that a client gets from a server with a team."""
    server = MemoryServer(lambda: Memory.open("memory:"), ServedSpace(space=("s",), team="team"))
    async with Client(server.sdk) as client:
        tools, resources = await client.list_tools(), await client.list_resources()
    lines = [_line(f"mcp resource {entry.uri}", entry.mime_type) for entry in resources.resources]
    for tool in tools.tools:
        described = without_prose(tool.model_dump(by_alias=True, exclude_none=True))
        subject = f"mcp tool {described.pop('name')}"
        lines += _schema_lines(f"{subject} input", described.pop("inputSchema"))
        lines.append(_line(subject, described))
    return lines


def interface_lines() -> list[str]:
    """Return all lines, sorted."""
    return sorted([
        *http_lines(),
        *command_lines("crdtmem", _root),
        *command_lines("python -m simulations", simulator),
        *asyncio.run(mcp_lines()),
    ])  # fmt: skip


if __name__ == "__main__":
    print("\n".join(interface_lines()))
