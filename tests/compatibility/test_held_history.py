"""A member of 0.4.0 and a present one read each other's announcements of gaps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import HistoryGap, connect_sync
from tests.compatibility.released_node import ReleasedNode, folder
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

_PLAIN = "--set=mesh.plain_text=true"


def _alarms(memory: Any) -> list[dict[str, Any]]:
    return [one for one in memory.call("health", ())["alarms"] if "history" in one["name"]]


def _holding(memory: Any) -> dict[str, bool]:
    with pytest.raises(HistoryGap) as refused:
        memory.undo(author="anybody", since=0)
    return {one["region"]: one["holds"] for one in refused.value.details["members"]}


def test_gap_of_a_released_member_raises_an_alarm_that_asks_to_upgrade(
    tmp_path: Path,
) -> None:
    needs("releases")
    with (
        NodeProcess(folder(tmp_path, "new"), "--region=new", _PLAIN) as new,
        connect_sync(new.url, timeout_ms=30_000) as here,
    ):
        here.session(about="vera").space("s").put("ticket", "of vera")
        erasure = here.erase("vera", reason="asked")
        wait_until(lambda: here.receipt(erasure)["acknowledgements"], "erased bytes")
        given = f"--join={new.ready['listen']}", _PLAIN
        laptop = "--region=laptop", "--set=history.fetch=false"
        with (
            ReleasedNode(folder(tmp_path, "old"), "--region=old", *given, version="0.4.0") as old,
            NodeProcess(folder(tmp_path, "laptop"), *laptop, *given),
            connect_sync(old.url, timeout_ms=30_000) as there,
        ):
            wait_until(lambda: _alarms(here), "alarm")
            (alarm,) = _alarms(here)
            assert alarm["id"] == "history_at_risk:new/node-1"
            assert "upgrade old/node-1" in alarm["remedy"]
            wait_until(lambda: there.call("health", ())["ready"], "readiness")
            wait_until(lambda: _holding(there) == {"new": True, "laptop": False}, "announced gap")
