"""Mutations of the erasure of subjects. See ``vocabulary``."""

from __future__ import annotations

from typing import Any

from crdtmem.replica.subjects import reports
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.transaction import Transaction
from crdtmem.runtime.subjects.log_survey import LogSurvey
from crdtmem.store.base import KIND_BATCH, LogRecord
from tests.simulations.planted.vocabulary import Patches


def erasures_are_never_met(patches: Patches) -> None:
    """A replica does not record that it met an erasure, so its later writes go too."""

    def meeting(self: ErasedSubjects) -> list[Transaction]:
        self._seen_queued |= self.erasures.keys()
        return []

    patches.replace(ErasedSubjects, "take_seen_records", meeting)


def erasures_take_only_what_their_node_held(patches: Patches) -> None:
    """Members that join an erasure remove neither what they hold besides, nor what arrives."""
    patches.replace(ErasedSubjects, "removals", lambda self, state: iter(()))
    patches.replace(ErasedSubjects, "_removals", lambda self, *_, **__: iter(()))


def erased_bytes_stay_in_stored_snapshots(patches: Patches) -> None:
    """Only batches of the log are searched for erased entries."""

    def feed(self: LogSurvey, record: LogRecord) -> None:
        if record.kind == KIND_BATCH:
            examine(self, record)

    examine = patches.replace(LogSurvey, "_feed", feed)


def reports_count_although_erased_data_came_later(patches: Patches) -> None:
    """A report is never outdated, so an erasure is complete before the pass for late data."""
    patches.replace(reports, "_vector", lambda report, name: None)


def erased_bytes_stay_in_the_quarantine(patches: Patches) -> None:
    """Quarantined records keep the data of erased subjects."""
    patches.replace(LogSurvey, "redact_quarantined_record", lambda self, record: None)


def late_removals_keep_their_places(patches: Patches) -> None:
    """No other pass follows when removals arrive, which name personal places."""

    def arrived(self: ErasedSubjects, *given: Any) -> Any:
        late = self.late_arrivals
        removals = judge(self, *given)
        if not removals:
            self.late_arrivals = late
        return removals

    judge = patches.replace(ErasedSubjects, "removals_for_arrivals", arrived)
