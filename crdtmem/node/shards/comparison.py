"""Compares the records that hold for all shards: erasures, API keys, revocations and policies.

The functions here are pure. ``catch_up`` carries their results out, and ``doctor`` shows them.

Records lie in ``BUCKETS`` buckets, each with a digest, and a shard lists only the buckets whose
digest the asking shard does not know. It offers only what that shard may store: an erasure has
hashes and no name, a revocation has only the id of its key, and keys and policies go to the shards
to which a client sends them.

A comparison only adds. A record that a shard lacks is never a reason to remove it from another.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import Any, Final, NamedTuple
from zlib import crc32

from crdtmem.api.wire.values import decode_space, require
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.policy import HIDDEN_SPACES, policy_space
from crdtmem.crdt.policy_choices import chooses_alike
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.subjects import ERASURE, author_token, erasure_of, subject_hash
from crdtmem.node.access.key_records import KEPT_US, MOST_KEYS

ERASED: Final = "erasure"
REVOKED: Final = "revocation"
KEY: Final = "API key"
POLICY: Final = "policy"
KINDS: Final = (REVOKED, ERASED, KEY, POLICY)
"""The kinds of records, in the order in which a shard takes them."""

BUCKETS: Final = 64
EVERYTHING: Final = -1
"""In place of the number of the asking shard: an operator asks for all records."""

_ANSWER_BYTES: Final = 1 << 20
"""An answer ends with the bucket that exceeds this size."""

_NAMES_IN_KEY: Final = ("name", "author", "created_by", "revoked_by", "certificate")


class Record(NamedTuple):
    """One record. ``name`` is an id, or the key of a policy; ``at_us`` is when it was made.

    ``value`` is ``None`` for a revocation, and for a policy that was deleted.
    """

    kind: str
    name: str
    at_us: int
    value: Any
    bucket: int
    mark: int
    """Its share of the bucket's digest. Only a policy can change, so only its content counts."""

    @classmethod
    def of(cls, kind: str, name: str, at_us: int, value: Any = None) -> Record:
        """Return a record with its bucket and its mark."""
        content = pack((kind, name, *((at_us, value) if kind == POLICY else ())))
        mark = int.from_bytes(blake2b(content, digest_size=8).digest())
        return cls(kind, name, at_us, value, crc32(name.encode()) % BUCKETS, mark)

    @classmethod
    def from_row(cls, row: Any) -> Record:
        """Read a record that another shard has sent. Raises ``MalformedFrame``."""
        fits = isinstance(row, list | tuple) and [*map(type, row[:3])] == [str, str, int]
        require(fits and len(row) > 3, "a record of a shard")
        kind, name, at_us, value = row[:4]
        if kind == ERASED:
            require(erasure_of(ERASURE + name, 0, value) is not None, "the record of an erasure")
        elif kind == KEY:
            require(type(value) is dict and "spaces" in value, "the record of an API key")
            value = {**value, "spaces": [decode_space(tuple(one)) for one in value["spaces"]]}
        elif kind == POLICY:
            require(policy_space(name) is not None, "the key of a policy")
        return cls.of(kind, name, at_us, value)

    @property
    def title(self) -> str:
        """The record in words. The space of a shared policy is in the file of shards anyway."""
        if self.kind == POLICY:
            title = f"the policy of {space_text(policy_space(self.name) or ())!r}"
            return f"the deletion of {title}" if self.value is None else title
        return (
            f"the {'revocation of the API key' if self.kind == REVOKED else self.kind} {self.name}"
        )


class Obstacle(NamedTuple):
    """Why a shard does not take a record by itself, and what an operator can do."""

    reason: str
    remedy: str


UNANSWERED: Final = Obstacle(
    "a shard that may have revoked the key does not answer", "start it, or give this node its key"
)
_REVOKE: Final = "revoke the key, and create another"
OF_REVOKED_KEY: Final = Obstacle("the key was created with a key that was revoked", _REVOKE)
OF_ERASED_PERSON: Final = Obstacle("the key has the name of an erased person", _REVOKE)
MAYBE_FORGOTTEN: Final = Obstacle("this shard may have deleted the key's revocation", _REVOKE)
NO_ROOM: Final = Obstacle(f"this shard has {MOST_KEYS} API keys", "revoke keys that are not needed")


class Difference(NamedTuple):
    """A record of the shard ``source`` that another shard lacks."""

    record: Record
    source: int
    obstacle: Obstacle | None = None


