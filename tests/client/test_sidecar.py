"""Counts what a restarted agent sends and reads until its memory is available again."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Context
from tests.support.capabilities import ROOT
from tests.support.processes import NodeProcess
from tests.support.relays import Gate

AGENT = """
import asyncio, json, sys
from crdtmem import Context, connect

async def life():
    seen = Context.parse(sys.argv[2]) if sys.argv[2] else None
    async with await connect(sys.argv[1], seen=seen) as memory:
        counter = memory.space("agent").counter("lives")
        before = await counter.get()
        await counter.increment()
        print(json.dumps({"before": before, "seen": str(memory.seen)}))

asyncio.run(life())
"""


@pytest.mark.slow
def test_reconnect_takes_one_greeting_and_one_read(tmp_path: Path) -> None:
    """Nothing is fetched, replayed or waited for between the connection and the first value."""
    greeting = "hello", "client_version", "follow_folds"  # Only the first has an answer.

    async def scenario() -> None:
        with NodeProcess(tmp_path, "--region=here") as node:
            async with await connect(node.url) as client:
                async with client.transaction() as opened:
                    opened.put_many(("agent",), {f"{n}": n for n in range(10_000)})
                seen = client.seen
            gate = Gate(tmp_path / "gate.sock", node.socket)
            await gate.open()
            async with await connect(gate.url) as client:
                assert await client.space("agent").get("9999") == 9_999
            assert gate.verbs == [*greeting, "read"]
            # Who brings along what an earlier life has seen asks for it first.
            gate.verbs.clear()
            async with await connect(gate.url, seen=seen) as client:
                assert await client.space("agent").get("0") == 0
            assert gate.verbs == [*greeting, "wait", "read"]
            assert gate.connections == 2
            # The very same node need not be asked, for what it published it has on disk.
            gate.verbs.clear()
            async with await connect(gate.url) as client:
                await client.space("agent").put("0", 1)
                gate.cut()
                assert await client.space("agent").get("0") == 1
            assert gate.verbs == [*greeting, "commit", *greeting, "read"]
            await gate.shut()

    asyncio.run(scenario())


@pytest.mark.slow
def test_node_survives_killed_clients(tmp_path: Path) -> None:
    with NodeProcess(tmp_path, "--region=here") as node:
        pid = node.pid
        seen = ""
        for life in range(2):
            output = subprocess.run(
                [sys.executable, "-c", AGENT, node.url, seen],
                check=True,
                capture_output=True,
                text=True,
                cwd=ROOT,
                timeout=60,
            ).stdout
            told = json.loads(output)
            assert told["before"] == life
            assert Context.parse(told["seen"]) > Context.parse(seen) if seen else True
            seen = told["seen"]
        assert node.pid == pid
