"""Decides which reports of an erasure count, since erased data may reach a member after its report.

For example, ``eu`` writes about a person while ``us`` erases that person. ``us`` searches its store
and reports, and only then receives the write. Its report must not complete the erasure.

So a report has two version vectors. ``FOUND`` covers the erased deltas that the member has held,
and ``SEARCHED`` the deltas that it had joined when its search began. A report is *outdated* while
its ``SEARCHED`` lacks part of any report's ``FOUND``, and its member then searches and reports
again. The writer of an erased delta always finds it, so once every member has a report that is not
outdated, no erased delta is still on its way to a store.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from crdtmem.crdt.subjects import RECORD_TIME, Erasure
from crdtmem.crdt.version_vector import VersionVector

FOUND: Final = "found"
SEARCHED: Final = "searched"
"""The fields of a report with its two vectors, each as a flat list."""


class Reports:
    """The last report of each member on one erasure."""

    __slots__ = ("_all", "found", "of_record")

    def __init__(self) -> None:
        self._all: dict[int, Any] = {}
        self.of_record: dict[int, Any] = {}
        """By replica: the reports that were not signed for another record of the erasure."""
        self.found = VersionVector()
        """Covers the erased deltas that any of these members has held."""

    def add(self, replica: int, report: Any) -> None:
        """Replace the report of a member; ``count`` has to follow."""
        self._all[replica] = report

    def count(self, erasure: Erasure | None) -> dict[int, Any]:
        """Return by replica the reports that count, given the erasure's record if it is known."""
        self.of_record = {
            replica: report
            for replica, report in self._all.items()
            if erasure is None or _field(report, RECORD_TIME) in (None, erasure.at_us)
        }
        self.found = VersionVector()
        for report in self.of_record.values():
            self.found.join(_vector(report, FOUND) or {})
        return {
            replica: report
            for replica, report in self.of_record.items()
            # A stored report without vectors cannot be judged, and stays valid.
            if (searched := _vector(report, SEARCHED)) is None or searched.dominates(self.found)
        }

    def found_by(self, replica: int) -> VersionVector:
        """Return the vector ``FOUND`` of a member's report; it is empty without a report."""
        return _vector(self.of_record.get(replica), FOUND) or VersionVector()

    def names(self, replica: int) -> bool:
        """Return whether any report lists a replica among the members that have to report."""
        name = f"{replica:016x}"
        listed = [_field(report, "members") for report in self.of_record.values()]
        return any(type(members) in (list, tuple) and name in members for members in listed)


def _field(report: Any, name: str) -> Any:
    return report.get(name) if isinstance(report, Mapping) else None


def _vector(report: Any, name: str) -> VersionVector | None:
    """Return a vector of a report, ``None`` if it is missing or malformed."""
    flat = _field(report, name)
    if type(flat) not in (list, tuple):
        return None
    try:
        return VersionVector.from_flat(flat)
    except ValueError:
        return None
