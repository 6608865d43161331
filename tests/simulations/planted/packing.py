"""Mutations of packed tables and of their shelf. See ``vocabulary``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from crdtmem.crdt import snapshot
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.table import Table
from crdtmem.errors import StoreCorrupt
from simulations.packing import SimulatedShelf
from tests.simulations.planted.vocabulary import Patches


def stale_chunks_are_sent(patches: Patches) -> None:
    """A snapshot goes on with the chunks of a table that was unpacked and changed meanwhile."""

    def encode_table(table: Table, **options: Any) -> Iterator[bytes]:
        return encode(table, **options) if table.packed is None else table.packed.chunks()

    encode = patches.replace(snapshot, "encode_table", encode_table)


def unpacked_tables_keep_their_chunks(patches: Patches) -> None:
    """A table that is packed again gets its former chunks, if it has as many keys as then."""
    former: dict[Table, Packed] = {}

    def adopt(self: Table, packed: Packed) -> None:
        if self not in former or former[self].keys != packed.keys:
            former[self] = packed
        take(self, former[self])

    take = patches.replace(Table, "adopt", adopt)


def unreadable_chunks_count_as_empty(patches: Patches) -> None:
    """A chunk that the shelf cannot read is passed over, and the node goes on."""

    def chunks(self: Packed) -> Iterator[bytes]:
        for blob in self.blobs:
            with suppress(StoreCorrupt):
                yield blob.read()

    patches.replace(Packed, "chunks", chunks)
    patches.replace(SimulatedShelf, "report_loss", lambda self: None)


def replaced_chunks_stay_on_the_shelf(patches: Patches) -> None:
    """A cache holds on to the chunks of tables that were unpacked, so their keys stay too."""
    cache: list[Packed] = []

    def adopt(self: Table, packed: Packed) -> None:
        cache.append(packed)
        take(self, packed)

    take = patches.replace(Table, "adopt", adopt)
