"""A bridge takes all copies of a retried event for one, at whichever node it compares them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from crdtmem.integrations.bridge import event_copies, memory_pages
from tests.integrations.bridge import retried_events
from tests.integrations.bridge.retried_events import Retried, verify_everywhere
from tests.integrations.bridge.systems import Dicts

pytestmark = pytest.mark.slow

NAME = "team/stream/runs"


def play(target: Dicts, scene: Callable[[Retried], Awaitable[None]]) -> None:
    async def read() -> list[tuple[str, Any]]:
        return sorted((dot, value) for (_, dot), value in target.held.items())

    retried_events.play(scene, lambda: target, read)


@pytest.mark.parametrize("page", [1, 2, 500])
def test_verification_at_another_node_keeps_the_copies_that_the_target_has(
    page: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (memory_pages, event_copies):
        monkeypatch.setattr(module, "PAGE", page)
    play(Dicts(), verify_everywhere)


def test_verification_mends_a_retried_event_that_is_missing_changed_or_doubled() -> None:
    target = Dicts()

    async def scene(retried: Retried) -> None:
        dots = await retried.retry("pay")
        await retried.verify(1)
        target.held[NAME, dots[2]] = "pay"
        assert await retried.verify(0) == [("surplus", "mended")]
        assert await retried.read() == [(dots[1], "pay")]
        target.held[NAME, dots[1]] = "forged"
        assert await retried.verify(1) == [("changed", "mended")]
        target.held.clear()
        assert await retried.verify(0) == [("missing", "mended")]
        assert await retried.read() == [(dots[0], "pay")]

    play(target, scene)


def test_follower_deletes_erased_and_cut_events_around_a_retried_one() -> None:
    async def scene(retried: Retried) -> None:
        hers = retried.regions[1].session(about="vera").space("team").stream("runs")
        await retried.stream(1).publish("old")
        await retried.regions.exchange()
        cut = await retried.stream(1).end()
        await hers.publish("before")
        dots = await retried.retry("pay")
        await hers.publish("after")
        last = await retried.stream(1).publish("stays")
        await retried.verify(1)
        await retried.stream(1).cut(cut)
        await retried.regions[1].erase("vera", reason="asked")
        await retried.regions.exchange()
        assert await retried.verify(0) == []
        assert dict(await retried.read()) == {dots[1]: "pay", last.dot: "stays"}

    play(Dicts(), scene)
