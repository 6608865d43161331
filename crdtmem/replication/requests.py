"""Requests the ranges of deltas that peers hold and that do not arrive by themselves.

An origin sends its deltas to all peers, and relays forward them. So a gap is requested from a relay
after a short delay without progress, and from its origin after a longer one. Only what closes the
gap is progress: the later deltas of an origin that keeps writing say nothing about the earlier
ones. But nothing is requested while it may be among the bytes that are arriving, or a backlog would
cross a thin link twice.

A gap is requested in *windows*, each as large as half of the inbox by the sizes of the batches that
came before. The other half is for batches that arrive unrequested. So requested batches find room
while they wait for their dependencies, and are requested once. The next window is requested while
half of the last one is on its way, which keeps a long link full.

Each origin has at most one outstanding request. It moves to another peer when that one disconnects,
lacks the range or makes no progress. A snapshot is requested when every peer's log begins later.
This is anti-entropy by version vectors (Demers et al. 1987): its cost grows with replicas and gaps,
not with keys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replication.session import PeerSession, SyncConfig

_FIRST_WINDOW_DELTAS: Final = 256
"""The deltas in the first window of a gap: few, since the size of its batches is not known yet."""

_RETRANSMIT_US: Final = 200_000
"""The shortest time after which TCP sends a lost segment again."""

_USUAL_TRIP_US: Final = 500_000
"""The longest round trip for which ``request_us`` alone outlasts TCP's retransmissions."""


@dataclass(slots=True)
class RequestPlan:
    """The requests to send now: ranges per session, and a session to request a snapshot from."""

    ranges: dict[PeerSession, list[tuple[int, int, int]]]
    snapshot_from: PeerSession | None


@dataclass(slots=True)
class _Gap:
    """What is missing of one origin, and the request for it."""

    # The highest sequence that a peer holds, and the last one that is here without a gap before it.
    known: int
    received: int
    # When ``received`` rose last, and when it was last derived from what is joined.
    moved_us: int
    checked_us: int
    # The session that was asked, the last sequence requested of it, and when that times out.
    session: PeerSession | None = None
    requested: int = 0
    deadline_us: int = 0
    asked_us: int = 0
    # Everything through here is requested without delay: it does not arrive by itself.
    goal: int = 0
    # Whether the inbox refused a requested batch, and nothing was published since.
    blocked: bool = False
    # Totals of the requested batches that have arrived, from which the next window is sized.
    deltas: int = 0
    batches: int = 0
    size: int = 0


