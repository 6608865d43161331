"""The conflicts of a forked thread are listed, counted and accepted as one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgpack
import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.version_vector import Observed
from tests.node.http.pages.page_reader import look, press
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_PAGE = "/threads/checkpoints/t"


async def _repeat_step(memory: Any, thread: str, writes: int, namespace: str = "-") -> None:
    for answer in ("<i>yes</i>", "no"):
        value = ["", "messages", b"msgpack\n" + msgpack.packb([["ai", answer]])]
        async with memory.session(author=answer, about="eve").transaction() as transaction:
            pending = transaction.space("checkpoints", "threads", thread, namespace).map("1")
            for index in range(writes):
                pending.set(["task", str(index)], value, observed=Observed(), ttl_ms=3_600_000)


@pytest.mark.slow
def test_each_fork_is_listed_and_counted_once_across_pages(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        for number in range(11):
            await _repeat_step(memory, f"t{number:02}", 5)
        await _repeat_step(memory, "t09", 12, "subgraph")
        foreign = memory.space("checkpoints", "threads", "t10", "-").map("own")
        for value in (1, 2):
            await foreign.set(["a", "b"], value, observed=Observed())
        first = await look(served, "/conflicts")
        text = first.text + (await look(served, first.links["More conflicts"])).text
        assert [text.count(f"fork of thread t{number:02}") for number in range(11)] == [1] * 11
        assert "map own, a, b" in text
        assert "12 open conflicts" in (await look(served, "/", scripts=1)).text
        async with await connect(served.node.readiness()["control"]) as owner:
            assert (await owner.call("status", ()))["conflicts"] == 12

    run(tmp_path, scene)


def test_accepted_fork_keeps_values_persons_and_expiry_and_later_conflicts(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, space = served.node.memory, ("checkpoints", "threads", "t", "-")
        await _repeat_step(memory, "t", 5)
        before = await memory.space(*space).map("1").get()
        page = await look(served, _PAGE)
        assert "assistant: <i>yes</i>" in page.text
        await _repeat_step(memory, "t", 1, "later")
        for _ in range(2):
            assert (await press(served, _PAGE, page.fields)).status == 303
        assert [one.space[3] for one in await memory.conflicts()] == ["later"]
        assert await memory.space(*space).map("1").get() == before
        kept = await memory.read_member(space, "map", "1", ["task", "0"])
        assert persons_of(kept.entries) == {"eve"}
        assert kept.siblings[0].expires_at_us

    run(tmp_path, scene)


def test_fork_is_accepted_only_by_a_key_that_may_write_the_thread(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _repeat_step(served.node.memory, "t", 1)
        fields = (await look(served, _PAGE)).fields
        async with await connect(served.node.readiness()["control"]) as owner:
            for role, space, status, left in (
                ("read", "checkpoints", 403, 1),
                ("admin", "other", 403, 1),
                ("write", "checkpoints", 303, 0),
            ):
                headers = bearer(await make_key(owner, role, space))
                assert (await press(served, _PAGE, fields, **headers)).status == status
                assert len(await owner.conflicts()) == left

    run(tmp_path, scene)
