"""The messages between replicas, and the checks of their fields.

A message is a frozen dataclass with a code; ``body`` gives its fields as plain values, and
``parse`` checks each of them. ``parse`` returns a message whose every field has its stated type
and range, or raises ``ValueError`` or ``TypeError``. ``framing.MESSAGES`` lists all messages. A
replica skips an unknown message whose code is ``OPTIONAL_FROM`` or higher, so that a minor version
may add some.

Messages of a snapshot, difference or repair name their transfer, a number that the requesting
replica drew: parts of an abandoned transfer are dropped.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from enum import IntEnum
from typing import Any, ClassVar, Final, NamedTuple, Self

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import SEQUENCE_MASK
from crdtmem.crdt.version_vector import VersionVector

_TEXT_LIMIT: Final = 1_024
_FEATURES_LIMIT: Final = 256

MOST_BUCKETS: Final = 1 << 15
BUCKET_BYTES: Final = 8
"""The most buckets of spaces in a comparison, and the size of a bucket's sum."""

MOST_BEGINNINGS: Final = 4
"""The most broken frames whose beginnings a replica keeps."""


def check(fine: bool, what: str) -> None:
    """Raise ``ValueError`` unless ``fine``; ``what`` names the malformed field."""
    if not fine:
        raise ValueError(f"{what} is malformed")


def number(item: Any) -> int:
    """Return an integer from 0 to 2^64 - 1."""
    check(type(item) is int and 0 <= item <= SEQUENCE_MASK, "a number")
    return item  # type: ignore[no-any-return]


def positive(item: Any) -> int:
    """Return an integer from 1 to 2^64 - 1."""
    check(number(item) > 0, "a number")
    return item  # type: ignore[no-any-return]


def text(item: Any) -> str:
    """Return a text of at most 1,024 characters."""
    check(type(item) is str and len(item) <= _TEXT_LIMIT, "a text")
    return item  # type: ignore[no-any-return]


def byte_string(item: Any) -> bytes:
    """Return a byte string."""
    check(type(item) is bytes, "a byte string")
    return item  # type: ignore[no-any-return]


def sized(item: Any, size: int) -> bytes:
    """Return a byte string of exactly that size."""
    check(type(item) is bytes and len(item) == size, "a hash")
    return item  # type: ignore[no-any-return]


def array(item: Any) -> tuple[Any, ...]:
    """Return an array, which MessagePack decodes as a tuple."""
    check(type(item) is tuple, "a list")
    return item  # type: ignore[no-any-return]


def byte_strings(item: Any) -> tuple[bytes, ...]:
    """Return an array of byte strings."""
    return tuple([byte_string(part) for part in array(item)])


def vector_in(item: Any) -> VersionVector:
    """Return the version vector that a flat list encodes."""
    return VersionVector.from_flat(array(item))


def pair(item: Any) -> tuple[Any, Any]:
    """Return the two items of an array of length two."""
    first, second = array(item)
    return first, second


def dot_range(item: Any) -> tuple[int, int, int]:
    """Return ``(replica, first, last)`` with 1 ≤ first ≤ last."""
    replica, first, last = array(item)
    check(positive(replica) > 0 and 0 < number(first) <= number(last), "a range")
    return replica, first, last


def flat(vector: Mapping[int, int]) -> list[int]:
    """Return a version vector as a flat list."""
    return VersionVector(vector).flat()


class Message:
    """Base of all messages: a code, and conversion to and from plain values."""

    __slots__ = ()
    CODE: ClassVar[int]

    def body(self) -> tuple[Any, ...]:
        """Return the fields as values that MessagePack can encode."""
        return tuple(getattr(self, item.name) for item in fields(self))  # type: ignore[arg-type]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields and return the message; raises ``ValueError`` or ``TypeError``."""
        return cls(*parts)


# ------------------------------------------------------------------ snapshots


