"""Encodes the parts of a change feed as plain values; decoding checks every shape.

It is separate from ``crdtmem.api.wire.values``, so that programs without feeds do not import the
classes of changes.
"""

from __future__ import annotations

from typing import Any, Final

from crdtmem.api.wire.values import (
    FLAG,
    NUMBER,
    SPACE,
    TEXT,
    checked,
    decode_context,
    items_of,
    require,
)
from crdtmem.crdt.wire_forms import record_codec
from crdtmem.replica.changes import Change, Lagging, Part

_LAGGING: Final = "lagging"


decode_change, encode_change = record_codec(
    Change, space=SPACE, datatype=TEXT, key=TEXT, dot=TEXT, removed=FLAG, author=TEXT, region=TEXT,
    time_us=NUMBER,
)  # fmt: skip


def encode_part(part: Part | Lagging) -> list[Any]:
    """Return a part of a feed as plain values: ``[flat cursor | nil, [change, …]]``.

    A ``Lagging`` is ``["lagging", missed]``.
    """
    if isinstance(part, Lagging):
        return [_LAGGING, part.missed]
    cursor = None if part.cursor is None else part.cursor.vector.flat()
    return [cursor, [encode_change(change) for change in part.changes]]


@checked
def decode_part(body: Any) -> Part | Lagging:
    """Rebuild a part of a feed, or a ``Lagging``. Raises ``MalformedFrame``."""
    cursor, rest = items_of(body, "a part of a feed", object, (int, tuple))
    if cursor == _LAGGING:
        require(type(rest) is int and rest >= 0, "how many changes were missed")
        return Lagging(rest)
    require(type(rest) is tuple, "the changes of a part")
    return Part(decode_context(cursor), [decode_change(item) for item in rest])
