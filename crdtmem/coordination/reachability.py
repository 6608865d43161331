"""Tells which members are known to be down, so that the others are asked first.

The answer may be outdated or wrong. So it only orders requests: a member that is down is still
asked if no other one can serve, and no member decides in its place before it is away or evicted.
Only work that two members may do at once gets a stand-in.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping

from crdtmem.membership.members import Epoch


class Reachability:
    """The members that one replica cannot expect an answer from."""

    def __init__(self, epoch: Epoch, peers: Callable[[], Mapping[int, frozenset[int]]]) -> None:
        """``peers`` returns each connected replica with the connections that it has announced."""
        self._epoch = epoch
        self._peers = peers
        self.doubted: Container[int] = ()
        """The members that the node's failure detector reports as suspect, dead or stopped."""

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
