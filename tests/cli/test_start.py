"""Commands and clients import few packages at their start."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import pytest

from crdtmem.cli import COMMANDS
from crdtmem.node.node import LATE_MODULES
from crdtmem.node.rpc.socket_path import control_path
from crdtmem.node.settings_loader import load_settings
from tests.support.capabilities import ROOT
from tests.support.host_disk import host_alarms
from tests.support.processes import NodeProcess

# Each takes longer to import than a command takes without it, or has no use where it is banned.
ALWAYS_LATE: Final = frozenset({
    "aiohttp", "anyio", "numpy", "openapi_pydantic", "opentelemetry", "pycrdt", "rich", "sklearn",
    "statistics", "tokenizers", "wordllama",
})  # fmt: skip
NODES_ONLY: Final = frozenset({
    "cryptography", "crdtmem.engine", "crdtmem.node", "importlib.metadata", "pydantic", "sqlite3",
    "uvloop",
})  # fmt: skip

COMMAND: Final = """
import sys
from crdtmem.cli import main
try:
    main(sys.argv[1:])
except SystemExit as ended:
    assert not ended.code, ended.code
"""

EMBEDDED: Final = """
import asyncio, sys
import crdtmem

async def write():
    async with await crdtmem.Memory.open(sys.argv[1]) as memory:
        await memory.space("team").put("key", "value")

asyncio.run(write())
"""

CLIENT: Final = """
import sys
from crdtmem import AgentMemory, Shared, attach_sync

with attach_sync(sys.argv[1]) as memory:
    memory.space("team").put("key", "value")
    assert memory.space("team").get("key") == "value"
"""

NODE: Final = """
import os, sys
from crdtmem.cli import main

class UntilReady:
    def write(self, line):
        if line.startswith("ready "):
            tell()
            os._exit(0)

sys.stdout = UntilReady()
main(["node", *sys.argv[1:]])
"""


def imported(program: str, *arguments: str, cwd: Path = ROOT) -> set[str]:
    """Run a program in a fresh interpreter; return the modules that it had when it said so."""
    tell = "def tell():\n    import sys\n    print(*sys.modules, file=sys.stderr, flush=True)\n"
    ended = subprocess.run(
        [sys.executable, "-c", f"{tell}{program}\ntell()", *arguments],
        capture_output=True,
        text=True,
        check=True,
        cwd=cwd,
    )
    modules = set(ended.stderr.splitlines()[-1].split())
    assert "crdtmem" in modules, ended
    return modules


def late(modules: set[str], banned: Iterable[str]) -> set[str]:
    """Return what is there of what should not be."""
    return modules.intersection(banned)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "arguments", [("get", "team", "key"), ("set", "team", "key", "5"), ("status",), ("doctor",)]
)
def test_command_imports_no_heavy_package(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    program = COMMAND
    if arguments == ("doctor",) and host_alarms(tmp_path):
        program = COMMAND.replace("not ended.code", "ended.code in (0, 6)")
    with NodeProcess(tmp_path) as node:
        modules = imported(program, *arguments, "--node", node.url)
    assert "crdtmem.client.client" in modules
    assert late(modules, ALWAYS_LATE | NODES_ONLY) == (
        {"rich"} if arguments == ("status",) else set()
    )


@pytest.mark.slow
@pytest.mark.parametrize("named_by", ["url", "store"])
def test_client_of_a_node_imports_no_engine_or_pycrdt(tmp_path: Path, named_by: str) -> None:
    with NodeProcess(tmp_path) as node:
        (tmp_path / "store.sock").symlink_to(node.socket)
        modules = imported(CLIENT, getattr(node, named_by))
    engine = {
        "crdtmem.engine",
        "crdtmem.hosting.host",
        "crdtmem.memory.memory",
        "crdtmem.replication",
    }
    assert "crdtmem.client.client" in modules
    assert late(modules, ALWAYS_LATE | engine) == set()


@pytest.mark.slow
def test_no_command_imports_rich_before_it_draws() -> None:
    modules = {entry.module for name, entry in COMMANDS.items() if name != "demo"}
    assert "rich" not in imported(f"import {', '.join(sorted(modules))}")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["members", "verify", "config", "tasks counts team"])
def test_command_with_json_does_not_import_rich(tmp_path: Path, command: str) -> None:
    with NodeProcess(tmp_path) as node:
        named = () if command == "config" else ("--node", node.url)
        assert "rich" not in imported(COMMAND, *command.split(), "--json", *named, cwd=tmp_path)


@pytest.mark.slow
def test_command_without_settings_asks_the_default_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("CRDTMEM_")]:
        monkeypatch.delenv(name)
    default = control_path(load_settings(None, {}, {}))
    with NodeProcess(tmp_path) as node:
        (tmp_path / default).symlink_to(node.socket)
        modules = imported(COMMAND, "status", "--json", cwd=tmp_path)
    assert "crdtmem.client.client" in modules
    assert late(modules, ALWAYS_LATE | NODES_ONLY) == set()


@pytest.mark.slow
def test_embedded_memory_opens_writes_and_closes_without_heavy_packages(tmp_path: Path) -> None:
    modules = imported(EMBEDDED, f"sqlite:///{tmp_path}/store.db")
    assert {"crdtmem.engine", "sqlite3"} <= modules
    assert late(modules, ALWAYS_LATE | {"cryptography", "pydantic", "crdtmem.node"}) == set()


@pytest.mark.slow
def test_node_is_ready_before_late_modules_are_imported(tmp_path: Path) -> None:
    arguments = ("--store=sqlite:///store.db", "--socket=sock", "--listen=127.0.0.1:0")
    modules = imported(NODE, *arguments, cwd=tmp_path)
    assert {"crdtmem.node.node", "cryptography"} <= modules
    assert late(modules, ALWAYS_LATE | set(LATE_MODULES)) == set()
