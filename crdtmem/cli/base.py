"""Shared parts of the commands: options, the connection to a node, settings, names of spaces.

A command passes an ``async`` function over a ``Client`` to ``ask``, which connects, runs it and
returns its result. The command then prints that result, as one JSON object or as text.
"""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, cast

import click
from click.core import ParameterSource

from crdtmem.cli.durations import Duration
from crdtmem.common.store_urls import is_lasting_store
from crdtmem.errors import ConfigError, InvalidValue, Unreachable

if TYPE_CHECKING:
    from pathlib import Path

    from crdtmem.api.opening import Opening
    from crdtmem.client.client import Client
    from crdtmem.node.settings import Settings


_DEFAULT_CONFIG: Final = "crdtmem.toml"
_DEFAULT_SOCKET: Final = "crdtmem.sock"
NODE_VARIABLE: Final = "CRDTMEM_NODE"
"""Takes the place of ``--node``."""

_USUAL_TIMEOUT_MS: Final = 10_000
_TIMEOUT_HELP: Final = (
    "How long to wait for the node: milliseconds, or a duration such as 30s. If it is not given, "
    "the time in which bytes move on a slow link does not count."
)
CALL_KEY: Final = "crdtmem.call_key"
"""Names the ``CallKey`` for a command's first commit in the ``meta`` of its context."""
_KEY_FILE: Final = "crdtmem.key_file"
_TLS_FILES: Final = "crdtmem.tls_files"


# ------------------------------------------------------------------ options


def json_option[F: Callable[..., Any]](command: F) -> F:
    """Add ``--json``."""
    return click.option(
        "--json",
        "as_json",
        is_flag=True,
        help="Print the result as JSON, one object per line, and errors too.",
    )(command)


def config_option[F: Callable[..., Any]](command: F) -> F:
    """Add ``--config``."""
    return click.option(
        "--config",
        "config_path",
        type=click.Path(dir_okay=False),
        help=f"The settings file. Default: CRDTMEM_CONFIG, else {_DEFAULT_CONFIG} if it exists.",
    )(command)


def node_options[F: Callable[..., Any]](command: F) -> F:
    """Add ``--node`` and the options of ``client_options``."""
    return client_options(command, names_node=True)


def client_options[F: Callable[..., Any]](command: F, *, names_node: bool = False) -> F:
    """Add the options of commands that connect to nodes, such as ``--key-file`` and ``--json``.

    A malformed SPACE is refused before the command connects. ``ask`` reads the key from its file: a
    key is never an argument, because other users can see the arguments of a process.
    """

    @functools.wraps(command)
    def checked(
        key_file: str | None = None,
        certificate_file: str | None = None,
        certificate_key: str | None = None,
        ca: str | None = None,
        **given: Any,
    ) -> Any:
        context = click.get_current_context()
        if given.get("config_path") is not None and _is_from_environment(context, "node_url"):
            given["node_url"] = None
        meta = context.meta
        meta[_KEY_FILE] = key_file
        meta[_TLS_FILES] = {
            "certificate": certificate_file, "private_key": certificate_key, "ca": ca
        }  # fmt: skip
        if isinstance(given.get("space"), str):
            parse_space(given["space"])
        return command(**given)

    node = click.option(
        "--node",
        "node_url",
        metavar="URL",
        envvar=NODE_VARIABLE,
        help="The node to ask: its control socket (a path or unix:///path), HOST:PORT of its "
        f"HTTP, or a store (sqlite:///agents.db, postgresql://…). Default: {NODE_VARIABLE}, "
        "else the node in the settings, else that of this folder, else that of this "
        "machine.",
    )
    timeout = click.option(
        "--timeout-ms",
        type=Duration(1, 86_400_000),
        default=_USUAL_TIMEOUT_MS,
        show_default=True,
        help=_TIMEOUT_HELP,
    )
    key = click.option(
        "--key-file",
        metavar="PATH",
        help="A file with the API key for the node. Default: the key in CRDTMEM_KEY, if set.",
    )
    certificate = click.option(
        "--certificate",
        "certificate_file",
        metavar="PATH",
        help="PEM file with a client certificate, for nodes that accept it in place of a key.",
    )
    private_key = click.option(
        "--certificate-key",
        metavar="PATH",
        help="A PEM file with the private key of --certificate, if that file does not contain it.",
    )
    ca = click.option(
        "--ca",
        metavar="PATH",
        help="A PEM file with the certificate authorities to trust for https://. Default: "
        "those of the system.",
    )
    options = (node, key, certificate, private_key, ca, timeout, config_option, json_option)
    for add in reversed(options if names_node else options[1:]):
        checked = add(checked)
    return cast("F", checked)


