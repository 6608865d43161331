"""Remembers what the checkpoints of one run record of the thread's branches.

A saver is called for each checkpoint alone. So the ``Line`` travels in the config that a read
returns, from which LangGraph derives the configs of all the run's writes.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.api.langgraph.leaves import RANK, Leaf, Leaves
from crdtmem.api.langgraph.lineage import BEGAN, LEFT, rank_of
from crdtmem.api.langgraph.threads import Namespace, Record, StoredCheckpoint
from crdtmem.crdt.own_records import GENERATION

LINE: Final = "__pregel_crdtmem_line"
"""LangGraph keeps names with this prefix out of metadata and streamed configs."""

MOST_CLASHES: Final = 16
"""The most clashes that a namespace lists."""


@dataclass
class Line:
    """The checkpoints that one run writes in one namespace, each the child of the one before.

    - ``latest`` is the id of the last one, and ``rank`` the highest rank that the next follows.
    - ``replaced`` has the dots of the leaves that the next checkpoint supersedes.
    - ``links`` and ``began`` are for its record: see ``lineage``.
    - ``joined`` is the state that the run was given in place of its first parent's.
    - ``tasks`` has by checkpoint the tasks whose pending writes are part of the run's state.
    """

    namespace: Namespace
    generation: int
    latest: str | None = None
    rank: int = 0
    replaced: set[int] = field(default_factory=set)
    is_skewed: bool = False
    links: dict[str, list[str]] = field(default_factory=dict)
    began: str | None = None
    joined: StoredCheckpoint | None = None
    tasks: dict[str, set[str]] | None = None
    clashes: dict[int, Leaf] = field(default_factory=dict)
    new_clashes: list[Leaf] = field(default_factory=list)
    has_leaf: bool = True

    @classmethod
    def after(cls, namespace: Namespace, leaves: Leaves, parent: str | None) -> Line:
        """Return a line that continues one checkpoint, and leaves all other branches open."""
        line = cls(namespace, leaves.generation, parent, clashes=leaves.clashes)
        line.is_skewed = any(leaf.is_skewed for leaf in leaves.living.values())
        line.replaced = leaves.markers | {
            dot for dot, one in leaves.living.items() if one.id == parent
        }
        return line

    @classmethod
    def without_read(
        cls, namespace: Namespace, leaves: Leaves, parent: str | None, new: str
    ) -> Line:
        """Return the line of a checkpoint that a program stores itself.

        Unless it continues a leaf, its id says whether it is the newest, as in LangGraph's savers.
        """
        line = cls.after(namespace, leaves, parent)
        ids = {leaf.id for leaf in leaves.living.values()}
        if parent not in ids:
            line.has_leaf = all(new >= one for one in ids)
            if line.has_leaf:
                line.leave(leaves, sorted(ids - {new}))
        return line

    def leave(self, leaves: Leaves, ids: list[str]) -> None:
        """Let the next checkpoint replace all leaves without joining them."""
        self.replaced |= leaves.living.keys()
        self.links[LEFT] = ids
        self.rank = max([self.rank, *[rank_of(one, None) for one in ids]])

    def follow(self, stored: StoredCheckpoint) -> None:
        """Rank the next checkpoint above one that it takes in."""
        self.rank = max(self.rank, rank_of(stored.id, stored.record))

    def fields(self, new: str) -> Record:
        """Return what the record of the next checkpoint says of its ancestors."""
        named = {**self.links, GENERATION: self.generation}
        fields: Record = {name: part for name, part in named.items() if part}
        fields[RANK] = max(self.rank + 1, rank_of(new, None))
        return fields if self.began is None else {**fields, BEGAN: self.began}

    def entries(
        self, new: str, state: int, changed: Collection[str]
    ) -> tuple[list[Leaf], set[int]]:
        """Return the next checkpoint's leaf and clashes, and the dots that they supersede."""
        earlier = [self.latest or "", *[key for ids in self.links.values() for key in ids]]
        leaf = Leaf(new, self.generation, state, is_skewed=self.is_skewed or new < max(earlier))
        opened = [one for one in self.new_clashes if one.is_lasting or one.clash not in changed]
        ended = {
            dot
            for dot, one in self.clashes.items()
            if one.clash in {other.clash for other in opened}
            or (one.clash in changed and not one.is_lasting)
        }
        room = max(0, MOST_CLASHES - len(self.clashes) + len(ended))
        return [leaf, *opened[:room]], self.replaced | ended

    def advance(
        self, stored: str, record: Record, written: Mapping[int, Leaf], replaced: set[int]
    ) -> None:
        """Note a checkpoint that was stored, with its entries by their dots."""
        (self.tasks or {}).pop(self.latest or "", None)
        self.latest, self.rank = stored, rank_of(stored, record)
        self.is_skewed |= any(one.is_skewed for one in written.values())
        self.replaced = {dot for dot, one in written.items() if not one.clash}
        self.clashes = {dot: one for dot, one in self.clashes.items() if dot not in replaced}
        self.clashes |= {dot: one for dot, one in written.items() if one.clash}
        self.links, self.new_clashes = {}, []
        self.began = self.joined = None


def state_checksum(versions: Mapping[str, Any], names: Collection[str]) -> int:
    """Return a number that changes whenever one of some channels is written."""
    return zlib.crc32("".join([f"{name}/{versions[name]}/" for name in sorted(names)]).encode())
