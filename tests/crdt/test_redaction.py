"""A redacted batch keeps dots, dependencies and live entries, and loses dead ones."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.batch import REMOVED, Batch, decode_batch
from crdtmem.crdt.datatypes import DATATYPES, NESTED
from crdtmem.crdt.redaction import is_redacted, redact_batch, redact_chunk
from crdtmem.crdt.snapshot import encode_chunks, load_chunk
from crdtmem.crdt.table import State
from crdtmem.errors import LocalError, MalformedFrame
from crdtmem.replica.transaction import Transaction
from tests.support.depth import examples
from tests.support.kernel_node import SPACE, KernelNode, operation, puts, settle
from tests.support.strategies import OPERATIONS

_OTHER = ("other",)
_MANY = [f"a key {number}" for number in range(12)]


def _deltas(batch: Batch) -> dict[int, tuple[Any, ...]]:
    """Return all that a batch says, by dot."""
    return {
        delta[0]: (segment.space, segment.datatype, repr(segment.stamp), *delta[1:])
        for segment in batch.segments
        for delta in segment.deltas()
    }


def _agrees(data: bytes, original: Batch, live: set[int]) -> None:
    """Hold a redacted batch against the original."""
    with pytest.raises(MalformedFrame):
        decode_batch(data, known_fields=NESTED)
    batch = decode_batch(data, known_fields=NESTED, from_log=True)
    assert (batch.header, batch.hash) == (original.header, original.hash)
    assert [each[:2] for each in batch.transactions] == [each[:2] for each in original.transactions]
    found, before = _deltas(batch), _deltas(original)
    assert found.keys() == before.keys()
    for dot, (space, _, _, *said) in before.items():
        is_dead = space == SPACE and (dot not in live or said[2] is REMOVED)
        if is_dead:
            assert (found[dot][0], found[dot][3:]) == ((), ("", None, REMOVED, said[3]))
        else:
            assert repr(found[dot]) == repr(before[dot])


@settings(max_examples=examples(120))
@given(data=st.data())
def test_only_dead_deltas_of_the_space_become_empty(data: st.DataObject) -> None:
    """Over every datatype, single writes and long columns, redacted twice as time goes on."""
    nodes = [KernelNode(1), KernelNode(2, "us")]
    for _ in range(data.draw(st.integers(1, 6))):
        node = data.draw(st.sampled_from(nodes))
        datatype = data.draw(st.sampled_from(sorted(DATATYPES)))
        transaction = Transaction(author=data.draw(st.sampled_from(["", "ada"])))
        for _ in range(data.draw(st.integers(1, 3))):
            keys = data.draw(st.sampled_from([["k"], _MANY]))
            name, *arguments = data.draw(OPERATIONS[datatype])
            space = data.draw(st.sampled_from([SPACE, SPACE, _OTHER]))
            for key in keys:
                transaction.add(operation(datatype, key, name, *arguments, space=space))
        try:
            node.commit(transaction)
        except LocalError:
            continue
        settle(*nodes)
    for original in (batch for node in nodes for batch in node.written):
        dots = sorted(_deltas(original))
        live = set(data.draw(st.lists(st.sampled_from(dots), unique=True)))
        once = redact_batch(original.data, {SPACE: live})
        if once is None:
            continue
        assert is_redacted(once)
        _agrees(once, original, live)
        fewer = set(sorted(live)[::2])
        twice = redact_batch(once, {SPACE: fewer})
        _agrees(twice or once, original, fewer)
        assert redact_batch(twice or once, {SPACE: fewer}) is None


def test_long_columns_are_split_between_live_and_dead_entries() -> None:
    node = KernelNode(1)
    items = {f"key:{number}": number for number in range(300)}
    for _ in range(2):
        node.commit(puts(items))
        counted = Transaction()
        run = counted.count_run(SPACE, DATATYPES["counter"].code)
        run.keys += items
        run.values += items.values()
        node.commit(counted)
    for original in node.written:
        dots = sorted(_deltas(original))
        for live in (dots[:150], dots[1::2], dots[40:41], dots[:290], []):
            redacted = redact_batch(original.data, {SPACE: set(live)})
            assert redacted is not None
            _agrees(redacted, original, set(live))


def test_redacted_batch_contains_nothing_of_dead_write() -> None:
    node = KernelNode(1)
    node.commit(puts({"secret key": "secret value"}, author="secret author"))
    node.commit(puts({"k": 1}, space=_OTHER))
    (batch, other) = node.written
    redacted = redact_batch(batch.data, {SPACE: set()})
    assert redacted is not None
    assert b"secret" in batch.data
    assert b"secret" not in redacted
    assert b"notes" not in redacted
    assert redact_batch(other.data, {SPACE: set()}) is None


def test_redacted_chunk_keeps_live_entries() -> None:
    node = KernelNode(1)
    node.commit(puts(dict.fromkeys(_MANY, "a value")))
    state = node.replica.state
    dots = sorted(entry[0] for *_, entry in state.entries())
    (chunk,) = encode_chunks(state)
    assert redact_chunk(chunk, {SPACE: set(dots)}) is None
    assert redact_chunk(chunk, {_OTHER: set()}) is None
    assert redact_chunk(chunk, {SPACE: set()}) == b""
    redacted = redact_chunk(chunk, {SPACE: set(dots[:5])})
    assert redacted is not None
    kept = State(state.shapes)
    assert load_chunk(kept, redacted) == 5
    assert sorted(entry[0] for *_, entry in kept.entries()) == dots[:5]
