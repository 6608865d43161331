"""Gives a router this shard's part of the list of erasures, and of a receipt.

The plain handlers call nothing complete that other shards may lack. A router asks all shards and
merges their parts, so it gets them without such a remark.

An erasure without an id comes from a client that has no router. The node then routes that erasure
itself, so that the client's success means all shards.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from crdtmem.api.wire.verbs import VERBS
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.request import Handler, VerbRequest, Work, handlers_of
from crdtmem.runtime.subjects.receipts import erasures_of
from crdtmem.runtime.subjects.requests import signed_receipt
from crdtmem.runtime.subjects.waits import own_wait_reason

if TYPE_CHECKING:
    from crdtmem.api.opening import Opening
    from crdtmem.client.client import Client

ConnectAsNode = Callable[[], "Opening[Client]"]
"""Connects a client of the whole memory, with the node's own rights."""


def with_erasure_parts(
    memory: Memory, handlers: Mapping[str, Handler], connect: ConnectAsNode
) -> dict[str, Handler]:
    """Return the handlers of a shard's node, which answer routers with parts."""

    def choose(part: Handler, plain: Handler, request: VerbRequest, body: Any) -> None:
        # Only the requests of the control protocol can be forgotten. Its greeting names the shard.
        (part if hasattr(request, "forget") else plain)(request, body)

    def erase(request: VerbRequest, body: Any) -> None:
        *values, identity, _, _, keep_doubtful = VERBS["erase"].unpack(body)
        if identity:
            handlers["erase"](request, body)
        else:
            request.is_walk = True
            request.run(_erase_at_all_shards(connect, *values, keep_doubtful))

    parts = {**handlers_of(_Parts(memory)), "erase": erase}
    return {**handlers, **{name: partial(choose, parts[name], handlers[name]) for name in parts}}


async def _erase_at_all_shards(
    connect: ConnectAsNode, subject: str, reason: str, by: str, places: Any, *options: Any
) -> str:
    from crdtmem.api.wire.queries import decode_mention

    derived, replace, keep_doubtful = options
    named = [*map(decode_mention, places)]
    async with connect() as client:
        return await client.erase(
            subject,
            reason=reason,
            requested_by=by,
            places=named,
            derived=derived,
            replace=replace,
            keep_doubtful=keep_doubtful,
        )


class _Parts:
    """The handlers for routers, over one node."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    async def erasures(self, _: VerbRequest) -> list[dict[str, Any]]:
        runtime = self._memory.runtime
        runtime.check_alive()
        return erasures_of(runtime.engine, own_wait_reason(runtime))

    def receipt(self, _: VerbRequest, identity: str, subject: str) -> Work:
        self._memory.runtime.check_alive()
        return signed_receipt(self._memory.runtime, identity, subject, is_merged=True)
