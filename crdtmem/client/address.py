"""Parses the URLs of nodes.

``unix:///path`` or a bare path is a control socket. ``https://HOST:PORT``, ``http://HOST:PORT``,
``HOST:PORT`` and ``ws://HOST:PORT`` reach a node's HTTP port, whose WebSocket carries the same
payloads. ``simulated://`` URLs come from ``crdtmem.testing``.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from crdtmem.client.api_key import hint_for_key
from crdtmem.client.owner_token import is_owner_token
from crdtmem.client.serving_process import FoundSocket
from crdtmem.client.simulation import SCHEME, Simulation, simulation_of
from crdtmem.common.addresses import address_error, check_url, holds_secret, mistake_in
from crdtmem.common.store_urls import is_postgres
from crdtmem.errors import ConfigError
from crdtmem.system.socket_paths import check_socket_path

SOCKET_ROUTE: Final = "/v1/socket"
"""Where a node's HTTP port serves the WebSocket."""

_SCHEMES: Final = ("http", "https", "ws", "wss")
_MOST_ADDRESSES: Final = 64
_HOST_PORT: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}")
_HINT: Final = (
    "write unix:///path/to/crdtmem.sock, or http://HOST:PORT of a node that serves HTTP; "
    "a store is opened by crdtmem.attach"
)
_KEY: Final = re.compile(r"crdtmem_[0-9a-f]{16}_[0-9a-f]{64}")
_LOOPBACK: Final = re.compile(r"wss?://(localhost|127\.[0-9.]+|\[::1\])(:[0-9]+)?/")


@dataclass(slots=True, unsafe_hash=True)
class Address:
    """A node's address as given, and either its Unix path or its WebSocket URL."""

    url: str
    path: str = ""
    socket_url: str = ""
    is_found: bool = False
    """Whether the path is a ``FoundSocket``."""
    dial: Callable[[], socket.socket] | None = None
    """Returns a connected socket, for a host without a control socket; ``path`` is only shown."""
    simulation: Simulation | None = None
    """Connects to a simulated region, which has neither a path nor a WebSocket."""

    def __str__(self) -> str:
        return self.path or self.url

    @property
    def is_unencrypted(self) -> bool:
        """Whether requests cross the network without TLS."""
        return self.socket_url.startswith("ws:") and not self.is_loopback

    @property
    def is_loopback(self) -> bool:
        """Whether the address is that of an HTTP port on this machine."""
        return _LOOPBACK.match(self.socket_url) is not None


def parse_address(node_url: str) -> Address:
    """Parse a URL, a bare path, or the ``HOST:PORT`` of a node's HTTP port.

    Raises ``ConfigError``.
    """
    if isinstance(node_url, os.PathLike):
        node_url = os.fspath(node_url)
    if not isinstance(node_url, str):
        raise ConfigError(f"a value of type {type(node_url).__name__} names no node", hint=_HINT)
    if is_postgres(node_url):
        raise ConfigError("the URL of a PostgreSQL database names no node", hint=_HINT)
    scheme, separator, rest = node_url.partition("://")
    if not separator and _HOST_PORT.fullmatch(node_url) and not os.path.exists(node_url):  # noqa: PTH110 - a URL
        return Address(node_url, socket_url=_socket_url(f"http://{node_url}"))
    if not separator or scheme == "unix":
        path = rest if separator else node_url
        _check_path(path)
        return Address(node_url, path=path, is_found=isinstance(node_url, FoundSocket))
    if scheme in _SCHEMES:
        return Address(node_url, socket_url=_socket_url(node_url))
    if scheme == SCHEME:
        if (simulation := simulation_of([node_url])) is None:
            raise ConfigError(
                "the URL names simulated regions that are not open in this process",
                hint="take the URL from regions.url() of the running test",
            )
        return Address(node_url, simulation=simulation)
    mistake = mistake_in(node_url, _SCHEMES) or "its scheme is not in lower case"
    raise ConfigError(f"the address names no node: {mistake}", hint=_HINT)


def _check_path(path: str) -> None:
    if holds_secret(path) and not os.path.exists(path):  # noqa: PTH110 - any text
        raise address_error("a node or store", mistake_in(path) or "it has two schemes", _HINT)
    try:
        check_socket_path(path)
    except ValueError as error:
        raise ConfigError(f"expected a socket's path: {error}", hint=_HINT) from error


def _socket_url(node_url: str) -> str:
    """Return the WebSocket URL of a node's HTTP port. Raises ``ConfigError``."""
    from urllib.parse import urlsplit

    check_url(node_url, "a node", _SCHEMES, _HINT)
    try:
        parts = urlsplit(node_url)
        host, port = parts.hostname, parts.port
    except ValueError:
        raise address_error("a node", "its host is malformed", _HINT) from None
    if not host or parts.query or parts.fragment or "@" in node_url:
        raise address_error("a node", "it has a user, a password, a query or a fragment", _HINT)
    shown = f"[{host}]" if ":" in host else host
    path = parts.path.rstrip("/")
    if parts.scheme in ("http", "https") or not path:
        path += SOCKET_ROUTE
    scheme = "wss" if parts.scheme in ("https", "wss") else "ws"
    return f"{scheme}://{shown}{'' if port is None else f':{port}'}{path}"


def is_key(text: str) -> bool:
    """Return whether a text has the form of an API key."""
    return _KEY.fullmatch(text) is not None


def check_key(key: str, addresses: Iterable[Address]) -> None:
    """Raise ``ConfigError`` for a malformed API key, or one that would be sent unencrypted."""
    if isinstance(key, str) and is_owner_token(key):
        return  # It is never sent: see ``owner_token``.
    if not isinstance(key, str) or not _KEY.fullmatch(key):
        raise ConfigError(
            "the value does not have the form of an API key",
            hint=hint_for_key(key, "pass it whole, as `crdtmem keys create` showed it"),
        )
    for address in addresses:
        if address.is_unencrypted:
            raise ConfigError(
                f"the API key would cross the network unsealed on its way to {address}",
                hint=hint_for_key(key, "write https://"),
            )


def parse_addresses(
    node_urls: Iterable[str | os.PathLike[str] | Iterable[str | os.PathLike[str]]],
) -> tuple[Address, ...]:
    """Parse the node URLs of one client, given singly or in lists; drop repeated ones.

    Raises ``ConfigError``.
    """
    urls: list[str] = []
    for given in node_urls:
        if isinstance(given, str | os.PathLike):
            urls.append(os.fspath(given))
        else:
            urls += [os.fspath(url) for url in given]
    if not 0 < len(urls) <= _MOST_ADDRESSES:
        raise ConfigError(f"a client takes 1 to {_MOST_ADDRESSES} nodes", hint=_HINT)
    return tuple(dict.fromkeys(map(parse_address, urls)))
