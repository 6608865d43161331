"""Feeds that want the same changes share them, and their encodings, whatever parts they come in."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from crdtmem.api.wire.feeds import encode_part
from crdtmem.api.wire.framing import decode_body, encode_body
from crdtmem.memory.memory import Memory
from crdtmem.replica.changes import Change, Lagging
from crdtmem.runtime import change_feed, shared_changes
from crdtmem.runtime.change_feed import Feed
from crdtmem.runtime.shared_changes import SharedChanges, SharedPart
from tests.support.batches import listen
from tests.support.memories import with_memory


async def _parts(feed: Feed, last: str) -> list[SharedPart]:
    parts: list[SharedPart] = []
    while not (parts and any(change.key == last for change in parts[-1].part().changes)):
        part = await feed.following_shared()
        assert not isinstance(part, Lagging)
        parts.append(part)
    return parts


@pytest.mark.parametrize("from_log", [False, True])
def test_batch_is_decoded_and_encoded_once_for_all_feeds(
    from_log: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoded: list[str] = []

    def encode(change: Change) -> list[object]:
        encoded.append(change.key)
        return [getattr(change, name) for name in Change.__slots__]

    monkeypatch.setattr(shared_changes, "encode_change", encode)
    monkeypatch.setattr(change_feed, "CHANGES_PER_PART", 4)

    async def body(memory: Memory) -> None:
        start = await memory.joined()
        count = 5
        feeds = [] if from_log else [await memory.changes(("team",)) for _ in range(count)]
        # Small batches, which share a part, and one that takes several.
        for first, last in ((0, 1), (1, 3), (3, 12), (12, 13)):
            await memory.space("team").put_many({f"k{n:02}": n for n in range(first, last)})
            await memory.space("other").put("k", 1)
        if from_log:
            feeds = [await memory.changes(("team",), after=start) for _ in range(count)]
        async with asyncio.timeout(30):
            told = [await _parts(feed, "k12") for feed in feeds]
        keys = [f"k{n:02}" for n in range(13)]
        for parts in told:
            assert [change.key for part in parts for change in part.part().changes] == keys
            assert parts[-1].cursor is not None
            for part in parts:
                assert decode_body(part.packed()) == decode_body(
                    encode_body(encode_part(part.part()))
                )
        assert encoded == keys
        for feed in feeds:
            await feed.close()

    with_memory(f"sqlite:///{tmp_path}/m.db", body)


@pytest.mark.deep
@pytest.mark.parametrize("space", ["quiet", "busy"])
@pytest.mark.parametrize(("keys", "size"), [(2_000, 1), (1, 300_000)])
def test_cache_releases_old_batches_whatever_part_of_them_a_feed_reads(
    space: str, keys: int, size: int, tmp_path: Path
) -> None:
    async def body(memory: Memory) -> None:
        cache = SharedChanges()
        published = listen(memory)
        batches = []
        for _ in range(100):
            await memory.space("busy").put_many({f"k{n}": "v" * size for n in range(keys)})
            batches += published.pending()
        before = [sys.getrefcount(batch) for batch in batches]
        for batch in batches:
            cache.pieces(batch, (space,), after=0, size=1_000, prolonged=False)
        del batch
        after = [sys.getrefcount(batch) for batch in batches]
        kept = [now > then for now, then in zip(after, before, strict=True)]
        assert kept[-1]
        assert not any(kept[:-30])

    with_memory(f"sqlite:///{tmp_path}/m.db", body)
