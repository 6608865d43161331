"""A feed of all spaces tells an API key for some spaces that it has reached the end of the log.

The node held back every part without a change that the key covers. If that was the last part, an
undo that reads the feed up to a context waited for ever.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from crdtmem.client.client import connect
from tests.support.keyed import make_key
from tests.support.serving import Served, run

_HANG_S = 60


def test_feed_of_limited_key_reaches_the_present_when_the_last_writes_are_hidden(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        async with await connect(served.node.readiness()["control"]) as client:
            made = await make_key(client, "write", "shared")
        before = await memory.joined()
        written = await memory.space("secret").put("hidden", 1)
        async with (
            await connect(served.base, key=made["key"]) as client,
            await client.changes(after=before) as feed,
            asyncio.timeout(_HANG_S),
        ):
            while not written.context <= feed.cursor:
                assert not (await feed.next()).changes

    run(tmp_path, scene)


def test_undo_by_feed_ends_when_a_limited_key_sees_none_of_the_writes(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as client:
            made = await make_key(client, "write", "shared")
        await served.node.memory.session(author="agent").space("secret").put("hidden", 1)

        async def written_keys(*_: object) -> None:
            """Answer as after a gap in the history, so that the undo reads the feed."""

        served.node.memory.histories.written_keys = written_keys
        async with await connect(served.base, key=made["key"]) as client, asyncio.timeout(_HANG_S):
            assert await client.undo(author="agent", since=1, dry_run=True) == []

    run(tmp_path, scene)
