"""Tests an application against several regions, with partitions and crashes, in virtual time."""

from __future__ import annotations

from crdtmem.testing.failures import NotConverged, Stuck
from crdtmem.testing.regions import Regions

__all__ = ["NotConverged", "Regions", "Stuck"]
