"""How the server starts and ends: clients give up on a slow start, and wait for the end."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.mcp.serving import connected, result_of, run, text_of
from tests.support.capabilities import ROOT

_LATE = (
    "aiohttp",
    "crdtmem.client.client",
    "crdtmem.memory.memory",
    "numpy",
    "pycrdt",
    "rich.table",
)
_PROGRAM = f"""
import sys
import crdtmem.cli.mcp, crdtmem.integrations.mcp.server
print([name for name in {_LATE!r} if name in sys.modules])
"""


@pytest.mark.slow
def test_server_imports_the_memory_with_the_first_call() -> None:
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM], capture_output=True, text=True, check=True
    )
    assert done.stdout == "[]\n"


@pytest.mark.slow
def test_server_with_other_model_than_first_one_names_way_out(tmp_path: Path) -> None:
    store = f"--node=sqlite:///{tmp_path}/agents.db"

    async def scene() -> None:
        async with connected(store, "--model=hashed") as first:
            await result_of(first, "remember", text="Alice likes tea.")
            async with connected(store, "--model=static") as second:
                refused = await second.call_tool("recall", {"question": "Any drinks?"})
        assert refused.is_error
        assert "uses the model hashed" in text_of(refused)

    run(scene)


def _line(**message: object) -> bytes:
    return json.dumps({"jsonrpc": "2.0", **message}).encode() + b"\n"


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_server_ends_upon_a_signal_while_its_client_waits(tmp_path: Path, number: int) -> None:
    command = [sys.executable, "-m", "crdtmem", "mcp", f"--node=sqlite:///{tmp_path}/agents.db"]
    greeting = {
        "protocolVersion": "2025-06-18",
        "capabilities": {},
        "clientInfo": {"name": "test", "version": "1"},
    }
    call = {"name": "remember", "arguments": {"text": "Alice likes tea."}}
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(_line(id=1, method="initialize", params=greeting))
        process.stdin.flush()
        assert b"crdtmem" in process.stdout.readline()
        process.stdin.write(_line(method="notifications/initialized"))
        process.stdin.write(_line(id=2, method="tools/call", params=call))
        process.stdin.flush()
        assert b"action" in process.stdout.readline()
        process.send_signal(number)
        assert process.wait(50) == 0
