"""A member of 0.6.0 converges beside members that remove late copies and keep absent members."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import connect_sync
from tests.compatibility.released_node import ReleasedNode, folder
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def test_late_copy_at_an_older_member_is_removed_by_a_newer_one(tmp_path: Path) -> None:
    needs("releases")
    old = ReleasedNode(folder(tmp_path, "old"), "--region=eu", version="0.6.0")
    with old:
        home, flags = folder(tmp_path, "new"), ("--region=us", f"--join={old.ready['listen']}")
        with NodeProcess(home, *flags) as new, connect_sync(new.url) as client:
            client.session(durability="all").space("orders").put("17", "new")
    with NodeProcess(home, "--region=us", "--isolated") as new, connect_sync(new.url) as client:
        with client.transaction(operation_id="draft") as draft:
            draft.space("orders").put("17", "draft")
        client.space("orders").put("17", "approved")
    with old, connect_sync(old.url) as there:
        with there.transaction(operation_id="draft") as draft:
            draft.space("orders").put("17", "draft")
        flags = "--region=us", f"--join={old.ready['listen']}"
        with NodeProcess(home, *flags) as new, connect_sync(new.url) as client:
            wait_until(lambda: there.space("orders").get("17") == "approved", "the removal")
            assert len(there.space("orders").register("17").read().siblings) == 1
            assert client.space("orders").get("17") == "approved"


def test_silent_member_is_evicted_at_once_beside_an_older_member(tmp_path: Path) -> None:
    needs("releases")
    patience = "--set=evict_after_ms=1000"
    with NodeProcess(folder(tmp_path, "new"), "--region=eu", patience) as new:
        join = f"--join={new.ready['listen']}"
        old = ReleasedNode(folder(tmp_path, "old"), "--region=us", join, patience, version="0.6.0")
        with old, connect_sync(old.url) as there:
            flags = "--region=eu", "--node-name=pod", "--set=short_lived=true", join
            with NodeProcess(folder(tmp_path, "pod"), *flags) as pod, connect_sync(pod.url) as at:
                at.session(durability="all").space("team").put("sent", 1)
                pod.kill()

            def members() -> int:
                return sum(row["member"] for row in there.call("members", ()))

            wait_until(lambda: members() == 2, "the eviction")
            assert there.space("team").get("sent") == 1
