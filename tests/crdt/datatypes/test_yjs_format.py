"""Tests the reader of Yjs updates on each kind of content, and sets of deleted ids."""

from __future__ import annotations

from itertools import product

import pycrdt
import pytest

from crdtmem.crdt.codec import varint
from crdtmem.crdt.datatypes import yjs_updates
from crdtmem.crdt.datatypes.yjs_format import (
    Deletions,
    Unreadable,
    UpdateReader,
    parse,
    without_deletions,
)
from crdtmem.crdt.datatypes.yjs_updates import clients_of


def test_deletions_agree_with_sets_of_ids():
    ids = [(1, 0), (1, 1), (1, 2), (1, 3), (2, 1)]
    sets = [{one for bit, one in enumerate(ids) if mask >> bit & 1} for mask in range(32)]
    pairs = [(some, Deletions((*one, one[1] + 1) for one in some)) for some in sets]
    for (some, deleted), (others, spared) in product(pairs, repeat=2):
        _, left = parse(without_deletions(b"\0" + deleted.encode(), spared))
        assert left.ranges == pairs[sets.index(some - others)][1].ranges
        assert {one for one in ids if one in left} == some - others
        assert deleted.cover(spared) is (some >= others)


@pytest.mark.parametrize(
    ("kind", "content", "ids"),
    [
        (1, b"\3", 3), (2, b"\2\1a\1b", 2), (3, b"\1a", 1), (4, b"\5a" + "😀".encode(), 3),
        (5, b"\1a", 1), (6, b"\1a\1b", 1), (7, b"\1", 1), (7, b"\3\1p", 1),
        (8, bytes([2, 117, 2, 125, 200, 1, 124, 0, 0, 0, 0, 118, 1, 1, 97, 119, 1, 98]), 2),
        (9, b"\1g\x7e", 1), (11, b"\1\5\5", 1), (11, b"\2\5\5\6\6", 1),
    ],
)  # fmt: skip
def test_item_after_a_gap_is_read_to_its_last_byte(kind, content, ids):
    header = bytes([kind | 0x20]) + b"\1\1r\1n"
    update = b"\1\2\7\1" + b"\0\2" + header + content + b"\1\7\1\4\2"
    (item,), deleted = parse(update)
    assert item == ((7, 3), (7, 2 + ids), None, b"r", b"n", 6, header)
    assert deleted.ranges == [(7, 4, 6)]
    with pytest.raises(Unreadable):
        parse(update[:-1])


def test_number_is_read_as_it_was_written():
    for number in 0, 127, 128, 1 << 14, 1 << 53:
        assert UpdateReader(varint(number)).number() == number


def test_client_id_of_several_bytes_is_read_whole():
    assert clients_of(pycrdt.Doc({"body": pycrdt.Text("a")}, client_id=123_456)) == {123_456}


def test_incomplete_parts_are_applied_merged_and_not_one_by_one(monkeypatch):
    document, updates = pycrdt.Doc({"body": (text := pycrdt.Text())}, client_id=1), []
    for letter in "abcd":
        before = document.get_state()
        text += letter
        updates.append(document.get_update(before))
    monkeypatch.setattr(yjs_updates, "_APPLIED_BYTES", 1)
    monkeypatch.setattr(yjs_updates, "absorb", None)
    shown = yjs_updates.materialise([updates[at] for at in (3, 1, 0)], 7)
    assert (yjs_updates.plain_value(shown), shown.client_id) == ({"body": "ab"}, 7)