@dataclass(slots=True, unsafe_hash=True)
class SnapshotRequest(Message):
    """Requests the whole state, or the difference to it.

    ``entries`` and ``vector`` describe what the sender of this message holds. ``transfer`` is its
    number for all messages of this transfer.
    """

    CODE: ClassVar[int] = 12

    transfer: int
    entries: int
    vector: VersionVector

    def body(self) -> tuple[Any, ...]:
        """Return the fields, the vector as a flat list."""
        return self.transfer, self.entries, self.vector.flat()

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, entries, vector = parts
        return cls(number(transfer), number(entries), vector_in(vector))


@dataclass(slots=True, unsafe_hash=True)
class SnapshotOffer(Message):
    """Begins a whole snapshot, and voids what was received of this transfer before."""

    CODE: ClassVar[int] = 13

    transfer: int
    entries: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, entries = parts
        return cls(number(transfer), number(entries))


@dataclass(slots=True, unsafe_hash=True)
class SnapshotChunk(Message):
    """Carries a piece of a chunk; ``last`` marks the final piece. Takes credit."""

    CODE: ClassVar[int] = 14

    transfer: int
    last: bool
    data: bytes

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, last, data = parts
        check(type(last) is bool, "a flag")
        return cls(number(transfer), last, byte_string(data))


