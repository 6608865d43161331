"""Resolvers that combine all siblings into one value.

Their results do not depend on the order of the siblings: ``keep_all`` lists values in dot order,
``union`` in the total order of values, ``merge`` takes each name of a dict from the sibling that
changed it last, and ``edits`` does so at any depth, and for lists and texts.
"""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.edits import are_marked, merged_value
from crdtmem.crdt.entries import Entry, without_copies
from crdtmem.crdt.name_changes import have_changes, merge_dicts
from crdtmem.crdt.resolvers.base import recency
from crdtmem.crdt.resolvers.order import order_key


def keep_all(entries: tuple[Entry, ...]) -> Any:
    """Return all values as a list in dot order; a single value is a list too."""
    return tuple([entry[1] for entry in sorted(entries, key=lambda entry: entry[0])])


def edits(entries: tuple[Entry, ...]) -> Any:
    """Return the value with the changes of all siblings: see ``crdt.edits``.

    Siblings without marks merge by name if they record their changes, and otherwise not at all.
    """
    if len(entries) == 1:
        return entries[0][1]
    if are_marked(entries):
        return merged_value(entries)
    return merge(entries) if have_changes(entries) else max(without_copies(entries), key=recency)[1]


def merge(entries: tuple[Entry, ...]) -> Any:
    """Return the dict of all names, each with its latest change; else the value written last.

    See ``crdt.name_changes``. If the value written last is no dict, it is returned; siblings that
    are no dicts do not matter otherwise.
    """
    latest = max(entries, key=recency)[1]
    return merge_dicts(entries) if len(entries) > 1 and type(latest) is dict else latest


def union(entries: tuple[Entry, ...]) -> Any:
    """Return the union of all siblings; a single sibling is returned unchanged.

    If all are maps, it is a map of all their names, with the union of the values under each.
    Otherwise it is a list of the distinct items in the total order of values, where the items of a
    list count one by one.
    """
    return _union([entry[1] for entry in entries])


def _union(values: list[Any]) -> Any:
    distinct = {order_key(value): value for value in values}
    if len(distinct) == 1:
        return values[0]
    if all(type(value) is dict for value in values):
        names = sorted({name for value in values for name in value})
        return {name: _union([value[name] for value in values if name in value]) for name in names}
    items: dict[tuple[Any, ...], Any] = {}
    for value in values:
        for item in value if type(value) is tuple else (value,):
            items.setdefault(order_key(item), item)
    return tuple([items[key] for key in sorted(items)])