def _is_from_environment(context: click.Context, name: str) -> bool:
    return context.get_parameter_source(name) is ParameterSource.ENVIRONMENT


def limit_option[F: Callable[..., Any]](
    about: str, most: int | None = None, default: int = 100
) -> Callable[[F], F]:
    """Return a decorator that adds ``--limit``, with the help text ``about``."""
    number = click.IntRange(1, most)
    return click.option("--limit", type=number, default=default, show_default=True, help=about)


about_option = click.option(
    "--about",
    default="",
    metavar="NAME",
    help="Mark what is written as data of this person, so that `crdtmem erase NAME` removes it.",
)


def write_options[F: Callable[..., Any]](command: F) -> F:
    """Add ``--author``, ``--trust`` and ``--durability``."""
    author = click.option(
        "--author",
        default="",
        help="The author that the history shows for the write. Default: that of the API key, "
        "else none.",
    )
    trust = click.option(
        "--trust",
        default=0,
        show_default=True,
        help="The trust of the write. In a trust-ordered space, a write leaves values of "
        "higher trust in place.",
    )
    durability = click.option(
        "--durability",
        type=click.Choice(["local", "region", "majority", "all"]),
        default="local",
        show_default=True,
        help="Where the write must be on disk before the command ends: on this node (local), "
        "on every node of this region (region), in most regions (majority), or in every "
        "region (all).",
    )
    return author(trust(durability(command)))


def take_options(given: dict[str, Any], *names: str) -> dict[str, Any]:
    """Remove these options from those of a command, and return them."""
    return {name: given.pop(name) for name in names}


def take_node_options(given: dict[str, Any]) -> dict[str, Any]:
    """Remove the options that name the node from those of a command, and return them."""
    return take_options(given, "node_url", "config_path", "timeout_ms")


def column_meanings(columns: Sequence[str]) -> dict[str, str]:
    """Return the meaning of each column that ``column_option`` names."""
    for column in columns:
        if "=" not in column:
            raise click.BadParameter(
                f"expected NAME=MEANING, got {column!r}", param_hint="--column"
            )
    return dict(column.rpartition("=")[::2] for column in columns)


column_option = click.option(
    "--column",
    "columns",
    multiple=True,
    metavar="NAME=MEANING",
    help="Say what a column or a field of JSON means for a fact: one of the known columns, as in "
    "Datum=valid_at, or metadata. Repeatable.",
)


def find_settings(config_path: str | None, flags: dict[str, Any] | None = None) -> Settings:
    """Load the settings from the file, the environment and flags. Raises ``ConfigError``."""
    # Imported late: the models of the settings are slow to import, and --node needs none.
    from crdtmem.node.settings_loader import load_settings

    return load_settings(settings_path(config_path), os.environ, flags or {})


def settings_path(config_path: str | None) -> Path | None:
    """Return the path of the settings file; ``None`` if there is none."""
    from pathlib import Path

    given = config_path if config_path is not None else os.environ.get("CRDTMEM_CONFIG")
    if given is not None:
        return Path(given)
    return Path(_DEFAULT_CONFIG) if Path(_DEFAULT_CONFIG).is_file() else None


# ------------------------------------------------------------------ the connection to a node


def ask[T](
    work: Callable[[Client], Awaitable[T]],
    *,
    node_url: str | None,
    config_path: str | None,
    timeout_ms: int,
) -> T:
    """Connect to the node, run ``work`` with the client, and return its result.

    The URL or path of a store (``sqlite:///agents.db``) opens it, also beside other processes that
    use it.
    """
    work = _with_call_key(work)
    if (store_url := named_store(node_url)) is not None:
        return asyncio.run(_ask_store(work, store_url, given_bound(timeout_ms)))
    url = node_url or _configured_url(config_path)

    async def run() -> T:
        async with connector(timeout_ms, config_path)([url]) as client:
            return await work(client)

    try:
        return asyncio.run(run())
    except Unreachable as error:
        store = None if node_url else _store_without_node(url, config_path)
        if store is None:
            raise
        hint = (
            f"start one with 'crdtmem node', or use the store without one: --node sqlite:///{store}"
        )
        # `crdtmem doctor` tells by the cause whether the node is stopped.
        cause = error.__cause__ or error
        raise Unreachable(error.message, hint=hint, **error.details) from cause


