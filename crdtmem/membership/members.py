"""Holds the membership view: the members, what each has acknowledged, and which dots are stable.

Garbage collection needs causal stability: no delta concurrent with a stable dot can still arrive.
One member that is missing in the view, or counted too early, would bring removed entries back.

*Admission* is a record in the system space, written by a sponsor. A newcomer writes nothing before
it has joined this record. So its writes follow all that its sponsor had joined, and what was stable
without the newcomer stays stable.

*Stability.* A dot is stable here when each member *j* has acknowledged a vector ``W_j`` that covers
it, and *j*'s own deltas up to ``W_j[j]`` are published here: among them may be one that *j* wrote
concurrently, just before it joined the dot. Until then the acknowledgement waits, and the last one
that counted stays valid. The *first* that waits is kept until it counts, because the newest one of
a busy member may always be ahead of this replica. Batches acknowledge too: their origin had joined
their dependencies. A member that is being evicted counts until its cut is final (see ``eviction``).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from string import hexdigits
from typing import Any, Final

from crdtmem.crdt.batch import BatchHeader
from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, as_siblings
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.placement import shard_of_replica
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName
from crdtmem.lean_dataclass import hashable_dataclass
from crdtmem.replica.transaction import Operation

REGISTER: Final = 1
"""The code of the datatype that holds membership records."""

MEMBER_PREFIX: Final = "member:"

FEATURES_PREFIX: Final = "features:"
"""The key prefix, before a replica id, of the features that a member announces after an upgrade."""


IDENTITY_PREFIX: Final = "identity:"
"""The key prefix, before a replica id, of the public key of the member's node."""

EXCLUDED_PREFIX: Final = "excluded:"
"""The key prefix, before a replica id, of a member's exclusion; the value is its public key."""

SHORT_LIVED_MARK: Final = "is-short-lived"
"""Listed among a newcomer's features, which a sponsor of any version copies into the admission."""

_KEY_DIGITS: Final = 64


@hashable_dataclass(slots=True)
class Member:
    """One admitted replica, read from its admission records.

    ``admissions`` are the dots of all records that admit it, in canonical order; two sponsors may
    write one at the same time. The other fields come from the first. ``predecessor`` is the former
    id of a restored or copied replica, and ``predecessor_last`` the last sequence that it is known
    to have written under that id. ``features`` are those that it announced (see ``crdt.features``).
    ``identity`` is the public key of its node, in hexadecimal digits; empty if it announced none.
    ``is_short_lived`` is fixed by the admission, since majorities depend on it. A founder never is.
    """

    replica: int
    region: str
    node: str
    sponsor: int
    cluster_id: int
    predecessor: int | None
    predecessor_last: int
    admissions: tuple[int, ...]
    order: int
    features: frozenset[str] = frozenset()
    identity: str = ""
    is_short_lived: bool = False

    @property
    def is_founder(self) -> bool:
        """Whether this member admitted itself, as only the founder of a cluster does."""
        return self.sponsor == self.replica


def replica_text(replica: int) -> str:
    """Return a replica id as 16 hexadecimal digits."""
    return f"{replica:016x}"


def replica_of_key(key: str, prefix: str) -> int | None:
    """Return the replica id in a system key with this prefix, ``None`` for any other key."""
    return _replica_of(key[len(prefix) :]) if key.startswith(prefix) else None


def _replica_of(text: object) -> int | None:
    if type(text) is not str or len(text) != 16:
        return None
    try:
        return int(text, 16) or None
    except ValueError:
        return None


def canonical(entry: Entry) -> tuple[int, int]:
    """Return the sort key of the canonical order: HLC order, then dot."""
    return entry[2].order, entry[0]


