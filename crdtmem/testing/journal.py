"""The entries of ``Regions.journal``. Their times are microseconds since the regions started."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from crdtmem.crdt.batch import Batch

JOURNAL_ENTRIES: Final = 10_000
"""A journal keeps this many entries, the newest."""


@dataclass(frozen=True, slots=True)
class FaultEntry:
    """A call of the method ``kind`` of ``Regions``, such as ``"cut"``, with its arguments."""

    at_us: int
    kind: str
    regions: tuple[str, ...] = ()
    ms: float = 0
    one_way: bool = False
    replica: int | None = None


@dataclass(frozen=True, slots=True)
class CommitEntry:
    """A batch that a region has written durably, and the region's version vector before it."""

    at_us: int
    region: str
    batch: Batch
    vector: Mapping[int, int]
