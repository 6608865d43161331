"""The query and the page of ``select`` on the wire."""

from __future__ import annotations

from collections.abc import Generator
from types import NoneType
from typing import Any, Final

from crdtmem.api.select import Item, Selected
from crdtmem.api.wire.framing import encode_array, encode_body
from crdtmem.api.wire.long_answers import pack_reading
from crdtmem.api.wire.values import (
    DATATYPE,
    MAYBE_TEXT,
    PLAIN,
    TEXT,
    TEXT_OR_NIL,
    decode_reading,
    decode_space,
    encode_context,
    encode_reading,
    items_of,
    require,
    typed_form,
)
from crdtmem.crdt.codec import is_long
from crdtmem.crdt.slices import SLICE, sliced
from crdtmem.crdt.version_vector import Context
from crdtmem.crdt.wire_forms import Form, record_codec
from crdtmem.replica.select import selection as select

_ITEMS_PER_SLICE: Final = 100


decode_query, encode_query = record_codec(
    select.Query,
    prefix=Form(lambda labels: () if labels == () else decode_space(labels)),
    datatype=DATATYPE,
    where=Form(typed_form("a filter", dict).decode, dict),
    after=TEXT_OR_NIL,
    limit=PLAIN,
    newest=PLAIN,
    near=typed_form("a vector or a text", bytes, str, NoneType),
    metric=PLAIN,
    resolver=TEXT,
)
"""The body of ``select`` and ``count``. ``Query`` checks the plain fields, with its own errors."""


def encode_page(page: select.Page, context: Context) -> list[Any]:
    """Return a page as plain values: ``[[item, …], cursor | nil, context]``.

    An item is ``[space, key, reading, score | nil]``.
    """
    items, after = page
    rows = [(space, key, encode_reading(reading), score) for space, key, reading, score in items]
    return [rows, after, encode_context(context)]


def pack_page(page: select.Page, context: Context) -> Generator[None, None, bytearray]:
    """Return a page encoded as by ``encode_page``, and yield after each slice."""
    items, after = page
    rows: list[bytes] = []
    packed: bytes | bytearray
    for part in sliced(items, _ITEMS_PER_SLICE):
        for space, key, reading, score in part:
            if len(reading.entries) > SLICE or is_long(reading.value):
                packed = yield from pack_reading(reading)
            else:
                packed = encode_body(encode_reading(reading))
            place = encode_body(space), encode_body(key)
            rows.append(encode_array(4, (*place, packed, encode_body(score))))
        yield
    ends = encode_body(after), encode_body(encode_context(context))
    return bytearray(encode_array(3, (encode_array(len(rows), rows), *ends)))


def decode_page(body: Any) -> tuple[Selected, Any]:
    """Rebuild a page, and return it with its encoded context. Raises ``MalformedFrame``."""
    require(type(body) is tuple, "a page of items")
    rows, after, context = items_of(body[:3], "a page of items", tuple, MAYBE_TEXT, object)
    return Selected([_item(row) for row in rows], after), context


def _item(row: Any) -> Item:
    require(type(row) is tuple, "an item")
    space, key, reading, score = items_of(
        row[:4], "an item", object, str, object, (float, NoneType)
    )
    return Item(decode_space(space), key, decode_reading(reading), score)