def _with_call_key[T](work: Callable[[Client], Awaitable[T]]) -> Callable[[Client], Awaitable[T]]:
    """Return work whose client gives its first commit the command's ``--operation-id``."""
    context = click.get_current_context(silent=True)
    key = None if context is None else context.meta.get(CALL_KEY)

    def keyed(client: Client) -> Awaitable[T]:
        client._call_key = key
        return work(client)

    return work if key is None else keyed


def given_bound(timeout_ms: int) -> int | None:
    """Return the ``timeout_ms`` of a command's client: ``None`` unless the user has named one."""
    context = click.get_current_context(silent=True)
    source = None if context is None else context.get_parameter_source("timeout_ms")
    is_usual = source in (None, ParameterSource.DEFAULT) and timeout_ms == _USUAL_TIMEOUT_MS
    return None if is_usual else timeout_ms


def connector(
    timeout_ms: int, config_path: str | None
) -> Callable[[Sequence[str]], Opening[Client]]:
    """Return a function that connects to nodes with the key and certificates of a command."""
    # Imported late: some commands have these options and never connect.
    from crdtmem.client.client import connect

    key, bound_ms = given_key(), given_bound(timeout_ms)

    def connected(urls: Sequence[str]) -> Opening[Client]:
        files = _given_tls_files(urls[0], config_path)
        return connect(urls, timeout_ms=bound_ms, key=key, **files)

    return connected


def request(where: Mapping[str, Any], verb: str, *body: Any, wait_ms: int = 0) -> Any:
    """Send one request to the node that ``where`` names, and return its answer."""
    return ask(lambda client: client.call(verb, body, wait_ms=wait_ms), **where)


def request_with_wait(where: Mapping[str, Any], verb: str, *body: Any) -> Any:
    """Like ``request``, for a request that makes the node wait up to ``--timeout-ms``.

    The timeout is sent as the last argument, and the client waits one second longer than that.
    """
    wait_ms = where["timeout_ms"]
    return request(where, verb, *body, wait_ms, wait_ms=wait_ms + 1_000)


def named_store(node_url: str | None) -> str | None:
    """Return the URL of the store that ``--node`` names by its URL or path; ``None`` for a node."""
    if node_url is not None and os.path.isfile(node_url):  # noqa: PTH113 - cheap
        from crdtmem.system.sockets import is_socket

        return None if is_socket(node_url) else f"sqlite:///{node_url}"
    return node_url if node_url is not None and is_lasting_store(node_url) else None


def has_data_folder() -> bool:
    """Return whether ``own_store_file`` has a path: a container's user may have no home."""
    return bool(os.environ.get("XDG_DATA_HOME")) or os.path.expanduser("~") != "~"  # noqa: PTH111


def own_store_file() -> Path:
    """Return the path of the user's own store, which MCP servers and folders without a node use."""
    from pathlib import Path

    home = os.environ.get("XDG_DATA_HOME")
    data = Path(home) if home else Path.home() / ".local" / "share"
    return data / "crdtmem" / "memory.db"


def join_settings_path() -> Path:
    """Return the path of the settings that ``crdtmem join`` writes for the user's own store."""
    return own_store_file().with_name(_DEFAULT_CONFIG)


def crdtmem_command() -> list[str]:
    """Return the command that starts this installation of crdtmem, regardless of ``PATH``."""
    import sys
    from pathlib import Path

    program = Path(sys.executable).with_name("crdtmem")
    return [str(program)] if program.exists() else [sys.executable, "-m", "crdtmem"]


def unserved_store(config_path: str | None) -> str | None:
    """Return the URL of the store that commands would use here, if no node serves it."""
    store = _store_without_node(_configured_url(config_path), config_path)
    return store and f"sqlite:///{store}"