def system_entries(state: State, prefix: str) -> Iterable[tuple[int, list[Entry]]]:
    """Yield each replica with records under ``prefix``, and these records in canonical order."""
    table = state.find(SYSTEM_SPACE, REGISTER)
    for key, slot in {} if table is None else table.slots.items():
        replica = replica_of_key(key, prefix) if key.startswith(prefix) else None
        if replica is not None:
            yield replica, sorted(as_siblings(slot), key=canonical)


def founding_operations(
    identity: tuple[int, str],
    node: str,
    *,
    predecessor: int | None = None,
    predecessor_last: int = 0,
    features: Iterable[str] = (),
) -> list[Operation]:
    """Return the first write of a cluster: its founder admits itself.

    ``identity`` is the founder's replica id and region. Its id names the cluster.
    ``predecessor`` is the former id of a store that was copied or restored on its own.
    """
    replica, region = identity
    former = (predecessor, predecessor_last)
    return [_admission((replica, region, node), replica, replica, former, features)]


def greeting_features(features: Iterable[str], *, short_lived: bool) -> tuple[str, ...]:
    """Return the features that a node lists in its greeting, with the mark of its kind."""
    return tuple(sorted([*features, SHORT_LIVED_MARK] if short_lived else features))


def announcement_operation(replica: int, features: Iterable[str]) -> Operation:
    """Return the write by which an upgraded member announces the features that it reads now."""
    key = FEATURES_PREFIX + replica_text(replica)
    return Operation(SYSTEM_SPACE, REGISTER, key, "set", (sorted(features),))


def identity_operation(replica: int, identity: str) -> Operation:
    """Return the write that announces a node's public key, to which ring keys are sealed."""
    key = IDENTITY_PREFIX + replica_text(replica)
    return Operation(SYSTEM_SPACE, REGISTER, key, "set", (identity,))


def exclusion_operation(epoch: Epoch, replica: int) -> Operation:
    """Return the write that excludes a member, and its node under any other replica id.

    Raises ``UnknownName`` for a replica that was never a member, and ``InvalidValue`` for oneself.
    """
    member = epoch.records.get(replica)
    if member is None:
        raise UnknownName(
            f"{replica_text(replica)} was never a member", hint="`crdtmem members` lists them"
        )
    if replica == epoch.own:
        raise InvalidValue("a node cannot exclude itself", hint="ask a node that stays")
    # A hostile member may have announced another node's public key, to get that node excluded too.
    borrowed = any(
        other.identity == member.identity
        for other in epoch.records.values()
        if (other.region, other.node) != (member.region, member.node)
    )
    key = EXCLUDED_PREFIX + replica_text(replica)
    return Operation(SYSTEM_SPACE, REGISTER, key, "set", ("" if borrowed else member.identity,))


def admission_operations(
    epoch: Epoch,
    newcomer: int,
    region: str,
    node: str,
    *,
    predecessor: int | None = None,
    predecessor_last: int = 0,
    features: Iterable[str] = (),
    limit: int = DEFAULT_LIMITS.members,
) -> list[Operation]:
    """Return what a sponsor writes to admit a newcomer; nothing if it is a member already.

    The newcomer must not hold deltas beyond a cut. So the sponsor first checks that it holds no
    more of any evicted replica than the sponsor itself (``Evictions.admits``), and until it may
    write, the newcomer takes batches from one member only (``sync.handshake.StateSource``).

    Raises ``ConditionFailed`` if the sponsor is no member itself, and ``LimitExceeded`` if there
    are ``limit`` members already.
    """
    if newcomer in epoch.records:
        return []
    if epoch.own not in epoch.records or epoch.cluster_id is None:
        raise ConditionFailed(
            "only a member can admit another",
            hint="connect to a node that has joined the cluster",
        )
    if len(epoch.members) >= limit:
        raise LimitExceeded(
            f"the epoch has {len(epoch.members)} members, the limit is {limit}",
            hint="evict members that are gone for good, or raise limits.members",
        )
    former = (predecessor, predecessor_last)
    return [_admission((newcomer, region, node), epoch.own, epoch.cluster_id, former, features)]


