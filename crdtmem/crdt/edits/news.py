"""Says whether a version of a part holds anything that another version has not seen."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from crdtmem.crdt.edits.nodes import Long, long
from crdtmem.crdt.edits.values import has_parts, members
from crdtmem.crdt.edits.versions import Held, Version


def has_news(held: Held, reader: Version, *, is_plain: bool) -> bool:
    """Return whether a part has an item, a line or a scalar that a reader has not seen.

    A write that has only removed, reordered or merged what the reader knows is no news to it.
    """
    if has_parts(held.value) and reader.sees(held.node.changed):
        return False
    return not all(map(reader.sees, _authors(held.value, held.node, is_plain=is_plain)))


def _authors(value: Any, node: Long, *, is_plain: bool) -> Iterator[int]:
    """Yield the writes that have made the contents of a part."""
    if not has_parts(value):
        # The fence of an item of a set names the writes that have added it too.
        yield from (node.changed, *node.fence[1:])
    elif is_plain and type(value) is not dict:
        yield node.changed
    else:
        yield from (node.born, node.inner)
        if type(value) is dict:
            for name, part in (node.parts or {}).items():
                yield from _authors(value[name], long(part), is_plain=False)
        elif node.parts:
            items = members(value)
            for item, (_, part) in zip(items, node.keyed(len(items)), strict=True):
                yield from _authors(item, part, is_plain=True)
