"""``crdtmem policy``: shows or changes the policy of a space."""

from __future__ import annotations

import pkgutil
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from crdtmem.api.models import schema_text
from crdtmem.api.policies import change_policy, find_policy
from crdtmem.cli.base import ask, find_space, node_options
from crdtmem.cli.exit_codes import print_json
from crdtmem.cli.jsonc import read_json
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.tables import print_table
from crdtmem.client.client import Client
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.policy import (
    DEFAULT_RESOLVER_NAME,
    LIMITS,
    MEANINGS,
    OPTIONAL,
    Policy,
)
from crdtmem.crdt.resolvers import RESOLVERS
from crdtmem.crdt.schemas.texts import schema_summary
from crdtmem.errors import InvalidValue

_RESOLVER: Final = click.Choice(sorted({name for name, _ in RESOLVERS}))
_QUOTA: Final = click.Choice(["keys", "entries"])
_MODEL: Final = re.compile(r"[\w.]+:[\w.]+")
_SCHEMA: Final = click.option(
    "--schema",
    metavar="FILE|MODULE:MODEL",
    help=f"Set the {MEANINGS['schema']}. It is read from a file, from standard input for -, or "
    "made from a Pydantic model, dataclass or TypedDict, whose module is imported.",
)


def _limits(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each limit of a policy, and one that removes it."""
    for name in reversed(OPTIONAL):
        flag, words = name.replace("_", "-"), f"Set the {MEANINGS[name]}. Not set by default."
        if not name.startswith("quota"):
            command = click.option(
                f"--no-{flag}", is_flag=True, help=f"Remove the setting --{flag}."
            )(command)
        limit = click.IntRange(LIMITS.get(name, 0), (1 << 63) - 1)
        kind = limit if name in LIMITS else click.Choice(["latest"])
        option = _SCHEMA if name == "schema" else click.option(f"--{flag}", type=kind, help=words)
        command = option(command)
    return command


def _read_schema(source: str) -> Any:
    """Return the JSON Schema in a file or on standard input, or the model that a name imports."""
    if _MODEL.fullmatch(source) and not Path(source).exists():
        # As with ``python -m``, the modules of the working directory come first.
        sys.path.insert(0, "")
        try:
            return pkgutil.resolve_name(source)
        except Exception as error:
            raise InvalidValue(
                f"cannot import {source}: {type(error).__name__}: {error}",
                hint="run this where Python finds the module, or pass a file with its JSON Schema",
            ) from error
        finally:
            sys.path.remove("")
    with click.File("rb").convert(source, None, None) as file:
        schema = read_json(file.read(), "standard input" if source == "-" else source)
    if type(schema) is not dict:
        raise InvalidValue(f"{source} holds no JSON object", hint="save a JSON Schema in it")
    return schema


@click.command("policy")
@click.argument("space")
@click.option(
    "--resolver",
    type=_RESOLVER,
    help="Set the resolver, which turns concurrent values into the one that is read. The "
    f"default is {DEFAULT_RESOLVER_NAME}.",
)
@click.option(
    "--predicate",
    "named",
    type=(str, _RESOLVER),
    metavar="NAME RESOLVER",
    multiple=True,
    help="Use this resolver for the facts with the predicate NAME; repeatable.",
)
@click.option(
    "--no-predicate",
    "unnamed",
    multiple=True,
    help="Let the facts with this predicate use the space's resolver again; repeatable.",
)
@click.option(
    "--trust-ordered/--no-trust-ordered",
    default=None,
    help="Whether a write leaves data of higher trust in place, in all datatypes or only in facts. "
    "By default it does so in facts, registers and maps.",
)
@click.option(
    "--no-quota",
    "lifted",
    type=_QUOTA,
    multiple=True,
    help="Remove the quota of keys or of entries; repeatable.",
)
@click.option(
    "--below/--no-below",
    default=None,
    help="Whether the spaces below inherit the settings that they have not chosen. On by default.",
)
@click.option(
    "--facts-per-user/--no-facts-per-user",
    default=None,
    help="Whether new facts are stored in a space for each user, so that a node can pack those of "
    "idle users. `crdtmem facts move` also moves the existing ones. Off by default.",
)
@click.option(
    "--task-handover/--no-task-handover",
    default=None,
    help="Whether an API key may extend, finish or release a task that another key has claimed. "
    "Off by default.",
)
@_limits
@node_options
@counts_once(added=("schema", "no_schema"))
def policy_command(
    space: str,
    lifted: tuple[str, ...],
    named: tuple[tuple[str, str], ...],
    unnamed: tuple[str, ...],
    as_json: bool,
    **rest: Any,
) -> None:
    """Show the policy of SPACE, or change the settings that the options name, in every region.

    Each node checks quotas for its own writes: a write that would exceed one is refused, a delete
    never is. Regions that write at the same time may exceed a quota together.

    \b
    crdtmem policy team/notes
    crdtmem policy team/notes --quota-keys 100000 --quota-entries 1000000
    crdtmem policy team/notes --predicate lives_in latest --predicate age maximum
    crdtmem policy team/notes --history-days 30
    crdtmem policy shop/carts --schema shop.models:Cart
    crdtmem policy mem0 --facts-per-user
    """
    asked = {name: rest.pop(name) for name in MEANINGS if name in rest}
    changes: dict[str, Any] = {name: value for name, value in asked.items() if value is not None}
    removed = [name for name in OPTIONAL if rest.pop(f"no_{name}", name[6:] in lifted)]
    if given := changes.keys() & removed:
        raise click.UsageError(f"set {min(given)} or remove it, not both")
    if "schema" in changes:
        changes["schema"] = schema_text(_read_schema(changes["schema"]))
    changes.update(dict.fromkeys(removed))
    if "resolver" in changes:
        changes["resolver_version"] = 1
    predicates = {
        **dict.fromkeys(unnamed),
        **{name: (resolver, 1) for name, resolver in named},
    }

    async def read_or_change(client: Client) -> tuple[SpaceName, Policy]:
        name = await find_space(client, space, to_read=not changes and not predicates)
        return name, await _read_or_change(client, name, changes, predicates)

    name, policy = ask(read_or_change, **rest)
    if as_json:
        print_json({"space": list(name), "policy": policy.as_shown()})
    else:
        _show(policy)


async def _read_or_change(
    client: Client, space: tuple[str, ...], changes: Any, predicates: Any
) -> Policy:
    """Make the changes, if there are any, and return the policy."""

    def named(held: Policy) -> dict[str, Any]:
        if not predicates:
            return dict(changes)
        by_name = {**{name: resolver for name, *resolver in held.predicates}, **predicates}
        rows = [(name, *resolver) for name, resolver in by_name.items() if resolver is not None]
        return {**changes, "predicates": rows}

    written = await change_policy(client, space, named) if changes or predicates else None
    return (await find_policy(client, space, at_least=written))[0]


def _show(policy: Policy) -> None:
    values = {name: getattr(policy, name) for name in MEANINGS if name != "predicates"}
    texts = {name: str(value).lower() for name, value in values.items()}
    if policy.schema is not None:
        texts["schema"] = schema_summary(policy.schema)
    rows = [(name, text, MEANINGS[name]) for name, text in texts.items()]
    rows += [
        (f"predicate {name}", f"{resolver}@{version}", f"how facts of {name} are read")
        for name, resolver, version in policy.predicates
    ]
    print_table(("setting", "value", "meaning"), rows)
