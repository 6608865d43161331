"""The replicated state of a consumer group, and the changes that its consumers make to it.

A *shared* group divides the events of a stream into buckets (``event.bucket_of``). It takes three
fields of its stream:

* the *floor*: the position that all buckets have committed. It is the field of a plain group, so
  retention and plain subscriptions need to know nothing of buckets.
* the *progress*: the position of each bucket, and its events that have failed. Concurrent entries
  are joined, so no commit sets a bucket back.
* the *leases*: one entry for each consumer, with the buckets that it holds. A consumer replaces its
  entry to renew the lease, and another consumer removes the entry of one that stays silent. A
  concurrent renewal survives that removal.

Each change is decided by the replica that the consumer writes to, so a group needs no home. Two
replicas may grant one bucket before they hear of each other; then the consumer whose name comes
first holds it. Leases only prevent repeats. That nothing is skipped follows from one rule: a
bucket's position advances only from a position that is already committed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from heapq import nsmallest
from itertools import islice
from typing import Any, Final

from crdtmem.crdt.entries import (
    Entry,
    FieldSlots,
    as_siblings,
    pack_dot,
    parse_dot,
    unpack_dot,
)
from crdtmem.crdt.streams.event import BUCKETS
from crdtmem.crdt.streams.fields import GROUP, LEASES, PROGRESS, joined_position, read_position
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded

MOST_CONSUMERS: Final = 4 * BUCKETS
"""The most consumers of one group. Those beyond ``BUCKETS`` stand by."""

MOST_GROUPS_PER_PAGE: Final = 1_000

LEASE_MS: Final = range(100, 24 * 3_600_000 + 1)
"""The lengths that a lease may have."""

REJECTED: Final = 1 << 30
"""In place of a number of attempts: the event was rejected, and is not handed out again."""

_MOST_FAILED: Final = 1_000
"""The most events of a group that have failed and are not committed yet."""

_MOST_EXPIRED: Final = 100 * MOST_CONSUMERS
"""The most leases that one renewal ends: each side of a partition may have filled the group."""

_NAME_CHARACTERS: Final = 200
_PAGE_NUMBERS: Final = 400_000
"""A page of groups ends once it holds about so many numbers, which take at most 4 MB."""

type Advance = tuple[int, Sequence[int], Sequence[int]]
"""A mask of buckets, the flat position at which they stood, and the one that they have reached."""

type Handed = tuple[int, Sequence[int], int]
"""The last events that were handed out: a mask of buckets, a flat vector, and their number."""


def mask_of(buckets: Iterable[int]) -> int:
    """Return the number in which the bit of each bucket is set."""
    return sum({1 << bucket for bucket in buckets})


def buckets_in(mask: int) -> list[int]:
    """Return the buckets of a mask, in ascending order."""
    return [bucket for bucket in range(BUCKETS) if mask >> bucket & 1]


def joined(vector: VersionVector, other: Mapping[int, int]) -> VersionVector:
    """Return the vector that covers both, without changing either."""
    if vector.dominates(other):
        return vector
    both = vector.copy()
    both.join(other)
    return both


@dataclass(slots=True, unsafe_hash=True)
class Bucket:
    """The progress of one bucket.

    ``attempts`` counts the failures of uncommitted events, by dot. ``suspect`` covers events that a
    consumer had in hand when it died; they are handed out one at a time, to find the cause.
    """

    position: VersionVector
    suspect: VersionVector = field(default_factory=VersionVector)
    attempts: Mapping[int, int] = field(default_factory=dict)

    def merged(self, other: Bucket) -> Bucket:
        """Return the join of both, without what is known about committed events."""
        position = joined(self.position, other.position)
        suspect = joined(self.suspect, other.suspect)
        attempts = {
            dot: max(self.attempts.get(dot, 0), other.attempts.get(dot, 0))
            for dot in sorted({*self.attempts, *other.attempts})
            if not position.covers(dot)
        }
        return Bucket(
            position, VersionVector() if position.dominates(suspect) else suspect, attempts
        )

    def with_attempts(self, dot: int, attempts: int) -> Bucket:
        """Return the bucket in which an event has failed at least so often."""
        return self.merged(Bucket(self.position, attempts={dot: min(attempts, REJECTED)}))


@dataclass(slots=True, unsafe_hash=True)
class Lease:
    """The entry of one consumer.

    ``instance`` tells two processes with one name apart, of which the higher ``generation`` counts.
    ``held`` is a mask of buckets. ``dot``, ``region`` and ``renewed_us`` describe the write of the
    entry, and are empty until it is written.
    """

    consumer: str
    instance: int
    generation: int
    lease_ms: int
    held: int = 0
    handed: Handed | None = None
    dot: str = ""
    region: str = ""
    renewed_us: int = 0

    def as_value(self) -> tuple[Any, ...]:
        """Return the value of the entry."""
        return self.consumer, self.instance, self.generation, self.lease_ms, self.held, self.handed


def stored_group(slot: Callable[[str], Sequence[Entry]], name: str) -> list[Any] | None:
    """Return a group as plain values, the arguments of ``GroupState``; ``None`` if there is none.

    ``slot`` returns the entries of a field. A group exists while it has a floor, whatever other
    fields of it are left.
    """
    floors = slot(GROUP + name)
    if not floors:
        return None
    leases = [
        (*value, str(unpack_dot(dot)), stamp.region, stamp.physical_us)
        for dot, value, stamp in sorted(slot(LEASES + name), key=_precedence)
    ]
    progress = [with_positions(value, read_position) for _, value, _ in slot(PROGRESS + name)]
    return [name, joined_position(floors).flat(), progress, leases]


def with_positions(progress: Any, convert: Callable[[Any], VersionVector]) -> tuple[Any, ...]:
    """Return the value of a progress, with the flat position of each row converted."""
    return tuple([(mask, tuple(convert(flat).flat()), *rest) for mask, flat, *rest in progress])


def _precedence(lease: Entry) -> tuple[int, int, int]:
    return lease[1][2], lease[2].order, lease[0]


def check_selection(selection: Any) -> tuple[Any, ...]:
    """Return ``("group", name)`` or ``("groups", after, limit)``; raises ``InvalidValue``."""
    match selection:
        case ["group", str()]:
            return tuple(selection)
        case ["groups", str(), int(limit)] if 0 < limit <= MOST_GROUPS_PER_PAGE:
            return tuple(selection)
    raise InvalidValue(
        f"{selection!r:.60} selects no consumer groups",
        hint=f"pass ['group', NAME], or ['groups', AFTER, LIMIT] for up to {MOST_GROUPS_PER_PAGE}",
    )


def selected_groups(fields: FieldSlots, selection: Sequence[Any]) -> list[list[Any]]:
    """Return the ``stored_group`` of one group of a stream, or of the next groups by name."""
    names = [selection[1]]
    if selection[0] == "groups":
        first, end = GROUP + selection[1], chr(ord(GROUP) + 1)
        following = [name for name in fields if type(name) is str and first < name < end]
        names = [name[1:] for name in nsmallest(selection[2], following)]
    groups: list[list[Any]] = []
    numbers = 0
    for name in names:
        if group := stored_group(lambda name: as_siblings(fields.get(name)), name):
            groups.append(group)
            _, floor, progress, leases = group
            numbers += len(floor) + (_NAME_CHARACTERS + len(floor)) * len(leases)
            numbers += sum([len(part) for rows in progress for row in rows for part in row[1:]])
        if numbers > _PAGE_NUMBERS:
            break
    return groups


class GroupState:
    """A group as one replica has it. The methods in ``CHANGES`` change it in place."""

    def __init__(
        self,
        name: str,
        floor: Sequence[int],
        progress: Sequence[Any] = (),
        leases: Sequence[Any] = (),
    ) -> None:
        self.name = name
        self.is_shared = bool(progress or leases)
        # A plain commit moves only the floor.
        least = Bucket(VersionVector.from_flat(floor))
        self.buckets = [least] * BUCKETS
        for rows in progress:
            for mask, position, suspect, failed in rows:
                vectors = VersionVector.from_flat(position), VersionVector.from_flat(suspect)
                attempts = dict(zip(map(_dot, failed[::2]), failed[1::2], strict=True))
                stored = least.merged(Bucket(*vectors, attempts))
                for bucket in buckets_in(mask):
                    held = self.buckets[bucket]
                    self.buckets[bucket] = stored if held is least else held.merged(stored)
        # Of the entries with one name the last counts.
        self.leases = {lease[0]: Lease(*lease) for lease in leases}

    @property
    def floor(self) -> VersionVector:
        """The position that all buckets have committed."""
        distinct = {tuple(bucket.position.items()): bucket.position for bucket in self.buckets}
        return reduce(VersionVector.meet, distinct.values())

    def progress(self) -> tuple[Any, ...]:
        """Return the value of the field of the progress, in which equal buckets share a row."""
        masks: dict[tuple[Any, ...], int] = {}
        for number, bucket in enumerate(self.buckets):
            attempts = bucket.attempts.items()
            failed = [item for dot, count in attempts for item in (str(unpack_dot(dot)), count)]
            row = tuple(bucket.position.flat()), tuple(bucket.suspect.flat()), tuple(failed)
            masks[row] = masks.get(row, 0) | 1 << number
        return tuple([(mask, *row) for row, mask in masks.items()])

    def holdings(self) -> dict[str, int]:
        """Return the mask of each consumer's buckets, by name in ascending order."""
        masks, taken = {}, 0
        for name, lease in sorted(self.leases.items()):
            masks[name] = lease.held & ~taken
            taken |= lease.held
        return masks

    def share_of(self, consumer: str, busy: int) -> int:
        """Return the mask of the buckets that a consumer should hold next.

        Shares differ by at most one bucket, and as few buckets as possible move. A consumer gets
        only free buckets, and keeps those in the mask ``busy``, which have uncommitted events.
        """
        holdings = self.holdings()
        each, more = divmod(BUCKETS, len(holdings))
        quotas = {name: each + (rank < more) for rank, name in enumerate(holdings)}
        kept = {name: buckets_in(mask)[: quotas[name]] for name, mask in holdings.items()}
        moving = iter(buckets_in(~sum(map(mask_of, kept.values()))))
        due = {name: mask_of([*own, *islice(moving, quotas[name] - len(own))])
               for name, own in kept.items()}  # fmt: skip
        own, free = holdings[consumer], ~sum(holdings.values())
        return due[consumer] & (own | free) | own & busy

    # ------------------------------------------------------------------ changes

    def join(self, consumer: str, instance: int, lease_ms: int) -> None:
        """Add a consumer with the free buckets of its share. One of the same name has died.

        In a full group it displaces the consumer that has been silent longest. Otherwise a group
        that is full of dead consumers would stay so, since only a live one removes them.
        """
        former = self.leases.get(consumer)
        if former is None and len(self.leases) >= MOST_CONSUMERS:
            self._bury(min(self.leases.values(), key=lambda lease: lease.renewed_us))
        if former is not None:
            self._bury(former)
        generation, held = (0, 0) if former is None else (former.generation + 1, former.held)
        self._grant(Lease(consumer, instance, generation, lease_ms, held), busy=0)

    def renew(
        self,
        consumer: str,
        instance: int,
        lease_ms: int,
        advances: Sequence[Advance],
        required: int,
        busy: int,
        expired: Collection[str],
        handed: Handed | None,
    ) -> None:
        """Renew a lease, ``advance`` buckets, and hand buckets over or take them over.

        ``expired`` are the dots of leases that the consumer has seen end. A consumer that was
        removed is added again, unless another instance has its name.
        """
        self.advance(consumer, instance, advances, required)
        lease = self.leases.get(consumer) or Lease(consumer, instance, 0, lease_ms)
        if lease.instance == instance:
            for other in [one for one in self.leases.values() if one.dot in expired]:
                self._bury(other)
            if consumer not in self.leases and len(self.leases) >= MOST_CONSUMERS:
                raise LimitExceeded(
                    f"the group {self.name!r:.60} has {MOST_CONSUMERS} other consumers",
                    hint="close some, and give a consumer the same name after each restart",
                )
            self._grant(replace(lease, handed=handed, dot=""), busy)

    def leave(self, consumer: str, instance: int, advances: Sequence[Advance], died: bool) -> None:
        """Remove a consumer. If it ``died``, its last events count as the possible cause."""
        self.advance(consumer, instance, advances, 0)
        lease = self.leases.get(consumer)
        if lease is not None and lease.instance == instance:
            self._bury(lease if died else replace(lease, handed=None))

    def advance(
        self, consumer: str, instance: int, advances: Sequence[Advance], required: int
    ) -> None:
        """Advance the buckets that a consumer holds, and that stand where it last saw them.

        Raises ``ConditionFailed`` unless all buckets in the mask ``required`` are among them.
        """
        held = self._held_by(consumer, instance)
        for mask, before, after in advances:
            base, reached = VersionVector.from_flat(before), Bucket(VersionVector.from_flat(after))
            for bucket in buckets_in(mask & held):
                if self.buckets[bucket].position == base:
                    self.buckets[bucket] = self.buckets[bucket].merged(reached)
                    required &= ~(1 << bucket)
        if required:
            raise lost_buckets(self.name, buckets_in(required))

    def fail(self, consumer: str, instance: int, bucket: int, event: str, reject: bool) -> None:
        """Count a failed attempt at an event, or mark the event as rejected.

        Raises ``ConditionFailed`` unless the consumer holds the bucket, and the event is neither
        committed nor rejected.
        """
        dot, held = _dot(event), self.buckets[bucket]
        attempts = held.attempts.get(dot, 0)
        is_open = attempts < REJECTED and not held.position.covers(dot)
        if not (is_open and self._held_by(consumer, instance) >> bucket & 1):
            raise lost_buckets(self.name, [bucket])
        if not attempts and sum([len(one.attempts) for one in self.buckets]) >= _MOST_FAILED:
            raise LimitExceeded(
                f"the group {self.name!r:.60} has {_MOST_FAILED} failed events beyond its position",
                hint="commit more often",
            )
        self.buckets[bucket] = held.with_attempts(dot, REJECTED if reject else attempts + 1)
        lease = self.leases[consumer]
        if lease.handed is not None and lease.handed[2] == 1:
            # A death that follows must not count the same attempt again.
            self.leases[consumer] = replace(lease, handed=None, dot="")

    def _held_by(self, consumer: str, instance: int) -> int:
        lease = self.leases.get(consumer)
        return self.holdings()[consumer] if lease and lease.instance == instance else 0

    def _grant(self, lease: Lease, busy: int) -> None:
        self.leases[lease.consumer] = lease
        self.leases[lease.consumer] = replace(lease, held=self.share_of(lease.consumer, busy))

    def _bury(self, lease: Lease) -> None:
        """Remove the lease of a dead consumer, and blame the events that it got last."""
        del self.leases[lease.consumer]
        if lease.handed is None:
            return
        mask, flat, count = lease.handed
        through = VersionVector.from_flat(flat)
        for number in buckets_in(mask):
            bucket = self.buckets[number]
            if count == 1:
                dot = pack_dot(*flat)
                self.buckets[number] = bucket.with_attempts(dot, bucket.attempts.get(dot, 0) + 1)
            else:
                self.buckets[number] = bucket.merged(Bucket(bucket.position, through))


