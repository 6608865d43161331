"""Doubts the members of another region that are alive only by an outdated report.

Only gateways probe across regions, and only each other. Any other member of a lost region stays
alive in the mesh until all its gateways are confirmed dead, which can take minutes. Such members
are suspect earlier:

- at a gateway, once none of the region's members that it probes is alive;
- at another node, once its peers have lost their connections to the region, and no member there
  acknowledges changes. The lost connections alone prove nothing: a third region may relay.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

_UNACKNOWLEDGED_US: Final = 10_000_000


class Sighting(NamedTuple):
    """The signs of life of one member."""

    replica: int
    region: str
    is_alive: bool
    is_probed: bool
    """Whether this node probes the member; otherwise it has only a gateway's report."""
    is_connected: bool
    """Whether the member has a connection to this node or to a peer."""
    lag_us: int


class Hearsay:
    """The doubts of one node about reported members; call ``check`` about once a second."""

    def __init__(self) -> None:
        self.suspect_us: dict[int, int] = {}
        """For how long each member has been suspect."""
        self._since_us: dict[int, int] = {}
        self._once_connected: set[str] = set()

    def check(self, sightings: Iterable[Sighting], now_us: int) -> None:
        """Update ``suspect_us`` from the present signs of all other members."""
        regions: dict[str, list[Sighting]] = {}
        for one in sightings:
            regions.setdefault(one.region, []).append(one)
            if one.is_connected:
                self._once_connected.add(one.region)
        self._once_connected &= regions.keys()
        self._since_us = {
            one.replica: self._since_us.get(one.replica, now_us)
            for region, members in regions.items()
            if self._is_outdated(region, members)
            for one in members
            if one.is_alive
        }
        self.suspect_us = {one: now_us - since_us for one, since_us in self._since_us.items()}

    def _is_outdated(self, region: str, members: list[Sighting]) -> bool:
        if any(one.is_alive and (one.is_probed or one.is_connected) for one in members):
            return False
        if any(one.is_probed for one in members):
            return True
        is_stalled = all(one.lag_us > _UNACKNOWLEDGED_US for one in members)
        return is_stalled and region in self._once_connected