@lru_cache(maxsize=2)
def shared_spaces(placement: Placement) -> frozenset[SpaceName]:
    """Return the spaces whose policy counts on several shards: some rules' prefixes, and above."""
    owners: dict[SpaceName, set[int]] = {}
    for prefix, rule in placement.rules.items():
        for space in [prefix[:size] for size in range(1, len(prefix) + 1)]:
            below = owners.setdefault(space, {placement.owner(space)})
            below.update((rule,) if isinstance(rule, int) else rule)
    return HIDDEN_SPACES.union([space for space, below in owners.items() if len(below) > 1])


class Holdings:
    """The records of one shard, and the map by which it decides which shards may have them."""

    def __init__(
        self, records: Iterable[Record], known: ShardMap, former: Holdings | None = None
    ) -> None:
        """``former`` lends the holders of its keys, whose search takes most of the time."""
        self.by_kind: dict[str, dict[str, Record]] = {kind: {} for kind in KINDS}
        self._buckets: list[list[Record]] = [[] for _ in range(BUCKETS)]
        for record in records:
            # A later version may have further kinds.
            if record.kind in self.by_kind:
                self.by_kind[record.kind][record.name] = record
                self._buckets[record.bucket].append(record)
        self._known: ShardMap = known
        self._holders: Callable[[tuple[SpaceName, ...]], list[int]] = (
            former._holders
            if former is not None and former._known == known
            else lru_cache(2 * MOST_KEYS)(known.holders)
        )
        self._digests: dict[int, list[int]] = {}

    def holders(self, record: Record) -> Collection[int]:
        """Return the shards that should have a record."""
        if record.kind == KEY:
            return self._holders(tuple(map(tuple, record.value["spaces"])) or ((),))
        space = policy_space(record.name) if record.kind == POLICY else None
        if space is None or space in HIDDEN_SPACES:
            return self._known.sites
        return self._known.placement.owners_below(space)

    def _offered(self, bucket: int, number: int) -> Iterator[Record]:
        for record in self._buckets[bucket]:
            is_for_all = record.kind in (ERASED, REVOKED) or number == EVERYTHING
            if is_for_all or number in self.holders(record):
                yield record

    def digests(self, number: int) -> list[int]:
        """Return the digest of each bucket, of the records that a shard may have."""
        if number not in self._digests:
            marks = ((one.mark for one in self._offered(at, number)) for at in range(BUCKETS))
            self._digests[number] = [sum(some) % (1 << 63) for some in marks]
        return self._digests[number]

    def answer(self, number: int, known: Sequence[int]) -> dict[str, Any]:
        """Return the buckets whose digest is not ``known`` to a shard, as plain values."""
        listed: list[Any] = []
        size_bytes = 0
        for bucket, digest in enumerate(self.digests(number)):
            if digest != known[bucket]:
                if size_bytes > _ANSWER_BYTES:
                    return {"buckets": listed, "more": True}
                listed.append([bucket, digest, [one[:4] for one in self._offered(bucket, number)]])
                size_bytes += len(pack(listed[-1]))
        return {"buckets": listed, "more": False}


def differences(
    own: Holdings,
    number: int,
    offers: Mapping[int, Iterable[Record]],
    now_us: int,
) -> list[Difference]:
    """Return what the shard ``number`` lacks of the records that other shards offer.

    ``offers`` has each shard that has answered, and may leave out the records that ``own`` has.
    """
    best: dict[str, dict[str, Difference]] = {kind: {} for kind in KINDS}
    for source, records in sorted(offers.items()):
        for record in records:
            if record.kind in best and number in own.holders(record):
                rival = best[record.kind].get(record.name)
                if rival is None or _rank(record) > _rank(rival.record):
                    best[record.kind][record.name] = Difference(record, source)
    held = own.by_kind
    found = [one for name, one in best[ERASED].items() if name not in held[ERASED]]
    found += [one for one in best[POLICY].values() if _replaces(one.record, held[POLICY])]
    found += _KeyComparison(own, best, {number, *offers}, now_us).differences()
    return sorted(found, key=lambda one: (KINDS.index(one.record.kind), one.record[1:3]))


def _rank(record: Record) -> tuple[bool, int]:
    """Rank the versions of a record: a policy by its time, all others by their first."""
    if record.kind == POLICY:
        return True, record.at_us
    is_stricter = record.kind in (KEY, ERASED) and any(
        record.value.get(name) for name in ("revoked_us", "wider")
    )
    return is_stricter, -record.at_us