def lost_buckets(group: str, buckets: Iterable[int]) -> ConditionFailed:
    """Return the error for a consumer whose events belong to buckets that it has lost."""
    lost = sorted(set(buckets))
    return ConditionFailed(
        f"this consumer of the group {group!r:.60} has lost the buckets {lost}, or their position "
        "has moved",
        hint="take the next events: the holders of these buckets get the uncommitted ones",
        buckets=lost,
    )


def _dot(text: Any) -> int:
    return parse_dot(text) or 0


# ------------------------------------------------------------------ checks of requests


def _is_number(numbers: range) -> Callable[[Any], bool]:
    return lambda given: type(given) is int and given in numbers


def _is_list(given: Any, most: int, is_item: Callable[[Any], bool]) -> bool:
    return type(given) in (list, tuple) and len(given) <= most and all(map(is_item, given))


def _fits(given: Any, checks: Sequence[Callable[[Any], bool]]) -> bool:
    is_row = type(given) in (list, tuple) and len(given) == len(checks)
    return is_row and all(check(item) for check, item in zip(checks, given, strict=True))


def _is_vector(given: Any) -> bool:
    try:
        return type(given) in (list, tuple) and VersionVector.from_flat(given) is not None
    except ValueError:
        return False


def _is_handed(given: Any) -> bool:
    if not _fits(given, (_is_mask, _is_vector, _is_number(range(1, 1 << 32)))):
        return given is None
    return given[2] > 1 or (len(given[1]) == 2 and given[1][0] > 0)


