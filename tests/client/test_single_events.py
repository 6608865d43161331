"""Single events and puts that a node commits together each get their own answer."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import ConditionFailed, Forbidden
from crdtmem.membership.members import Epoch
from tests.support.served_memory import play, served

HOUR_MS = 3_600_000


def test_events_and_puts_of_one_turn_get_their_own_dots(carrier: str, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served(carrier, tmp_path) as node, connect(node.url, timeout_ms=HOUR_MS) as c:
            space = c.session(author="bob", timeout_ms=HOUR_MS).space("team")
            stream = space.stream("s")
            await stream.rule("order", version=1, authors=["ana"])
            done = await asyncio.gather(
                stream.publish([0], key="run"),
                space.put("k", 1),
                stream.publish([2], headers={"a": [1]}),
                stream.publish([3], kind="order"),
                stream.publish([4]),
                return_exceptions=True,
            )
            assert isinstance(done.pop(3), Forbidden)
            first = done[0].first
            assert [(one.first - first, one.count) for one in done] == [(n, 1) for n in range(4)]
            assert [one.results for one in done] == [[first], [], [first + 2], [first + 3]]
            events = (await stream.read()).events
            assert [(e.dot, e.value, e.key, e.headers, e.author) for e in events] == [
                (done[0].dot, [0], "run", {}, "bob"),
                (done[2].dot, [2], "", {"a": [1]}, "bob"),
                (done[3].dot, [4], "", {}, "bob"),
            ]

    play(scenario)


def test_member_without_streams_refuses_an_event_but_not_the_put_beside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lacking(epoch: Epoch, features: frozenset[str]) -> list[object]:
        return [*epoch.records.values()] if "streams" in features else []

    async def scenario() -> None:
        async with served("unix", tmp_path) as node, connect(node.url, timeout_ms=HOUR_MS) as c:
            space = c.session(timeout_ms=HOUR_MS).space("team")
            await space.put("k", 0)
            monkeypatch.setattr(Epoch, "lacking", lacking)
            writes = space.put("k", 1), space.stream("s").publish(1)
            put, event = await asyncio.gather(*writes, return_exceptions=True)
            assert (put.count, type(event)) == (1, ConditionFailed)
            assert (await space.stream("s").read()).events == []

    play(scenario)
