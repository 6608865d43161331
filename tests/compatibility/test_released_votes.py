"""Votes stay plain while a member has version 0.5.0, and become compact once it has left."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from crdtmem import connect_sync
from crdtmem.cli import _root
from tests.compatibility.released_node import ReleasedNode, folder
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.shard_fleet import PATIENCE_MS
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


def test_region_is_evicted_beside_a_released_member(tmp_path: Path) -> None:
    needs("releases")
    with ExitStack() as stack:
        old = stack.enter_context(
            ReleasedNode(folder(tmp_path, "old"), "--region=a", version="0.5.0")
        )
        joining = (f"--join={old.ready['listen']}", "--set=mesh.plain_text=true")
        new, *lost = (
            stack.enter_context(
                NodeProcess(
                    folder(tmp_path, name),
                    f"--region={name[0]}",
                    f"--set=node_name={name}",
                    *joining,
                )
            )
            for name in ("b1", "c1", "c2")
        )
        there, here = (stack.enter_context(connect_sync(node.url)) for node in (old, new))
        wait_for_members(4, there, here)
        for node in lost:
            with connect_sync(node.url) as client:
                client.session(durability="all").space("s").bounded_counter("calls").mint(5)
        for node in lost:
            node.stop()
        wait_until(
            lambda: sum(row["state"] == "alive" for row in here.call("members", ())) == 2, "loss"
        )
        words = [
            "evict",
            "--region=c",
            "--yes",
            "--force",
            "--budgets=reclaim",
            f"--timeout-ms={PATIENCE_MS}",
        ]
        refused = CliRunner().invoke(_root, [*words, f"--node={old.url}"])
        assert "before 0.6.0" in str(refused.exception)
        assert (
            "returned: 10 rights" in CliRunner().invoke(_root, [*words, f"--node={new.url}"]).stdout
        )
        wait_for_members(2, there, here)
        there.space("s").bounded_counter("calls").consume(10, timeout_ms=PATIENCE_MS)
