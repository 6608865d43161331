"""Votes stay plain while a member has version 0.5.0, and become compact once it has left."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from crdtmem import connect_sync
from tests.compatibility.released_node import ReleasedNode
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def wait_for_members(count: int, *memories: Any) -> None:
    wait_until(
        lambda: all(len(memory.call("status", ())["members"]) == count for memory in memories),
        f"{count} members",
    )


def test_released_member_admits_and_evicts_short_lived_members(tmp_path: Path) -> None:
    needs("releases")
    for name in ("old", "new", "first", "second"):
        (tmp_path / name).mkdir()
    with ExitStack() as stack:
        old = stack.enter_context(ReleasedNode(tmp_path / "old", "--region=a", version="0.5.0"))
        joining = (f"--join={old.ready['listen']}", "--set=mesh.plain_text=true")
        new, first, second = (
            stack.enter_context(
                NodeProcess(
                    tmp_path / name, f"--region={name}", *joining, f"--set=short_lived={on}"
                )
            )
            for name, on in (("new", "false"), ("first", "true"), ("second", "true"))
        )
        there, here = (stack.enter_context(connect_sync(node.url)) for node in (old, new))
        wait_for_members(4, there, here)

        def evict(node: Any, *, forced: bool = False) -> None:
            node.stop()
            here.call("evict", (int(node.ready["replica"], 16), forced))

        evict(first)
        wait_for_members(3, there, here)
        evict(old, forced=True)
        wait_for_members(2, here)
        # One of two members is a majority only in compact votes.
        evict(second)
        wait_for_members(1, here)
