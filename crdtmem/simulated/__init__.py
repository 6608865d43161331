"""Simulated time, network, disks and clocks, which the simulator and ``crdtmem.testing`` share."""

from __future__ import annotations

__all__: list[str] = []
