"""Handlers of the verbs that tell the map of shards, and that split a shard."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from crdtmem.crdt.shard_map import ShardMap
from crdtmem.errors import Overloaded
from crdtmem.memory import Memory
from crdtmem.node.handlers.request import Handler, VerbRequest, Work, handlers_of, kept_alive
from crdtmem.node.shards import hand_over
from crdtmem.node.shards.keeper import ShardKeeper


def shard_verbs(memory: Memory, keeper: ShardKeeper) -> Mapping[str, Handler]:
    """Return the handlers, by verb."""
    return handlers_of(_ShardVerbs(memory, keeper))


class _ShardVerbs:
    """The handlers, over one node."""

    def __init__(self, memory: Memory, keeper: ShardKeeper) -> None:
        self._memory, self._keeper = memory, keeper
        self._is_handing_over = False

    def shards(self, request: VerbRequest, known: int) -> None:
        shard = self._keeper.shard
        newest = None if shard is None else self._keeper.map(shard)
        request.set_result(newest.as_value() if newest and newest.version > known else None)

    async def hand_over(self, request: VerbRequest, after: Any, target: int, heir: str) -> int:
        memory, wanted = self._memory, ShardMap.from_value(after)
        if self._is_handing_over:
            raise Overloaded("this node is sending a copy of its shard already", hint="retry")
        self._is_handing_over = True
        try:
            await kept_alive(request, hand_over.close_tenants(memory, wanted, target, heir))
            path = await kept_alive(request, hand_over.copy_store(memory))
            return await hand_over.send_file(path, request.emit)
        finally:
            self._is_handing_over = False
            hand_over.remove_copy(memory)

    def release(self, _: VerbRequest, version: int) -> Work:
        return hand_over.release(self._memory, version)
