"""``crdtmem mcp``: serves a memory to agents that speak the Model Context Protocol.

Without ``--node`` and without settings it uses the node that runs in this folder, or else the
user's own store, so that the command needs no preparation.
"""

from __future__ import annotations

import asyncio
import importlib.util
import re
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import click

from crdtmem.cli.base import (
    _configured_url,
    _given_tls_files,
    given_bound,
    given_key,
    machine_memory_url,
    node_options,
    own_store_file,
    parse_space,
)
from crdtmem.common.store_urls import is_lasting_store
from crdtmem.crdt.datatypes.fact import SCOPES
from crdtmem.errors import ConfigError
from crdtmem.recall.embedders.choice import ModelChoice

if TYPE_CHECKING:
    from crdtmem.api.session import MemoryProtocol


_SPACE: Final = "memory"
_STORE: Final = "sqlite://"
_LOCAL: Final = ("127.0.0.1", "localhost", "::1")
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\]")


def memory_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that say which memory is served, such as ``--space`` and ``--user``."""
    options = [
        click.option("--space", help="The space that holds the memories. Default: memory."),
        click.option(
            "--author",
            help="The author of the writes, unless the API key has one. Default: the name that the "
            "MCP client gives itself.",
        ),
        *(
            click.option(
                f"--{name}",
                metavar="ID",
                help=f"Serve only the memories of this {name}; new memories belong to it.",
            )
            for name in SCOPES
        ),
        click.option(
            "--everybody",
            is_flag=True,
            help="Serve the memories and tasks of all users. Without it and without --user, the "
            "server has only those that belong to no user.",
        ),
        click.option(
            "--spread",
            is_flag=True,
            help="With --user: give a new user a group, which makes the space a spread one.",
        ),
        click.option(
            "--tasks",
            type=click.Choice(["own", "common", "all"]),
            help="The agent gets only the tasks of its user's agents (own), also "
            "those of the space that are about no other person (common), or shares one queue with "
            "all programs and users (all). Default: common.",
        ),
        click.option(
            "--team",
            metavar="NAME",
            help="Add tools that search and share the findings of this team of agents. With "
            "--user the agent can only search.",
        ),
        click.option(
            "--model",
            metavar="NAME",
            help="The embedding model of recall: multilingual, sentences, static, a name on the "
            "Hugging Face hub, or a folder. A node must have it as recall.model. Default: the "
            "model that was chosen for the store, or else static, which is English.",
        ),
    ]
    decorated: Any = command
    for option in reversed(options):
        decorated = option(decorated)
    return cast("F", decorated)


def is_spread(given: Mapping[str, Any]) -> bool:
    """Return whether ``--spread`` is given; raises ``click.UsageError`` if ``--user`` is not."""
    if given.get("spread") and not given.get("user"):
        raise click.UsageError("--spread needs --user, since a server reads one user's group")
    return bool(given.get("spread"))


def is_for_everybody(given: Mapping[str, Any]) -> bool:
    """Return whether ``--everybody`` is given; raises ``click.UsageError`` if ``--user`` is too."""
    if given.get("everybody") and given.get("user") is not None:
        raise click.UsageError("--everybody and --user exclude each other")
    return bool(given.get("everybody"))


def own_store() -> str:
    """Return the URL of the user's own store."""
    return f"{_STORE}/{own_store_file()}"


def _address(node_url: str | None, config_path: str | None) -> str:
    """Return the URL of the node or store to use."""
    if node_url is not None:
        return node_url
    found = machine_memory_url(config_path) or _configured_url(config_path)
    # That is the default path if no node runs here.
    return found if "://" in found or Path(found).exists() else own_store()


async def _open(
    url: str,
    key: str | None,
    tls_files: Mapping[str, Any],
    timeout_ms: int | None,
    model: ModelChoice | None,
) -> MemoryProtocol:
    """Connect to a node, or open a store together with the other servers that use it."""
    # Imported with the first call of a tool, so that the server answers sooner.
    from crdtmem.hosting.attach import attach, require_model

    if url.startswith(_STORE):
        folder = Path(url.removeprefix(f"{_STORE}/")).parent
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if is_lasting_store(url):
        return await attach(url, timeout_ms=timeout_ms, key=key, model=model and model.name)
    from crdtmem.client.client import connect

    client = await connect(url, timeout_ms=timeout_ms, key=key, **tls_files)
    await require_model(client, model)
    return client


