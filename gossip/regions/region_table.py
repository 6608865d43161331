"""The views of all other regions, and the fetches that keep them up to date.

Views travel by announcements, which may be lost, and by exchanges, which may fail; and a region may
have two gateways, or none for a while. There is one view per region. A new announcement starts a
fetch. The latest announcement that arrives during a fetch waits for its end; a failed fetch is
repeated a few times, then left to the next announcement, as gateways repeat theirs. Only a member
that may speak for the region (``MaySpeak``) is followed, which is checked at every step.

The number of regions and the members of all views together are limited. Each region has at most one
fetch. If two regions list a member, the later generation counts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from gossip.messages import Stamp, State
from gossip.regions.views import RegionView, Row
from gossip.wire.frames import Announcement, View, ViewRequest

if TYPE_CHECKING:
    from random import Random

REPEAT_US: Final = 60_000_000
"""The interval at which gateways repeat all announcements."""

SILENT_REPEATS: Final = 3
"""After so many intervals without an announcement, a gateway counts as silent."""

_REGIONS: Final = 256
_ADDRESSES_PER_REGION: Final = 4
_TRIES: Final = 4
_AGAIN_US: Final = 2_000_000
_SILENCE_US: Final = SILENT_REPEATS * REPEAT_US

MaySpeak = Callable[[str, int], bool]
"""Returns whether a member may speak for a region now."""


@dataclass(slots=True)
class Fetch:
    """A fetch of one region's view: from which member, through which pool, with which request."""

    region: str
    wide: bool
    member: int
    request: ViewRequest
    tries: int = 0
    due_us: int | None = None
    """The time of the next attempt after a failure; ``None`` while the exchange runs."""
    later: Announcement | None = None
    """The latest announcement that arrived during the fetch; ``later_wide`` is its pool."""
    later_wide: bool = False


