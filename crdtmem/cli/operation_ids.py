"""The option ``--operation-id``, with which a command that writes is safe to repeat.

``CallKey.once`` keeps the id, with a hash of the command and its arguments. The hash covers the
names of the command's module, function and parameters. These must stay as 0.8.0 had them, or a
script's retry would be refused after an upgrade; a test compares the hashes.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any, Final, cast

import click

from crdtmem.cli.base import CALL_KEY, ask, parse_space
from crdtmem.cli.exit_codes import print_result
from crdtmem.errors import ConditionFailed
from crdtmem.replica.transaction import OPERATION_ID_BYTES, Committed, WriteOptions

if TYPE_CHECKING:
    from crdtmem.api.call_keys import CallKey, KeyStep
    from crdtmem.client.client import Client


REPEATED: Final = "this operation id was used before, so nothing was changed"

_WHERE: Final = ("node_url", "config_path", "timeout_ms")
_NOT_ASKED: Final = frozenset({*_WHERE, "as_json", "durability"})
"""The options that may differ between two attempts."""


def _checked(_context: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    # An unset variable of a script would give all its writes one id, or none.
    if text is not None and not 0 < len(text.encode(errors="replace")) <= OPERATION_ID_BYTES:
        raise click.BadParameter(f"pass 1 to {OPERATION_ID_BYTES} bytes")
    return text


operation_id_option = click.option(
    "--operation-id",
    metavar="ID",
    callback=_checked,
    help="Makes the command safe to repeat, at any node: a repetition changes nothing. Use a new "
    "id, of at most 64 bytes, for each change.",
)


def counts_once[F: Callable[..., Any]](
    *, in_steps: bool = False, shows: str = "", added: Collection[str] = ()
) -> Callable[[F], F]:
    """Return a decorator that adds ``--operation-id`` and carries it out; put it below the others.

    The command's first commit gets the id. With ``in_steps``, the id is recorded at its end.
    ``shows`` names an output that no node keeps and the caller needs: a repetition is refused.
    ``added`` names parameters that 0.8.0 lacked, which count in the hash only if they are set.
    """

    def decorate(command: F) -> F:
        @functools.wraps(command)
        def run(operation_id: str | None, **given: Any) -> Any:
            if operation_id is None or given.get("dry_run"):
                return command(**given)
            # Imported late, since it would slow the start of every command.
            from crdtmem.api.call_keys import CallKey

            named = [
                (name, repr(value))
                for name, value in sorted(given.items())
                if name not in _NOT_ASKED and (value or name not in added)
            ]
            asked = repr((command.__module__, command.__name__, named)).encode()
            space = parse_space(given["space"]) if given.get("space") else None
            identity = operation_id.encode(errors="replace")
            key = CallKey(identity, asked, space, kind=command.__name__)
            return _run_once(key, command, given, in_steps=in_steps, shows=shows)

        return cast("F", operation_id_option(run))

    return decorate


def _run_once(
    key: CallKey, command: Callable[..., Any], given: dict[str, Any], *, in_steps: bool, shows: str
) -> None:
    meta, where = click.get_current_context().meta, {name: given[name] for name in _WHERE}
    options = WriteOptions(
        durability=given.get("durability", "local"), timeout_ms=where["timeout_ms"]
    )

    async def run_step(step: KeyStep) -> Committed | None:
        def at_node(client: Client) -> Awaitable[Committed | None]:
            key.is_routed = client.nodes.shard is not None
            return step(client.commit, options)

        meta[CALL_KEY] = None
        return ask(at_node, **where)

    async def work() -> None:
        meta[CALL_KEY] = None if in_steps else key
        command(**given)

    async def repeat() -> None:
        if shows:
            raise ConditionFailed(
                f"{REPEATED}; only the first attempt has shown {shows}",
                hint="for another one, use a new id",
                repeated=True,
            )
        click.echo(REPEATED, err=True)
        if given["as_json"]:
            print_result({"repeated": True}, "", as_json=True)

    # ``ask`` blocks, and runs its own event loop, so the coroutine ends without being suspended.
    next(key.once(run_step, work, repeat).__await__(), None)
