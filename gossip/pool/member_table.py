"""The member table of one pool: each member's record, state and measurements.

With a thousand members no packet may cost O(n), so indexes are kept as entries change: the live
members in a list, from which a random one is drawn in O(1); suspects; recently dead members; and
the table hash, a sum that changes in O(1). The hash covers (member, generation, incarnation number)
of live members only: suspicions are temporary, and members drop the dead at different times.

This member itself is not in the table, but counts in ``count`` and ``hash``. At most
``Config.members`` are live, and at most three times as many dead or departed; past that the one
that ended first is dropped. Equal knowledge of the live members gives equal hashes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from math import log, log10
from typing import TYPE_CHECKING, Final

from gossip.config import Config
from gossip.messages import Coordinate, Record, Stamp, State

if TYPE_CHECKING:
    from random import Random


_MOST_HALF_LIVES: Final = 64
"""After so many half-lives a penalty is 0."""

_DECAY_ALLOWANCE: Final = 0.5


class FlapDamping:
    """The penalty of one member that dies and returns again and again.

    Each election or request that involves such a member costs all others a change. Each death adds
    1 to a penalty, which halves every ``flap_half_life_us``. From ``flap_limit`` on the member is
    *damped*, until the penalty is below half of the limit. A damped member is still listed, probed
    and updated: damping is never a reason to declare it dead.

    Source: the route flap damping of RFC 2439, with its two thresholds.
    """

    __slots__ = ("_damped", "_half_life_us", "_limit", "_penalty", "_charged_us")

    def __init__(self, half_life_us: int, limit: int) -> None:
        self._half_life_us = half_life_us
        self._limit = limit
        self._penalty = 0.0
        self._charged_us = 0
        self._damped = False

    def penalty(self, now_us: int) -> float:
        """Return the present penalty."""
        if not self._penalty:
            return 0.0
        halvings = max(0, now_us - self._charged_us) / self._half_life_us
        return 0.0 if halvings > _MOST_HALF_LIVES else self._penalty * 0.5**halvings

    def charge(self, now_us: int) -> None:
        """Add 1 to the penalty, for a death."""
        # Bounded, so that damping ends two half-lives after the last death at the latest.
        self._penalty = min(2.0 * self._limit, self.penalty(now_us) + 1)
        self._charged_us = now_us
        # The penalty decays a little between deaths, so ``flap_limit`` quick ones add up to less.
        self._damped = self._damped or self._penalty >= self._limit - _DECAY_ALLOWANCE

    def damped(self, now_us: int) -> bool:
        """Return whether the member should get no duties now."""
        if self._damped and self.penalty(now_us) < self._limit / 2:
            self._damped = False
        return self._damped


_SAMPLES: Final = 8
_CLOCK_US: Final = 1 << 62
_DRIFT_US: Final = 1_000
"""The allowed drift of the other clock between two samples."""


class RoundTrips:
    """The last samples of the round trip to one member, and of the offset of its clock.

    The layer above learns which members are near and whose clock is off, without traffic of its
    own. As in NTP, each answered probe gives four times: sent and received on the local clock,
    heard and answered on the other. Queues on the way distort single measurements, so the round
    trip is the median of the last eight samples, and the clock offset that of the sample with the
    shortest round trip.

    The error of an offset is at most half of its round trip. So two samples that no offset fits
    show that the other clock was stepped, and the earlier ones lose their offsets. Local times are
    monotonic: a step of the local wall clock changes no sample.

    Source: NTP's clock filter (RFC 5905, section 10).
    """

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: list[tuple[int, int | None]] = []

    def add(self, *, sent_us: int, heard_us: int, answered_us: int, received_us: int) -> bool:
        """Add the times of one probe; return whether they are possible.

        ``sent_us`` and ``received_us`` are on the local monotonic clock, ``heard_us`` and
        ``answered_us`` on the other member's wall clock.
        """
        elapsed_us, processing_us = received_us - sent_us, answered_us - heard_us
        if not (0 <= processing_us <= elapsed_us and 0 <= heard_us < _CLOCK_US):
            return False
        trip_us = elapsed_us - processing_us
        offset_us = ((heard_us - sent_us) + (answered_us - received_us)) // 2
        best = self._best_sample
        if best is not None:
            error_us = (trip_us + best[0]) // 2 + _DRIFT_US
            if abs(offset_us - best[1]) > error_us:
                self._samples = [(trip, None) for trip, _ in self._samples]
        self._samples.append((trip_us, offset_us))
        del self._samples[:-_SAMPLES]
        return True

    @property
    def round_trip_us(self) -> int | None:
        """The median of the last round trips, or ``None`` before the first."""
        if not self._samples:
            return None
        return sorted(trip for trip, _ in self._samples)[len(self._samples) // 2]

    @property
    def clock_offset_us(self) -> int | None:
        """The other wall clock minus the local monotonic clock; ``None`` before a sample."""
        best = self._best_sample
        return None if best is None else best[1]

    @property
    def _best_sample(self) -> tuple[int, int] | None:
        """The ``(round trip, clock offset)`` of the fastest sample that has an offset, if any."""
        return min(
            ((trip, offset) for trip, offset in self._samples if offset is not None), default=None
        )


REFUSAL: Final = 0
"""The accuser id of a host that refused a stream; no member has this id."""


def minimum_us(config: Config, members: int) -> int:
    """Return the shortest time to refute in a pool of ``members``, this one included."""
    factor = max(1.0, log10(max(1, members)))
    return int(config.suspicion_multiplier * factor * config.probe_interval_us)


class Suspicion:
    """The accusers of one member, and its time to refute.

    A fixed time is too short for slow members or too long for dead ones. So the time starts at a
    maximum and falls to a minimum as *independent* accusers confirm: after C of K confirmations by
    log(C + 1) / log(K + 1) of the difference. K is ``suspicion_multiplier`` - 2, or fewer in a
    small pool. Where no member can confirm, or no other member is heard (the accuser may be the
    isolated one), the time starts at ``lonely_multiplier`` minima. A host that refuses the stream
    counts as one confirmation.

    A confirmation never moves the deadline back, and each accuser counts once.

    Source: Lifeguard, section IV-B.
    """

    __slots__ = ("_accusers", "_first_accuser", "_limit", "least_us", "longest_us", "started_us")

    def __init__(
        self, config: Config, *, members: int, accuser: int, started_us: int, alone: bool
    ) -> None:
        self.started_us = started_us
        self.least_us = minimum_us(config, members)
        self._limit = max(0, min(config.suspicion_multiplier - 2, members - 2))
        if self._limit == 0 or alone:
            self.longest_us = config.lonely_multiplier * self.least_us
        else:
            self.longest_us = config.suspicion_maximum_multiplier * self.least_us
        self._first_accuser = accuser
        self._accusers: list[int] = []

    @property
    def wanted(self) -> bool:
        """Whether another confirmation would shorten the time."""
        return len(self._accusers) < self._limit

    def confirm(self, accuser: int) -> bool:
        """Add an accuser; return whether it is a new one that shortened the time."""
        if not self.wanted or accuser == self._first_accuser or accuser in self._accusers:
            return False
        self._accusers.append(accuser)
        return True

    def deadline_us(self) -> int:
        """Return the time at which the suspicion ends in death."""
        if self._limit == 0:
            return self.started_us + self.longest_us
        share = log(len(self._accusers) + 1) / log(self._limit + 1)
        return self.started_us + max(
            self.least_us, int(self.longest_us - share * (self.longest_us - self.least_us))
        )

    def credible(self, now_us: int) -> bool:
        """Return whether it is old enough to believe another member's report of the death."""
        return now_us - self.started_us >= self.least_us // 2