@dataclass(slots=True, unsafe_hash=True)
class SnapshotBatches(Message):
    """Carries batches published during the capture, in order with the chunks. Takes credit.

    Without batches, it says that the sender is still working on the transfer or the repair.
    """

    CODE: ClassVar[int] = 15

    transfer: int
    batches: tuple[bytes, ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, batches = parts
        return cls(number(transfer), byte_strings(batches))


@dataclass(slots=True, unsafe_hash=True)
class SnapshotEnd(Message):
    """Ends a transfer; ``header`` names the vector that it covers."""

    CODE: ClassVar[int] = 16

    transfer: int
    header: bytes

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, header = parts
        return cls(number(transfer), byte_string(header))


@dataclass(slots=True, unsafe_hash=True)
class SnapshotRefuse(Message):
    """Refuses or ends a snapshot, comparison or repair, which may be requested again later."""

    CODE: ClassVar[int] = 17

    transfer: int
    reason: str

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, reason = parts
        return cls(number(transfer), text(reason))


@dataclass(slots=True, unsafe_hash=True)
class SnapshotProgress(Message):
    """Says how many messages of a transfer have arrived, and that its receiver still waits.

    Counted are the offer, chunks, batches and the end. With ``resumes`` it comes over a new
    connection, on which the sender goes on after these messages.
    """

    CODE: ClassVar[int] = 73

    transfer: int
    messages: int
    resumes: bool

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, messages, resumes = parts
        check(type(resumes) is bool, "a flag")
        return cls(number(transfer), number(messages), resumes)


# ------------------------------------------------------------------ reconciliation


@dataclass(slots=True, unsafe_hash=True)
class ReconcileOffer(Message):
    """Offers a comparison at ``vector``; ``tops`` fingerprints each replica's common range."""

    CODE: ClassVar[int] = 18

    transfer: int
    vector: VersionVector
    tops: dict[int, int]

    def body(self) -> tuple[Any, ...]:
        """Return the fields, the fingerprints as a flat list."""
        tops = [number for item in sorted(self.tops.items()) for number in item]
        return self.transfer, self.vector.flat(), tops

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, vector, tops = parts
        numbers = [number(item) for item in array(tops)]
        pairs = dict(zip(numbers[::2], numbers[1::2], strict=True))
        return cls(number(transfer), vector_in(vector), pairs)


@dataclass(slots=True, unsafe_hash=True)
class ReconcileExpand(Message):
    """Requests the contents of ranges whose fingerprints differ: ``(replica, first, last)``."""

    CODE: ClassVar[int] = 19

    transfer: int
    ranges: tuple[tuple[int, int, int], ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, ranges = parts
        return cls(number(transfer), tuple([dot_range(item) for item in array(ranges)]))


@dataclass(slots=True, unsafe_hash=True)
class ReconcileRanges(Message):
    """Answers ``ReconcileExpand``, range by range; ``set_reconciliation`` defines the forms."""

    CODE: ClassVar[int] = 20

    transfer: int
    answers: tuple[bytes, ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields; what is in an answer is checked when it is decoded."""
        transfer, answers = parts
        return cls(number(transfer), byte_strings(answers))


@dataclass(slots=True, unsafe_hash=True)
class ReconcileFetch(Message):
    """Ends a comparison, and requests the entries beyond the vector of ``SnapshotRequest``."""

    CODE: ClassVar[int] = 21

    transfer: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the field."""
        (transfer,) = parts
        return cls(number(transfer))


@dataclass(slots=True, unsafe_hash=True)
class ReconcileBuckets(Message):
    """Precedes a request that may lead to a comparison: see ``differing_spaces``."""

    CODE: ClassVar[int] = 69

    transfer: int
    sums: bytes

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, sums = parts
        count, rest = divmod(len(byte_string(sums)), BUCKET_BYTES)
        check(0 < count <= MOST_BUCKETS and not rest, "the list of sums")
        return cls(number(transfer), sums)


@dataclass(slots=True, unsafe_hash=True)
class ReconcileOnly(Message):
    """Answers ``ReconcileBuckets``: only buckets whose byte in ``flags`` is not 0 are compared."""

    CODE: ClassVar[int] = 70

    transfer: int
    flags: bytes

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, flags = parts
        check(0 < len(byte_string(flags)) <= MOST_BUCKETS, "the list of buckets")
        return cls(number(transfer), flags)


ComparisonAnswer = ReconcileOnly | ReconcileOffer | ReconcileRanges
"""The messages that the requester of a comparison receives."""


# ------------------------------------------------------------------ repair


@dataclass(slots=True, unsafe_hash=True)
class RepairStart(Message):
    """Requests a comparison, because digests differ at equal vectors.

    ``tips_hash`` shows whether both replicas joined the same histories.
    """

    CODE: ClassVar[int] = 22

    transfer: int
    vector_hash: bytes
    tips_hash: bytes

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, vector_hash, tips_hash = parts
        return cls(number(transfer), sized(vector_hash, 8), sized(tips_hash, 8))


@dataclass(slots=True, unsafe_hash=True)
class RepairFind(Message):
    """Requests the batches that superseded these dots, which only the sender holds."""

    CODE: ClassVar[int] = 23

    transfer: int
    dots: tuple[Any, ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields; the dots are checked when they are decoded."""
        transfer, dots = parts
        return cls(number(transfer), array(dots))


@dataclass(slots=True, unsafe_hash=True)
class RepairFound(Message):
    """Answers ``RepairFind`` with the stored batches that superseded some of the dots."""

    CODE: ClassVar[int] = 24

    transfer: int
    evidence: tuple[bytes, ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, evidence = parts
        return cls(number(transfer), byte_strings(evidence))


@dataclass(slots=True, unsafe_hash=True)
class RepairSettle(Message):
    """Decides a repair.

    ``evidence`` supersedes entries that only the receiver holds, ``wanted`` are dots whose entries
    the sender lost, and ``chunks`` are entries that the receiver lost.
    """

    CODE: ClassVar[int] = 25

    transfer: int
    evidence: tuple[bytes, ...]
    wanted: tuple[Any, ...]
    chunks: tuple[bytes, ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, evidence, wanted, chunks = parts
        return cls(number(transfer), byte_strings(evidence), array(wanted), byte_strings(chunks))


@dataclass(slots=True, unsafe_hash=True)
class RepairEntries(Message):
    """Answers ``RepairSettle`` with the wanted entries, as chunks."""

    CODE: ClassVar[int] = 26

    transfer: int
    chunks: tuple[bytes, ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        transfer, chunks = parts
        return cls(number(transfer), byte_strings(chunks))


MAGIC: Final = "crdtmem"
OPTIONAL_FROM: Final = 64

# ------------------------------------------------------------------ events


@dataclass(slots=True, unsafe_hash=True)
class EventsRequest(Message):
    """Requests the events of a stream that ``through`` covers and ``after`` does not.

    ``gap`` identifies the missing range in the requester's store.
    """

    CODE: ClassVar[int] = 67

    gap: int
    space: SpaceName
    stream: str
    after: VersionVector
    through: VersionVector

    def body(self) -> tuple[Any, ...]:
        """Return the fields, the vectors as flat lists."""
        return self.gap, self.space, self.stream, self.after.flat(), self.through.flat()

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        gap, space, stream, after, through = parts
        named = tuple([text(label) for label in array(space)])
        return cls(number(gap), named, text(stream), vector_in(after), vector_in(through))


@dataclass(slots=True, unsafe_hash=True)
class EventsPart(Message):
    """Answers ``EventsRequest`` with ``(replica, sequence, data)`` of the next events, in order.

    ``ended`` means that these are the last events of the gap, ``stuck`` that the sender lacks the
    next ones itself. A part that is stuck without events may have ``passed``: up to that vector,
    the requested writes added no event to the stream. The previous release refuses that field.
    """

    CODE: ClassVar[int] = 68

    gap: int
    events: tuple[tuple[int, int, bytes], ...]
    ended: bool
    stuck: bool
    passed: VersionVector | None = None

    def body(self) -> tuple[Any, ...]:
        """Return the fields; ``passed`` as a flat list, and only if there is one."""
        passed = () if self.passed is None else (self.passed.flat(),)
        return self.gap, self.events, self.ended, self.stuck, *passed

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        gap, events, ended, stuck, *passed = parts
        check(len(passed) <= 1, "the number of fields")
        check(type(ended) is type(stuck) is bool, "a flag")
        rows = [
            (positive(replica), positive(sequence), byte_string(data))
            for replica, sequence, data in array(events)
        ]
        return cls(number(gap), tuple(rows), ended, stuck, *map(vector_in, passed))


# ------------------------------------------------------------------ history


@dataclass(slots=True, unsafe_hash=True)
class HistoryRequest(Message):
    """Requests the batches that ``through`` covers and ``after`` does not, in the order of a log.

    With ``kept_from``, it requests those that are kept from before the beginning of the history,
    from that position on; with ``skips`` too, the markers of the receiver's own gap there.
    The receiver has to have finished the erasures that ``erasures`` covers. ``redactions`` is the
    hash of its last ``HistoryPart.redactions``. Only a single record may exceed ``limit_bytes``.
    """

    CODE: ClassVar[int] = 74

    serial: int
    after: VersionVector
    through: VersionVector
    erasures: VersionVector
    kept_from: int
    redactions: bytes
    limit_bytes: int
    skips: bool = False

    def body(self) -> tuple[Any, ...]:
        """Return the fields, the vectors as flat lists."""
        vectors = self.after.flat(), self.through.flat(), self.erasures.flat()
        return self.serial, *vectors, self.kept_from, self.redactions, self.limit_bytes, self.skips

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        serial, after, through, erasures, kept_from, redactions, limit_bytes, skips = parts
        check(type(skips) is bool, "a flag")
        check(number(kept_from) < 1 << 63, "a position")
        vectors = vector_in(after), vector_in(through), vector_in(erasures)
        check(all(last < (1 << 63) - 1 for one in vectors for last in one.values()), "a sequence")
        return cls(
            number(serial), *vectors, kept_from, byte_string(redactions), number(limit_bytes), skips
        )


class HistoryAnswer(IntEnum):
    """What a ``HistoryPart`` says."""

    BATCHES = 0
    """It has the next batches; none if the sender lacks them itself."""
    BUSY = 1
    """The sender has an erasure or a cut to finish first."""
    BEGINS_LATER = 2
    """The sender has only the batches after ``begins``."""
    KEPT = 3
    """It has batches from before ``begins``; more are at ``position``, unless that is 0."""
    REDACTIONS = 4
    """It has only ``redactions``; the request has to be repeated with their hash."""
    MARKERS = 5
    """It has markers in place of batches; more are at ``position``, unless that is 0."""


@dataclass(slots=True, unsafe_hash=True)
class HistoryPart(Message):
    """Answers ``HistoryRequest``. Each batch comes with its time of arrival at the sender.

    ``begins`` is vector, order and time of the beginning of the sender's history. Kept batches fit
    together only as long as ``edition`` stays the same. ``redactions`` has the vector up to which
    the sender has redacted each space.
    """

    CODE: ClassVar[int] = 75

    serial: int
    answer: int
    batches: tuple[tuple[int, bytes], ...] = ()
    begins: tuple[VersionVector, int, int] | None = None
    position: int = 0
    edition: bytes = b""
    redactions: tuple[tuple[SpaceName, VersionVector], ...] = ()

    def body(self) -> tuple[Any, ...]:
        """Return the fields, the vectors as flat lists."""
        begins = None if self.begins is None else (self.begins[0].flat(), *self.begins[1:])
        # Many spaces share few vectors, so each vector is sent once.
        groups: dict[tuple[int, ...], list[SpaceName]] = {}
        for space, vector in self.redactions:
            groups.setdefault(tuple(vector.flat()), []).append(space)
        redactions = [*groups.items()]
        rest = self.batches, begins, self.position, self.edition, redactions
        return self.serial, int(self.answer), *rest

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        serial, answer, batches, begins, position, edition, redactions = parts
        timed = tuple([(number(at_us), byte_string(data)) for at_us, data in array(batches)])
        if begins is not None:
            vector, order, at_us = array(begins)
            begins = vector_in(vector), number(order), number(at_us)
        spaces = tuple([
            (tuple(map(text, array(space))), vector)
            for numbers, named in array(redactions)
            for vector in (vector_in(numbers),)
            for space in array(named)
        ])  # fmt: skip
        rest = timed, begins, number(position), byte_string(edition), spaces
        return cls(number(serial), number(answer), *rest)


# ------------------------------------------------------------------ connections


class Beginning(NamedTuple):
    """The part of a frame that has arrived: the frame's header, the part's size, and its hash."""

    header: bytes
    size: int
    digest: bytes


@dataclass(slots=True, unsafe_hash=True)
class Piece(Message):
    """Carries the next bytes of the bulk lane (``lanes``); compressed if it has ``plain_bytes``.

    ``waited_us`` is how long the bytes after it have waited at the sender; 0 if there are none.
    """

    CODE: ClassVar[int] = 71

    waited_us: int
    plain_bytes: int
    data: bytes

    def body(self) -> tuple[Any, ...]:
        """Return the fields."""
        return self.waited_us, self.plain_bytes, self.data

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        waited_us, plain_bytes, data = parts
        return cls(number(waited_us), number(plain_bytes), byte_string(data))


@dataclass(slots=True, unsafe_hash=True)
class Resume(Message):
    """Says that the bulk lane goes on after the first ``size`` bytes of a frame that broke off."""

    CODE: ClassVar[int] = 72

    header: bytes
    size: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        header, size = parts
        return cls(sized(header, 8), positive(size))


@dataclass(slots=True, unsafe_hash=True)
class Hello(Message):
    """Introduces a replica: the first message on a connection, from either side.

    ``versions`` is the lowest and highest protocol version; ``cluster_id`` is 0 until the cluster
    is founded; ``boot`` counts the starts of this store; ``hashes`` holds, per replica of
    ``vector``, the hash of its last batch; ``credit_bytes`` is what the receiver may send before
    more is granted; ``address`` is where peers can connect; ``peers`` is how many peers are
    configured; ``features`` show the release of the replica (see
    ``crdt.features``); ``identity`` is the public key of its node; ``beginnings`` are those of
    frames that broke off; ``requested`` are deltas that it fetches by requests, so that their
    origin need not send them.
    """

    CODE: ClassVar[int] = 1

    cluster: str
    cluster_id: int
    versions: tuple[int, int]
    replica: int
    node: str
    region: str
    boot: int
    vector: VersionVector
    hashes: dict[int, bytes]
    credit_bytes: int
    address: str = ""
    predecessor: int = 0
    predecessor_last: int = 0
    peers: int = 0
    features: tuple[str, ...] = ()
    identity: str = ""
    beginnings: tuple[Beginning, ...] = ()
    requested: VersionVector = field(default_factory=VersionVector)

    def body(self) -> tuple[Any, ...]:
        """Return the magic word, then the fields; hashes in the order of the vector."""
        return (
            MAGIC,
            self.versions,
            self.cluster,
            self.cluster_id,
            self.replica,
            self.node,
            self.region,
            self.boot,
            self.vector.flat(),
            [self.hashes.get(replica, b"") for replica in sorted(self.vector)],
            self.credit_bytes,
            self.address,
            self.predecessor,
            self.predecessor_last,
            self.peers,
            self.features,
            self.identity,
            [[*one] for one in self.beginnings],
            self.requested.flat(),
        )

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields; additional ones of a later version are ignored."""
        magic, versions, cluster, cluster_id, replica, node, region, boot, *rest = parts
        vector, hashes, credit_bytes, address, predecessor, predecessor_last = rest[:6]
        # A greeting that ends earlier is read too, so that its refusal can name the release.
        (peers,) = rest[6:7] or (0,)
        (features,) = rest[7:8] or ((),)
        (identity,) = rest[8:9] or ("",)
        beginnings, requested = rest[9:11] if len(rest) > 10 else ((), ())
        check(len(array(beginnings)) <= MOST_BEGINNINGS, "the beginnings")
        check(len(array(features)) <= _FEATURES_LIMIT, "the features")
        check(magic == MAGIC, "the magic word")
        lowest, highest = versions
        check(0 < number(lowest) <= number(highest), "the versions")
        covered = vector_in(vector)
        check(len(array(hashes)) == len(covered), "the hashes")
        check(all(len(byte_string(item)) in (0, 16) for item in hashes), "the hashes")
        named = zip(sorted(covered), hashes, strict=True)
        return cls(
            text(cluster),
            number(cluster_id),
            (lowest, highest),
            positive(replica),
            text(node),
            text(region),
            number(boot),
            covered,
            {name: item for name, item in named if item},
            number(credit_bytes),
            text(address),
            number(predecessor),
            number(predecessor_last),
            number(peers),
            tuple([text(name) for name in features]),
            text(identity),
            tuple([Beginning(sized(a, 8), positive(n), sized(b, 16)) for a, n, b in beginnings]),
            vector_in(requested),
        )


@dataclass(slots=True, unsafe_hash=True)
class Refuse(Message):
    """Closes the connection, with the code and message of an error."""

    CODE: ClassVar[int] = 2

    code: str
    message: str

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        code, message = parts
        return cls(text(code), text(message))


@dataclass(slots=True, unsafe_hash=True)
class Evicted(Message):
    """Notifies the receiver of its eviction; its dots beyond ``cut`` are not taken."""

    CODE: ClassVar[int] = 11

    cut: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the field."""
        (cut,) = parts
        return cls(number(cut))


@dataclass(slots=True, unsafe_hash=True)
class Ping(Message):
    """Probes the peer, which answers with ``Pong``; ``sent_us`` is the sender's clock."""

    CODE: ClassVar[int] = 9

    sent_us: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the field."""
        (sent_us,) = parts
        return cls(number(sent_us))


@dataclass(slots=True, unsafe_hash=True)
class Pong(Message):
    """Answers ``Ping`` with its ``sent_us`` and the peer's own clock, ``clock_us``.

    ``carried_us`` is the time that the peer's monotonic clock has carried on, or 0 after a start:
    see ``replica.clocks``. The previous release refuses that field.
    """

    CODE: ClassVar[int] = 10

    sent_us: int
    clock_us: int
    carried_us: int = 0

    def body(self) -> tuple[Any, ...]:
        """Return the fields; ``carried_us`` only if there is one."""
        return self.sent_us, self.clock_us, *filter(None, [self.carried_us])

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        check(len(parts) in (2, 3), "the number of fields")
        return cls(*map(number, parts))


# ------------------------------------------------------------------ batches


@dataclass(slots=True, unsafe_hash=True)
class Batches(Message):
    """Carries encoded batches, byte for byte as their origin wrote them. Takes credit."""

    CODE: ClassVar[int] = 3

    batches: tuple[bytes, ...]

    def body(self) -> tuple[Any, ...]:
        """Return the list."""
        return (self.batches,)

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the list; what is in a batch is checked when it is decoded."""
        (batches,) = parts
        return cls(byte_strings(batches))


@dataclass(slots=True, unsafe_hash=True)
class Acknowledge(Message):
    """Acknowledges what the sender joined durably since its last acknowledgement."""

    CODE: ClassVar[int] = 4

    changed: VersionVector

    def body(self) -> tuple[Any, ...]:
        """Return the vector as a flat list, and a field that is always empty."""
        return self.changed.flat(), ()

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the vector."""
        changed, unused = parts
        check(not array(unused), "the empty field")
        return cls(vector_in(changed))


@dataclass(slots=True, unsafe_hash=True)
class Request(Message):
    """Requests ranges of the log: ``(replica, first sequence, last sequence)`` each."""

    CODE: ClassVar[int] = 5

    ranges: tuple[tuple[int, int, int], ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the ranges."""
        (ranges,) = parts
        return cls(tuple([dot_range(item) for item in array(ranges)]))


@dataclass(slots=True, unsafe_hash=True)
class Gap(Message):
    """Ends a request unserved; the log begins at ``floor`` for that replica, or 0 if unknown."""

    CODE: ClassVar[int] = 6

    replica: int
    floor: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        replica, floor = parts
        return cls(positive(replica), number(floor))


@dataclass(slots=True, unsafe_hash=True)
class Credit(Message):
    """Allows the receiver to send ``granted_bytes`` more."""

    CODE: ClassVar[int] = 7

    granted_bytes: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the field."""
        (granted_bytes,) = parts
        return cls(positive(granted_bytes))


@dataclass(slots=True, unsafe_hash=True)
class Digest(Message):
    """Carries the hash of the sender's vector, and the digest of its live dots at that vector.

    ``tips_hash`` shows whether equal vectors stand for the same deltas.
    """

    CODE: ClassVar[int] = 8

    vector_hash: bytes
    digest: bytes
    tips_hash: bytes

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        vector_hash, digest, tips_hash = parts
        return cls(sized(vector_hash, 8), sized(digest, 16), sized(tips_hash, 8))


# ------------------------------------------------------------------ optional


@dataclass(slots=True, unsafe_hash=True)
class Hurry(Message):
    """Requests acknowledgements without delay, because a caller waits at the sender."""

    CODE: ClassVar[int] = 64


@dataclass(slots=True, unsafe_hash=True)
class Hears(Message):
    """Announces to which replicas the sender has gained or lost a connection.

    What comes over such a connection need not be forwarded to the sender.
    """

    CODE: ClassVar[int] = 65

    gained: frozenset[int]
    lost: frozenset[int]

    def body(self) -> tuple[Any, ...]:
        """Return both in ascending order."""
        return sorted(self.gained), sorted(self.lost)

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check both lists."""
        gained, lost = parts
        return cls(frozenset(map(positive, array(gained))), frozenset(map(positive, array(lost))))


@dataclass(slots=True, unsafe_hash=True)
class Prune(Message):
    """Asks the receiver to stop forwarding the deltas of these origins to the sender.

    The sender gets them another way. A ``Request`` for one of the origins resumes forwarding.
    """

    CODE: ClassVar[int] = 66

    origins: frozenset[int]

    def body(self) -> tuple[Any, ...]:
        """Return the origins in ascending order."""
        return (sorted(self.origins),)

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the list."""
        (origins,) = parts
        return cls(frozenset(map(positive, array(origins))))


@dataclass(slots=True, unsafe_hash=True)
class Awaits(Message):
    """Says that a caller waits at a replica, whose last write has the sequence ``last``.

    The receiver acknowledges to the sender without delay, and so do the peers that it relays to.
    """

    CODE: ClassVar[int] = 78

    replica: int
    last: int

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the fields."""
        replica, last = parts
        return cls(positive(replica), positive(last))


@dataclass(slots=True, unsafe_hash=True)
class Holders(Message):
    """Forwards the acknowledgements of other members, merged: see ``replication.replica_names``.

    ``names`` follow the ``known`` replica ids of earlier messages. A group is a bitmap of members,
    and a flat vector that all of them hold; both name replicas by their positions.
    """

    CODE: ClassVar[int] = 76

    known: int
    names: tuple[int, ...]
    groups: tuple[tuple[bytes, tuple[int, ...]], ...]

    def body(self) -> tuple[Any, ...]:
        """Return the groups as one list, in which bitmaps and vectors alternate."""
        return self.known, self.names, [part for group in self.groups for part in group]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the shape; ``ReplicaNames.split`` checks the positions."""
        known, names, merged = parts
        groups = []
        for bitmap, dots in zip(array(merged)[::2], merged[1::2], strict=True):
            check(len(array(dots)) % 2 == 0 and all(map(positive, dots[1::2])), "a vector")
            groups.append((byte_string(bitmap), tuple(map(number, dots))))
        return cls(number(known), tuple(map(positive, array(names))), tuple(groups))


@dataclass(slots=True, unsafe_hash=True)
class ShortBatches(Message):
    """Carries batches that name their replicas by position: see ``replication.replica_names``.

    Each batch is the bytes before its table of replica ids, their positions, and the rest.
    """

    CODE: ClassVar[int] = 77

    known: int
    names: tuple[int, ...]
    batches: tuple[tuple[bytes, tuple[int, ...], bytes], ...]

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the shape; ``ReplicaNames.restore`` checks the positions."""
        known, names, listed = parts
        batches = [
            (byte_string(before), tuple(map(number, array(positions))), byte_string(after))
            for before, positions, after in map(array, array(listed))
        ]
        return cls(number(known), tuple(map(positive, array(names))), tuple(batches))


class NamedReplicas(NamedTuple):
    """A set of replicas, as a bitmap of positions: see ``replication.replica_names``.

    ``names`` follow the ``known`` replica ids of earlier messages.
    """

    known: int
    names: tuple[int, ...]
    bitmap: bytes


def _named_replicas(known: Any, names: Any, bitmap: Any) -> NamedReplicas:
    return NamedReplicas(number(known), tuple(map(positive, array(names))), byte_string(bitmap))


@dataclass(slots=True, unsafe_hash=True)
class RollCall(Message):
    """Asks the receiver to catch up with the replicas behind it that are not ``covered``."""

    CODE: ClassVar[int] = 79

    caller: int
    serial: int
    covered: NamedReplicas

    def body(self) -> tuple[Any, ...]:
        """Return the fields, with those of the set in line."""
        return self.caller, self.serial, *self.covered

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the shape; ``roll_call`` checks the positions."""
        caller, serial, *covered = parts
        return cls(positive(caller), positive(serial), _named_replicas(*covered))


class RollStatus(IntEnum):
    """Whether more answers to a roll call follow, and if not, whether another may reach more."""

    GOING_ON = 0
    ENDED = 1
    BROKEN = 2


@dataclass(slots=True, unsafe_hash=True)
class RollAnswer(Message):
    """Answers ``RollCall``: the sender has acknowledged all that the ``reached`` replicas held."""

    CODE: ClassVar[int] = 80

    caller: int
    serial: int
    status: RollStatus
    reached: NamedReplicas

    def body(self) -> tuple[Any, ...]:
        """Return the fields, with those of the set in line."""
        return self.caller, self.serial, int(self.status), *self.reached

    @classmethod
    def parse(cls, parts: tuple[Any, ...]) -> Self:
        """Check the shape; ``roll_call`` checks the positions."""
        caller, serial, status, *reached = parts
        key = positive(caller), positive(serial)
        return cls(*key, RollStatus(number(status)), _named_replicas(*reached))


BULK: Final = frozenset({
    Batches, Gap, SnapshotOffer, SnapshotChunk, SnapshotBatches, SnapshotEnd, ReconcileOnly,
    ReconcileOffer, ReconcileRanges, RepairFound, RepairSettle, RepairEntries, EventsPart,
    HistoryPart, ShortBatches,
})  # fmt: skip
"""The messages of the bulk lane: data, and what has to stay in order with it."""
