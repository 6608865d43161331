"""A feed over several shards ends quietly with its client."""

from __future__ import annotations

import gc
import weakref

import pytest

from tests.support.inside import run
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually


@pytest.mark.slow
def test_client_closes_quietly_while_an_unread_feed_waits_for_another_shard(caplog):
    requests = []

    async def play():
        async with fleet_of({"": [0], "shop": 1}) as fleet:
            memory = await fleet.client()
            feed = await memory.changes()
            await memory.space("app").put("city", "Rome")
            assert (await anext(feed)).key == "city"
            request = feed._feeds[1].reading
            requests.append(weakref.ref(request))
            await memory.close()
            await eventually(request.done, "end of the open request")

    run(play)
    # asyncio reports an error that was never retrieved only when it frees the task.
    gc.collect()
    assert [request() for request in requests] == [None]
    assert "never retrieved" not in caplog.text
