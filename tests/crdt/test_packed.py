"""Packed tables: the same content, an exact summary, and chunks that are never outdated."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import SHAPES
from crdtmem.crdt.datatypes.codes import FACT, REGISTER, SET
from crdtmem.crdt.dot_hashes import hash_dots
from crdtmem.crdt.entries import Siblings, Stamp, pack_dot
from crdtmem.crdt.pack_tables import load_packed, pack_table, place_packed
from crdtmem.crdt.packed import restored
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.snapshot import encode_chunks, load_chunk
from crdtmem.crdt.table import State, Table
from crdtmem.errors import MalformedFrame

SPACE = ("app", "ada")


def entry(sequence: int, value: Any, replica: int = 1, **stamped: Any) -> Any:
    return pack_dot(replica, sequence), value, Stamp(replica, sequence, sequence, **stamped)


def facts(count: int = 400) -> tuple[State, Table]:
    """Return facts of three fields, so that a key lies in two chunks."""
    state = State(SHAPES)
    table = state.table(SPACE, FACT)
    for number in range(count):
        about = {"s": (f"person {number % 40}",)}
        table.slots[f"k{number}"] = {
            "claim": entry(3 * number + 1, {"text": f"fact {number}"}, metadata=about),
            "decision": entry(3 * number + 2, "add", author="agent"),
            "tag:a": entry(3 * number + 3, True, replica=2, expires_at_us=5_000 - number),
        }
    table.slots["k0"]["claim"] = Siblings((entry(9_000, {"text": "a"}), entry(1, {"text": "b"}, 3)))
    state.rebuild_derived()
    return state, table


def without_room() -> State:
    state = State(SHAPES)
    state.packing.allowance_bytes = 0
    return state


def test_packed_table_has_same_content_in_same_order() -> None:
    state, table = facts()
    before, digest = list(table.places()), state.digest()
    assert pack_table(table)
    state.rebuild_derived()
    assert (table.size, list(table.view().places()), state.digest()) == (400, before, digest)
    assert list(table.contested) == [("k0", "claim")]
    assert (state.packing.packed_tables, state.packing.misses) == (1, 0)
    assert list(table.places()) == before
    assert (table.packed, type(table), state.packing.packed_bytes) == (None, Table, 0)
    assert (state.packing.packed_tables, state.packing.misses) == (0, 1)


def test_summary_describes_all_chunks_and_survives_encoding() -> None:
    state, table = facts()
    dots = [one[3][0] for one in state.entries()]
    assert pack_table(table)
    packed = table.packed
    assert packed is not None
    assert (packed.dots(), packed.entries, packed.digest) == (dots, 1_201, hash_dots(dots))
    assert (packed.expires_us, packed.has_siblings, packed.authors) == (4_601, True, ("", "agent"))
    assert (packed.earliest_order, packed.latest_order) == (1, 9_000)
    assert packed.lowest == (pack_dot(1, 2), pack_dot(2, 3), pack_dot(3, 1))
    assert packed.highest == (pack_dot(1, 9_000), pack_dot(2, 1_200), pack_dot(3, 1))
    assert (packed.subjects, packed.metadata_names) == (None, {"s"})
    assert all(packed.may_name(f"person {number}") for number in range(40))
    assert not packed.may_name("somebody else")
    again = restored(unpack(pack(packed.summary())), packed.blobs)
    assert again == packed
    other = State(SHAPES)
    place_packed(other, SPACE, FACT, again)
    assert (other.expiring, other.table(SPACE, FACT).contested) == (True, table.contested)


@pytest.mark.parametrize(
    ("datatype", "fields", "has_work"),
    [
        (FACT, {"claim": {"text": "t"}, "tag:a": True}, False),
        (FACT, {"tag:a": True}, True),
        (SET, {"a": True}, False),
    ],
)
def test_summary_shows_work_for_collector(
    datatype: int, fields: dict[str, Any], has_work: bool
) -> None:
    state = State(SHAPES)
    table = state.table(SPACE, datatype)
    table.slots["k"] = {name: entry(at, fields[name]) for at, name in enumerate(fields, 1)}
    assert pack_table(table)
    assert table.packed is not None
    assert table.packed.collectible is has_work


@pytest.mark.parametrize(
    "hold",
    [
        lambda table: table.slots,
        lambda table: table.slots.get,
        lambda table: iter(table.slots),
        lambda table: table.view(),
        lambda table: table.slots["k3"],
        lambda table: table.slots["k3"].values(),
    ],
)
def test_table_is_not_packed_while_reader_holds_its_dictionaries(hold: Any) -> None:
    _state, table = facts(5)
    held = hold(table)
    assert not pack_table(table)
    del held
    assert pack_table(table)


def test_hidden_and_empty_tables_are_not_packed() -> None:
    state = State(SHAPES)
    state.table(SYSTEM_SPACE, REGISTER).slots["k"] = entry(1, 1)
    state.table(SPACE, REGISTER)
    assert not any(map(pack_table, state.tables.values()))


@pytest.mark.parametrize("packs_again", [False, True])
def test_chunks_omit_entry_that_is_removed_while_packed_table_is_sent(packs_again: bool) -> None:
    state, table = facts()
    assert pack_table(table)
    chunks, copy = encode_chunks(state), State(SHAPES)
    load_chunk(copy, next(chunks))
    del table.slots["k399"]
    assert not packs_again or pack_table(table)
    for data in chunks:
        load_chunk(copy, data)
    assert copy.table(SPACE, FACT).slots == table.slots


@pytest.mark.parametrize("check", [False, True])
def test_loaded_chunks_stay_packed_only_without_room(check: bool) -> None:
    state, table = facts()
    tight, roomy = without_room(), State(SHAPES)
    roomy.packing.allowance_bytes = 1 << 30
    for data in encode_chunks(state):
        assert load_packed(tight, data, check=check) == load_packed(roomy, data, check=check)
    assert (roomy.packing.packed_tables, roomy.table(SPACE, FACT).slots) == (0, table.slots)
    loaded = tight.table(SPACE, FACT)
    assert pack_table(table)
    assert (loaded.packed, loaded.contested, tight.expiring) == (
        table.packed,
        table.contested,
        True,
    )


def test_chunk_that_repeats_places_replaces_them() -> None:
    state, table = facts(5)
    tight = without_room()
    for data in [*encode_chunks(state)] * 2:
        load_packed(tight, data)
    tight.rebuild_derived()
    assert (tight.digest(), tight.table(SPACE, FACT).size) == (state.digest(), table.size)


@pytest.mark.parametrize("position", range(11))
@pytest.mark.parametrize("wrong", [7.5, (), ({},)])
def test_malformed_chunk_leaves_state_unchanged(position: int, wrong: Any) -> None:
    body = list(unpack(next(encode_chunks(facts(5)[0]))))
    body[position] = wrong
    tight = without_room()
    with pytest.raises(MalformedFrame):
        load_packed(tight, pack(body))
    assert not tight.tables
