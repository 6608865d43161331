"""Tests the alarm about a store's disk."""

from __future__ import annotations

import pytest

from crdtmem.node.health.alarms import CRITICAL, WARNING
from crdtmem.node.health.machine import DiskUsage, disk_findings


@pytest.mark.parametrize(
    ("total", "used", "free", "expected"),
    [
        (100, 80, 20, None),
        (100, 81, 19, (WARNING, "81%")),
        (100, 96, 4, (CRITICAL, "96%")),
        (100, 94, 1, (CRITICAL, "99%")),  # ext4 reserves 5 % for root.
        (250, 45, 5, (WARNING, "90%")),  # A quota leaves the node a fifth of the disk.
        (250, 40, 50, None),
        (0, 0, 0, None),  # Some network file systems report no size.
    ],
)
def test_disk_alarm_counts_only_the_space_that_the_node_can_use(
    total: int, used: int, free: int, expected: tuple[str, str] | None
) -> None:
    findings = list(disk_findings(DiskUsage(total << 30, used << 30, free << 30)))
    if expected is None:
        assert findings == []
    else:
        (finding,) = findings
        assert finding.severity == expected[0]
        assert f"is {expected[1]} full" in finding.message
