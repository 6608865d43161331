"""Lets code that works on any ``Backend`` respect shards; without shards it changes nothing."""

from __future__ import annotations

from typing import Any, TypeVar

from crdtmem.crdt.batch import SpaceName

B = TypeVar("B")


def tenant_of(backend: Any, space: SpaceName) -> SpaceName:
    """Return the tenant of a space: a transaction may write to the spaces of only one."""
    placement = getattr(backend, "_placement", None)
    return () if placement is None else placement.place(space)[0]


async def backends_of(backend: B, space: SpaceName | None) -> list[B]:
    """Return the backend of the shard that has a space now, or for ``None`` that of each shard.

    It answers what names no space, such as ``replica_id`` or ``joined``, for its shard alone, and
    also while other shards are away. Do not keep it: it does not follow a split.
    """
    find = getattr(backend, "_shard_clients", None)
    return [backend] if find is None else await find(space)


async def backend_of(backend: B, space: SpaceName) -> B:
    """Return the only result of ``backends_of`` for a space."""
    return (await backends_of(backend, space))[0]
