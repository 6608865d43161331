"""Handlers of ``status`` and ``health`` for a store that a program hosts, without a node.

The answers have the fields of a node's, so the command line shows them alike. What a
store without a node does not have is empty. ``host`` is an additional field with the hosting
process. Nothing is watched between requests: an alarm stands since the request that found it,
except for a failing store, whose first failure is known.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of
from crdtmem.node.handlers.store import memory_status
from crdtmem.node.health.alarms import StandingAlarm
from crdtmem.node.health.budgets import budget_findings
from crdtmem.node.health.machine import (
    disk_findings,
    measure_disk,
    shelf_findings,
    writing_findings,
)
from crdtmem.node.health.subjects import erasure_findings
from crdtmem.runtime.lost_erasures import LOST_WRITES
from crdtmem.store import file_of
from crdtmem.version import __version__

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory
    from crdtmem.runtime.admission import AdmissionControl


class Inspection:
    """The handlers, over the memory of one host."""

    def __init__(
        self, memory: Memory, admission: AdmissionControl, clients: Callable[[], int]
    ) -> None:
        """``clients`` returns the number of open connections."""
        self._memory = memory
        self._admission = admission
        self._clients = clients
        self._began_us = elapsed_us()
        self._file = file_of(memory.runtime.store.url)

    def verbs(self) -> Mapping[str, Handler]:
        """Return the handlers, by verb."""
        return handlers_of(self)

    async def health(self, _: VerbRequest) -> dict[str, Any]:
        """Return what ``crdtmem doctor`` and ``crdtmem status --check`` show."""
        runtime = self._memory.runtime
        disk = await asyncio.to_thread(measure_disk, self._file.parent) if self._file else None
        trouble = runtime.mender.trouble
        at_us = self._memory.now_us()
        alarms = [
            StandingAlarm(finding, at_us if trouble is None else trouble.since_us).as_value()
            for finding in writing_findings(runtime)
        ]
        found = [*disk_findings(disk), *budget_findings(self._memory.engine)]
        found += erasure_findings(runtime)
        found += shelf_findings(self._memory.engine.state.packing.shelf)
        alarms += [StandingAlarm(finding, at_us).as_value() for finding in found]
        reasons = [] if runtime.broken is None else [f"the store fails: {runtime.broken.message}"]
        return {
            "ready": not reasons,
            "reasons": reasons,
            "alarms": alarms,
            "host": {"pid": os.getpid()},
            **({"disk_unmeasured": True} if disk is None else {}),
        }

    async def status(self, request: VerbRequest, brief: bool) -> dict[str, Any]:
        """Return what ``crdtmem status`` shows."""
        memory = self._memory
        return {
            "region": memory.region,
            "replica": f"{memory.replica_id:016x}",
            "listen": "",
            "control": f"unix://{self._file.with_suffix('.sock')}" if self._file else "",
            "pid": os.getpid(),
            "node": "",
            "cluster": "",
            "version": __version__,
            "uptime_s": round((elapsed_us() - self._began_us) / 1e6, 3),
            **await memory_status(memory, brief=brief),
            "peers": [],
            "mesh": {"running": False},
            **await self.health(request),
            "notes": [one.message for one in memory.runtime.alarms if one.name == LOST_WRITES],
            "clients": self._clients(),
            "admission": self._admission.status(),
        }
