"""Lets a caller wait until this replica has joined what the other members hold at this moment.

A *probe* is a ``Hurry`` and a ``Ping``. The peer acknowledges all that it has published before it
sends the ``Pong``, so its session's vector is then current, and the wait is for that vector.

A member is *missed* if it has no connection to this replica, is reported as down, or stays silent.
A relay cannot tell what a member holds now, so a member behind one is missed too. Silence counts
from the first probe without an answer: of many calls on a dead link, only the first ones wait.

A probe serves all calls that began before it. A connection carries at most one every 10 ms.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.crdt.features import THIS_RELEASE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.replica.effects import Effect, Reply
from crdtmem.replica.wait_queue import overloaded
from crdtmem.sync.messages import Hurry, Ping
from crdtmem.sync.session import PeerSession, SyncHost

_PROBE_PAUSE_US: Final = 10_000

_PATIENCE_US: Final = 5_000_000
"""The silence that is allowed beyond two round trips: the link may just have become slower."""


@dataclass(slots=True)
class _Wait:
    """One call, and how far it has come with each member."""

    ticket: Any
    began_us: int
    deadline_us: int
    # The session on which each member was probed, and the time that the ``Ping`` carries.
    probes: dict[int, tuple[PeerSession, int]] = field(default_factory=dict)
    # When each member's ``Pong`` was noticed, and then what the member holds.
    answered_us: dict[int, int] = field(default_factory=dict)
    held: dict[int, VersionVector] = field(default_factory=dict)
    # Whether each member that is no longer awaited was caught up with.
    outcomes: dict[int, bool] = field(default_factory=dict)


class CatchUps:
    """The calls that wait at one host, at most ``Limits.waiters``. Times are microseconds."""

    def __init__(self, host: SyncHost, by_replica: Mapping[int, PeerSession]) -> None:
        """``by_replica`` holds the open sessions by replica id; ``Sync`` keeps it up to date."""
        self._host = host
        self._by_replica = by_replica
        # By the id of the ticket, for ``forget``.
        self._waits: dict[int, _Wait] = {}
        self.other_members: Callable[[], Iterable[int]] = by_replica.keys
        """Set by the engine. It is read at each step, since catching up may reveal a new member."""
        self.next_us: int | None = None
        """When ``handle_timeout`` has something to do."""

    def begin(self, ticket: Any, now_us: int, deadline_us: int) -> list[Effect]:
        """Answer ``ticket`` with the ids of the missed members, at the deadline or earlier."""
        if len(self._waits) >= self._host.limits.waiters:
            return [Reply(ticket, error=overloaded())]
        wait = self._waits[id(ticket)] = _Wait(ticket, now_us, deadline_us)
        return self._advance([wait], now_us)

    def forget(self, ticket: Any) -> None:
        """Remove the wait of ``ticket``, if there is one."""
        self._waits.pop(id(ticket), None)

    def refuse(self, error: CrdtmemError) -> list[Effect]:
        """Answer all waiting callers with an error."""
        waiting, self._waits = self._waits, {}
        return [Reply(wait.ticket, error=error) for wait in waiting.values()]

    def wake_at(self, at_us: int) -> None:
        """Look at the waits again at a time, such as now after a change that may end one."""
        if self._waits and (self.next_us is None or at_us < self.next_us):
            self.next_us = at_us

    def answered(self, session: PeerSession, sent_us: int, now_us: int) -> None:
        """Note a ``Pong``. Frames keep their order, so it answers all earlier probes too."""
        if session.unanswered_since_us is not None:
            session.echoed_us = max(session.echoed_us, sent_us)
            session.unanswered_since_us = None if sent_us >= session.probed_us else now_us
            self.wake_at(now_us)

    def handle_timeout(self, now_us: int) -> list[Effect]:
        """Send the probes that are due, and answer the calls that are over."""
        if self.next_us is None or now_us < self.next_us:
            return []
        self.next_us = None
        return self._advance([*self._waits.values()], now_us)

    def _advance(self, waits: Iterable[_Wait], now_us: int) -> list[Effect]:
        effects: list[Effect] = []
        members, probed = sorted(self.other_members()), set[int]()
        for wait in waits:
            for member in members:
                if member not in wait.outcomes:
                    effects += self._step(wait, member, probed, now_us)
            if now_us >= wait.deadline_us or all(one in wait.outcomes for one in members):
                self.forget(wait.ticket)
                effects.append(
                    Reply(wait.ticket, [one for one in members if not wait.outcomes.get(one)])
                )
            else:
                self.wake_at(wait.deadline_us)
        return effects

    def _step(self, wait: _Wait, member: int, probed: set[int], now_us: int) -> list[Effect]:
        """Go on with one member; ``probed`` collects those that get a probe in this round."""
        if self._has_joined(wait, member, now_us):
            wait.outcomes[member] = True
            return []
        session = self._by_replica.get(member)
        if session is None or session.is_doubted:
            wait.outcomes[member] = False
            return []
        is_answered = member in wait.answered_us
        until_us = _patient_until_us(session, wait.began_us, now_us, is_answered=is_answered)
        if now_us >= until_us:
            wait.outcomes[member] = False
            return []
        self.wake_at(until_us)
        if is_answered or (member in wait.probes and wait.probes[member][0] is session):
            return []
        effects: list[Effect] = []
        if member not in probed:
            if now_us < session.probed_us + _PROBE_PAUSE_US:
                self.wake_at(session.probed_us + _PROBE_PAUSE_US)
                return []
            probed.add(member)
            effects = _probe(session, now_us)
        wait.probes[member] = session, session.probed_us
        return effects

    def _has_joined(self, wait: _Wait, member: int, now_us: int) -> bool:
        """Return whether a member has answered, and all that it held then is joined here."""
        if member not in wait.held:
            session, sent_us = wait.probes.get(member, (None, 0))
            if session is None or session.echoed_us < sent_us:
                return False
            if _may_hide_batches(session, wait.answered_us.setdefault(member, now_us)):
                return False
            wait.held[member] = session.vector.copy()
        joined, bound = self._host.state.vector, self._host.take_through
        return joined.dominates({one: min(at, bound(one)) for one, at in wait.held[member].items()})


def _patient_until_us(
    session: PeerSession, began_us: int, now_us: int, *, is_answered: bool
) -> int:
    """Return when a peer counts as silent. A ``Pong`` may be behind a backlog that is arriving."""
    since_us = session.received_us if is_answered else session.unanswered_since_us
    since_us = now_us if since_us is None else max(since_us, session.backlog_us)
    trip_us = max(session.round_trip_us or 0, session.offset_trip_us)
    # A peer that is heard again may have a healed link, on which the old answer is under way.
    retry_us = began_us + trip_us * 3 // 2 if session.received_us > since_us else 0
    return max(since_us + _PATIENCE_US + 2 * trip_us, retry_us)


def _probe(session: PeerSession, now_us: int) -> list[Effect]:
    # One later than now, so that the answer to an earlier ``Ping`` of this instant does not count.
    session.probed_us = now_us + 1
    if session.unanswered_since_us is None:
        session.unanswered_since_us = now_us
    return [session.send(Hurry()), session.send(Ping(session.probed_us))]


def _may_hide_batches(session: PeerSession, answered_us: int) -> bool:
    """Return whether a peer of the previous release may have sent batches that its answer overtook.

    Such a peer does not acknowledge own batches that wait in its bulk lane.
    """
    if session.hello is not None and THIS_RELEASE in session.hello.features:
        return False
    return session.queued_since_us is not None and session.queued_since_us < answered_us