def _is_advances(given: Any) -> bool:
    return _is_list(given, BUCKETS, lambda one: _fits(one, (_is_mask, _is_vector, _is_vector)))


def _is_dots(given: Any) -> bool:
    return _is_list(given, _MOST_EXPIRED, _is_dot)


def _is_dot(given: Any) -> bool:
    return parse_dot(given) is not None


def _is_flag(given: Any) -> bool:
    return type(given) is bool


def _is_name(given: Any) -> bool:
    return type(given) is str and 0 < len(given) <= _NAME_CHARACTERS


_is_mask: Final = _is_number(range(1 << BUCKETS))
_is_lease: Final = _is_number(LEASE_MS)
_CONSUMER: Final = _is_name, _is_number(range(1 << 64))

CHANGES: Final[Mapping[str, Sequence[Callable[[Any], bool]]]] = {
    "join": (*_CONSUMER, _is_lease),
    "renew": (*_CONSUMER, _is_lease, _is_advances, _is_mask, _is_mask, _is_dots, _is_handed),
    "leave": (*_CONSUMER, _is_advances, _is_flag),
    "advance": (*_CONSUMER, _is_advances, _is_mask),
    "fail": (*_CONSUMER, _is_number(range(BUCKETS)), _is_dot, _is_flag),
}
"""The methods of ``GroupState`` that a consumer may ask for, with a check of each argument."""


def check_change(change: Any, arguments: Any) -> None:
    """Raise ``InvalidValue`` unless a change is in ``CHANGES`` and its arguments fit."""
    if type(change) is not str or change not in CHANGES or not _fits(arguments, CHANGES[change]):
        raise InvalidValue(
            f"expected a change of a shared group, got {change!r:.20} with {arguments!r:.100}",
            hint=f"name a consumer by 1 to {_NAME_CHARACTERS} characters, and give it a lease of "
            f"{LEASE_MS[0]} ms to a day",
        )
