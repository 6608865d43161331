"""Checks the health of a node every second, and keeps what develops over time.

That is: since when an alarm stands, for how long each member has lagged, whether the node has
caught up since its start, and how full its disk is.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.text.counted import receiving_text
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreError
from crdtmem.memory.memory import Memory
from crdtmem.node.footprint import Footprint
from crdtmem.node.health.alarms import CRITICAL, AlarmBoard, Finding
from crdtmem.node.health.lag_clock import LagClock
from crdtmem.node.health.links import LinkWatch
from crdtmem.node.health.load import LoadHistory
from crdtmem.node.health.machine import CertificateLifetime, DiskUsage, measure_disk
from crdtmem.node.health.regions import RegionWatch, with_causes
from crdtmem.node.settings import Settings
from crdtmem.system.process import resident_bytes

_CHECK_S: Final = 1.0
_CHECKS_PER_DISK_CHECK: Final = 15
_SQLITE: Final = "sqlite:///"
_ALONE_US: Final = 10_000_000
_PROGRESS_US: Final = 10_000_000
_log = logging.getLogger("crdtmem.node")


class CatchUp:
    """Whether a node has caught up since its start: ``done`` says so.

    The target is the join of the vectors that the first connected peers held. A node that reaches
    no peer within ``_ALONE_US`` counts as caught up: a region must work on alone.
    """

    def __init__(self, started_us: int) -> None:
        self.done = False
        self._started_us = started_us
        self._target: VersionVector | None = None

    def update(
        self, own: Mapping[int, int], peers: Iterable[VersionVector], now_us: int, *, alone: bool
    ) -> None:
        """Compare the present vectors of this node and of its connected peers.

        ``alone`` says that the node need not wait for peers.
        """
        if self.done:
            return
        if self._target is None:
            vectors = list(peers)
            if not vectors:
                self.done = alone or now_us - self._started_us > _ALONE_US
                return
            self._target = VersionVector()
            for vector in vectors:
                self._target.join(vector)
        self.done = VersionVector(own).dominates(self._target)


class HealthWatch:
    """Checks one node, and holds the results.

    ``find_problems`` and ``not_ready`` are those of ``health.findings``, which read these results.
    """

    def __init__(
        self,
        memory: Memory,
        settings: Settings,
        links: LinkWatch,
        *,
        find_problems: Callable[[], Iterable[Finding]],
        not_ready: Callable[[], list[str]],
    ) -> None:
        self._memory = memory
        self._find_problems = find_problems
        self._not_ready = not_ready
        self._joins = bool(settings.join)
        self.board = AlarmBoard()
        self.lag_clock = LagClock()
        self.load = LoadHistory()
        self.catch_up = CatchUp(elapsed_us())
        self.links = links
        self.regions = RegionWatch()
        self._progress_due_us = 0
        self.disk: DiskUsage | None = None
        self.footprint = Footprint(memory)
        # The lifetime of the certificate in use; its file may hold a newer one that failed to load.
        self.certificate: CertificateLifetime | None = None
        self.backup_us: int | None = None
        store = settings.store
        self._folder = Path(store[len(_SQLITE) :]).parent if store.startswith(_SQLITE) else None
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to check every second."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """End the checks. Idempotent."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})

    async def _run(self) -> None:
        checks = 0
        while True:
            if checks % _CHECKS_PER_DISK_CHECK == 0:
                await self._measure()
            checks += 1
            self.check()
            await asyncio.sleep(_CHECK_S)

    async def _measure(self) -> None:
        if self._folder is not None:
            # On a network file system this may block for long.
            self.disk = await asyncio.to_thread(measure_disk, self._folder)
            self.footprint.free_bytes = None if self.disk is None else self.disk.free
        try:
            await self.footprint.measure()
            self.footprint.note_growth()
        except StoreError as error:
            if error.details.get("taken_over"):
                self._memory.runtime.stop_for(error)
            _log.warning("the size of the store cannot be measured: %s", error)

    def check(self) -> None:
        """Check the node now, and log the alarms that are raised, cleared or of a new severity."""
        engine, at_us = self._memory.engine, self._memory.now_us()
        # Durations do not follow the wall clock, which may be set.
        vector, passed_us = engine.state.vector, elapsed_us()
        # A member that lacks a former member's write also lacks the later record of its eviction.
        writing = engine.epoch.writing(vector)
        self.lag_clock.note({one: vector[one] for one in writing}, passed_us)
        others = engine.epoch.present - {engine.replica_id}
        if self.load.is_due(passed_us, max(map(self.lag_us, others), default=0)):
            self.load.add(vector, engine.replica_id, resident_bytes() or 0, passed_us, at_us)
        self.links.check(self.lag_clock, passed_us)
        engine.reachability.doubt(self.links.doubted(), self._memory.runtime.steady_us())
        if not (runtime := self._memory.runtime).closed:
            runtime.attempt(lambda: engine.sync.doubt(self.links.doubted(), runtime.steady_us()))
        self._log_progress(passed_us)
        if not self.catch_up.done:
            peers = [info.vector for info in engine.sync.info() if info.replica]
            alone = len(engine.epoch.members) < 2 and not self._joins
            self.catch_up.update(vector, peers, passed_us, alone=alone)
            # A node that has paused replication for lack of memory would never catch up, so it
            # counts as ready and serves what it has.
            self.catch_up.done |= engine.sync.intake.waiting > 0
        for alarm in self.board.update(with_causes([*self._find_problems()]), at_us):
            finding = alarm.finding
            fields = {"alarm": finding.id, "severity": finding.severity}
            if alarm.cleared_us is not None:
                _log.info("alarm cleared: %s", finding.id, extra=fields)
                continue
            level = logging.ERROR if finding.severity == CRITICAL else logging.WARNING
            words = "alarm %s: %s (%s)"
            _log.log(level, words, finding.id, finding.message, finding.remedy, extra=fields)

    def _log_progress(self, now_us: int) -> None:
        """Log every ten seconds how far a backlog has come that takes longer than that."""
        progress = self.links.receiving()
        if progress and progress["lag_us"] > _PROGRESS_US and now_us >= self._progress_due_us:
            self._progress_due_us = now_us + _PROGRESS_US
            _log.info("catching up: %s", receiving_text(progress), extra=progress)

    def lag_us(self, replica: int) -> int:
        """Return for how long a member has lacked a change that this node holds."""
        acknowledged = self._memory.engine.epoch.acknowledged(replica)
        return self.lag_clock.lag_us(acknowledged, elapsed_us())

    def note_backup(self) -> None:
        """Note that a backup is complete now."""
        self.backup_us = self._memory.now_us()

    def as_value(self) -> Mapping[str, Any]:
        """Return readiness and alarms, for ``/readyz`` and ``crdtmem status --check``.

        ``receiving`` is there while a backlog arrives that is some seconds old or delays readiness.
        """
        reasons = self._not_ready()
        value = {"ready": not reasons, "reasons": reasons, "alarms": self.board.as_value()}
        progress = self.links.receiving()
        if progress and (reasons or progress["lag_us"] > _PROGRESS_US // 2):
            value["receiving"] = progress
        return value
