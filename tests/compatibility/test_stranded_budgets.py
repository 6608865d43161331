"""Stranded rights come back once in a cluster that has members of version 0.3.0."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InsufficientRights, SyncMemory, connect_sync
from tests.compatibility.released_node import ReleasedNode, unpacked
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.store_commands import command, figures
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def tokens(memory: Any) -> Any:
    return memory.space("shop").bounded_counter("tokens")


def test_released_member_spends_the_rights_that_a_present_one_took_back(tmp_path: Path) -> None:
    needs("releases")
    for name in ("old", "lost", "new"):
        (tmp_path / name).mkdir()
    with ExitStack() as stack:
        old = stack.enter_context(ReleasedNode(tmp_path / "old", "--region=a", version="0.3.0"))
        join = f"--join={old.ready['listen']}"
        lost = stack.enter_context(
            ReleasedNode(tmp_path / "lost", "--region=b", join, version="0.3.0")
        )
        plain = "--set=mesh.plain_text=true"
        new = stack.enter_context(NodeProcess(tmp_path / "new", "--region=c", join, plain))
        there, here = (stack.enter_context(connect_sync(node.url)) for node in (old, new))
        wait_until(lambda: len(here.call("status", ())["members"]) == 3, "admission of both")
        with connect_sync(lost.url) as memory:
            tokens(memory).mint(100)
            here.wait_for(tokens(memory).consume(30).context)
        lost.stop()
        here.call("evict", (int(lost.ready["replica"], 16), True))
        wait_until(lambda: "stranded" in tokens(here).get(), "eviction")

        answer = here.call("reclaim", (5, None, "", None, 30_000), wait_ms=35_000)
        assert (answer["returned"], answer["spent"]) == (65, 5)
        wait_until(lambda: tokens(there).get()["consumed"] == 35, "settlement")
        assert tokens(there).get()["rights"] == tokens(here).get()["rights"]
        here.wait_for(tokens(there).consume(65, timeout_ms=30_000).context)
        for memory in (here, there):
            with pytest.raises(InsufficientRights):
                tokens(memory).consume(1)
        assert tokens(here).get() == {"available": 0, "consumed": 100, "rights": {}}

        here.wait_for(tokens(there).delete().context)
        tokens(here).mint(1)
        assert (tokens(here).get()["available"], tokens(here).get()["consumed"]) == (1, 0)


def test_released_version_imports_stranded_rights_where_no_node_spends_them(tmp_path: Path) -> None:
    needs("releases")
    source, target, exported = tmp_path / "a.db", tmp_path / "b.db", str(tmp_path / "all.jsonl")
    SyncMemory.open(f"sqlite:///{target}").close()
    with SyncMemory.open(f"sqlite:///{source}") as memory:
        tokens(memory).mint(100)
        tokens(memory).consume(30)
        tokens(memory).transfer(70, "f" * 16)
    command(source, "export", exported)
    subprocess.run(
        [sys.executable, "-m", "crdtmem", "import", exported, f"--node=sqlite:///{target}"],
        env=unpacked("0.3.0", tmp_path / "program"),
        cwd=tmp_path,
        check=True,
    )
    assert figures(target) == (0, 30, 70)
