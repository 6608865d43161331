"""Decides whether an adapter that was given no API key uses the one in ``CRDTMEM_KEY``.

Commands read the same variable, so its key may not be meant for an agent. An adapter uses it at an
HTTP port, with one exception: a key that reads all spaces and writes none, as monitoring has it, is
left out at a loopback port that asks for no key. Every program is the node's owner there.

A key that is limited to some spaces, or that the node refuses, is never left out, since it may
separate tenants or have been revoked. Its errors say where it came from.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from os import fspath
from typing import Final, TypeVar

from crdtmem.client.address import KEY_VARIABLE, is_key, parse_address
from crdtmem.client.client import Client
from crdtmem.errors import ConfigError, Forbidden, Unauthenticated
from crdtmem.hosting.attach import attach
from crdtmem.synchronous.leases import HostOpener, Lease

T = TypeVar("T")

_WAY_OUT: Final = (
    f"the adapter took its API key from {KEY_VARIABLE}: "
    "unset that variable, or pass Shared(url) to connect without a key"
)

_log = logging.getLogger("crdtmem.agent")


def takes_environment_key(url: str) -> bool:
    """Return whether a URL names an HTTP port to which an API key may be sent.

    Stores and control sockets need no key, and one that is set for commands must not change the
    author and rights of a program there.
    """
    try:
        address = parse_address(url)
    except ConfigError:  # The URL names a store, or the first call says what is wrong with it.
        return False
    return bool(address.socket_url) and not address.is_unencrypted


class _Opener(HostOpener):
    """Connects with the key, and then without it if it is one for monitoring."""

    async def _open(self) -> Client:
        url, key = fspath(self._urls[0]), self._options["key"]
        if not is_key(key):
            raise ConfigError(f"{KEY_VARIABLE} holds no API key", hint=_WAY_OUT)
        async with AsyncExitStack() as opened:
            keyed = await super()._open()
            opened.push_async_callback(keyed.close)
            if _is_for_monitoring(keyed) and (owner := await _without_key(url)):
                return owner
            opened.pop_all()
            return keyed


def _is_for_monitoring(client: Client) -> bool:
    connection = client.nodes.current
    return connection is not None and connection.role == "read" and not connection.covered


async def _without_key(url: str) -> Client | None:
    """Return a client of a loopback port, or ``None`` if the port asks for a key."""
    if not parse_address(url).is_loopback:
        return None
    try:
        client = await attach(url)
    except Unauthenticated:
        return None
    _log.warning(
        "the API key in %s cannot write, so the adapter connects to %s without it: "
        "to restrict the adapter, pass key=, or set http.require_key at the node",
        KEY_VARIABLE,
        url,
    )
    return client


@contextmanager
def _naming_the_variable() -> Iterator[None]:
    try:
        yield
    except (Forbidden, Unauthenticated) as error:
        if _WAY_OUT not in error.hint:  # Several calls may share one error.
            error.hint = f"{error.hint}; {_WAY_OUT}".removeprefix("; ")
        raise


class EnvironmentLease(Lease):
    """A lease with the API key of the environment."""

    opener_class = _Opener

    async def _carry_out(self, call: Callable[[Client], Awaitable[T]]) -> T:
        with _naming_the_variable():
            return await super()._carry_out(call)
