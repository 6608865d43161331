"""Simulated time, network, disks and clocks, which the test kit and the simulator share."""

from __future__ import annotations

__all__: list[str] = []
