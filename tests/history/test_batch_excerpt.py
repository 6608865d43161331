"""Tests excerpts of batches against batches that were decoded whole."""

from __future__ import annotations

import random
from array import array
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.batch import Batch, Segment, decode_batch
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import DATATYPES, NESTED
from crdtmem.errors import LocalError, MalformedFrame
from crdtmem.history.batch_excerpt import (
    cut_out,
    last_by,
    place_hash,
    places_hashed,
    read_contents,
    read_dependencies,
    region_of,
    stamp_at,
)
from crdtmem.replica.transaction import Transaction
from tests.support.depth import examples
from tests.support.kernel_node import SPACE, KernelNode, operation, puts, settle
from tests.support.strategies import OPERATIONS

_OTHER = ("other",)
_KEYS = ("k", "kk", "key:1", "key:11", "ü")


def _deltas(segments: list[Segment], places: list[tuple[Any, str]]) -> list[Any]:
    """Return the deltas of some places, each with its stamp."""
    return [
        (segment.space, segment.datatype, segment.stamp, delta)
        for segment in segments
        for delta in segment.deltas()
        if (segment.space, delta[1]) in places
    ]


def _agrees(batch: Batch, places: list[tuple[Any, str]]) -> None:
    whole = decode_batch(batch.data, known_fields=NESTED)
    found = cut_out(batch.data, places)
    assert repr(_deltas(found, places)) == repr(_deltas(whole.segments, places))
    assert all(
        (segment.space, delta[1]) in places for segment in found for delta in segment.deltas()
    )


@settings(max_examples=examples(60))
@given(data=st.data())
def test_excerpt_equals_batch_without_other_keys(data: st.DataObject) -> None:
    """Over transactions of one operation and of many, of every datatype, that saw each other."""
    nodes = [KernelNode(1), KernelNode(2, "us")]
    for _ in range(data.draw(st.integers(1, 6))):
        node = data.draw(st.sampled_from(nodes))
        for _ in range(data.draw(st.integers(1, 4))):
            transaction = Transaction(author=data.draw(st.sampled_from(["", "ada"])))
            for _ in range(data.draw(st.integers(1, 3))):
                datatype = data.draw(st.sampled_from(sorted(DATATYPES)))
                name, *arguments = data.draw(OPERATIONS[datatype])
                space, key = data.draw(st.sampled_from([SPACE, _OTHER])), data.draw(_key)
                transaction.add(operation(datatype, key, name, *arguments, space=space))
            try:
                node.submit(transaction)
            except LocalError:
                continue
        node.run()
        if data.draw(st.booleans()):
            settle(*nodes)
    places = [(data.draw(st.sampled_from([SPACE, _OTHER])), data.draw(_key)) for _ in range(2)]
    for batch in [batch for node in nodes for batch in node.written]:
        _agrees(batch, places)


_key = st.sampled_from(_KEYS)


def test_excerpt_of_columns_equals_batch_without_other_keys() -> None:
    node = KernelNode()
    items = {f"key:{number}": number for number in range(300)}
    for _ in range(3):
        node.commit(puts(items))
    counted = Transaction()
    run = counted.count_run(SPACE, DATATYPES["counter"].code)
    run.keys += items
    run.values += items.values()
    node.commit(counted)
    for batch in node.written:
        for key in ("key:0", "key:7", "key:299", "key:", "y:7"):
            _agrees(batch, [(SPACE, key)])
        _agrees(batch, [(SPACE, "key:200"), (SPACE, "key:5"), (_OTHER, "key:7")])


@pytest.mark.parametrize("count", [1, 2, 7, 300])
def test_hash_of_place_is_equal_in_every_column(count: int) -> None:
    node = KernelNode()
    keys = [f"key:{number}" for number in range(count)]
    random.Random(1).shuffle(keys)
    node.commit(puts(dict.fromkeys(keys, 1)))
    node.commit(*(operation("set", "tags", "add", number) for number in range(count)))
    hashes: array[int] = array("I")
    for batch in node.written:
        contents = read_contents(batch.data, hashes)
        orders = batch.transactions[0][0], batch.transactions[-1][0]
        assert contents[:2] == orders
        assert contents.dependencies == batch.header.dependencies
    assert {place_hash(SPACE, key) for key in [*keys, "tags"]} == set(hashes)
    wanted = {place_hash(SPACE, keys[0]), place_hash(_OTHER, keys[0])}
    found = places_hashed(node.written[0].data, wanted)
    assert found == {place_hash(SPACE, keys[0]): [(SPACE, keys[0])]}


def test_transaction_is_found_by_sequence_and_by_time() -> None:
    node = KernelNode(region="eu")
    other = KernelNode(2)
    other.put("theirs", 1)
    node.join(other)
    for count in (1, 3, 2):
        node.submit(puts({f"k{number}": count for number in range(count)}))
        node.now_us += 10
    node.run()
    (batch,) = node.written
    orders = [order for order, *_ in batch.transactions]
    told = [stamp_at(batch.data, sequence) for sequence in range(1, 7)]
    assert [stamp.last for stamp in told] == [1, 4, 4, 4, 6, 6]
    assert [stamp.order for stamp in told] == [orders[0], *[orders[1]] * 3, *[orders[2]] * 2]
    with pytest.raises(MalformedFrame):
        stamp_at(batch.data, 7)
    assert read_dependencies(batch.data) == {2: 1}
    assert region_of(batch.data) == "eu"
    (_, first_us, *_), *_ = batch.transactions
    assert last_by(batch.data, first_us - 1) is None
    assert last_by(batch.data, node.now_us) == (6, "eu")


def test_invalid_batch_raises_malformed_frame() -> None:
    for data in (b"", b"\xc1", pack((1, 2)), pack([1] * 12)):
        with pytest.raises(MalformedFrame):
            cut_out(data, [(SPACE, "k")])
        with pytest.raises(MalformedFrame):
            read_contents(data, array("I"))
