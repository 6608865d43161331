"""Beside a member of 0.5.0 no node retires, and SIGTERM hands over what ``leave`` does."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import connect_sync
from crdtmem.errors import ConditionFailed
from tests.compatibility.released_node import ReleasedNode, folder
from tests.end_to_end.mesh_nodes import said
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess


@pytest.mark.slow
def test_node_beside_an_older_member_hands_its_rights_over_and_stays_a_member(
    tmp_path: Path,
) -> None:
    needs("releases")
    with ReleasedNode(folder(tmp_path, "old"), "--region=eu", version="0.5.0") as old:
        flags = "--region=us", f"--join={old.ready['listen']}", "--set=retire_on_stop=true"
        with NodeProcess(folder(tmp_path, "new"), *flags) as new, connect_sync(new.url) as client:
            client.space("s").put("admitted", True)
            with pytest.raises(ConditionFailed, match="eu/node-1 runs an older version"):
                said(new, "retire", False, 10_000)
            client.space("s").bounded_counter("tokens").mint(10)
            assert new.stop() == 0
            assert "stops without having retired" in new.log()
        with connect_sync(old.url) as client:
            rights = client.space("s").bounded_counter("tokens").get()["rights"]
        assert rights == {old.ready["replica"]: 10}


@pytest.mark.slow
def test_node_beside_an_older_member_that_is_down_exits_with_a_failure(tmp_path: Path) -> None:
    needs("releases")
    with ReleasedNode(folder(tmp_path, "old"), "--region=eu", version="0.5.0") as old:
        flags = ["--region=us", f"--join={old.ready['listen']}", "--set=retire_on_stop=true"]
        flags += ["--set=short_lived=true", "--set=retire_timeout_ms=200"]
        with NodeProcess(folder(tmp_path, "new"), *flags) as new, connect_sync(new.url) as client:
            client.space("s").put("admitted", True)
            old.stop()
            client.space("s").put("result", 2)
            assert new.stop() == 4
