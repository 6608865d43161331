"""Makes a node join by a snapshot, and waits for its end."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from crdtmem.crdt.codec import unpack
from crdtmem.replica.install_snapshot import Kind
from crdtmem.store import open_store
from crdtmem.store.base import KIND_MARKER
from tests.end_to_end.mesh_nodes import said
from tests.support.waiting import wait_until


def cut_log(node: Any) -> None:
    # The log is cut only as far as both kept checkpoints cover it.
    for _ in range(2):
        said(node, "checkpoint")


def wait_for_equal_digests(one: Any, other: Any) -> None:
    def are_equal() -> bool:
        ours, theirs = said(one, "status"), said(other, "status")
        return bool(theirs["member"] and ours["digest"] == theirs["digest"])

    wait_until(are_equal, "equal digests")


def installations(home: Path) -> list[Kind]:
    store = open_store(f"sqlite:///{home}/store.db")
    try:
        records = store.replay(after_ordinal=0)
        markers = [unpack(one.data) for one in records if one.kind == KIND_MARKER]
    finally:
        store.close()
    return [Kind(marker[2]) for marker in markers if marker[1] == "install"]
