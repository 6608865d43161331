"""Tells which members are known to be down, so that the others are asked first.

The answer may be outdated or wrong. So it only orders requests: a member that is down is still
asked if no other one can serve, and no member decides in its place before it is away or evicted.
Only work that two members may do at once gets a stand-in.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final

from crdtmem.membership.members import Epoch

_LEAST_SILENCE_US: Final = 5_000_000
"""A shorter silence may be a reconnection."""


class Reachability:
    """The members that one replica cannot expect an answer from."""

    def __init__(self, epoch: Epoch, peers: Callable[[], Mapping[int, frozenset[int]]]) -> None:
        """``peers`` returns each connected replica with the connections that it has announced."""
        self._epoch = epoch
        self._peers = peers
        self.doubted: Container[int] = ()
        """The members that the node's failure detector reports as suspect, dead or stopped."""
        self.started_us = 0
        self._doubted_us: dict[int, int] = {}

    def doubt(self, members: Iterable[int], now_us: int) -> None:
        """Set the members that are ``doubted`` now."""
        self.doubted = self._doubted_us = {
            one: self._doubted_us.get(one, now_us) for one in members
        }

    def silent_regions(self, heard_us: Callable[[int], int], now_us: int) -> dict[str, int]:
        """Return the regions whose members are all down, with their silence in milliseconds.

        ``heard_us`` returns the last time at which a connection brought a sign of a member.
        """
        regions: dict[str, list[int]] = {}
        for member in self._epoch.members:
            regions.setdefault(self._epoch.records[member].region, []).append(member)
        silent = {}
        for region, members in sorted(regions.items()):
            if all(map(self.is_down, members)):
                signs_us = [max(heard_us(one), self._doubted_us.get(one, 0)) for one in members]
                if (silence_us := now_us - max(self.started_us, *signs_us)) >= _LEAST_SILENCE_US:
                    silent[region] = silence_us // 1_000
        return silent

    def is_down(self, member: int) -> bool:
        """Return whether a member is doubted, away or being evicted, or cannot be reached."""
        own = self._epoch.own
        if member == own:
            return False
        if member in self.doubted or member in self._epoch.leaving or member in self._epoch.away:
            return True
        peers = self._peers()
        if member in peers:
            return False
        # A peer that has announced nothing yet, or has further connections, may reach any member.
        near = {own, *peers}
        return all(announced and announced <= near for announced in peers.values())

    def lowest_or_stand_in(self) -> int | None:
        """Return the lowest live member or, while that is doubted, the lowest voter that is not.

        A minority has no stand-in, since it is probably cut off and has outdated policies.
        """
        epoch = self._epoch
        lowest = epoch.lowest_live_member()
        if lowest is None or lowest not in self.doubted:
            return lowest
        up = [one for one in epoch.voters if not self.is_down(one)]
        return min(up) if 2 * len(up) > len(epoch.voters) else lowest
