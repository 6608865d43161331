"""Lets code that works on any memory respect shards; without shards it changes nothing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from crdtmem.api.backend import Backend, InternalBackend
from crdtmem.crdt.batch import SpaceName


def tenant_of(backend: Backend, space: SpaceName) -> SpaceName:
    """Return the tenant of a space: a transaction may write to the spaces of only one."""
    # Imports and bridges hold a ``MemoryProtocol``, which hides the internal members from users.
    placement = cast("InternalBackend", backend)._placement
    return () if placement is None else placement.place(space)[0]


async def backends_of(
    backend: InternalBackend, space: SpaceName | None
) -> Sequence[InternalBackend]:
    """Return the backend of the shard that has a space now, or for ``None`` that of each shard.

    It answers what names no space, such as ``replica_id`` or ``joined``, for its shard alone, and
    also while other shards are away. Do not keep it: it does not follow a split.
    """
    return await backend._shard_clients(space)


async def backend_of(backend: InternalBackend, space: SpaceName) -> InternalBackend:
    """Return the only result of ``backends_of`` for a space."""
    return (await backend._shard_clients(space))[0]
