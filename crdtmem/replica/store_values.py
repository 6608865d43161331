"""The stored form of an item of a LangGraph store, which its clients and a replica both read.

An item is a register that holds a dict. In a large item, the largest names hold *references* to
parts in the map of the same key: see ``integrations.langgraph.large``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from crdtmem.crdt.edits import are_marked, merged_value
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.name_changes import merge_dicts
from crdtmem.crdt.schemas.declared import Schemas

LARGE: Final = "$large"
"""The name of a reference in a dict, and of all parts in the map."""

PARTS: Final = "parts"

SEARCHED: Final = "searched_paths"
"""Metadata of an item: the paths whose words a search by meaning uses, if not the whole value.

A path is a list of steps: a name, a position in a list, or ``None`` for all members.
"""

_REFERENCE_FIELDS: Final = frozenset({"id", "parts", "size"})


def item_value(entries: Sequence[Entry], schemas: Schemas = ()) -> dict[str, Any] | None:
    """Return the frozen dict that the live versions of an item make; ``None`` without one."""
    if len(entries) == 1:
        value = entries[0][1]
    elif entries and are_marked(entries):
        value = merged_value(entries, schemas)
    else:
        value = merge_dicts(entries)
    return value if type(value) is dict else None


def is_reference(member: Any) -> bool:
    """Return whether a member of an item stands for a value that lies in parts."""
    said = member.get(LARGE) if type(member) is dict else None
    return type(said) is dict and said.keys() == _REFERENCE_FIELDS


def part_path(reference: Mapping[str, Any], number: int) -> tuple[str, ...]:
    """Return the path of one part of a reference in the item's map."""
    return LARGE, PARTS, reference[LARGE]["id"], str(number)