class Requests:
    """The gaps of all origins, and what was requested to close them."""

    def __init__(
        self,
        config: SyncConfig,
        source: Callable[[int], PeerSession | None] = lambda _: None,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        """``source`` returns the session that forwards an origin's deltas to us, or ``None``."""
        self._config = config
        self._source = source
        self._limits = limits
        self._gaps: dict[int, _Gap] = {}
        self.next_us: int | None = None
        """When ``plan`` may have further requests, as of its last call."""

    def __len__(self) -> int:
        """Return the number of origins that have a gap."""
        return len(self._gaps)

    def notice(self, vector: Mapping[int, int], have: Mapping[int, int], now_us: int) -> None:
        """Record as missing what a peer's ``vector`` covers beyond ``have``."""
        for replica, last in vector.items():
            if last > (joined := have.get(replica, 0)):
                gap = self._gaps.get(replica)
                if gap is None:
                    self._gaps[replica] = _Gap(last, joined, now_us, now_us)
                elif last > gap.known:
                    gap.known = last

    def lost(self, vector: Mapping[int, int], have: Mapping[int, int], now_us: int) -> None:
        """Record deltas that arrived and were dropped, so that they are requested without delay.

        Arguments as for ``notice``. No peer sends such deltas again unless it is asked.
        """
        self.notice(vector, have, now_us)
        for replica, last in vector.items():
            gap = self._gaps.get(replica)
            if gap is not None and last > gap.goal:
                gap.goal = last

    def missing(self, vector: Mapping[int, int]) -> int:
        """Return how many deltas are known to be missing beyond ``vector``."""
        return sum(max(0, gap.known - vector.get(one, 0)) for one, gap in self._gaps.items())

    def extend_goals(self) -> None:
        """Fetch from each asked peer all that it holds of the origin, since it forwards that too.

        Otherwise an origin that connects now would send what waits in that peer's lane.
        """
        for replica, gap in self._gaps.items():
            if gap.session is not None:
                gap.goal = max(gap.goal, min(gap.known, gap.session.vector.get(replica, 0)))

    def goals(self) -> VersionVector:
        """Return the deltas that are requested or wait in the inbox, for origins that connect."""
        goals = {
            one: max(gap.received, gap.goal if gap.session else 0)
            for one, gap in self._gaps.items()
        }
        return VersionVector({one: last for one, last in goals.items() if last})

    def asked(self) -> dict[int, PeerSession]:
        """Return the session that was asked, for each origin with an outstanding request."""
        return {one: gap.session for one, gap in self._gaps.items() if gap.session is not None}

    def clear(self) -> None:
        """Forget all gaps, with what had arrived beyond them."""
        self._gaps.clear()

    def is_asked(self, session: PeerSession, replica: int) -> bool:
        """Return whether a request for an origin's deltas is outstanding at a session."""
        gap = self._gaps.get(replica)
        return gap is not None and gap.session is session

    def covers(self, replica: int, sequence: int) -> bool:
        """Return whether an outstanding request covers a delta."""
        gap = self._gaps.get(replica)
        return gap is not None and gap.session is not None and sequence <= gap.requested

    def arrived(self, replica: int, deltas: int, size: int) -> None:
        """Record the size of a requested batch that has arrived, to size later requests by."""
        gap = self._gaps[replica]
        gap.deltas += deltas
        gap.batches += 1
        gap.size += size

    def refused(self, replica: int) -> None:
        """End an outstanding request until something is published: the inbox has no room."""
        gap = self._gaps[replica]
        gap.session, gap.blocked = None, True

    def published(self) -> None:
        """Allow the requests again that the inbox had no room for."""
        for gap in self._gaps.values():
            gap.blocked = False

    def cancel(self, session: PeerSession, replica: int | None = None) -> None:
        """Forget the requests to a session, for all origins or for ``replica``."""
        for gap in self._gaps.values() if replica is None else [self._gaps.get(replica)]:
            if gap is not None and gap.session is session:
                gap.session = None

    def plan(
        self,
        sessions: Iterable[PeerSession],
        have: VersionVector,
        bound: Callable[[int], int],
        now_us: int,
        received_through: Callable[[int, int], int] = lambda _, last: last,
        may_join: Callable[[Mapping[int, int]], bool] = lambda _: True,
    ) -> RequestPlan:
        """Return the requests that are due, and record them as outstanding.

        ``have`` is what is published or will be with the next flights, ``bound`` the highest
        sequence to take of a replica. ``received_through`` returns the last sequence of a replica
        that is here without a gap after a given one, ``may_join`` whether a snapshot at a vector
        may be joined: not beyond the cut of an eviction, which a live evicted peer always is.
        """
        plan = RequestPlan({}, None)
        self.next_us = None
        sessions = list(sessions)
        for replica, gap in list(self._gaps.items()):
            joined = have.get(replica, 0)
            if joined >= gap.known:
                del self._gaps[replica]
                continue
            checks = now_us >= gap.checked_us + self._config.request_us
            if checks:
                # Derive ``received`` anew: the inbox may have dropped batches, for example at an
                # eviction.
                gap.checked_us, gap.blocked = now_us, False
            start = joined if checks else max(joined, gap.received)
            self._update(gap, received_through(replica, start), now_us)
            # A gap that only a cut keeps open stays: the cut may rise, and no peer repeats its
            # acknowledgement.
            end = min(gap.known, bound(replica))
            following = None
            if gap.received < end and not gap.blocked:
                held = received_through(replica, gap.requested) if gap.session else gap.received
                following = self._next_range(gap, joined, held + 1, end)
            if following is None:
                self._wake_at(gap.checked_us + self._config.request_us)
                continue
            holders = self._request_range(plan, sessions, replica, following, end, now_us)
            if holders and plan.snapshot_from is None:
                plan.snapshot_from = min(
                    (session for session in holders if may_join(session.vector)),
                    key=lambda session: _snapshot_source_rank(session, bound),
                    default=None,
                )
                if plan.snapshot_from is None:
                    # Another peer may connect later, or the cut rise.
                    self._wake_at(now_us + self._config.request_us)
        return plan

    def _update(self, gap: _Gap, received: int, now_us: int) -> None:
        """Record the progress of an origin, and end a request that is complete or makes none."""
        if received > gap.received:
            gap.moved_us = now_us
            gap.deadline_us = now_us + self._config.request_us
            if gap.session is not None:
                self._extend_later_requests(gap)
        gap.received = received
        if gap.session is None:
            return
        request_us = self._config.request_us
        deadline_us = gap.deadline_us + min(_stall_us(gap.session), 2 * request_us)
        deadline_us = gap.session.patient(deadline_us, request_us)
        if received >= gap.requested:
            gap.session = None
        elif now_us >= deadline_us:
            gap.session.failures += 1
            gap.session = None
        else:
            self._wake_at(deadline_us)

    def _extend_later_requests(self, served: _Gap) -> None:
        """Give more time to the requests whose answers wait behind one that is arriving."""
        for gap in self._gaps.values():
            if gap.session is served.session and gap.asked_us >= served.asked_us:
                gap.deadline_us = served.deadline_us

    def _next_range(self, gap: _Gap, joined: int, first: int, end: int) -> tuple[int, int] | None:
        """Return the first and last sequence to request next, from ``first`` up to ``end``.

        Returns ``None`` if everything is requested already, or too little of the window is free.
        """
        window = self._window_deltas(gap)
        if gap.received < gap.goal:
            end = min(end, gap.goal)
        last = min(end, joined + window)
        if first > last:
            return None
        if gap.session is not None and last < end and 2 * (last - first) < window:
            # Wait until half a window is free, or each joined batch would cause a tiny request.
            return None
        return first, last

    def _window_deltas(self, gap: _Gap) -> int:
        """Estimate how many deltas may be requested ahead, so that they fill half of the inbox.

        The estimate uses the average size of the batches that have arrived for this gap.
        """
        batches = max(1, self._limits.early_batches_per_peer // 2)
        if not gap.batches:
            return min(batches, _FIRST_WINDOW_DELTAS)
        size = self._limits.early_bytes // 2 // len(self._gaps)
        return max(1, min(gap.deltas * batches // gap.batches, gap.deltas * size // gap.size))

    def _request_range(
        self,
        plan: RequestPlan,
        sessions: list[PeerSession],
        replica: int,
        following: tuple[int, int],
        end: int,
        now_us: int,
    ) -> list[PeerSession]:
        """Request one range, if that is due.

        Returns the sessions that hold the range, if none of them has it in its log any more.
        """
        gap, (first, last) = self._gaps[replica], following
        holders = [session for session in sessions if session.vector.get(replica, 0) >= first]
        able = [session for session in holders if session.gaps.get(replica, 0) <= first]
        if gap.session is not None:
            # While a range is outstanding, only the same peer is asked for the next one.
            able = [session for session in able if session is gap.session]
            holders = able
        if not able:
            return holders
        is_new, due_us = gap.received >= gap.goal, 0
        if gap.session is None:
            # After a break, the first peer to return may be just ahead of the origin.
            returned_us = min(session.connected_us for session in able)
            due_us = self._greeted_us(replica, sessions, returned_us)
        if is_new:
            due_us = max(due_us, self._due_us(replica, first, sessions, now_us))
        if now_us < due_us:
            self._wake_at(due_us)
            return []
        if is_new:
            gap.goal = end
        # Peers that are up and without recent failures first, then the origin, then the nearest.
        best = min(
            able,
            key=lambda one: (
                one.is_doubted,
                one.failures,
                one.replica != replica,
                _round_trip_us(one),
            ),
        )
        gap.session, gap.requested = best, min(last, best.vector[replica])
        gap.asked_us, gap.deadline_us = now_us, now_us + self._config.request_us
        plan.ranges.setdefault(best, []).append((replica, first, gap.requested))
        self._wake_at(gap.deadline_us)
        return []

    def _wake_at(self, at_us: int) -> None:
        self.next_us = at_us if self.next_us is None else min(self.next_us, at_us)

    def _due_us(self, replica: int, first: int, sessions: list[PeerSession], now_us: int) -> int:
        """Return until when a gap from ``first`` on may shrink by itself, without a request."""
        config, moved_us = self._config, self._gaps[replica].moved_us
        origin = next((session for session in sessions if session.replica == replica), None)
        if origin is not None and (origin.is_doubted or origin.gaps.get(replica, 0) > first):
            origin = None
        sender = origin or self._source(replica)
        wait_us = config.relay_us
        if origin is not None and origin.vector.get(replica, 0) >= first:
            wait_us = config.push_us
        elif origin is not None and now_us < origin.received_us + 2 * config.ping_us:
            # Its first bytes may have been lost, and be sent again.
            wait_us += min(_RETRANSMIT_US + 2 * _round_trip_us(origin), config.push_us)
        elif origin is None and sender is not None:
            # The usual source may just be farther away than the peer that showed the gap.
            wait_us += min(sender.round_trip_us or 0, config.push_us)
        due_us = moved_us + wait_us
        if origin is None:
            due_us = max(due_us, self._greeted_us(replica, sessions, moved_us))
        if origin is None and sender is not None and self._is_serving(sender, replica, first):
            due_us = max(due_us, moved_us + config.request_us)
        return due_us if sender is None else sender.patient(due_us, config.request_us)

    def _is_serving(self, relay: PeerSession, replica: int, first: int) -> bool:
        """Return whether a delta, and the news that a relay has it, may wait behind its answers."""
        return (
            relay.vector.get(replica, 0) < first
            and not relay.is_doubted
            and any(gap.session is relay for gap in self._gaps.values())
        )

    def _greeted_us(self, replica: int, sessions: list[PeerSession], since_us: int) -> int:
        """Return until when to wait for introductions, at most ``push_us`` after ``since_us``.

        A peer that is introducing itself may be the origin, and then sends the range unasked.
        """
        if any(one.replica == replica for one in sessions):
            return 0
        greeting = [one.connected_us for one in sessions if not one.open]
        return min(max(greeting), since_us) + self._config.push_us if greeting else 0


def _snapshot_source_rank(
    session: PeerSession, bound: Callable[[int], int]
) -> tuple[bool, bool, int, int]:
    """Return a sort key that puts the best peer to request a snapshot from first.

    Peers that hold deltas beyond the cut of an evicted replica come last, since their snapshot
    would be rejected. The others are ordered by liveness, recent failures and round-trip time.
    """
    beyond = any(last > bound(replica) for replica, last in session.vector.items())
    return beyond, session.is_doubted, session.failures, _round_trip_us(session)


def _stall_us(session: PeerSession) -> int:
    """Return how long TCP may pause on a full link: three retransmissions, each twice as late."""
    trip_us = max(session.round_trip_us or 0, session.offset_trip_us)
    if session.round_trip_us is None:
        trip_us = session.greeting_us - session.connected_us
    return 7 * max(0, trip_us - _USUAL_TRIP_US)


def _round_trip_us(session: PeerSession) -> int:
    # A connection without a measurement counts as one with a round trip of 50 ms.
    return 50_000 if session.round_trip_us is None else session.round_trip_us
