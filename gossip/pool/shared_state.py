"""The state that the parts of a pool share: member table, clock, queue and effects.

Without it each call between the parts would carry ten arguments. Each input sets the clock here.
All output leaves through this module: packets, exchanges, effects and broadcasts. The parts know
``Pool``, not each other; where one calls another, ``Swim`` stores the function here.

Effects keep the order of the calls. A packet is never above ``Config.packet_bytes``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field, fields, replace
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Any, Final, Protocol

from cachetools import FIFOCache

from gossip.config import Config
from gossip.effects import Effect, SendDatagram, Warn
from gossip.messages import Alive, Dead, Message, Record, Stamp, State, Suspect
from gossip.pool.broadcast_queue import Packing, Queue
from gossip.pool.coordinates import OwnCoordinate
from gossip.pool.member_table import Member, Table
from gossip.wire.frames import Body, Frame

if TYPE_CHECKING:
    from random import Random


_SLACK: Final = 64


class Deadlines[K: Hashable]:
    """Deadlines in microseconds by key.

    A pool of a thousand members has hundreds of timers, which must not be searched at every tick.
    Each deadline has a key; setting the key again moves the deadline. Outdated heap entries are
    skipped when they reach the top, and the heap is rebuilt once it has more than twice as many
    entries as there are keys, and 64 more: so each operation takes amortised O(log n) time.

    Each key has at most one deadline. Of equal deadlines the one set first comes first.
    """

    __slots__ = ("_heap", "_number", "_current")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, K]] = []
        self._current: dict[K, tuple[int, int]] = {}
        self._number = 0

    def __len__(self) -> int:
        return len(self._current)

    def __contains__(self, key: K) -> bool:
        return key in self._current

    def set(self, key: K, due_us: int) -> None:
        """Set the deadline of ``key``, in place of an earlier one."""
        self._number += 1
        self._current[key] = (due_us, self._number)
        heappush(self._heap, (due_us, self._number, key))
        self._compact()

    def cancel(self, key: K) -> None:
        """Remove the deadline of ``key``, if it has one."""
        if self._current.pop(key, None) is not None:
            self._compact()

    def due_us(self, key: K) -> int | None:
        """Return the deadline of ``key``, or ``None``."""
        found = self._current.get(key)
        return None if found is None else found[0]

    def next_us(self) -> int | None:
        """Return the earliest deadline, or ``None``."""
        heap = self._heap
        while heap:
            due, number, key = heap[0]
            if self._current.get(key) == (due, number):
                return due
            heappop(heap)
        return None

    def pop(self, now_us: int) -> tuple[K, int] | None:
        """Remove and return the earliest key that is due, with its deadline; or ``None``."""
        due = self.next_us()
        if due is None or due > now_us:
            return None
        _, _, key = heappop(self._heap)
        del self._current[key]
        self._compact()
        return key, due

    def clear(self) -> None:
        """Remove all deadlines."""
        self._heap.clear()
        self._current.clear()

    def _compact(self) -> None:
        if len(self._heap) > 2 * len(self._current) + _SLACK:
            self._heap = [(due, number, key) for key, (due, number) in self._current.items()]
            heapify(self._heap)


class Health:
    """The local health score of one member.

    A member with a slow event loop or a lossy link would otherwise accuse all others. The score
    goes from 0 (healthy) to ``Config.health_maximum``. It rises with each sign of a local fault: a
    failed probe for which the helpers' negative acknowledgements are missing too, an accusation
    that had to be refuted, a late timer. It falls with each answered probe. Interval and timeout of
    probes are multiplied by score + 1.

    Source: Lifeguard, section IV-A; memberlist scales the interval only.
    """

    __slots__ = ("_maximum", "score")

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self.score = 0

    def worse(self, by: int = 1) -> None:
        """Raise the score, for a sign of a local fault."""
        self.score = min(self._maximum, self.score + by)

    def better(self) -> None:
        """Lower the score by 1, for a sign of health."""
        self.score = max(0, self.score - 1)

    def scaled(self, duration_us: int) -> int:
        """Return ``duration_us`` multiplied by score + 1."""
        return duration_us * (self.score + 1)


@dataclass(slots=True)
class Counters:
    """Totals since the pool started.

    All are totals that only rise, except ``health`` and ``queue_length``.
    """

    packets_sent: int = 0
    bytes_sent: int = 0
    packets_received: int = 0
    bytes_received: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    """Refused input by reason: names of exceptions, and ``stale``, ``impersonation``,
    ``accusation``, ``incarnation``, ``left``, ``members``, ``unproven``, ``coordinate``…"""

    probes: int = 0
    probes_failed: int = 0
    probes_voided: int = 0
    """Probes without a verdict: the timer here was late, or the member's record changed
    meanwhile."""
    acks: int = 0
    late_acks: int = 0
    nacks: int = 0
    relayed: int = 0
    """Probes that were made at the request of another member."""
    indirect_probes: int = 0
    stream_probes: int = 0
    late_timers: int = 0
    health: int = 0
    """The present local health score; 0 is healthy."""

    suspicions: int = 0
    confirmations: int = 0
    cleared: int = 0
    """Suspicions that ended because the member answered or refuted."""
    deaths: int = 0
    false_alarms: int = 0
    """Members that were declared dead here and came back in the same incarnation."""
    refutations: int = 0
    """Accusations of this member that it refuted."""
    inquiries: int = 0
    """Updates that were verified with their subject."""

    exchanges: int = 0
    exchanges_failed: int = 0
    exchanges_deferred: int = 0
    """Exchanges that were postponed because too many were in flight."""
    push_pulls: int = 0
    push_pulls_equal: int = 0
    push_pulls_early: int = 0
    """Comparisons that were made early, because a member's table hash differed for long."""
    rejoin_attempts: int = 0
    rejoined: int = 0

    broadcasts: int = 0
    delivered: int = 0
    duplicates: int = 0
    queue_dropped: int = 0
    queue_length: int = 0
    """Broadcasts in the queue now."""

    def as_value(self) -> dict[str, Any]:
        """Return all counters as plain values, by name."""
        found = {each.name: getattr(self, each.name) for each in fields(self)}
        # ``asdict`` copies a Counter from pairs, and would count the pairs.
        return {
            name: dict(value) if isinstance(value, Counter) else value
            for name, value in found.items()
        }