def _store_without_node(socket: str, config_path: str | None) -> str | None:
    """Return the store in the settings; without one the first of this folder, or the user's own.

    Returns ``None`` if there is none, or a node has left its socket.
    """
    from pathlib import Path

    from crdtmem.cli.machine_node import MachineSocket

    if Path(socket).exists():
        return None
    if isinstance(socket, MachineSocket):
        return str(Path(socket).with_suffix(".db"))
    if socket != _DEFAULT_SOCKET:
        from crdtmem.store import file_of

        file = file_of(find_settings(config_path).store)
        return str(file) if file is not None and file.is_file() else None
    # Each store has a lock file beside it.
    found = sorted(lock.name.removesuffix("-lock") for lock in Path().glob("*.db-lock"))
    if found:
        return found[0]
    return str(own) if has_data_folder() and (own := own_store_file()).is_file() else None


async def _ask_store[T](
    work: Callable[[Client], Awaitable[T]], url: str, timeout_ms: int | None
) -> T:
    """Run ``work`` with the memory of a store. Raises ``ConfigError`` if there is none."""
    from crdtmem.cli.reading_commands import awaits_writes, interrupted_by_termination, only_reads
    from crdtmem.hosting.attach import attach, attach_to_read
    from crdtmem.store import file_of, require_psycopg, shown_store

    # A command that only reads would leave an empty store where its name is mistyped.
    if (file := file_of(url)) is None:
        require_psycopg()
        from crdtmem.store.postgres.database import format_at

        if not format_at(url):
            raise ConfigError(
                f"there is no store {shown_store(url)}",
                hint="check database and schema; programs and 'crdtmem node' create stores",
            )
    elif not file.exists():
        raise ConfigError(
            f"there is no store {file}",
            hint="check the path; programs and 'crdtmem node' create stores",
        )
    context, key = click.get_current_context(silent=True), given_key()
    if context is not None and key is None and only_reads(context):
        follows = awaits_writes(context)
        with nullcontext() if follows else interrupted_by_termination():
            async with attach_to_read(url, timeout_ms=timeout_ms, follows=follows) as memory:
                return await work(memory)
    async with attach(url, timeout_ms=timeout_ms, key=key) as memory:
        return await work(memory)


def given_key() -> str | None:
    """Return the API key from ``--key-file`` or the environment; ``None`` without one."""
    from crdtmem.client.api_key import chosen_key

    context = click.get_current_context(silent=True)
    path = None if context is None else context.meta.get(_KEY_FILE)
    if path is None:
        return chosen_key()
    from crdtmem.node.access.tokens import read_key_file

    return read_key_file(path)


def _given_tls_files(url: str = "", config_path: str | None = None) -> dict[str, Any]:
    """Return the TLS files of the command: from its options, else from the settings.

    A control socket gets them too, since the other shards of its node may serve HTTPS.
    """
    context = click.get_current_context(silent=True)
    given: dict[str, Any] = {} if context is None else context.meta.get(_TLS_FILES, {})
    is_set = config_path is not None or any(
        name.startswith("CRDTMEM_CLIENT_") for name in os.environ
    )
    if not url or not (is_set or _has_settings_file()):
        return given
    from crdtmem.client.address import parse_address

    address = parse_address(url)
    if not (address.path or address.socket_url.startswith("wss:")):
        return given
    try:
        tls = find_settings(config_path).client
    except ConfigError:
        if not address.path:
            raise
        return given  # Wrong settings must not keep an operator from the node's own socket.
    settings = {"certificate": tls.certificate, "private_key": tls.key, "ca": tls.ca}
    if address.path and not (tls.certificate or given.get("certificate")):
        del settings["private_key"]  # It belongs to a certificate that only HTTPS calls name.
    return given | {name: given.get(name) or path or None for name, path in settings.items()}


def _has_settings_file() -> bool:
    return "CRDTMEM_CONFIG" in os.environ or os.path.isfile(_DEFAULT_CONFIG)  # noqa: PTH113 - cheap


def node_address(node_url: str | None, config_path: str | None) -> str:
    """Return the node's URL: the value of ``--node``, or else the configured one."""
    return node_url or _configured_url(config_path)


