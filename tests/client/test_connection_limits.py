"""Connections and feeds beyond what a node allows: the client and the operator learn the reason."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import Overloaded
from crdtmem.node.health.metrics import Exposition
from tests.support.serving import Served, run
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("setting", "limit"), [("admission.connections", 3), ("admission.streams", 2)]
)
def test_feed_above_limit_is_refused_at_once(setting: str, limit: int, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        # It would retry for longer than any test may take.
        client = await connect(served.node.readiness()["control"], timeout_ms=600_000)
        async with client, asyncio.timeout(30):
            feeds = [await client.changes() for _ in range(2)]
            with pytest.raises(Overloaded, match=setting) as refused:
                await client.changes()
            assert refused.value.details["setting"] == setting
            await feeds.pop().close()
            while True:
                try:
                    feeds.append(await client.changes())
                    break
                except Overloaded:
                    # The node has not noticed yet that the other feed has ended.
                    await asyncio.sleep(0)
            for feed in feeds:
                await feed.close()

    run(tmp_path, scene, **{setting.replace(".", "__"): limit})


def test_refused_connections_are_counted_and_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(served: Served) -> None:
        control = served.node.readiness()["control"]
        # The beginning of a head keeps a connection busy.
        wire = await served.wire()
        wire.send(b"GET")
        async with await connect(control), await connect(control):
            for _ in range(3):
                with pytest.raises(Overloaded, match=r"raise admission\.connections"):
                    await connect(control)
                refused = await served.wire()
                status, _, body = await refused.answer()
                assert (status, b"raise http.connections" in body) == (503, True)
                await refused.close()
            figures = Exposition(served.node).text("")[0].decode()
            for setting in ("admission", "http"):
                name = f'crdtmem_connections_refused_total{{setting="{setting}.connections"}}'
                assert f"{name} 3.0" in figures
            await eventually(lambda: "as http.connections allows" in caplog.text, "log")
        await wire.close()
        logged = [one for one in caplog.messages if "connections refused" in one]
        assert len(logged) <= 2, "one line a minute for each setting"

    run(tmp_path, scene, admission__connections=2, http__connections=1)
