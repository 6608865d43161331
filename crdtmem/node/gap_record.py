"""Follows which history this node holds, and announces it to the other members.

A member that cannot answer a read of the past names another one that can (``history.gaps``), and
every member counts the holders of each part of the history (``history.holders``). Both go by two
records in the system space: the gaps and a ``HistoryRecord``.

Writes are rare. A node with a whole history and default settings writes nothing, and neither does
the only member of a cluster. A gap that opens or closes is announced at once, one that only shrinks
every ten minutes, and the beginning once it has moved by a thirtieth of the retention. The records
of evicted members are deleted. A question (``history.announcements``) is answered at once.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.units import DAY_US
from crdtmem.crdt.version_vector import Beginning, VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.history.announcements import (
    QUESTION_PREFIX,
    Announcement,
    HistoryRecord,
    announcement_of,
    keys_of,
    questions_to,
)
from crdtmem.history.gaps import (
    GAPS_PREFIX,
    SnapshotGap,
    gaps_value,
    record_of,
    shortened,
)
from crdtmem.membership.lost_events import HISTORY_PREFIX, LACKS_PREFIX
from crdtmem.membership.members import REGISTER, replica_text, system_entries
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.settings import HistorySettings
from crdtmem.replica.transaction import Operation
from crdtmem.runtime.archive_record import UNSET_PREFIX

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory
    from crdtmem.runtime.history_fetch import HistoryFetch

_STALLED_US: Final = 600_000_000
"""How long fetching may bring nothing before it counts as stalled."""

_SHRINKING_US: Final = 600_000_000
_STEPS_PER_RETENTION: Final = 30
_CHECK_S: Final = 10.0
_PAUSE_S: Final = 0.2
_READ_S: Final = 1.0
_log = logging.getLogger("crdtmem.node")


def is_news(own: Announcement, announced: Announcement, age_us: int) -> bool:
    """Return whether a history differs enough from an announcement that is ``age_us`` old."""
    record, former = own.record or HistoryRecord(), announced.record or HistoryRecord()
    if [gap.until_us for gap in own.gaps] != [gap.until_us for gap in announced.gaps]:
        return True
    if not {*record.answers} <= {*former.answers}:
        return True
    if own.gaps != announced.gaps and age_us >= _SHRINKING_US:
        return True
    step_us = record.retention_days * DAY_US // _STEPS_PER_RETENTION or DAY_US
    if abs(record.begins_us - former.begins_us) >= step_us:
        return True
    same = record._replace(begins=former.begins, begins_us=former.begins_us, answers=former.answers)
    return same != former


class OwnHistory:
    """The history of this node, as it was last read from the index of the log.

    The status and the alarms use this copy, since they must not wait for a store that fails or for
    an index that is being built.
    """

    def __init__(self, memory: Memory, settings: HistorySettings, fetch: HistoryFetch) -> None:
        self._memory = memory
        self._settings = settings
        self._fetch = fetch
        fetch.held_since_us = self._held_since_us
        self._gaps: list[SnapshotGap] = []
        self._begins: Beginning | None = None
        self._answers: tuple[str, ...] = ()
        self._is_read = asyncio.Event()
        self._progress: object = None
        self._progress_us = self._announced_us = elapsed_us()

    def _held_since_us(self, replica: int) -> int:
        gaps, record = announcement_of(self._memory.engine, replica)
        return max([(record or HistoryRecord()).begins_us, *[gap.until_us for gap in gaps]])

    @property
    def is_known(self) -> bool:
        """Whether the history was read since the start."""
        return self._begins is not None

    @property
    def is_current(self) -> bool:
        """Whether the history was read since its last change."""
        return not self._is_outdated

    def progress(self) -> dict[str, int]:
        """Return the changes that the gaps still lack, and the bytes fetched since the start."""
        # The index of the log learns of fetched batches only when the fetching pauses.
        lacking = sum(gap.changes for gap in self._gaps)
        lacking = min(lacking, self._fetch.lacking_deltas or lacking)
        return {"lacking_changes": lacking, "fetched_bytes": self._fetch.fetched_bytes}

    def announcement(self) -> Announcement:
        """Return the present state of both records; until it is known, that of the last run."""
        settings, begins = self._settings, self._begins
        if begins is None:
            gaps, former = announcement_of(self._memory.engine, self._memory.replica_id)
            record = former or HistoryRecord()
        else:
            gaps = record_of(self._gaps)
            record = HistoryRecord(tuple(begins.vector.flat()), max(begins.order, begins.at_us))
            record = record._replace(answers=self._answers)
        is_idle = elapsed_us() - self._progress_us >= _STALLED_US
        record = record._replace(
            retention_days=settings.least_days,
            fetches=settings.fetch,
            stalled=bool(gaps) and settings.fetch and is_idle,
            accepted_us=settings.accepted_us,
            lacks_events=bool(self._memory.engine.sync.events),
        )
        return Announcement(gaps, record)

    async def refresh(self) -> None:
        """Have the history read again if it has changed, and wait a second at most for that."""
        if self._is_outdated:
            self._is_read.clear()
            self._memory.histories.installed.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(_READ_S):
                    await self._is_read.wait()

    @property
    def _is_outdated(self) -> bool:
        return not self._is_read.is_set() or self._memory.histories.installed.is_set()

    async def run(self) -> None:
        """Read and announce the history after each change of it. Runs until cancelled."""
        memory = self._memory
        installed = memory.histories.installed
        memory.services.after_restart += [installed.set, self._watch_questions]
        self._watch_questions()
        wait_s = _CHECK_S
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await installed.wait()
            try:
                if self._is_outdated:
                    await self._read()
                self._note_progress()
                if memory.engine.epoch.is_member:
                    await self._announce()
            except CrdtmemError as error:
                _log.debug("the history of this node is not announced yet: %s", error)
            record = announcement_of(memory.engine, memory.replica_id).record or HistoryRecord()
            check_s = _READ_S if record.lacks_events else _CHECK_S
            wait_s = check_s if memory.engine.epoch.is_member else _PAUSE_S
            # Snapshots and cuts that follow each other closely share one announcement.
            await asyncio.sleep(_PAUSE_S)

    def _watch_questions(self) -> None:
        def announce_soon() -> None:
            if not {*questions_to(engine)} <= {*self._answers}:
                self._memory.histories.installed.set()

        engine = self._memory.engine
        engine.on_system_change = announce_soon

    async def _read(self) -> None:
        histories = self._memory.histories
        histories.installed.clear()
        self._is_read.clear()
        questions = questions_to(self._memory.engine)
        self._gaps, self._begins = await histories.gaps(), await histories.beginning()
        self._answers = questions
        self._is_read.set()

    def _note_progress(self) -> None:
        progress = self._gaps, self._fetch.fetched_bytes
        if progress != self._progress:
            self._progress, self._progress_us = progress, elapsed_us()

    async def _announce(self) -> None:
        memory, engine = self._memory, self._memory.engine
        operations = [
            Operation(SYSTEM_SPACE, REGISTER, prefix + replica_text(replica), "delete", ())
            for prefix in (GAPS_PREFIX, HISTORY_PREFIX, QUESTION_PREFIX, LACKS_PREFIX, UNSET_PREFIX)
            for replica, _ in system_entries(engine.state, prefix)
            if replica in engine.epoch.settled
        ]
        own, announced = self.announcement(), announcement_of(engine, memory.replica_id)
        age_us = elapsed_us() - self._announced_us
        if len(engine.epoch.members) > 1 and is_news(own, announced, age_us):
            assert own.record is not None
            begins = shortened(engine, VersionVector.from_flat(own.record.begins))
            values = gaps_value(engine, own.gaps), own.record._asdict() | {"begins": begins.flat()}
            operations += [
                Operation(SYSTEM_SPACE, REGISTER, key, "set", (value,))
                for key, value in zip(keys_of(memory.replica_id), values, strict=True)
            ]
            self._announced_us = elapsed_us()
        if operations:
            await commit_as_node(memory, operations)
