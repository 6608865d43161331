"""``Simulation``: replaces the sockets and threads of clients whose URLs name simulated regions.

``crdtmem.testing`` registers one while its regions are open. Everything else that a client does,
such as retries, failover and authentication, is the same as with real nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, MutableMapping
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from crdtmem.client.connection import NodeConnection

SCHEME: Final = "simulated"
"""A region's URL is ``simulated://NAME/REGION``, where ``NAME`` is a key of ``SIMULATIONS``."""


class Simulation(Protocol):
    """Simulated regions, as one process of the application sees them."""

    @property
    def leases(self) -> MutableMapping[object, Any]:
        """The memories that the adapters of this process share."""

    def for_caller(self) -> Simulation:
        """Return the same regions for the simulated process that calls."""

    async def dial(self, url: str, connection: NodeConnection) -> None:
        """Give a connection its carrier. Raises ``OSError``."""

    def loop_handle(self) -> Any:
        """Return a stand-in for a ``LoopHandle``, which makes calls in virtual time."""

    def watch(self, memory: Any) -> None:
        """Take note of a new ``Client`` or ``Shared``: another process that uses it gets a copy."""

    def follow[T](self, made: T, make: Callable[[], T]) -> T:
        """Return ``made``, which stands for a new result of ``make`` in each other process."""


SIMULATIONS: Final[dict[str, Simulation]] = {}
"""The open simulations, by name."""


def region_of(url: str) -> str:
    """Return the name of the region that a simulated URL names."""
    from urllib.parse import unquote

    return unquote(url.rpartition("/")[2])


def simulation_of(urls: Iterable[object]) -> Simulation | None:
    """Return the open simulation that the first URL, or list of URLs, names."""
    first = next(iter(urls), None)
    if isinstance(first, list | tuple):
        return simulation_of(first)
    if not (isinstance(first, str) and first.startswith(f"{SCHEME}://")):
        return None
    found = SIMULATIONS.get(first.split("/")[2])
    return None if found is None else found.for_caller()