GONE_PER_MEMBER: Final = 3
_MASK: Final = (1 << 64) - 1
_FEW: Final = 32
"""Up to so many live members are filtered; of more, random ones are tried."""


@dataclass(slots=True)
class Member:
    """One entry. ``heard_us`` is the time of its last packet, ``None`` before the first."""

    record: Record
    state: State
    since_us: int
    heard_us: int | None = None
    proven: bool = False
    """Whether the member itself confirmed this record; otherwise the record is hearsay."""
    annotation: bytes = b""
    degraded: bool = False
    stream_only: int = 0
    """Probes in a row that were answered over a stream only."""
    suspicion: Suspicion | None = None
    damping: FlapDamping | None = None
    """``None`` before the first death."""
    trips: RoundTrips | None = None
    """``None`` before the first answer."""
    coordinate: Coordinate | None = None
    cleared: Stamp | None = None
    """The stamp that was suspected and for which the member then answered itself."""
    cleared_until_us: int = 0
    reminded_us: int | None = None
    """The last time at which it was notified of its suspicion or death outside a gossip round."""
    differs_us: int | None = None
    """The time since which its table hash differs from the local one."""
    excuses: int = 0
    """How often its silence was excused by a late local timer since its last packet."""
    excused_us: int | None = None
    """The value of ``heard_us`` when ``excuses`` was last counted."""

    @property
    def address(self) -> str:
        """The address of the member for datagrams and streams of the mesh."""
        return self.record.profile.gossip_address

    def damped(self, now_us: int) -> bool:
        """Return whether the member died too often lately to be given duties now."""
        return self.damping is not None and self.damping.damped(now_us)

    @property
    def live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.state <= State.SUSPECT

    def view(self, now_us: int, wall_us: int) -> MemberView:
        """Return a read-only copy of this entry. ``wall_us`` is the local wall clock."""
        trips = self.trips
        offset_us = None if trips is None else trips.clock_offset_us
        return MemberView(
            self.record, self.state, self.since_us,
            None if trips is None else trips.round_trip_us,
            None if offset_us is None else offset_us - (wall_us - now_us),
            self.degraded, self.damped(now_us),
            self.heard_us, self.annotation, coordinate=self.coordinate,
        )  # fmt: skip


