"""The blocking API works in a process that gevent has patched, before or after the imports."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

_PATCH = "from gevent import monkey; monkey.patch_all()\n"
_IMPORTS = "from crdtmem import AgentMemory, ModelExtractor, Shared, SyncMemory, attach_sync\n"
_PROGRAM = """
import asyncio, json, os, threading, gevent

for opening in (SyncMemory.open, attach_sync):
    with opening("sqlite:///a.db") as memory:
        visits = memory.space("shop").counter("visits")
        gevent.joinall([gevent.spawn(visits.increment) for _ in range(50)], raise_error=True)
        print(visits.get())

cancelled = threading.Event()
async def wait(_):
    try:
        await asyncio.Event().wait()
    finally:
        cancelled.set()
with Shared("memory:") as shared:
    shared.run(lambda memory: memory.region)
    with gevent.Timeout(1, False):
        shared.run(wait)
    print(cancelled.wait(30))

answer = json.dumps({"facts": [{"quote": "a cat", "text": "The user has a cat."}]})
extractor = ModelExtractor.using(lambda *_: answer, "m")
agent = AgentMemory("sqlite:///a.db", extractor, timeout_ms=60_000)
agent.of("alice").before("I have a cat.")
print(agent.wait_for_learning(), flush=True)
if child := os.fork():
    print(os.waitpid(child, 0)[1])
else:
    print("The user has a cat." in agent.of("alice").before("Any pets?", store=False).text)
"""


@pytest.mark.timeout(120)
@pytest.mark.parametrize("start", [_PATCH + _IMPORTS, _IMPORTS + _PATCH], ids=["early", "late"])
def test_greenlets_write_time_out_learn_fork_and_exit(start: str, short_folder: Path) -> None:
    command = [sys.executable, "-c", start + _PROGRAM]
    done = subprocess.run(
        command, cwd=short_folder, capture_output=True, text=True, timeout=90, check=False
    )
    assert done.stdout.split() == ["50", "100", "True", "True", "True", "0"], done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    assert done.returncode == 0


_BUSY_AT_EXIT = """
import asyncio, time

def work():
    time.sleep(1)
    print("finished")

def start(_):
    asyncio.get_running_loop().run_in_executor(None, work)

shared = Shared("memory:")
shared.run(start)
"""


def test_exit_waits_for_a_busy_executor_of_an_open_memory() -> None:
    command = [sys.executable, "-c", _PATCH + _IMPORTS + _BUSY_AT_EXIT]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert (done.stdout, done.stderr, done.returncode) == ("finished\n", "", 0)