def _admission(
    identity: tuple[int, str, str],
    sponsor: int,
    cluster_id: int,
    former: tuple[int | None, int],
    features: Iterable[str],
) -> Operation:
    newcomer, region, node = identity
    predecessor, predecessor_last = former
    record: dict[str, Any] = {
        "cluster_id": replica_text(cluster_id),
        "node": node,
        "region": region,
        "sponsor": replica_text(sponsor),
    }
    if predecessor is not None:
        record["predecessor"] = replica_text(predecessor)
        record["predecessor_last"] = predecessor_last
    if announced := sorted(features):
        record["features"] = announced
    key = MEMBER_PREFIX + replica_text(newcomer)
    return Operation(SYSTEM_SPACE, REGISTER, key, "set", (record,))


def require_features(epoch: Epoch, features: Iterable[str]) -> None:
    """Raise ``ConditionFailed`` while a member cannot read all of ``features``."""
    lacking = epoch.lacking(features)
    if lacking:
        names = ", ".join(
            f"{member.node or replica_text(member.replica)} ({member.region})" for member in lacking
        )
        raise ConditionFailed(
            f"not every member can read this yet: {names}",
            hint="upgrade these nodes, or evict those that are gone for good, and write again",
            members=[replica_text(member.replica) for member in lacking],
        )


def _member(replica: int, entries: list[Entry]) -> Member:
    """Return the member that admission records describe.

    A malformed record counts too, since garbage collection is unsafe if a member is left out.
    """
    dot, value, stamp = entries[0]
    record = value if type(value) is dict else {}
    region, node = record.get("region"), record.get("node")
    last = record.get("predecessor_last")
    sponsor = dot >> SEQUENCE_BITS
    features = _features(record.get("features"))
    return Member(
        replica,
        region if type(region) is str else "",
        node if type(node) is str else "",
        sponsor,
        _replica_of(record.get("cluster_id")) or sponsor,
        _replica_of(record.get("predecessor")),
        last if type(last) is int else 0,
        tuple(entry[0] for entry in entries),
        stamp.order,
        features - {SHORT_LIVED_MARK},
        is_short_lived=SHORT_LIVED_MARK in features,
    )


def _features(names: object) -> frozenset[str]:
    """Return the announced features; none for a malformed announcement."""
    listed = names if type(names) is tuple else ()
    return frozenset(name for name in listed if type(name) is str)


def _announced(slot: Any) -> Any:
    """Return the latest value of a slot."""
    return max(as_siblings(slot), key=canonical)[1]


def _identity(slot: Any, replica: int) -> str:
    """Return the public key that a member wrote itself; entries of other replicas are ignored."""
    own = [entry for entry in as_siblings(slot) if entry[0] >> SEQUENCE_BITS == replica]
    return _public_key(max(own, key=canonical)[1] if own else "")


def _public_key(value: object) -> str:
    """Return a public key in lower case, or an empty text for any other value."""
    is_key = type(value) is str and len(value) == _KEY_DIGITS and set(value) <= set(hexdigits)
    return str(value).lower() if is_key else ""


class _Progress:
    """What one member has acknowledged: all of it, and the part that counts for stability."""

    __slots__ = ("counted", "newest", "waiting")

    def __init__(self) -> None:
        self.newest = VersionVector()
        self.counted = VersionVector()
        self.waiting: VersionVector | None = None

    def advance(self, member: int, joined: int) -> None:
        """Count the acknowledgements whose own part is published: up to ``joined``."""
        if self.newest.get(member, 0) <= joined:
            self.counted.join(self.newest)
            self.waiting = None
        elif self.waiting is None:
            self.waiting = self.newest.copy()
        elif self.waiting.get(member, 0) <= joined:
            self.counted.join(self.waiting)
            self.waiting = self.newest.copy()


