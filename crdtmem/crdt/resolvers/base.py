"""Defines a resolver: a named, versioned, pure function from siblings to a value.

Concurrent values are all kept, and most readers want one. Every replica and every release of this
program must choose the same. So a resolver gets the live siblings in dot order and returns a frozen
value, without access to clock, state or key. A space's replicated policy holds its name and
version. A change of meaning is a new version, and a node that lacks it returns all siblings and
reports that.

A resolver accepts any non-empty tuple of siblings, returns the same for every order of them, and
never changes an entry. One sibling is not a conflict.

Code that calls a model, or is slow, is no resolver: it reads the conflict and writes a value that
supersedes the siblings.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from crdtmem.crdt.entries import Entry
from crdtmem.crdt.facts.moves import first_position

Resolve = Callable[[tuple[Entry, ...]], Any]


@dataclass(slots=True, unsafe_hash=True)
class Resolver:
    """One line of the table; ``description`` completes the sentence "shows …"."""

    name: str
    version: int
    resolve: Resolve
    description: str


def recency(entry: Entry) -> tuple[int, int, int]:
    """Return the sort key of ``latest`` and of every tie: physical time, order, dot."""
    return entry[2].recorded_us, *first_position(entry)
