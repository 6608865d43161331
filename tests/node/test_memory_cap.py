"""A node with a memory limit of the system refuses writes before an allocation fails."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import Client, connect
from crdtmem.errors import Overloaded
from tests.support.capabilities import ROOT, memory_group, needs
from tests.support.waiting import eventually_answered, every

MIB = 1 << 20

_LIMITED = "import resource; resource.setrlimit(resource.{limit}, ({cap}, {cap}))"
_GROUPED = "open('{group}/cgroup.procs', 'w').write(str(os.getpid()))"
_CAPPED = """
import os, sys
{capped}
from crdtmem.cli import main
main(["node", "--json", *sys.argv[1:]])
"""


@pytest.fixture
def group() -> Iterator[Path]:
    """Return a new control group below that of the tests."""
    needs("memory_groups")
    made = memory_group() / f"crdtmem-test-{os.getpid()}"
    made.mkdir()
    try:
        yield made
    finally:
        made.rmdir()


def start(folder: Path, capped: str) -> subprocess.Popen[bytes]:
    """Start a node under a limit of the kernel, with the default settings of admission."""
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [
                sys.executable, "-c", _CAPPED.format(capped=capped),
                f"--store=sqlite:///{folder}/store.db", f"--control-socket={folder}/node.sock",
                "--listen=127.0.0.1:0", "--set=mesh.plain_text=true",
            ],
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            stderr=log,
        )  # fmt: skip
    assert process.stdout is not None
    assert b"ready" in process.stdout.readline(), (folder / "log").read_text()
    return process


async def fill(client: Client, value: Any, at_once: int) -> int:
    """Write new keys until the node refuses them; return how many it took."""
    count = 0
    async for _ in every(0):
        names = [f"k{number:07}" for number in range(count, count + at_once)]
        try:
            await client.space("notes").put_many(dict.fromkeys(names, value))
        except Overloaded:
            break
        count += at_once
    return count


@pytest.mark.deep
@pytest.mark.parametrize(
    ("limit", "cap", "value", "at_once"),
    [("RLIMIT_AS", 704 * MIB, "x" * 200_000, 10), ("RLIMIT_DATA", 288 * MIB, 1, 10_000)],
    ids=["large values", "small values"],
)
def test_node_at_memory_limit_refuses_writes_and_keeps_running(
    tmp_path: Path, limit: str, cap: int, value: Any, at_once: int
) -> None:
    process = start(tmp_path, _LIMITED.format(limit=limit, cap=cap))
    refuses_and_runs_on(process, tmp_path, value, at_once)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("value", "at_once"), [("x" * 200_000, 10), (1, 10_000)], ids=["large values", "small values"]
)
def test_node_in_full_control_group_refuses_writes_and_keeps_running(
    tmp_path: Path, group: Path, value: Any, at_once: int
) -> None:
    (group / "memory.limit_in_bytes").write_text(str(320 * MIB))
    process = start(tmp_path, _GROUPED.format(group=group))
    refuses_and_runs_on(process, tmp_path, value, at_once)


def refuses_and_runs_on(
    process: subprocess.Popen[bytes], folder: Path, value: Any, at_once: int
) -> None:
    """Fill a node, and check that it serves reads and deletes, and then takes writes again."""

    async def scenario() -> None:
        url = f"unix://{folder}/node.sock"
        async with await connect(url, retry=False) as client:
            space = client.space("notes")
            count = await fill(client, value, at_once)
            assert count >= 10 * at_once
            # Reads are served, large ones too.
            assert await space.get("k0000001") == value
            assert len(await space.keys(limit=1_000)) > 0
            for start in range(0, count, at_once):
                async with client.transaction() as transaction:
                    for number in range(start, min(count, start + at_once)):
                        transaction.space("notes").delete(f"k{number:07}")

            async def accepts() -> bool:
                try:
                    await space.put("again", value)
                except Overloaded:
                    return False
                return True

            await eventually_answered(accepts, "a write is accepted after the deletes")

    try:
        asyncio.run(scenario())
        assert process.poll() is None
        log = (folder / "log").read_text()
        assert "MemoryError" not in log
        assert "defect" not in log
    finally:
        process.terminate()
        process.communicate()
