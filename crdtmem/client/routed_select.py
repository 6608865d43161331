"""Merges the pages that several shards select into the page that one cluster would have given.

The cursors are those of a single cluster, so they stay valid through a split. A page ends where the
first shard's page ends that has more, because that shard's next items might come before the rest.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from crdtmem.api.select import Item, Selected
from crdtmem.client.cluster_client import ShardClient
from crdtmem.client.router import Router
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.replica.paging import PART_BYTES, weigh
from crdtmem.replica.select.cursor import (
    key_text,
    rank_position,
    rank_text,
    time_position,
    time_text,
)
from crdtmem.replica.select.selection import ITEMS_AT_MOST, Query


async def select(router: Router, query: Query) -> Selected:
    """Return a page of the items of all shards below the query's prefix."""
    if query.near is not None:
        return await _nearest(router, query)
    pages = await router.each(router.below(query.prefix), lambda client: client.page(query))
    if len(pages) == 1:
        return next(iter(pages.values()))
    if query.newest:
        return _newest(list(pages.values()), query)
    # A space is on one shard, and the order within it is that shard's.
    items, has_more = _merged(list(pages.values()), query.limit, lambda item: item.space)
    if not has_more:
        return Selected(items, None)
    last = items[-1]
    number, page = next(
        (at, page) for at, page in pages.items() if any(one is last for one in page)
    )
    count = next(at for at, one in enumerate(page, 1) if one is last)
    if count < len(page) and query.datatype == FACT:
        # Facts come user by user, and only the shard knows whose fact this is.
        shorter = replace(query, limit=count)
        again = await router.on(number, lambda client: client.page(shorter))
        is_same = [(one.space, one.key) for one in again[-1:]] == [(last.space, last.key)]
        return Selected(items, again.after) if is_same else await select(router, query)
    if count < len(page):
        return Selected(items, key_text(last.space, last.key))
    # The least label sorts behind the spaces of users, and before all other spaces below.
    return Selected(items, page.after or key_text((*last.space, "\0"), ""))


def _merged(
    pages: list[Selected], limit: int, order: Callable[[Item], Any]
) -> tuple[list[Item], bool]:
    """Return the first items of all pages, and whether more follow."""
    ends = {id(page[-1]) for page in pages if page.after is not None}
    merged, size_bytes = sorted([item for page in pages for item in page], key=order), 0
    for count, item in enumerate(merged, 1):
        size_bytes += weigh(item.value)
        if id(item) in ends or count == limit or size_bytes >= PART_BYTES:
            return merged[:count], count < len(merged) or bool(ends)
    return merged, False


def _latest(item: Item) -> tuple[int, int]:
    return max([(stamp.order, dot) for dot, _, stamp in item.reading.entries], default=(0, 0))


def _newest(pages: list[Selected], query: Query) -> Selected:
    """Merge pages newest first; items written since the first page follow, oldest first."""
    if query.after is None:
        begun = max([_latest(item)[0] for page in pages for item in page], default=0)
    else:
        begun = time_position(query.after)[0]

    def order(item: Item) -> tuple[bool, int, int]:
        at, dot = _latest(item)
        return (True, at, dot) if at > begun else (False, -at, -dot)

    items, has_more = _merged(pages, query.limit, order)
    return Selected(items, time_text(begun, *_latest(items[-1])) if has_more else None)


async def _nearest(router: Router, query: Query) -> Selected:
    """Return a page by nearness. Its cursor is a rank, so each shard gives all items up to it."""
    choose = router.below(query.prefix)
    skipped = 0 if query.after is None else rank_position(query.after)
    wanted = skipped + query.limit + 1

    async def best(client: ShardClient) -> Selected:
        assert router.map is not None
        if len(list(choose(router.map))) == 1:
            return await client.page(query)
        items: list[Item] = []
        after: str | None = None
        while len(items) < wanted and (after is not None or not items):
            limit = min(wanted - len(items), ITEMS_AT_MOST)
            page = await client.page(replace(query, after=after, limit=limit))
            items, after = items + page.items, page.after
            if not page.items:
                break
        return Selected(items, None)

    pages = list((await router.each(choose, best)).values())
    if len(pages) == 1:
        return pages[0]
    ranked = sorted(
        [item for page in pages for item in page],
        key=lambda item: (item.score is None, -(item.score or 0), item.space, item.key),
    )
    items, has_more = _merged([Selected(ranked[skipped:], None)], query.limit, lambda _: 0)
    return Selected(items, rank_text(skipped + len(items)) if has_more else None)
