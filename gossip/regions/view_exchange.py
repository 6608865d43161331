"""Announces region views to other gateways and members, and fetches theirs.

The active gateway announces its region's view in the wide-area pool, and the other regions' views
in its own pool: shortly after a change, so that several changes share one announcement; all of them
again for a new gateway, and every minute, because broadcasts may be lost. Every gateway passes on
every announcement, so among many regions the wide-area pool gets only each third repetition. A
gateway that comes up, or that succeeds a dead one, is asked for its view without waiting.

In the wide-area pool, a view is accepted only from a member of that region; elsewhere only from a
gateway of the own region. The author must still have that duty when the answer arrives: the end of
any other member would go unnoticed here. Of the members that may speak for a region, suspects come
last. At most ``_PENDING_LIMIT`` exchanges run.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from gossip.config import Config
from gossip.effects import Answer, Effect, Exchange, MemberChanged
from gossip.errors import Malformed
from gossip.messages import Channel, Stamp, State
from gossip.pool.incarnation import outlived
from gossip.pool.swim import Swim
from gossip.regions.member_views import MemberViews
from gossip.regions.region_table import REPEAT_US, SILENT_REPEATS, Fetch, Regions
from gossip.wire.frame_codec import decode_announcement, encode_announcement, encode_frame
from gossip.wire.frames import Frame, View, ViewRequest

if TYPE_CHECKING:
    from random import Random

_PENDING_LIMIT: Final = 32
_FEW_REGIONS: Final = 8


class ViewExchange:
    """One node's part in the exchange of views. It numbers its own exchanges."""

    def __init__(
        self,
        member_views: MemberViews,
        regions: Regions,
        config: Config,
        chance: Random,
        counters: Counter[str],
    ) -> None:
        self.counters = counters
        self.gateways: tuple[int, ...] = ()
        """The gateways of this node's region, the active one first."""
        self._member_views = member_views
        self._regions = regions
        self._config = config
        self._chance = chance
        self._pending: dict[int, str] = {}
        self._last_number = 0
        self._announce_us: int | None = None
        self._repeat_us: int | None = None
        self._announced: dict[tuple[str, str], int] = {}
        self._own_outdated = True
        self._repeats = 0

    # ------------------------------------------------------------------ deadlines

    def start(self, now_us: int) -> None:
        """Schedule the repetition of all announcements."""
        self._repeat_us = now_us + self._chance.randint(REPEAT_US // 2, REPEAT_US)

    def stop(self) -> None:
        """Cancel all announcements."""
        self._announce_us = self._repeat_us = None

    def next_deadline_us(self) -> int | None:
        """Return the next deadline, or ``None``."""
        due = (self._announce_us, self._repeat_us, self._regions.next_deadline_us())
        return min((at for at in due if at is not None), default=None)

    def handle_timeout(self, now_us: int) -> tuple[list[Effect], list[tuple[Swim, list[Effect]]]]:
        """Handle passed deadlines; return effects, and per pool the effects of its broadcasts."""
        effects: list[Effect] = []
        for fetch in self._regions.due(now_us):
            effects += self._fetch(fetch, now_us)
        lost = self._regions.given_up(now_us)
        if lost:
            self._member_views.touch(lost)
            self.announce_soon(now_us)
        if self._repeat_us is not None and now_us >= self._repeat_us:
            self.start(now_us)
            self._member_views.touch(self._regions.doubt_silent(now_us, self._may_speak))
            self._member_views.touch(self._regions.sweep(now_us))
            self._repeat_announcements(now_us)
        if self._announce_us is None or now_us < self._announce_us:
            return effects, []
        self._announce_us = None
        return effects, self._announce(now_us)

    # ------------------------------------------------------------------ sending

    def own_changed(self, now_us: int) -> None:
        """Note a change in the own region, and schedule its announcement."""
        self._own_outdated = True
        self.announce_soon(now_us)

    def announce_soon(self, now_us: int, *, all_again: bool = False) -> None:
        """Schedule an announcement of the changed views, or with ``all_again`` of all views."""
        if all_again:
            self._announced.clear()
        at_us = now_us + 2 * self._config.gossip_interval_us
        if self._announce_us is None or at_us < self._announce_us:
            self._announce_us = at_us

    def _repeat_announcements(self, now_us: int) -> None:
        self._repeats += 1
        far, self._announce_us = self._member_views.far, now_us
        is_spared = len(self._regions.others) > _FEW_REGIONS and self._repeats % SILENT_REPEATS
        self._announced = {
            key: number
            for key, number in self._announced.items()
            if is_spared and far is not None and key[0] == far.pool
        }

    def _announce(self, now_us: int) -> list[tuple[Swim, list[Effect]]]:
        """If this is the active gateway, broadcast the views that changed since the last time."""
        near, far = self._member_views.near, self._member_views.far
        if far is None or self.gateways[:1] != (near.me.member,):
            return []
        self._renew_own()
        broadcasts = []
        views = [(far, self._regions.own)]
        views += [(near, view) for view in self._regions.others.values()]
        for swim, view in views:
            key = (swim.pool, view.region)
            if self._announced.get(key) == view.number:
                continue
            self._announced[key] = view.number
            payload = encode_announcement(view.announce(near.me.stamp))
            slot = f"view:{view.region}"
            effects = swim.broadcast(payload, now_us, channel=Channel.VIEWS, slot=slot)
            broadcasts.append((swim, effects))
        return broadcasts

    def answer(self, stream: Any, asked: Frame, request: ViewRequest) -> list[Effect]:
        """Return the answer to a request for a view; none if the view is unknown here."""
        self._renew_own()
        me = self._member_views.near.me.stamp
        view = self._regions.answer(request, me)
        if view is None:
            return []
        self.counters["views told"] += 1
        return [Answer(stream, encode_frame(Frame(asked.pool, me, view), self._config))]

    def _renew_own(self) -> None:
        if not self._own_outdated:
            return
        self._own_outdated = False
        # Suspects are announced as alive: their own region decides, and most of them refute.
        entries = [(self._member_views.near.me, State.ALIVE)]
        for view in self._member_views.near.members():
            state = State.ALIVE if view.state is State.SUSPECT else view.state
            entries.append((view.record, state))
        self._regions.own.replace(entries)

    # ------------------------------------------------------------------ receiving

    def handle_announcement(
        self, swim: Swim, origin: int, payload: bytes, now_us: int
    ) -> list[Effect]:
        """Handle an announcement from the pool ``swim``, if its author may speak for the region."""
        try:
            report = decode_announcement(payload)
        except Malformed:
            self.counters["announcements refused: Malformed"] += 1
            return []
        speakers = self._speakers(swim, report.region)
        if report.author != origin or origin not in speakers:
            self.counters["announcements refused: no gateway"] += 1
            return []
        wide = swim is self._member_views.far
        fetch = self._regions.handle_announcement(report, now_us, first=speakers[0], wide=wide)
        return [] if fetch is None else self._fetch(fetch, now_us)

    def _speakers(self, swim: Swim, region: str) -> list[int]:
        """Return the members that may speak for a region in that pool, the preferred one first."""
        if region == self._regions.own.region:
            return []
        if swim is self._member_views.near:
            # A gateway gets views from the wide-area pool itself.
            return list(self.gateways) if self._member_views.far is None else []
        # A member announces only if it considers itself the active gateway. If it does so while a
        # lower id is suspect here, its own region, which detects a death sooner, has lost that one.
        ranked = sorted(
            (view.state is State.SUSPECT, view.record.member)
            for view in swim.members()
            if view.record.profile.region == region and view.state <= State.SUSPECT
        )
        return [member for _, member in ranked]

    def _may_speak(self, region: str, author: int) -> bool:
        """Return whether ``author`` may speak for a region to this node now."""
        return author in self._speakers(self._member_views.far or self._member_views.near, region)

    def _found_dead(self, far: Swim, region: str) -> list[Stamp]:
        """Return the stamps of a region's members that the wide-area pool itself found dead."""
        return [
            view.record.stamp
            for view in far.members()
            if view.record.profile.region == region and view.state is State.DEAD
        ]

    def _drop_dead(self, far: Swim, region: str, now_us: int) -> None:
        """Remove members that their region no longer lists and the wide-area pool found dead."""
        view = self._regions.others.get(region)
        if view is None:
            return
        dropped = view.sweep(now_us, self._found_dead(far, region))
        if dropped:
            self._member_views.touch(dropped)
            self.announce_soon(now_us)

    def gateway_changed(self, change: MemberChanged, now_us: int) -> list[Effect]:
        """Handle a change of a wide-area member: fetch its region's view, or doubt the region."""
        region = change.record.profile.region
        far = self._member_views.far
        if region == self._regions.own.region or far is None:
            return []
        if change.previous is None or change.previous > State.SUSPECT:
            # A new member has received no announcement yet.
            self.announce_soon(now_us, all_again=True)
        view = self._regions.others.get(region)
        author = 0 if view is None else view.author
        speakers = self._speakers(far, region)
        if not speakers:
            if view is not None and author:
                self._member_views.touch(view.doubt(now_us, self._found_dead(far, region)))
                self.announce_soon(now_us)
            return []
        self._drop_dead(far, region, now_us)
        # Its next announcement may be long in coming; and one that it made as successor was
        # refused, if the death of its predecessor was still unknown here.
        if author in speakers:
            to_ask = [speakers[0]] if speakers[0] == change.record.member != author else []
        else:
            to_ask = [one for one in speakers if self._is_alive(far, one)]
        if not to_ask:
            return []
        fetch = self._regions.fetch(ViewRequest(region), to_ask[0], wide=True)
        return [] if fetch is None else self._fetch(fetch, now_us)

    def _is_alive(self, far: Swim, member: int) -> bool:
        view = far.view(member)
        return view is not None and view.state is State.ALIVE

    def exchanged(self, number: int, body: object, now_us: int) -> list[Effect]:
        """Handle the outcome of a fetch."""
        region = self._pending.pop(number, None)
        if region is None:
            return []
        view = body if isinstance(body, View) else None
        if view is not None and not self._may_speak(region, view.author):
            self.counters["views refused: no gateway"] += 1
            view = None
        self.counters["views not fetched" if view is None else "views fetched"] += 1
        changed, following = self._regions.fetched(region, view, now_us, self._may_speak)
        if changed:
            self._member_views.touch(changed)
            self.announce_soon(now_us)
        if self._member_views.far is not None:
            self._drop_dead(self._member_views.far, region, now_us)
        effects = self._check_own_row() if self._member_views.near.me.member in changed else []
        return effects if following is None else effects + self._fetch(following, now_us)

    def _check_own_row(self) -> list[Effect]:
        """Check another region's row of this member's id: a copy may have run and left there."""
        me = self._member_views.near.me
        row = self._regions.row(me.member)
        if row is None or row.state <= State.SUSPECT:
            return []
        elsewhere = row.record.profile.gossip_address != me.profile.gossip_address
        twin = elsewhere and row.state is State.LEFT
        report = outlived(me, row.record.generation, twin=twin)
        return [] if report is None else [report]

    def _fetch(self, fetch: Fetch, now_us: int) -> list[Effect]:
        """Return the exchange for a fetch; without its author or without room, count a failure."""
        swim = self._member_views.far if fetch.wide else self._member_views.near
        author = None if swim is None else swim.view(fetch.member)
        if swim is None or author is None or len(self._pending) >= _PENDING_LIMIT:
            self._regions.fetched(fetch.region, None, now_us, self._may_speak)
            return []
        self._last_number += 1
        self._pending[self._last_number] = fetch.region
        frame = encode_frame(Frame(swim.pool, swim.me.stamp, fetch.request), self._config)
        address = author.record.profile.gossip_address
        return [Exchange(self._last_number, address, frame, self._config.exchange_timeout_us)]
