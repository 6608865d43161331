"""Version 0.3.0 and this one accept each other's receipts, and share a store that has waited."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from crdtmem import SyncMemory
from crdtmem.errors import StoreFull
from crdtmem.runtime.subjects.receipts import faults_of, fingerprint, keys_in
from crdtmem.store.sqlite.store import SqliteStore
from tests.compatibility.released_node import unpacked
from tests.support.capabilities import needs
from tests.support.store_commands import command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

_CHECKED_BY_0_3_0 = """
import json, sys
from crdtmem import SyncMemory
from crdtmem.runtime.receipts import faults_of

given = json.load(sys.stdin)
assert faults_of(given) == []
with SyncMemory.open("sqlite:///a.db") as memory:
    assert memory.erasures()[0]["complete"]
    print(json.dumps(memory.receipt(given["id"])))
"""


def test_receipts_are_valid_in_both_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    needs("releases")
    store = tmp_path / "a.db"

    def fail(_: SqliteStore) -> None:
        raise StoreFull("the disk is full")

    with monkeypatch.context() as patches, SyncMemory.open(store) as memory:
        patches.setattr(SqliteStore, "scrub", fail)
        identity = memory.erase("alice", reason="asked")
        wait_until(lambda: "full" in memory.erasures()[0]["members"][0]["waits"], "reason")
        memory.space("a").put("after", "the record of the reason")
    with SyncMemory.open(store) as memory:
        wait_until(lambda: memory.erasures()[0]["complete"], "complete erasure")
        receipt = memory.receipt(identity)
    printed = subprocess.run(
        [sys.executable, "-c", _CHECKED_BY_0_3_0], input=json.dumps(receipt), text=True, check=True,
        env=unpacked("0.3.0", tmp_path / "program"), cwd=tmp_path, stdout=subprocess.PIPE,
    ).stdout  # fmt: skip
    earlier = json.loads(printed)
    assert "waits" not in earlier
    assert faults_of(earlier, keys_in(receipt)) == []
    (file := tmp_path / "receipt.json").write_text(printed)
    mark = fingerprint(keys_in(earlier))
    assert command(store, "receipt", str(file), f"--fingerprint={mark}").startswith("valid")
