"""Tests that each field of each message survives the wire, and is checked at its limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import MalformedFrame
from crdtmem.replication import messages as m
from crdtmem.replication.framing import HEADER_BYTES, MESSAGES, decode_payload, encode_frame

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
    m.Pong(1, 2, 3), m.HistoryPart(1, m.HistoryAnswer.BUSY), m.Prune(frozenset({1, 8})),
]  # fmt: skip

PAYLOADS = [
    (  # Hello
        "dc001401a7637264746d656d920103a1630204a16ea17205940102030492c400c41063636363636363636363"
        "63636363636306a16107080991a166a1699193c408616161616161616101c410636363636363636363636363"
        "63636363920203"
    ),
    "994a0192010292020392030402c4017203c3",  # HistoryRequest
    "940c0102920102",  # SnapshotRequest
    "930d0102",  # SnapshotOffer
    "940e01c3c40164",  # SnapshotChunk
    "930f0191c40162",  # SnapshotBatches
    "931001c40168",  # SnapshotEnd
    "931101a172",  # SnapshotRefuse
    "94490102c3",  # SnapshotProgress
    "9412019201029402030405",  # ReconcileOffer
    "9313019193010101",  # ReconcileExpand
    "93140191c40161",  # ReconcileRanges
    "921501",  # ReconcileFetch
    "934501c4086161616161616161",  # ReconcileBuckets
    "934601c40166",  # ReconcileOnly
    "941601c4086161616161616161c4086262626262626262",  # RepairStart
    "9317019102",  # RepairFind
    "93180191c40165",  # RepairFound
    "95190191c40165910291c40163",  # RepairSettle
    "931a0191c40163",  # RepairEntries
    "96430191a173a174920102920203",  # EventsRequest
    "95440191930203c40164c3c2",  # EventsPart
    "96440190c2c3920102",  # EventsPart
    "984b0102919203c4016293920102040506c4016591929202039291a17391a174",  # HistoryPart
    "94470102c40164",  # Piece
    "9348c408616161616161616101",  # Resume
    "9302a163a16d",  # Refuse
    "920b00",  # Evicted
    "920901",  # Ping
    "930a0102",  # Pong
    "920391c40162",  # Batches
    "930492010290",  # Acknowledge
    "92059193010203",  # Request
    "93060100",  # Gap
    "920701",  # Credit
    (  # Digest
        "9408c4086161616161616161c41063636363636363636363636363636363c4086262626262626262"
    ),
    "9140",  # Hurry
    "934191019102",  # Hears
    "92429101",  # Prune
    "934e0101",  # Awaits
    "944c01910292c40103920004",  # Holders
    "944d0191029193c40161920001c4017a",  # ShortBatches
    "964f0102039104c40105",  # RollCall
    "9750010202039104c40105",  # RollAnswer
    "940a010203",  # Pong
    "984b010190c000c40090",  # HistoryPart
    "9242920108",  # Prune
]
"""The bytes of each example. Released nodes send and expect them, so they must never change."""


def on_wire(message):
    return unpack(pack(message.body()))


def test_every_message_keeps_its_bytes():
    assert [encode_frame(message)[HEADER_BYTES:].hex() for message in EXAMPLES] == PAYLOADS
    assert [decode_payload(bytes.fromhex(payload)) for payload in PAYLOADS] == EXAMPLES


def test_message_with_an_unchecked_field_cannot_be_declared():
    class Unchecked(m.Message):
        __annotations__ = {"transfer": m.Number, "entries": int}

    with pytest.raises(TypeError, match=r"Unchecked\.entries"):
        m.message(99)(Unchecked)


@pytest.mark.parametrize("parts", [(1,), (1, 2, 3)])
def test_message_with_too_few_or_too_many_fields_is_refused(parts):
    with pytest.raises(MalformedFrame, match="2 fields"):
        m.Gap.parse(parts)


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