@dataclass(slots=True, unsafe_hash=True)
class MemberView:
    """A read-only copy of a table entry, for users and for the layer above.

    ``degraded``: the member answers over streams only. ``damped``: it died too often lately to be
    given duties. Times are microseconds; ``since_us`` and ``last_heard_us`` are on the monotonic
    clock of the member that holds the table.
    """

    record: Record
    state: State
    since_us: int
    round_trip_us: int | None
    clock_offset_us: int | None
    degraded: bool
    damped: bool
    last_heard_us: int | None
    annotation: bytes
    tier: str = "local"
    coordinate: Coordinate | None = None
    """The last position that the member reported; see ``coordinates.distance_s``."""


def mixed(value: int) -> int:
    """Return the lowest 64 bits of a number, spread by SplitMix64's finaliser."""
    value &= _MASK
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    value = (value ^ value >> 27) * 0x94D049BB133111EB & _MASK
    return value ^ value >> 31


def stamp_hash(stamp: Stamp) -> int:
    """Return a 64-bit hash of a stamp."""
    value = 0
    for part in stamp:
        value = mixed((value ^ part) * 0x9E3779B97F4A7C15)
    return value


class Table:
    """The members of one pool, except this member itself."""

    def __init__(self, config: Config, me: Stamp, now_us: int = 0) -> None:
        self._config = config
        self._entries: dict[int, Member] = {}
        self._live: list[int] = []
        self._positions: dict[int, int] = {}
        self._gone: dict[int, None] = {}
        self._addresses: dict[str, int] = {}
        self._names: dict[str, list[int]] = {}
        self._me = me
        self.suspects: dict[int, None] = {}
        self.lately_dead: dict[int, None] = {}
        """Members that are still notified of their death, the first dead first."""
        self.hash = stamp_hash(me)
        self.changed_us = now_us
        """The time of the last change of the hash."""

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._entries.values())

    def get(self, member: int) -> Member | None:
        """Return the entry of a member, or ``None``."""
        return self._entries.get(member)

    @property
    def count(self) -> int:
        """The number of live members, including this one."""
        return len(self._live) + 1

    @property
    def live(self) -> list[int]:
        """The ids of live members in no particular order; read only."""
        return self._live

    def at(self, address: str) -> int | None:
        """Return the id of the live member at ``address``, or ``None``."""
        return self._addresses.get(address)

    def namesakes(self, record: Record) -> list[int]:
        """Return the other live members with the same name."""
        return [one for one in self._names.get(record.profile.name, ()) if one != record.member]

    # -------------------------------------------------------------- changes

    def renew_me(self, me: Stamp, now_us: int) -> None:
        """Replace this member's own stamp in the hash."""
        self._rehash(stamp_hash(me) - stamp_hash(self._me), now_us)
        self._me = me

    def room(self) -> bool:
        """Return whether another live member fits into the table."""
        return self.count < self._config.members

    def add(self, record: Record, now_us: int) -> Member:
        """Add a member that is alive. The caller checks ``room`` first."""
        entry = Member(record, State.ALIVE, now_us)
        self._entries[record.member] = entry
        self._index(entry, now_us)
        return entry

    def renew(self, entry: Member, record: Record, now_us: int) -> None:
        """Replace a member's record by a newer one, and set its state to alive."""
        if entry.live:
            self._unindex(entry, now_us)
        else:
            self._gone.pop(record.member, None)
            self.lately_dead.pop(record.member, None)
        if record.generation != entry.record.generation:
            entry.cleared = None
        entry.record = record
        entry.proven = False
        self._set_state(entry, State.ALIVE, now_us)
        self._index(entry, now_us)

    def change(self, entry: Member, state: State, now_us: int) -> list[Member]:
        """Change a member's state; return the dead or departed members that were dropped for it."""
        was_live = entry.live
        self._set_state(entry, state, now_us)
        member = entry.record.member
        if was_live and not entry.live:
            self._unindex(entry, now_us)
            self._gone[member] = None
            if state is State.DEAD:
                self.lately_dead[member] = None
        if state is State.LEFT:
            self.lately_dead.pop(member, None)
        displaced = []
        while len(self._gone) > GONE_PER_MEMBER * self._config.members:
            oldest = self._entries[next(iter(self._gone))]
            self.drop(oldest, now_us)
            displaced.append(oldest)
        return displaced

    def drop(self, entry: Member, now_us: int) -> None:
        """Remove a member from the table."""
        if entry.live:
            self._unindex(entry, now_us)
        member = entry.record.member
        for index in (self._gone, self.lately_dead, self.suspects):
            index.pop(member, None)
        del self._entries[member]

    def _set_state(self, entry: Member, state: State, now_us: int) -> None:
        if state is not entry.state:
            entry.since_us = now_us
        entry.state = state
        if state is State.SUSPECT:
            self.suspects[entry.record.member] = None
        else:
            self.suspects.pop(entry.record.member, None)
            entry.suspicion = None

    def _index(self, entry: Member, now_us: int) -> None:
        """Add a live member to the indexes and the hash."""
        member = entry.record.member
        self._positions[member] = len(self._live)
        self._live.append(member)
        self._addresses[entry.address] = member
        self._names.setdefault(entry.record.profile.name, []).append(member)
        self._rehash(stamp_hash(entry.record.stamp), now_us)

    def _unindex(self, entry: Member, now_us: int) -> None:
        """Remove a member that is no longer live from the indexes and the hash."""
        member = entry.record.member
        position = self._positions.pop(member)
        last = self._live.pop()
        if last != member:
            self._live[position] = last
            self._positions[last] = position
        if self._addresses.get(entry.address) == member:
            del self._addresses[entry.address]
        names = self._names[entry.record.profile.name]
        names.remove(member)
        if not names:
            del self._names[entry.record.profile.name]
        self._rehash(-stamp_hash(entry.record.stamp), now_us)

    def _rehash(self, change: int, now_us: int) -> None:
        self.hash = (self.hash + change) & _MASK
        self.changed_us = now_us

    # -------------------------------------------------------------- random choice

    def pick(
        self,
        chance: Random,
        count: int,
        fit: Callable[[Member], bool] = lambda _entry: True,
    ) -> list[Member]:
        """Return up to ``count`` different random live members for which ``fit`` is true."""
        live = self._live
        if len(live) <= max(_FEW, 4 * count):
            candidates = [entry for entry in self._entries_of(live) if fit(entry)]
            return chance.sample(candidates, min(count, len(candidates)))
        chosen: dict[int, Member] = {}
        # Bounded: if few members fit, fewer are returned, and the next call finds others.
        for _ in range(4 * count + _FEW):
            member = live[chance.randrange(len(live))]
            if member not in chosen and fit(self._entries[member]):
                chosen[member] = self._entries[member]
                if len(chosen) == count:
                    break
        return list(chosen.values())

    def _entries_of(self, members: Iterable[int]) -> list[Member]:
        return [self._entries[member] for member in members]