Key = tuple[str, int]
"""The key of a deadline: its kind, and the member, probe or exchange, or 0."""

_WARN_AGAIN_US: Final = 60_000_000
_WARNINGS: Final = 256


class Sealing(Protocol):
    """The seal that a pool needs."""

    @property
    def overhead(self) -> int:
        """The size that sealing adds to a packet, in bytes."""

    def seal(self, packet: bytes) -> bytes:
        """Return the packet as a datagram that only members of this cluster can open."""

    def confirm(self, member: int, generation: int) -> None:
        """Refuse packets from earlier generations of a member from now on."""


class Pool:
    """The shared state of one pool."""

    def __init__(self, me: Record, tag: str, config: Config, chance: Random, seal: Sealing) -> None:
        self.me = me
        self.tag = tag
        self.config = config
        self.chance = chance
        self.seal = seal
        self.table = Table(config, me.stamp)
        self.deadlines: Deadlines[Key] = Deadlines()
        self.counters = Counters()
        self.health = Health(config.health_maximum)
        self.own_coordinate = OwnCoordinate(chance)
        self.packing = Packing(tag, config, seal.overhead)
        self.queue = Queue(config, self.packing.room)
        self.annotation = b""
        self.running = False
        self.now_us = 0
        self.wall_us = 0
        self.verify: Callable[[Record, Suspect | Dead | None], None]
        """Verify an update with its subject (``direct_probes.UpdateVerifier.verify``)."""
        self.recheck: Callable[[Member], None]
        """Probe a suspect at once (``probe_schedule.FailureDetector.recheck``)."""
        self.exchange: Callable[[str, Body, int, Callable[[Frame | None, bool], None]], bool]
        """Send a frame over a stream (``anti_entropy.Exchanges.open``)."""
        self.compare_soon: Callable[[str], None]
        """Compare tables with the member there (``anti_entropy.Exchanges.compare_soon``)."""
        self._effects: list[Effect] = []
        self._warned = FIFOCache[tuple[str, int], int](_WARNINGS)
        # The two members heard last: enough to tell whether any member besides a given one was
        # heard.
        self._last_heard: list[tuple[int, int]] = []

    # -------------------------------------------------------------- output

    def emit(self, effect: Effect) -> None:
        """Append an effect."""
        self._effects.append(effect)

    def take_effects(self) -> list[Effect]:
        """Return the effects since the last call, in order."""
        effects, self._effects = self._effects, []
        return effects

    def send(self, address: str, *messages: Message, gossip: bool = True) -> None:
        """Send messages to an address; with ``gossip``, queued broadcasts fill the packet."""
        if not address:
            return
        queue = self.queue if gossip else None
        for packet in self.packing.packets(
            self.me.stamp, self.table.hash, messages, queue, self.table.count
        ):
            data = self.seal.seal(packet)
            self.counters.packets_sent += 1
            self.counters.bytes_sent += len(data)
            self._effects.append(SendDatagram(address, data))

    def broadcast_update(self, message: Alive | Suspect | Dead) -> None:
        """Broadcast an update."""
        self.queue.put_update(message)
        self.counters.broadcasts += 1
        self.gossip_soon()

    def gossip_soon(self) -> None:
        """Schedule a gossip round, unless one is scheduled."""
        if ("gossip", 0) not in self.deadlines:
            # A random delay, so that members that got an update together do not send it together.
            wait_us = self.chance.randrange(self.config.gossip_interval_us // 2)
            self.deadlines.set(("gossip", 0), self.now_us + wait_us)

    def warn(self, name: str, about: int, message: str, **details: Any) -> bool:
        """Warn operators, at most once a minute per ``name`` and member; return whether it did."""
        last_us = self._warned.get((name, about))
        fresh = last_us is None or self.now_us - last_us >= _WARN_AGAIN_US
        self._warned[name, about] = self.now_us if last_us is None or fresh else last_us
        if fresh:
            self.emit(Warn(name, message, {"member": about, **details}))
        return fresh

    def refuse(self, reason: str) -> None:
        """Count refused input by reason."""
        self.counters.refused[reason] += 1

    # -------------------------------------------------------------- this member

    def publish_incarnation(self, incarnation: int) -> None:
        """Publish this member's record with a new incarnation number."""
        self.me = replace(self.me, incarnation=incarnation)
        self.table.renew_me(self.me.stamp, self.now_us)
        self.broadcast_update(Alive(self.me))

    @property
    def address(self) -> str:
        """The address at which this member takes answers."""
        return self.me.profile.gossip_address

    # -------------------------------------------------------------- other members

    def heard(self, entry: Member) -> None:
        """Note that a packet or frame of a member arrived."""
        entry.heard_us = self.now_us
        member = entry.record.member
        if self._last_heard and self._last_heard[0][0] == member:
            self._last_heard[0] = (member, self.now_us)
        else:
            before = [one for one in self._last_heard if one[0] != member][:1]
            self._last_heard = [(member, self.now_us), *before]

    def is_isolated(self, besides: int) -> bool:
        """Return whether no member but ``besides`` was heard within the last two intervals.

        Then this member itself may be cut off. Two intervals, because a pool of three probes its
        members in turn.
        """
        since_us = self.now_us - self.health.scaled(2 * self.config.probe_interval_us)
        return not any(member != besides and at > since_us for member, at in self._last_heard)

    def remind(self, entry: Member) -> None:
        """Notify a member of its suspicion or death, so that it can refute.

        At most one notification per probe timeout is sent.
        """
        if entry.reminded_us is None or (
            self.now_us - entry.reminded_us >= self.config.probe_timeout_us
        ):
            entry.reminded_us = self.now_us
            self.send(entry.address, self.accusation(entry), gossip=False)

    def accusation(self, entry: Member) -> Suspect | Dead:
        """Return the update to send about a member that is suspect, dead or departed."""
        stamp: Stamp = entry.record.stamp
        if entry.state is State.DEAD:
            return Dead(stamp, self.me.member)
        if entry.state is State.LEFT:
            return Dead(stamp, stamp.member)
        return Suspect(stamp, self.me.member)

    def remember_soon(self) -> None:
        """Schedule ``Rejoin.remember`` for the end of this input, unless it is scheduled."""
        if ("remember", 0) not in self.deadlines:
            self.deadlines.set(("remember", 0), self.now_us)