def _replaces(policy: Record, held: Mapping[str, Record]) -> bool:
    own = held.get(policy.name)
    if own is None:
        return policy.value is not None
    return policy.at_us > own.at_us and not chooses_alike(policy.value, own.value)


class _KeyComparison:
    """Finds the revocations and API keys that a shard lacks. A doubtful key is not taken."""

    def __init__(
        self,
        own: Holdings,
        best: Mapping[str, Mapping[str, Difference]],
        answered: set[int],
        now_us: int,
    ) -> None:
        self._own, self._best, self._answered, self._now_us = own, best, answered, now_us
        self._keys = own.by_kind[KEY]
        self._lacking = {name: one for name, one in best[KEY].items() if name not in self._keys}

    def differences(self) -> Iterator[Difference]:
        revoked = self._own.by_kind[REVOKED]
        for name, one in self._best[REVOKED].items():
            if name in self._keys and name not in revoked:
                whole = self._best[KEY].get(name)
                by = whole.record.value.get("revoked_by") if whole else ""
                by = by if by and not self._is_erased(by) else ""
                yield one._replace(record=one.record._replace(value=by))
        room = MOST_KEYS - len(self._keys)
        for name, one in sorted(self._lacking.items()):
            value = {**one.record.value, "revoked_us": self._revoked_us(name)}
            ends_us = value.get("expires_us") or self._now_us + 1
            has_ended = value["revoked_us"] is not None or ends_us <= self._now_us
            obstacle = self._doubt(one.record, has_ended) or (None if room > 0 else NO_ROOM)
            # A key that has ended is refused without a record too.
            if obstacle is None or not has_ended:
                room -= obstacle is None
                yield Difference(one.record._replace(value=value), one.source, obstacle)

    def _revoked_us(self, name: str) -> int | None:
        offered = self._best[REVOKED].get(name)
        record = self._own.by_kind[REVOKED].get(name, offered and offered.record)
        return record.at_us if record else None

    def _doubt(self, key: Record, has_ended: bool) -> Obstacle | None:
        # A shard deletes records only at its limit, and only a tenth of them at a time.
        if 2 * len(self._keys) > MOST_KEYS and key.at_us < self._now_us - KEPT_US:
            return MAYBE_FORGOTTEN
        if any(self._is_erased(key.value.get(name)) for name in _NAMES_IN_KEY):
            return OF_ERASED_PERSON
        if has_ended:
            return None
        if self._comes_from_revoked(key):
            return OF_REVOKED_KEY
        return None if self._answered.issuperset(self._own.holders(key)) else UNANSWERED

    def _comes_from_revoked(self, key: Record) -> bool:
        """Return whether a key goes back to one that a shard accepted after its revocation."""
        for _ in self._lacking:
            parent = str(key.value.get("created_with"))
            if (revoked_us := self._revoked_us(parent)) is not None and revoked_us < key.at_us:
                return True
            if parent not in self._lacking:
                break
            key = self._lacking[parent].record
        return False

    @cached_property
    def _erased(self) -> tuple[dict[bytes, set[bytes]], set[bytes]]:
        """The hashes of erased subjects by their secret, and the tokens of erased authors."""
        subjects: dict[bytes, set[bytes]] = {}
        authors: set[bytes] = set()
        offered = [one.record for one in self._best[ERASED].values()]
        for record in (*self._own.by_kind[ERASED].values(), *offered):
            if erasure := erasure_of(ERASURE + record.name, 0, record.value):
                subjects.setdefault(erasure.secret, set()).add(erasure.subject)
                authors |= erasure.authors
        return subjects, authors

    def _is_erased(self, name: Any) -> bool:
        if not name or type(name) is not str:
            return False
        subjects, authors = self._erased
        is_subject = any(subject_hash(secret, name) in some for secret, some in subjects.items())
        return is_subject or author_token(name) in authors


def has_taken_tenants(own: ShardMap, number: int, claim: ShardMap, claimant: int) -> bool:
    """Return whether the recorded map of another shard came from a split that ``own`` lacks."""
    moves = own.placement.changes_to(claim.placement)
    is_later = claim.version > own.version and number in claim.sites and claimant not in own.sites
    return is_later and (number, claimant) in moves and all(to != number for _, to in moves)
