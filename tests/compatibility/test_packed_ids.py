"""Release 0.6.0 reads the same answers whether or not a store has packed their fact ids."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from crdtmem import connect_sync
from crdtmem.crdt.features import PACKED_IDS
from crdtmem.store import open_store
from tests.compatibility.released_node import ReleasedNode, folder, unpacked
from tests.compatibility.snapshot_joins import wait_for_equal_digests
from tests.support.capabilities import needs
from tests.support.packed_answers import answer, packed_rows
from tests.support.processes import NodeProcess, crdtmem

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

RELEASE = "0.6.0"
PROGRAM = """
import json, sys
from crdtmem import connect_sync

with connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    space = memory.space("app")
    if sys.argv[2:]:
        basis = space.facts.of(user="eve").recall("Which hotel?", count=30)
        space.stream("answers").publish("Booked.", key="eve", basis=basis)
    lists = [event.headers["basis"]["facts"] for event in space.stream("answers").read().events]
    print(json.dumps([lists, space.audit("eve")]))
"""


def seen_by_release(url: str, home: Path, *publishes: str) -> Any:
    """Return the ids of each basis and the audit, as a program of the release gets them."""
    command = [sys.executable, "-P", "-c", PROGRAM, url, *publishes]
    return json.loads(subprocess.check_output(command, env=unpacked(RELEASE, home / "client")))


def packed_events(home: Path) -> int:
    with closing(open_store(home / "store.db", read_only=True)) as store:
        count = packed_rows(store)[2]
        assert (PACKED_IDS in store.features) == bool(count)
        return count


def test_released_client_and_newcomer_read_packed_answers_and_the_store_goes_back(
    tmp_path: Path,
) -> None:
    needs("releases")
    home = folder(tmp_path, "home")
    with NodeProcess(home, listen="127.0.0.1:0") as new:
        with connect_sync(new.url, timeout_ms=60_000) as memory:
            answer(memory, "eve")
            seen = seen_by_release(new.url, tmp_path, "publish")
            assert seen[1] == memory.space("app").audit("eve")
        assert [len(ids) for ids in seen[0]] == [30] * 4
        join = f"--join={new.ready['listen']}"
        with ReleasedNode(folder(tmp_path, "old"), join, version=RELEASE) as old:
            wait_for_equal_digests(old, new)
            assert seen_by_release(old.url, tmp_path) == seen
        new.stop()
    assert packed_events(home) == 3
    with ReleasedNode(home, version=RELEASE) as refused:
        assert refused.ready["error"]["code"] == "store_version"
    done = crdtmem("downgrade", str(home / "store.db"), "--to", RELEASE)
    assert (done.returncode, "0.6.0 opens it" in done.stdout) == (0, True), done
    with ReleasedNode(home, version=RELEASE) as old:
        assert old.ready["replica"] == new.ready["replica"]
        assert seen_by_release(old.url, tmp_path) == seen


def test_store_packs_nothing_until_the_last_member_is_upgraded(tmp_path: Path) -> None:
    needs("releases")
    first, second = folder(tmp_path, "first"), folder(tmp_path, "second")
    with (
        ReleasedNode(first, version=RELEASE) as old,
        NodeProcess(second, f"--join={old.ready['listen']}", listen="127.0.0.1:0") as new,
    ):
        with connect_sync(new.url, timeout_ms=60_000) as memory:
            answer(memory, "eve")
        wait_for_equal_digests(old, new)
        new.stop()
    assert packed_events(second) == 0
    with (
        NodeProcess(second, listen="127.0.0.1:0") as new,
        NodeProcess(first, f"--join={new.ready['listen']}", listen="127.0.0.1:0") as upgraded,
    ):
        with connect_sync(upgraded.url, timeout_ms=60_000) as memory:
            wait_for_equal_digests(upgraded, new)
            answer(memory, "bob")
        wait_for_equal_digests(upgraded, new)
        upgraded.stop()
        new.stop()
    assert packed_events(first) == 2
