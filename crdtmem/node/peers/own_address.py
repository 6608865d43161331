"""Finds the address of a node that listens on every address and advertises none.

A laptop gets another address in each network. Such a node announces the address from which its
machine reaches the nodes of ``join``, and looks again every few seconds. Nothing is sent for that:
connecting a datagram socket only selects a route.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable
from typing import Final

from crdtmem.node.settings import Settings, is_loopback, is_unspecified, parse_address
from gossip.transport.base import format_address

_REFRESH_S: Final = 5.0
_log = logging.getLogger("crdtmem.mesh")


class OwnAddress:
    """The address that one node announces. Used only on the event loop's thread."""

    def __init__(self, settings: Settings) -> None:
        self._advertised = settings.advertise
        listened = parse_address(settings.listen, lowest_port=0)[0]
        self.may_change = is_unspecified(listened) and not settings.advertise
        self._family = socket.AF_INET6 if ":" in listened else socket.AF_INET
        routes = dict(route.split("=", 1) for route in settings.mesh.routes)
        self._targets = [routes.get(seed, seed) for seed in settings.join]
        # Until the machine has a network.
        self._host = "::1" if ":" in listened else "127.0.0.1"

    def at(self, listened: str) -> str:
        """Return HOST:PORT to announce, for the address that the node has bound."""
        if not self.may_change:
            return self._advertised or listened
        return format_address(self._host, parse_address(listened)[1])

    async def refresh(self) -> None:
        """Find the present address; without a route to any node, keep the former one."""
        if self.may_change:
            found = await asyncio.to_thread(source_host, self._targets, self._family)
            self._host = found or self._host

    async def follow(self, on_refresh: Callable[[], None]) -> None:
        """Refresh the address every few seconds, and call ``on_refresh`` each time."""
        while True:
            await asyncio.sleep(_REFRESH_S)
            await self.refresh()
            on_refresh()


def source_host(targets: Iterable[str], family: socket.AddressFamily) -> str:
    """Return this machine's address on the route to the first target that has one; else empty.

    A loopback address is the last choice. Resolves names, so it may block.
    """
    loopback = ""
    for target in targets:
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(parse_address(target))
                host: str = probe.getsockname()[0]
        except OSError as error:
            _log.debug("no route to %s: %s", target, error)
            continue
        if not is_loopback(host):
            return host
        loopback = loopback or host
    return loopback