def _host_and_port(text: str) -> tuple[str, int]:
    """Return the parts of HOST:PORT; raises ``click.BadParameter``."""
    host, _, port = text.rpartition(":")
    host = host.strip("[]")
    if not host or not port.isdecimal() or len(port) > 5 or int(port) >= 1 << 16:
        raise click.BadParameter("write HOST:PORT, such as 127.0.0.1:7481", param_hint="--listen")
    if host not in _LOCAL:
        raise click.BadParameter(
            f"{host} is open to other machines, and this server has no TLS; "
            "listen on 127.0.0.1, behind a proxy that ends TLS",
            param_hint="--listen",
        )
    return host, int(port)


def _check_names(hosts: Iterable[str]) -> None:
    """Raise ``click.BadParameter`` for a URL, a port or a pattern in place of a host name."""
    for host in hosts:
        if not _HOST_NAME.fullmatch(host):
            raise click.BadParameter(
                f"expected a host name such as memory.example, got {host!r:.100}",
                param_hint="--allowed-host",
            )


def _listening(host: str, port: int) -> socket.socket:
    """Return a socket that listens; raises ``ConfigError`` if the port is taken."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {host}:{port}: {error.strerror}",
            hint="another server may listen there: clients can share it; else name another port",
        ) from error


def _bearer_check(key: str | None) -> Callable[[str], bool]:
    """Return a function that accepts the owner's token, and the server's own API key."""
    from crdtmem.node.access.owner import OwnerCheck, is_same_secret

    owner = OwnerCheck()
    return lambda sent: owner.accepts(sent) or (key is not None and is_same_secret(sent, key))


@click.command("mcp")
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Serve any number of clients over HTTP at /mcp, instead of one on standard input "
    "and output. HOST must be a loopback address, such as 127.0.0.1:7481. Clients send the "
    "output of `crdtmem token`, or the server's own API key, as a bearer token.",
)
@click.option(
    "--allow-keyless",
    is_flag=True,
    help="With --listen: serve clients without a token, also other users of this machine.",
)
@click.option(
    "--allowed-host",
    "hosts",
    metavar="NAME",
    multiple=True,
    help="With --listen: a host name under which clients reach it through a proxy. May be "
    "repeated.",
)
@memory_options
@node_options
def mcp_command(
    space: str | None,
    author: str | None,
    tasks: str | None,
    model: str | None,
    listen: str | None,
    allow_keyless: bool,
    hosts: tuple[str, ...],
    node_url: str | None,
    config_path: str | None,
    timeout_ms: int,
    **given: Any,
) -> None:
    """Serve a memory to Claude Code, Codex, Cursor and other MCP clients.

    The server has tools for memories (such as recall and remember), for events and for tasks, and
    all tools of MCP's reference memory server. Without --node it uses the node of this folder or
    machine, or else a store of your own. `crdtmem register` adds the server to the settings of an
    agent.

    Guide: docs/mcp.md.

    \b
    claude mcp add memory -- crdtmem mcp
    crdtmem mcp --node 127.0.0.1:7480 --key-file agent.key --space team/notes
    """
    if importlib.util.find_spec("mcp") is None:
        raise ConfigError(
            "the MCP SDK is not installed", hint="in the clone of crdtmem: pip install '.[mcp]'"
        )
    where = None if listen is None else _host_and_port(listen)
    _check_names(hosts)
    chosen = None if model is None else ModelChoice.of(model)
    url, key = _address(node_url, config_path), given_key()
    tls_files = _given_tls_files("" if is_lasting_store(url) else url, config_path)
    from crdtmem.integrations.mcp.server import ServedSpace, serve_http, serve_stdio

    named = {name: scope for name in SCOPES if (scope := given.get(name)) is not None}
    served = ServedSpace(
        space=parse_space(space or _SPACE),
        scopes=named,
        everybody=is_for_everybody(given),
        author=author or "",
        tasks=tasks or "common",
        spread=is_spread(given),
        team=given.get("team") or "",
    )

    bound_ms = given_bound(timeout_ms)

    def open_memory() -> Awaitable[MemoryProtocol]:
        return _open(url, key, tls_files, bound_ms, chosen)

    if where is None:
        asyncio.run(serve_stdio(open_memory, served))
    else:
        accepts = None if allow_keyless else _bearer_check(key)
        with _listening(*where) as listener:
            name = listen.rpartition(":")[0] if listen else ""
            click.echo(f"http://{name}:{listener.getsockname()[1]}/mcp")
            asyncio.run(serve_http(open_memory, served, listener, hosts, accepts))
