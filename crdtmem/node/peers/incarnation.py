"""Chooses the generation of this node's mesh member, and starts the next incarnation when needed.

The generation is the store's durable count of starts plus an offset, which is also stored. The
offset is needed where a copy of the store ran under the same replica id: if the copy reached a
later generation and ended, the mesh would refuse this node for ever. When the mesh reports that
(``Outlived``), ``gossip.pool.incarnation`` decides when to claim a higher generation. The new
offset is durable before the next incarnation starts.

Invariant: no two incarnations of one store have the same generation.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping
from random import Random
from typing import TYPE_CHECKING, Any

from crdtmem.node.peers.topology import MESH_OFFSET, generation_of, offset_bytes
from gossip.driver import steady_us
from gossip.pool.incarnation import IncarnationSchedule

if TYPE_CHECKING:
    from crdtmem.runtime.asyncio_runtime import Runtime

_log = logging.getLogger("crdtmem.mesh")


class OwnIncarnation:
    """The incarnations of one node's member. Used only on the event loop's thread."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._schedule = IncarnationSchedule(Random(secrets.randbits(64)))  # noqa: S311 - jitter

    def begin(self, metadata: Mapping[str, bytes]) -> int:
        """Return the generation of a new incarnation, and drop claims that are pending."""
        self._schedule.cancel()
        return generation_of(self._runtime.store.boot.boot, metadata)

    def outlived(self, generation: int, *, over: bool = True) -> None:
        """Note a later incarnation of the own id; ``over`` says whether it has ended."""
        note = self._schedule.heard if over else self._schedule.heard_of
        note(generation, steady_us())

    def claim_if_due(self, at_us: int, generation: int, begin_again: Callable[[int], None]) -> None:
        """Store a generation higher than the current ``generation``, if a claim for one is due.

        Once it is durable, ``begin_again`` is called with it. A failed write is retried later.
        """
        runtime, store = self._runtime, self._runtime.store
        if runtime.closed or runtime.broken is not None:
            return
        claimed = self._schedule.take(at_us, generation)
        if claimed is None:
            return

        def write() -> None:
            offset = offset_bytes(claimed, store.boot.boot, store.metadata())
            store.put_metadata({MESH_OFFSET: offset})
            store.sync()

        def written(_: Any, error: BaseException | None) -> None:
            if error is None:
                begin_again(claimed)
            else:
                _log.info("the mesh's generation could not be stored: %s", error)
                self.outlived(claimed - 1)

        runtime.run_in_store(write, written)