class Regions:
    """The views of all regions, this node's own included, and the running fetches."""

    def __init__(self, mine: str, members: int, chance: Random) -> None:
        self.own = RegionView(mine)
        self.others: dict[str, RegionView] = {}
        self.refused = 0
        self._members = members
        self._chance = chance
        self._fetches: dict[str, Fetch] = {}

    # ------------------------------------------------------------------ reading

    def row(self, member: int) -> Row | None:
        """Return the row of a member of another region with the latest generation, or ``None``."""
        rows = [row for view in self.others.values() if (row := view.get(member)) is not None]
        return max(rows, key=lambda row: row.record.generation, default=None)

    def followed(self, row: Row) -> bool:
        """Return whether a gateway of the row's region is followed."""
        view = self.others.get(row.record.profile.region)
        return view is not None and view.author != 0

    def rows(self) -> list[Row]:
        """Return all rows of other regions; a member that moved may have two."""
        return [row for view in self.others.values() for row in view]

    def living(self, region: str, most: int) -> list[Row]:
        """Return up to ``most`` live members of a region, the lowest ids (its gateways) first."""
        view = self.others.get(region)
        if view is None:
            return []
        rows = [row for row in view if row.state <= State.SUSPECT]
        return sorted(rows, key=lambda row: row.record.member)[:most]

    def gateway_addresses(self) -> list[tuple[int, str]]:
        """Return ids and addresses of each region's gateways and their next successors.

        They serve to find the region again after a restart or a partition.
        """
        addresses = []
        for _, view in sorted(self.others.items()):
            rows = (row for row in view if row.state is not State.LEFT)
            ranked = sorted(rows, key=lambda row: (row.state > State.SUSPECT, row.record.member))
            addresses += [
                (row.record.member, row.record.profile.gossip_address)
                for row in ranked[:_ADDRESSES_PER_REGION]
            ]
        return addresses

    def answer(self, request: ViewRequest, me: Stamp) -> View | None:
        """Return the requested view, or ``None`` if it is unknown here."""
        view = self.own if request.region == self.own.region else self.others.get(request.region)
        return None if view is None else view.answer(request, me)

    # ------------------------------------------------------------------ updating

    def handle_announcement(
        self, said: Announcement, now_us: int, *, first: int, wide: bool
    ) -> Fetch | None:
        """Handle an announcement; return the fetch to start, or ``None``.

        ``first`` is the member that should speak for the region. While that one is followed and not
        silent for long, announcements of others are ignored: they may know less.
        """
        view = self.others.get(said.region)
        if view is None:
            if len(self.others) >= _REGIONS or said.region == self.own.region:
                self.refused += 1
                return None
            view = self.others[said.region] = RegionView(said.region)
        if said.author == view.author:
            view.heard_us = now_us
        elif view.author == first and now_us - view.heard_us < _SILENCE_US:
            return None
        out = self._fetches.get(said.region)
        if out is not None:
            out.later, out.later_wide = said, wide
            return None
        request = self._request_for(said, now_us)
        return None if request is None else self.fetch(request, said.author, wide=wide)

    def _request_for(self, said: Announcement, now_us: int) -> ViewRequest | None:
        view = self.others[said.region]
        request = view.wants(said)
        if view.author == said.author:
            view.heard_us = now_us
        return request

    def fetch(self, request: ViewRequest, member: int, *, wide: bool) -> Fetch | None:
        """Start to fetch a region's view; ``None`` if that is running, or for the own region."""
        if request.region in self._fetches or request.region == self.own.region:
            return None
        fetch = Fetch(request.region, wide, member, request)
        self._fetches[request.region] = fetch
        return fetch

    def fetched(
        self, region: str, view: View | None, now_us: int, may_speak: MaySpeak
    ) -> tuple[set[int], Fetch | None]:
        """Handle the outcome of a fetch; return the changed members, and the next fetch."""
        fetch = self._fetches.get(region)
        if fetch is None:
            return set(), None
        if view is None or (view.region, view.author) != (region, fetch.member):
            fetch.tries += 1
            if fetch.tries < _TRIES:
                fetch.due_us = now_us + self._chance.randint(_AGAIN_US // 2, _AGAIN_US)
                return set(), None
            return set(), self._finish(fetch, now_us, may_speak)
        held = self.others.setdefault(region, RegionView(region))
        room = self._members - sum(map(len, self.others.values()))
        changed = held.follow(view, max(0, room), now_us)
        held.heard_us = now_us
        return changed, self._finish(fetch, now_us, may_speak)

    def _finish(self, fetch: Fetch, now_us: int, may_speak: MaySpeak) -> Fetch | None:
        """End a fetch; return the next one, if an announcement arrived meanwhile."""
        del self._fetches[fetch.region]
        if fetch.later is None or not may_speak(fetch.region, fetch.later.author):
            return None
        request = self._request_for(fetch.later, now_us)
        if request is None:
            return None
        return self.fetch(request, fetch.later.author, wide=fetch.later_wide)

    def next_deadline_us(self) -> int | None:
        """Return the time of the next repeated fetch, or of the next row or region to give up."""
        due = [fetch.due_us for fetch in self._fetches.values()]
        due += [view.due_us for view in self.others.values()]
        return min((at for at in due if at is not None), default=None)

    def given_up(self, now_us: int) -> set[int]:
        """Remove the overdue rows and regions; return the members that changed.

        Overdue are members that their region no longer lists, and regions without a gateway.
        """
        over = [
            view
            for view in self.others.values()
            if view.due_us is not None and view.due_us <= now_us
        ]
        return {member for view in over for member in view.sweep(now_us)}

    def due(self, now_us: int) -> list[Fetch]:
        """Return the failed fetches that are to be repeated now."""
        fetches = [
            fetch
            for fetch in self._fetches.values()
            if fetch.due_us is not None and fetch.due_us <= now_us
        ]
        for fetch in fetches:
            fetch.due_us = None
        return fetches

    def doubt_silent(self, now_us: int, may_speak: MaySpeak) -> set[int]:
        """Set the members of silent regions to suspect; return the members that changed.

        A region is silent if its author may no longer speak for it, and was not heard for long.
        That does not need a death: the duty may have moved to another member, or this node's own
        role changed.
        """
        silent = [
            view
            for view in self.others.values()
            if view.author
            and now_us - view.heard_us >= _SILENCE_US
            and not may_speak(view.region, view.author)
        ]
        return {member for view in silent for member in view.doubt(now_us)}

    def sweep(self, now_us: int) -> set[int]:
        """Call ``RegionView.sweep`` for every region; return the members that changed."""
        return {member for view in self.others.values() for member in view.sweep(now_us)}

    def forget(self, member: int) -> None:
        """Remove a member from all views."""
        for view in self.others.values():
            view.drop(member)
