"""Tests an application against several regions, with partitions and crashes, in virtual time."""

from __future__ import annotations

from crdtmem.testing.asgi import asgi_client
from crdtmem.testing.failures import NotConverged, ProgramFailed, Stuck
from crdtmem.testing.modules import load
from crdtmem.testing.regions import Regions
from crdtmem.testing.reports import report, save_picture, save_summary
from crdtmem.testing.schedule import Schedule
from crdtmem.testing.steps import Fault, Request, Turn
from crdtmem.testing.world.summary import Summary

__all__ = [
    "Fault",
    "NotConverged",
    "ProgramFailed",
    "Regions",
    "Request",
    "Schedule",
    "Stuck",
    "Summary",
    "Turn",
    "asgi_client",
    "load",
    "report",
    "save_picture",
    "save_summary",
]