class Epoch:
    """The membership view of one replica: the members, and what each has acknowledged.

    ``records`` holds all replicas ever admitted, as far as is known here. ``settled`` maps those
    whose eviction is final to their cuts, and ``leaving`` are those that this replica has promised
    to evict; ``Evictions`` updates both.
    """

    def __init__(self, own: int) -> None:
        self.own = own
        self.records: dict[int, Member] = {}
        # Cache: per key the slot that was read, and the member that it describes.
        self._read: dict[str, tuple[Any, Member]] = {}
        self.settled: dict[int, int] = {}
        # Replicas that were shut out, with the public keys of their nodes, where these are known.
        self.excluded: dict[int, str] = {}
        self.leaving: frozenset[int] = frozenset()
        # Whether there are acknowledgements that are not stored yet: see ``KeptAcknowledgements``.
        self.has_news = False
        self._progress: dict[int, _Progress] = {}
        self._stable = VersionVector()

    # ------------------------------------------------------------------ members

    def refresh(self, state: State) -> bool:
        """Read the members from the system space again; return whether they changed."""
        table = state.find(SYSTEM_SPACE, REGISTER)
        known, read = self._read, {}
        announced: dict[int, dict[str, Any]] = {}
        excluded: dict[int, str] = {}
        for key, slot in {} if table is None else table.slots.items():
            if not key.startswith(MEMBER_PREFIX):
                if (upgraded := replica_of_key(key, FEATURES_PREFIX)) is not None:
                    said = announced.setdefault(upgraded, {})
                    said["features"] = _features(_announced(slot))
                elif (known_by := replica_of_key(key, IDENTITY_PREFIX)) is not None:
                    announced.setdefault(known_by, {})["identity"] = _identity(slot, known_by)
                elif (shut_out := replica_of_key(key, EXCLUDED_PREFIX)) is not None:
                    excluded[shut_out] = _public_key(_announced(slot))
                continue
            held = known.get(key)
            if held is not None and held[0] is slot:
                # Slots are immutable, so the cached member is still right.
                read[key] = held
                continue
            replica = replica_of_key(key, MEMBER_PREFIX)
            if replica is not None:
                entries = sorted(as_siblings(slot), key=canonical)
                read[key] = (slot, _member(replica, entries))
        self._read = read
        records = {member.replica: member for _, member in read.values()}
        for replica, fields in announced.items():
            if replica in records:
                records[replica] = replace(records[replica], **fields)
        self.excluded = excluded
        changed = records != self.records
        self.records = records
        return changed

    @property
    def members(self) -> frozenset[int]:
        """All admitted replicas, except those whose eviction is final."""
        return frozenset(self.records.keys() - self.settled.keys())

    @property
    def voters(self) -> frozenset[int]:
        """The members that count in majorities: the lasting ones, or all if none is lasting."""
        members = self.members
        return frozenset(one for one in members if not self.records[one].is_short_lived) or members

    @property
    def is_member(self) -> bool:
        """Whether this replica has joined its own admission."""
        return self.own in self.records

    @property
    def cluster_id(self) -> int | None:
        """The founder's replica id, ``None`` before any admission was joined."""
        own = self.records.get(self.own)
        if own is not None:
            return own.cluster_id
        # The state of a shard also has the members of the shard from which it was split off.
        shard = shard_of_replica(self.own)
        known = {member.cluster_id for member in self.records.values()}
        return min(known, key=lambda one: (shard_of_replica(one) != shard, one), default=None)

    def lowest_live_member(self) -> int | None:
        """Return the lowest id among the members that this replica does not evict.

        That member does work that one member should do, such as garbage collection. Views may
        differ for a while, so two members may do it at once.
        """
        return min(self.members - self.leaving, default=None)

    def lacking(self, features: Iterable[str]) -> list[Member]:
        """Return the members that cannot read all of ``features``, in the order of their ids."""
        needed = frozenset(features)
        live = [self.records[replica] for replica in sorted(self.members)]
        return [member for member in live if not needed <= member.features]

    def excludes(self, replica: int, identity: str) -> bool:
        """Whether a replica was shut out, or runs in a node that was."""
        return replica in self.excluded or (identity != "" and identity in self.excluded.values())

    def identities(self) -> dict[int, str]:
        """Return the public keys of the members to which ring keys may go."""
        return {
            replica: self.records[replica].identity
            for replica in self.members
            if self.records[replica].identity
            and not self.excludes(replica, self.records[replica].identity)
        }

    def evicted_identities(self) -> list[str]:
        """Return the public keys of nodes whose replicas were all evicted."""
        present = {self.records[replica].identity for replica in self.members}
        former = {self.records[one].identity for one in self.settled if one in self.records}
        return sorted(former - present - {""})

    def region_of(self, replica: int) -> str:
        """Return a member's region, or an empty text if it is unknown."""
        member = self.records.get(replica)
        return "" if member is None else member.region

    def name_of(self, replica: int) -> str:
        """Return ``region/node`` as a member was admitted, or an empty text if it is unknown."""
        member = self.records.get(replica)
        return f"{member.region}/{member.node}" if member is not None and member.node else ""

    def regions(self) -> frozenset[str]:
        """Return the regions of all members that are not being evicted."""
        return frozenset(self.records[replica].region for replica in self.members - self.leaving)

    def established(self) -> frozenset[int]:
        """Return the members whose admission is stable, so that every member knows them.

        This is as of the last call of ``stable_vector``, as in ``is_stable`` and ``successor``.
        The founder is always among them, because every write in the cluster follows its admission.
        """
        covers = self._stable.covers
        return frozenset(
            replica
            for replica, member in self.records.items()
            if member.is_founder or any(covers(dot) for dot in member.admissions)
        )

    def successor(self, origin: int, sequence: int = 0) -> int | None:
        """Return the one replica that may rescue a lost dot of ``origin``; ``None`` until certain.

        Candidates are the members whose admission names ``origin`` as a former id, directly or
        through further ids. A copy may hold less, so the one chosen had written up to ``sequence``
        or, after damage to a disk, the most; of equals it is the first in canonical order. The
        choice is certain once its admission is stable, because no earlier one can still arrive.

        Without candidates, every established member that holds the writes of a finally evicted
        ``origin`` may rescue them. Each rescued dot is marked, so nothing is written twice.
        """
        claims = []
        for replica, member in self.records.items():
            last = None if replica in self.settled else self._last_as(replica, origin)
            if last is not None:
                missing = max(0, sequence - last)
                claims.append((missing, member.order, member.admissions[0], replica))
        if not claims:
            held = origin in self.settled and self.own in self.established()
            return self.own if held else None
        _, _, dot, replica = min(claims)
        return replica if self._stable.covers(dot) else None

    def _last_as(self, replica: int, origin: int) -> int | None:
        """Return the last sequence that a replica wrote as ``origin``, ``None`` if it never was."""
        passed: set[int] = set()
        member = self.records.get(replica)
        while member is not None and member.predecessor is not None and replica not in passed:
            if member.predecessor == origin:
                return member.predecessor_last
            passed.add(replica)
            replica = member.predecessor
            member = self.records.get(replica)
        return None

    # ------------------------------------------------------------------ acknowledgements

    def note_batch(self, header: BatchHeader) -> None:
        """Record what a remote batch acknowledges: its origin had joined its dependencies.

        A batch lists only the dependencies that changed since the one before; they accumulate.
        """
        if header.replica != self.own:
            self.has_news = True
            newest = self._known(header.replica).newest
            if header.dependencies:
                newest.join(header.dependencies)
            if (last := header.last) > newest.get(header.replica, 0):
                newest[header.replica] = last

    def acknowledge(self, replica: int, vector: Mapping[int, int]) -> None:
        """Record that ``replica`` has durably joined ``vector``.

        ``vector`` is whole, or the part that changed since the last acknowledgement for this
        replica on the same connection; it includes the replica's own sequence whenever that
        changed. An older acknowledgement never replaces a newer one.
        """
        if replica != self.own:
            newest = self._known(replica).newest
            if not newest.dominates(vector):
                self.has_news = True
                newest.join(vector)

    def _known(self, replica: int) -> _Progress:
        progress = self._progress.get(replica)
        if progress is None:
            progress = self._progress[replica] = _Progress()
        return progress

    def acknowledged(self, replica: int) -> VersionVector:
        """Return all that a replica is known to have joined durably. Do not modify the result."""
        progress = self._progress.get(replica)
        return VersionVector() if progress is None else progress.newest

    def counted(self, replica: int, own_vector: VersionVector) -> VersionVector:
        """Return the acknowledged part that counts for stability. Do not modify the result."""
        if replica == self.own:
            return own_vector
        progress = self._known(replica)
        progress.advance(replica, own_vector.get(replica, 0))
        return progress.counted

    def acknowledged_by(self, vector: Mapping[int, int]) -> set[int]:
        """Return the members that durably hold ``vector``; this replica is always included."""
        return {
            replica
            for replica in self.members
            if replica == self.own or self.acknowledged(replica).dominates(vector)
        }

    def regions_reached(self, vector: Mapping[int, int]) -> set[str]:
        """Return the regions in which at least one member durably holds ``vector``."""
        return {self.region_of(replica) for replica in self.acknowledged_by(vector)}

    def lag(self, replica: int, own_vector: Mapping[int, int]) -> int:
        """Return how many deltas of ``own_vector`` a replica has not acknowledged yet."""
        if replica == self.own:
            return 0
        known = self.acknowledged(replica)
        return sum(max(0, last - known.get(origin, 0)) for origin, last in own_vector.items())

    # ------------------------------------------------------------------ stability

    def stable_vector(self, own_vector: VersionVector) -> VersionVector:
        """Return the vector of all stable dots, as a copy; ``own_vector`` is what is published.

        It never shrinks: what was stable before a newcomer was known stays stable.
        """
        if self.is_member:
            lowest = own_vector.copy()
            for replica in self.members:
                if not lowest:
                    break
                if replica != self.own:
                    lowest = lowest.meet(self.counted(replica, own_vector))
            self._stable.join(lowest)
        return self._stable.copy()

    def is_stable(self, dot: int) -> bool:
        """Return whether a dot was stable at the last call of ``stable_vector``."""
        return self._stable.covers(dot)

    # ------------------------------------------------------------------ checkpoints

    def to_value(self) -> dict[str, Any]:
        """Return the acknowledgements as a storable value; its loss only delays stability."""
        return {
            "acknowledged": [
                [replica, progress.newest.flat(), progress.counted.flat()]
                for replica, progress in sorted(self._progress.items())
            ],
            "stable": self._stable.flat(),
        }

    def from_value(self, value: Any) -> None:
        """Load an exported value of this same replica; raises ``ValueError`` if it is malformed.

        Another replica's value would be wrong, because what counts depends on what is published.
        Nothing is changed if it raises.
        """
        try:
            stable = VersionVector.from_flat(value["stable"])
            read = [
                (replica, VersionVector.from_flat(newest), VersionVector.from_flat(counted))
                for replica, newest, counted in value["acknowledged"]
            ]
        except (TypeError, KeyError) as error:
            raise ValueError(f"no exported epoch: {error}") from error
        if not all(type(replica) is int and replica > 0 for replica, _, _ in read):
            raise ValueError("no exported epoch: replica ids are positive integers")
        self._stable.join(stable)
        for replica, newest, counted in read:
            progress = self._known(replica)
            progress.newest.join(newest)
            progress.counted.join(counted)
