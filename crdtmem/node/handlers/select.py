"""Handlers of the verbs that select items below a prefix of spaces.

An item is its space, its key, its reading and its score, which is nil without ``near``. The cursor
is the next page's ``after``, nil on the last page. ``count`` counts the items of all pages. Both
leave out the spaces that the client's API key does not cover.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from crdtmem.api.wire.values import encode_context
from crdtmem.crdt.version_vector import Context
from crdtmem.memory.memory import Memory
from crdtmem.node.access.grant import Grant
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of
from crdtmem.node.handlers.shard_guard import shown_spaces

if TYPE_CHECKING:
    from crdtmem.replica.select.selection import Page, Query


def select_verbs(memory: Memory) -> Mapping[str, Handler]:
    """Return the handlers, by verb."""
    return handlers_of(_SelectVerbs(memory))


class _SelectVerbs:
    """The handlers, over one memory."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def select(self, request: VerbRequest, body: Any) -> None:
        request.encode, request.pack, request.is_walk = _encoded, self._pack, True
        request.run(self._select(_query(body), request.grant))

    async def _select(self, query: Query, grant: Grant | None) -> tuple[Page, Context]:
        page = await self._memory.local_reads.select_among(query, shown_spaces(self._memory, grant))
        return page, self._memory.engine.replica.context

    async def _pack(self, answer: tuple[Page, Context]) -> bytearray:
        from crdtmem.api.wire.selections import pack_page

        return await self._memory.slicer.run(pack_page(*answer))

    def count(self, request: VerbRequest, body: Any) -> None:
        request.is_walk = True
        request.run(self._count(_query(body), request.grant))

    async def _count(self, query: Query, grant: Grant | None) -> tuple[int, Any]:
        count = await self._memory.local_reads.count_among(query, shown_spaces(self._memory, grant))
        return count, encode_context(self._memory.engine.replica.context)


def _encoded(answer: tuple[Page, Context]) -> list[Any]:
    from crdtmem.api.wire.selections import encode_page

    return encode_page(*answer)


def _query(body: Any) -> Query:
    # Imported with the first request, so that a node starts sooner.
    from crdtmem.api.wire.selections import decode_query

    return decode_query(body)
