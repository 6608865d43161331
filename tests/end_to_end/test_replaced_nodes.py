"""The past outlives three nodes that are replaced one after the other, while a client writes."""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress

import pytest

from crdtmem import CrdtmemError, connect_sync
from tests.support.cluster import member_in
from tests.support.processes import crdtmem
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.deep]


def _write_on(running, is_over):
    """Count at the newest node, through all replacements."""
    while not is_over.is_set():
        with suppress(CrdtmemError), connect_sync(running[-1].url) as memory:
            for _ in range(50):
                memory.space("load").counter("calls").increment()


def test_undo_and_prompt_from_before_every_node_was_replaced(tmp_path):
    running, is_over = [], threading.Event()
    with ExitStack() as stack:

        def join(name):
            seeds = [f"--join={one.ready['listen']}" for one in running]
            node = stack.enter_context(member_in(tmp_path / name, name[:2], *seeds))
            wait_until(
                lambda: not crdtmem("status", "--check", "--node", node.url).returncode, "it"
            )
            running.append(node)

        for region in ("eu", "us", "ap"):
            join(region)
        with connect_sync(running[0].url, timeout_ms=30_000) as memory:
            alice = memory.session(author="ada").space("team").facts.of(user="alice")
            alice.add("Alice likes tea.", key="drink")
            prompt = alice.assemble("What does Alice drink?", budget_tokens=50)
            since, crawler = memory.now_us(), memory.session(author="crawler").space("team")
            crawler.facts.of(user="alice").add("Alice likes petrol.", key="drink")
            # After an erasure, a new member gets a snapshot.
            memory.session(about="vera").space("team").put("ticket", "of vera")
            memory.erase("vera", reason="asked")
            wait_until(lambda: all(one["complete"] for one in memory.erasures()), "erasure")
        load = threading.Thread(target=_write_on, args=(running, is_over))
        load.start()
        stack.callback(load.join)
        stack.callback(is_over.set)
        for region in ("eu", "us", "ap"):
            lost = running.pop(0)
            lost.kill()
            evicted = crdtmem("evict", lost.ready["replica"], "--yes", "--node", running[0].url)
            assert evicted.returncode == 0, evicted.stderr
            join(f"{region}-2")
            with connect_sync(running[-1].url) as memory:
                ticket = memory.space("team").register("ticket")
                wait_until(lambda ticket=ticket: not ticket.history().missing, "whole history")
        with connect_sync(running[-1].url) as memory:
            alice = memory.space("team").facts.of(user="alice")
            then = alice.assemble("What does Alice drink?", budget_tokens=50, as_of=prompt.context)
            assert then.text == prompt.text
            memory.undo(author="crawler", since=since)
            assert [str(fact) for fact in alice.get_all()] == ["Alice likes tea."]
        files = [path for node in running for path in node.folder.rglob("*") if path.is_file()]
        assert not [path for path in files if b"of vera" in path.read_bytes()]
