"""Compares ``docs/formats.md`` with the code: its tables, and readers written from it alone.

The readers do not use the program's codecs, because another implementation has none. A format
that changes without its page fails here.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
import sqlite3
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from crdtmem.api.transfer import export
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.membership.durability import ACKNOWLEDGED
from crdtmem.memory.memory import Memory
from crdtmem.node.belonging.home import HOME
from crdtmem.node.peers.topology import MESH_MEMORY, MESH_OFFSET
from crdtmem.replication.framing import MESSAGES, encode_frame
from crdtmem.replication.messages import Ping
from crdtmem.runtime.history_cuts import HISTORY_BEGINS
from crdtmem.runtime.replica_id_change import LOST, RETIRED
from crdtmem.store.sql.log import ORDINAL_FLOOR
from gossip import messages as mesh_messages
from gossip.messages import Record, Stamp
from gossip.wire import frame_codec, frames, packet_codec
from gossip.wire.frame_codec import encode_frame as encode_mesh_frame
from gossip.wire.packet_codec import encode_message
from tests.support.batches import listen
from tests.support.capabilities import ROOT

FORMATS = "\n".join(
    (ROOT / "docs" / f"formats{page}.md").read_text(encoding="utf-8")
    for page in ("", "/mesh", "/store", "/replication", "/records")
)


def rows_of(heading: str, columns: int) -> Iterator[list[str]]:
    """Yield the table rows with ``columns`` cells below a heading, up to the next heading."""
    level = heading.split()[0]
    section = FORMATS.partition(f"\n{heading}\n")[2]
    assert section, f"formats.md has no section {heading!r}"
    section = re.split(rf"\n#{{1,{len(level)}}} ", section)[0]
    for line in section.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split(" | ")]
        if line.startswith("|") and len(cells) == columns:
            yield cells


def coded(heading: str, columns: int) -> dict[int, str]:
    """Return the names in a table by the codes that its first column lists."""
    found: dict[int, str] = {}
    for codes, names, *_ in rows_of(heading, columns):
        if re.fullmatch(r"\d+(, \d+)*", codes):
            listed = names.replace("`", "").split(", ")
            found.update(zip(map(int, codes.split(", ")), listed, strict=True))
    return found


# ------------------------------------------------------------------ tables


def test_message_table_lists_every_message_under_its_code() -> None:
    listed = coded("## Streams between nodes", 3)
    assert listed == {code: kind.__name__ for code, kind in MESSAGES.items()}


def test_datatype_table_lists_every_datatype_under_its_code() -> None:
    listed = {name: code for code, name in coded("### Datatypes", 4).items()}
    assert listed == {name: kind.code for name, kind in DATATYPES.items()}


def test_verb_table_lists_every_verb_of_the_client_protocol() -> None:
    listed = [
        verb
        for cells in rows_of("## Client protocol", 3)
        for verb in re.findall(r"`(\w+)`", cells[0])
    ]
    assert sorted(listed) == sorted(VERBS)


PROFILE = mesh_messages.Profile("eu/node-1", "eu", "127.0.0.1:7420")
STAMP = Stamp(7, 2, 1)
MEMBER = Record(*STAMP, PROFILE)
PING = mesh_messages.Ping(1, 7, "", 0, b"")
ACK = mesh_messages.Ack(1, STAMP, 0, 0, None, b"")
REFERRAL = mesh_messages.Referral("eu", ("127.0.0.1:7420",))


def test_mesh_message_table_lists_every_kind_with_its_fields() -> None:
    samples: list[mesh_messages.Message] = [
        PING,
        ACK,
        mesh_messages.Nack(1),
        mesh_messages.PingRequest(1, 7, "127.0.0.1:7420", ""),
        mesh_messages.Alive(MEMBER),
        mesh_messages.Suspect(STAMP, 8),
        mesh_messages.Dead(STAMP, 8),
        mesh_messages.User(7, 2, 1, b"", mesh_messages.Channel.USER),
        REFERRAL,
    ]
    listed = coded("## Packets", 3)
    assert listed == {
        msgpack.unpackb(encode_message(sample))[0]: type(sample).__name__ for sample in samples
    }
    assert len(listed) == len(packet_codec._DECODERS)


def test_mesh_frame_table_lists_every_kind() -> None:
    samples: list[frames.Body] = [
        frames.Compare(1, 1),
        frames.Summary(1, (), b""),
        frames.Records((), (), b""),
        frames.PingFrame(PING),
        frames.AckFrame(ACK, MEMBER),
        frames.ViewRequest("eu"),
        frames.View("eu", 7, 2, 1, 0, 1, (), ()),
        REFERRAL,
    ]
    encoded = (encode_mesh_frame(frames.Frame("wide", STAMP, sample)) for sample in samples)
    kinds = (msgpack.unpackb(frame)[4] for frame in encoded)
    names = (type(sample).__name__ for sample in samples)
    listed = coded("## Frames", 4)
    assert listed == dict(zip(kinds, names, strict=True))
    assert len(listed) == len(frame_codec._DECODERS)


def test_export_table_lists_every_field_of_a_record() -> None:
    cells = [cells[0] for cells in rows_of("## JSON and exports", 2)]
    listed = {name for cell in cells for name in re.findall(r"`(\w+)`", cell)}
    assert listed == export._FIELDS


@pytest.mark.parametrize(
    "name",
    [ACKNOWLEDGED, HISTORY_BEGINS, HOME, LOST, MESH_MEMORY, MESH_OFFSET, ORDINAL_FLOOR, RETIRED],
)
def test_metadata_table_lists_every_name(name: str) -> None:
    assert name in {cells[0].strip("`") for cells in rows_of("## Database", 2)}


# ------------------------------------------------------------------ formats


def written() -> tuple[list[Any], Memory]:
    """Write a little of everything, and return the batches and the memory, closed."""

    async def run() -> tuple[list[Any], Memory]:
        async with await Memory.open("memory:", region="eu-west", tune_gc=False) as memory:
            subscription = listen(memory)
            space = memory.session(author="ada", trust=2).space("team", "notes")
            await space.put("city", "Rome")
            await space.put("city", "Oslo")
            async with memory.session(author="bob").transaction() as opened:
                inner = opened.space("team", "notes")
                inner.map("trip").set(["hotel", "name"], "Miramar")
                inner.map("trip").apply("stars", "counter", "increment", 4)
                inner.counter("visits").increment(3)
                inner.set("seen").add("forum")
                inner.set("seen").add(7)
                inner.log("journal").append({"b": 1, "a": [None, 2.5, b"\x00"]})
                for number in range(10):
                    inner.put(f"city:{number}", number)
            async with memory.transaction() as again:
                for number in range(10):
                    again.space("team", "notes").put(f"city:{number}", -number)
                    again.space("team", "notes").counter(f"hits:{number}").increment(number)
            await space.set("seen").remove("forum")
            await space.counter("visits").increment(2)
            await space.set_policy(Policy(resolver="majority"))
            return [await subscription.next() for _ in range(7)], memory

    return asyncio.run(run())


def read_batch(data: bytes) -> list[tuple[Any, ...]]:
    """Read a batch by the page: (dot, space, datatype, key, field, value, superseded)."""
    body = msgpack.unpackb(data)
    version, replica, first, count, _, _, others, _, spaces, _, _, transactions = body
    assert version == 1
    replicas = [replica, *others]
    deltas: list[tuple[Any, ...]] = []
    sequence = first
    for _, _, _, segments in transactions:
        for space, datatype, keys, fields, values, superseded, _ in segments:
            if type(values) is dict:
                values = [list(components) for components in zip(*values["c"], strict=True)]
            columns = [column for column in (values, superseded, fields) if type(column) is list]
            if type(keys) is list and len(keys) == 2 and type(keys[1]) is list:
                keys = [keys[0] + rest for rest in keys[1][0].split("\0")]
            length = len(columns[0]) if type(keys) is str else len(keys)
            if type(superseded) is bytes:
                width = len(superseded) // length
                superseded = [
                    int.from_bytes(superseded[at : at + width], "little")
                    for at in range(0, len(superseded), width)
                ]
            for index in range(length):
                field: Any = None
                if fields is None and datatype in (8, 9, 10, 11, 12):
                    field = (replica, sequence)
                elif fields is not None:
                    field = fields[index]
                    if type(field) is int:
                        field = (replica, sequence - field)
                    elif type(field) is list:
                        field = (replicas[field[0]], field[1])
                gone: Any = superseded[index] if superseded else 0
                if type(gone) is int:
                    dots = [(replica, sequence - gone)] if gone else []
                else:
                    dots = [
                        (replicas[of], which)
                        for of, which in zip(gone[::2], gone[1::2], strict=True)
                    ]
                deltas.append(
                    (
                        (replica, sequence),
                        tuple(spaces[space]),
                        datatype,
                        keys if type(keys) is str else keys[index],
                        field,
                        "removed" if values is None else values[index],
                        dots,
                    )
                )
                sequence += 1
    assert sequence == first + count
    return deltas


def digest_of(dots: set[tuple[int, int]]) -> str:
    """Return the digest of live dots by the page."""
    mask = (1 << 64) - 1

    def mix(number: int) -> int:
        number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & mask
        number = (number ^ number >> 27) * 0x94D049BB133111EB & mask
        return number ^ number >> 31

    lanes = []
    for seed in (0x243F6A8885A308D3, 0x13198A2E03707344):
        parts = [
            mix((sequence * 0x9E3779B97F4A7C15 + mix(replica ^ seed)) & mask)
            for replica, sequence in dots
        ]
        lanes.append(sum(parts) & mask)
    return "".join(f"{lane:016x}" for lane in lanes)


def test_specified_reader_reads_batches_and_digest() -> None:
    batches, memory = written()
    live: dict[tuple[int, int], tuple[Any, ...]] = {}
    previous = None
    for batch in batches:
        if previous is not None:
            assert msgpack.unpackb(batch.data)[4] == previous
        previous = hashlib.sha256(batch.data).digest()[:16]
        for dot, *delta in read_batch(batch.data):
            for gone in delta[-1]:
                del live[gone]
            if delta[-2] != "removed":
                live[dot] = tuple(delta[:-1])
    notes = ("team", "notes")
    own = memory.replica_id
    held = {(key, datatype): (field, value) for _, datatype, key, field, value in live.values()}
    assert held["city", 1] == (None, "Oslo")
    assert held["visits", 6][1][1:] == [5]
    assert [held[f"city:{number}", 1][1] for number in range(10)] == [-n for n in range(10)]
    assert [held[f"hits:{number}", 6][1] for number in range(10)] == [[0, n] for n in range(10)]
    assert held["journal", 11][1] == {"a": [None, 2.5, b"\x00"], "b": 1}
    assert held["seen", 8] == (msgpack.packb(7), True)
    assert held[policy_key(notes), 1][1]["resolver"] == "majority"
    members = {field: value for _, datatype, _, field, value in live.values() if datatype == 10}
    assert members[msgpack.packb(["hotel", "name"])] == "Miramar"
    assert members[msgpack.packb([["stars"], 6])][1:] == [4]
    # The founder's admission came before the subscription; it is live too.
    founding = {(own, 1)}
    state = memory.engine.replica.state
    first, second = state.digest()
    assert digest_of(set(live) | founding) == f"{first:016x}{second:016x}"
    in_notes = {dot for dot, delta in live.items() if delta[0] == notes}
    assert digest_of(in_notes) == state.digest_of(notes).hex()
    assert {delta[0] for delta in live.values()} == {notes, SYSTEM_SPACE}


def test_specified_reader_reads_frames() -> None:
    data = encode_frame(Ping(1234))
    length, checksum = struct.unpack(">II", data[:8])
    payload = data[8:]
    assert (len(payload), zlib.crc32(payload)) == (length, checksum)
    assert msgpack.unpackb(payload) == [9, 1234]


def test_specified_reader_reads_a_store(tmp_path: Path) -> None:
    path = tmp_path / "memory.db"

    async def write() -> int:
        async with await Memory.open(f"sqlite:///{path}", region="eu-west") as memory:
            await memory.space("team").put("city", "Rome")
            return memory.replica_id

    replica = asyncio.run(write())
    with sqlite3.connect(path) as database:
        assert database.execute("PRAGMA application_id").fetchone() == (0x6372646D,)
        assert database.execute("PRAGMA user_version").fetchone() == (6,)
        records = database.execute(
            "SELECT ordinal, replica, first_sequence, last_sequence, arrived_at_us, kind, digest, "
            "seal, data FROM log ORDER BY ordinal"
        ).fetchall()
        metadata = database.execute("SELECT name, value, seal FROM metadata").fetchall()
    database.close()
    expected = 1
    for ordinal, signed, first, last, at_us, kind, digest, seal, data in records:
        assert (signed % (1 << 64), first, kind) == (replica, expected, 0)
        assert hashlib.sha256(data).digest()[:16] == digest
        header = struct.pack("<QQQQqB", ordinal, replica, first, last, at_us, kind)
        assert zlib.crc32(header + digest) == seal
        assert [delta[0] for delta in read_batch(data)] == [
            (replica, sequence) for sequence in range(first, last + 1)
        ]
        expected = last + 1
    assert expected == 3, "the founder's admission, then the write"
    for name, value, seal in metadata:
        assert zlib.crc32(name.encode() + b"\0" + value) == seal
    held = {name: value for name, value, _ in metadata}
    assert msgpack.unpackb(held["replica"]) == replica
    boot = json.loads(held["store.boot"])
    assert (boot["boot"], boot["owed"], boot["is_backup"]) == (1, "", False)
    slots = [path.with_name("memory.db-mark").read_bytes()[at : at + 104] for at in (0, 4096)]
    marks = [
        struct.unpack("<8sHBBxxxxQQQQQ16s16s", slot[:88])
        for slot in slots
        if hashlib.blake2b(slot[:88], digest_size=16).digest() == slot[88:]
    ]
    newest = max(marks, key=lambda mark: int(mark[4]))
    magic, version, clean, clustered, _, number, ordinal, revision, _, token, announced = newest
    assert (magic, version, clean, clustered, number) == (b"crdtmark", 1, 1, 0, 1)
    assert (ordinal, revision) == (records[-1][0], int(held["store.revision"]))
    assert token == announced == bytes.fromhex(boot["token"])
