"""Tests that each field of each message survives the wire, and is checked at its limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replication import messages as m
from crdtmem.replication.framing import MESSAGES

A, B, C = (VersionVector({number: number + 1}) for number in (1, 2, 3))
SHORT, OTHER, LONG = b"a" * 8, b"b" * 8, b"c" * 16
BEGINNING = m.Beginning(SHORT, 1, LONG)
PLAIN = m.Hello(
    "c", 2, (1, 3), 4, "n", "r", 5, VersionVector({1: 2, 3: 4}), {3: LONG}, 6, "a", 7, 8
)
LATER = {"peers": 9, "features": ("f",), "identity": "i"}
HELLO = replace(PLAIN, **LATER, beginnings=(BEGINNING,), requested=B)
HISTORY = m.HistoryRequest(1, A, B, C, 2, b"r", 3, True)
NAMED = m.NamedReplicas(3, (4,), b"\5")
EXAMPLES = [
    HELLO, HISTORY, m.SnapshotRequest(1, 2, A), m.SnapshotOffer(1, 2),
    m.SnapshotChunk(1, True, b"d"), m.SnapshotBatches(1, (b"b",)), m.SnapshotEnd(1, b"h"),
    m.SnapshotRefuse(1, "r"), m.SnapshotProgress(1, 2, True), m.ReconcileOffer(1, A, {2: 3, 4: 5}),
    m.ReconcileExpand(1, ((1, 1, 1),)), m.ReconcileRanges(1, (b"a",)), m.ReconcileFetch(1),
    m.ReconcileBuckets(1, SHORT), m.ReconcileOnly(1, b"f"), m.RepairStart(1, SHORT, OTHER),
    m.RepairFind(1, (2,)), m.RepairFound(1, (b"e",)), m.RepairSettle(1, (b"e",), (2,), (b"c",)),
    m.RepairEntries(1, (b"c",)), m.EventsRequest(1, ("s",), "t", A, B),
    m.EventsPart(1, ((2, 3, b"d"),), True, False), m.EventsPart(1, (), False, True, A),
    m.HistoryPart(1, 2, ((3, b"b"),), (A, 4, 5), 6, b"e", ((("s",), B), (("t",), B))),
    m.Piece(1, 2, b"d"), m.Resume(SHORT, 1), m.Refuse("c", "m"), m.Evicted(0), m.Ping(1),
    m.Pong(1, 2), m.Batches((b"b",)), m.Acknowledge(A), m.Request(((1, 2, 3),)),
    m.Gap(1, 0), m.Credit(1), m.Digest(SHORT, LONG, OTHER), m.Hurry(),
    m.Hears(frozenset({1}), frozenset({2})), m.Prune(frozenset({1})), m.Awaits(1, 1),
    m.Holders(1, (2,), ((b"\3", (0, 4)),)), m.ShortBatches(1, (2,), ((b"a", (0, 1), b"z"),)),
    m.RollCall(1, 2, NAMED), m.RollAnswer(1, 2, m.RollStatus.BROKEN, NAMED),
]  # fmt: skip


def on_wire(message):
    return unpack(pack(message.body()))


def test_every_message_is_parsed_whole_and_refuses_a_field_of_another_type():
    assert {type(one) for one in EXAMPLES} == set(MESSAGES.values())
    for message in EXAMPLES:
        parts = on_wire(message)
        assert message.parse(parts) == message
        for at in range(len(parts)):
            with pytest.raises((ValueError, TypeError)):
                message.parse((*parts[:at], 0.5, *parts[at + 1 :]))


@pytest.mark.parametrize(
    ("make", "last", "beyond"),
    [
        (m.Ping, 0, -1),
        (m.Credit, 1, 0),
        (lambda n: m.RollCall(n, 1, NAMED), 1, 0),
        (lambda n: m.RollCall(1, 1, NAMED._replace(names=(n,))), 1, 0),
        (lambda n: m.Refuse("c" * n, ""), 1_024, 1_025),
        (lambda n: m.Resume(bytes(n), 1), 8, 9),
        (lambda n: m.Request(((1, n, 2),)), 1, 0),
        (lambda n: m.Request(((1, n, 2),)), 2, 3),
        (lambda n: m.ReconcileOnly(1, bytes(n)), 1, 0),
        (lambda n: m.ReconcileOnly(1, bytes(n)), m.MOST_BUCKETS, m.MOST_BUCKETS + 1),
        (lambda n: m.ReconcileBuckets(1, bytes(n)), 8, 0),
        (lambda n: m.ReconcileBuckets(1, bytes(n)), 8, 9),
        (lambda n: m.ReconcileBuckets(1, bytes(8 * n)), m.MOST_BUCKETS, m.MOST_BUCKETS + 1),
        (lambda n: replace(HISTORY, kept_from=n), 2**63 - 1, 2**63),
        (lambda n: replace(HISTORY, after=VersionVector({1: n})), 2**63 - 2, 2**63 - 1),
        (lambda n: replace(HELLO, beginnings=(BEGINNING,) * n), 4, 5),
        (lambda n: replace(HELLO, features=("f",) * n), 256, 257),
        (lambda n: replace(HELLO, versions=(n, 2)), 1, 0),
        (lambda n: replace(HELLO, versions=(n, 2)), 2, 3),
        (lambda n: replace(HELLO, hashes={1: bytes(n)}), 16, 17),
    ],
)
def test_field_is_accepted_up_to_its_limit(make, last, beyond):
    message = make(last)
    assert message.parse(on_wire(message)) == message
    with pytest.raises(ValueError, match=r"^(a|the) .* is malformed"):
        message.parse(on_wire(make(beyond)))


@pytest.mark.parametrize("count", range(5))
def test_hello_of_an_earlier_version_gets_defaults(count):
    expected = replace(PLAIN, **dict(list(LATER.items())[:count]))
    assert m.Hello.parse(on_wire(HELLO)[: 14 + count]) == expected


def test_hello_of_a_later_version_may_have_more_fields():
    assert m.Hello.parse((*on_wire(HELLO), "later")) == HELLO