def _configured_url(config_path: str | None) -> str:
    """Return the control socket in the settings, or else that of the node in this folder."""
    from pathlib import Path

    from crdtmem.client.api_key import KEY_VARIABLE

    own = {KEY_VARIABLE, NODE_VARIABLE}
    is_set = config_path is not None or any(
        name.startswith("CRDTMEM_") and name not in own for name in os.environ
    )
    if not is_set and not Path(_DEFAULT_CONFIG).is_file():
        return _only_socket(Path())
    from crdtmem.node.rpc.socket_path import control_path

    settings = find_settings(config_path)
    if all(settings.source_of(name) == "default" for name in ("control_socket", "store")):
        return _only_socket(Path())
    return control_path(settings)


def _only_socket(folder: Path) -> str:
    """Return the control socket of the node in a folder, or else of the machine's node.

    A node's socket is named after its store. The machine's node is the one that ``crdtmem join``
    has set up, or else the one that ``machine_node`` finds. Without any node, return the default
    socket. Raises ``ConfigError`` if several nodes run in the folder.
    """
    from crdtmem.client.serving_process import FoundSocket

    if (folder / _DEFAULT_SOCKET).exists():
        return FoundSocket(_DEFAULT_SOCKET)
    # Each node holds a lock file beside its socket.
    found = sorted([lock.stem for lock in folder.glob("*.sock.lock")])
    if len(found) > 1:
        raise ConfigError(
            f"several nodes run in this folder: {', '.join(found)}",
            hint=f"name one, such as --node {found[0]}",
        )
    if found:
        return FoundSocket(found[0])
    if not has_data_folder():
        return FoundSocket(_DEFAULT_SOCKET)
    if join_settings_path().is_file():
        return FoundSocket(own_store_file().with_suffix(".sock"))
    from crdtmem.cli.machine_node import machine_socket

    own = folder / _DEFAULT_SOCKET
    machine = machine_socket(own_store_file(), _DEFAULT_SOCKET)
    # A stopped node of this folder is meant rather than a node elsewhere.
    if machine is None or (own.with_suffix(".db").exists() and machine != str(own.absolute())):
        return FoundSocket(_DEFAULT_SOCKET)
    return machine


def machine_memory_url(config_path: str | None) -> str | None:
    """Return the memory's address if the settings resolve to this machine's node, else ``None``.

    See ``choose_memory_url`` for how the address is chosen.
    """
    from crdtmem.cli.machine_node import MachineSocket, choose_memory_url

    found = _configured_url(config_path)
    return choose_memory_url(found, own_store_file()) if isinstance(found, MachineSocket) else None


def parse_space(text: str) -> tuple[str, ...]:
    """Return the labels of a space written ``a/b/c``: see ``crdt.space_names``."""
    from crdtmem.crdt import space_names

    try:
        return space_names.parse_space(text)
    except InvalidValue as error:
        message = f"{error.message}; {error.hint}"
        raise click.BadParameter(message, param_hint="SPACE") from error


async def find_space(
    client: Client, text: str, *, to_read: bool, groups: bool = False
) -> tuple[str, ...]:
    """Return the space that a text names; ``to_read`` says on standard error if it is empty.

    With ``groups``, a space is empty only if its groups are too.
    """
    from crdtmem.api.covered_spaces import with_held_groups

    space = parse_space(text)
    is_empty = to_read and space not in map(tuple, await client.call("spaces", ([space],)))
    if is_empty and not (groups and len(await with_held_groups(client, space)) > 1):
        click.echo(await empty_space_message(client, space), err=True)
    return space


async def empty_space_message(client: Client, space: tuple[str, ...]) -> str:
    """Return the message for an empty space, with a hint at its subspaces or a similar name."""
    from difflib import get_close_matches

    from crdtmem.api.shards.tenants import concerning, with_answering_shards
    from crdtmem.cli.terminal import one_line
    from crdtmem.crdt.space_names import space_text

    # A hint is not worth a wait for a shard that the command does not need.
    with concerning(await with_answering_shards(client, space)):
        spaces, named = await client.spaces(), one_line(space_text(space))
    if any(name[: len(space)] == space for name in spaces):
        return f"the space is empty; crdtmem list --below {named} lists the spaces below it"

    def unescaped(name: tuple[str, ...]) -> str:
        # A slash or a comma may have been meant as a part of a label.
        return "/".join(name).replace(",", "/").casefold()

    texts = {unescaped(name): name for name in spaces}
    near = get_close_matches(unescaped(space), texts, n=1)
    meant = f"; did you mean {one_line(space_text(texts[near[0]]))}?" if near else ""
    return f"the space is empty{meant}"
