"""Reads the register that names the *leaves* of a namespace: its checkpoints without a child.

A checkpoint writes an entry there that supersedes those of the leaves which it continues. So runs
that did not see each other leave siblings, at one node as across regions, and no clock decides
which checkpoint is the newest. The register holds three kinds of dicts:

- A *leaf* has the ``leaf`` id. Its ``state`` is a checksum of the versions of all channels but
  messages, and of its due tasks, so a node sees from the siblings alone whether only a graph can
  join them.
- A *clash* has the ``clash`` channel, and the ``leaf`` whose value of it a join could not keep.
- A *marker* has only the ``generation`` that the deletion of a thread has begun. It lies in the
  graph's own namespace until a leaf of that generation replaces it.

A checkpoint of an earlier generation is *dead*: its run had not seen the deletion. No read shows
it, and ``pruning.sweep`` removes it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.crdt.own_records import GENERATION
from crdtmem.replica.read_results import Reading

RANK: Final = "rank"
"""In a record: a number above those of all its ancestors. Only a record with a leaf has it."""

MARKER_MS: Final = 365 * 86_400_000
"""How long a deletion outlasts the turns that arrive late."""


_EVEN_US: Final = 1_000_000
"""Writes that are meant to expire together differ by their way to the node."""


class Leaf(NamedTuple):
    """An entry of the register; ``id`` is empty for a marker.

    ``is_skewed`` says that some ancestor has a lower id than its parent. A clash that
    ``is_lasting`` is of an accumulated value, so a later write of the channel does not end it.
    """

    id: str = ""
    generation: int = 0
    state: int = 0
    is_skewed: bool = False
    clash: str = ""
    is_lasting: bool = False

    @classmethod
    def of(cls, value: Any) -> Leaf:
        """Return the entry with a stored value; any other program's value is an empty marker."""
        held = value if isinstance(value, Mapping) else {}
        parts: list[Any] = [
            held[name] if type(held.get(name)) is type(default) else default
            for name, default in zip(_NAMES, cls(), strict=True)
        ]
        return cls(*parts)

    def value(self) -> dict[str, Any]:
        """Return the dict to store."""
        return {name: part for name, part in zip(_NAMES, self, strict=True) if part}


_NAMES: Final = "leaf", GENERATION, "state", "skewed", "clash", "lasting"


class Leaves(NamedTuple):
    """The entries of a namespace's register by their dots, and the generation of its thread.

    ``common_end_us`` is when the last leaf expires, if another one would expire before.
    """

    entries: Mapping[int, Leaf]
    generation: int
    common_end_us: int = 0

    @classmethod
    def of_reading(cls, reading: Reading, generation: int = 0) -> Leaves:
        """Return the leaves in a reading of their register."""
        leaves = cls.of([entry[:2] for entry in reading.entries], generation)
        living = leaves.living
        ends_us = [one[2].expires_at_us or 0 for one in reading.entries if one[0] in living]
        is_uneven = len(ends_us) > 1 and all(ends_us) and max(ends_us) - min(ends_us) > _EVEN_US
        return leaves._replace(common_end_us=max(ends_us)) if is_uneven else leaves

    @classmethod
    def of(cls, entries: Iterable[tuple[int, Any]], generation: int = 0) -> Leaves:
        """Return the leaves among dots and values; a subgraph needs its thread's ``generation``."""
        held = {dot: Leaf.of(value) for dot, value in entries}
        return cls(held, max([generation, *[one.generation for one in held.values()]]))

    @property
    def living(self) -> dict[int, Leaf]:
        """The leaves of the present generation."""
        return {dot: one for dot, one in self._present() if one.id and not one.clash}

    @property
    def clashes(self) -> dict[int, Leaf]:
        """The clashes of the present generation."""
        return {dot: one for dot, one in self._present() if one.clash}

    @property
    def markers(self) -> set[int]:
        """The dots of the markers."""
        return {dot for dot, one in self.entries.items() if not one.id}

    @property
    def dead(self) -> set[int]:
        """The dots of the leaves and clashes of earlier generations."""
        return self.entries.keys() - self.markers - dict(self._present()).keys()

    @property
    def needs_tending(self) -> bool:
        """Whether ``pruning.tend`` has something to do."""
        return bool(self.common_end_us or self.dead)

    @property
    def is_conflict(self) -> bool:
        """Whether a value is hidden, or a reader without the graph sees only one branch of it."""
        return bool(self.clashes) or len({one.state for one in self.living.values()}) > 1

    def _present(self) -> list[tuple[int, Leaf]]:
        return [pair for pair in self.entries.items() if pair[1].generation >= self.generation]


def is_dead(record: Mapping[str, Any], generation: int) -> bool:
    """Return whether a checkpoint belongs to a thread that has been deleted.

    A record without a rank does not say which deletions its run had seen, so it stays.
    """
    own = record.get(GENERATION, 0)
    return RANK in record and type(own) is int and own < generation
