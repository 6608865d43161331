"""Records moments of a cluster, and checks what its members still know of them."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from random import Random
from typing import Any, Final, NamedTuple

from crdtmem.api.versions import Version
from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.redaction import previous_hash_of
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import HistoryGap
from crdtmem.history.time_travel import LONGEST_PAGE, HistoryReader
from crdtmem.replica.log_page import cursor_text
from crdtmem.replica.read_results import Reading
from simulations.checkers.erasure import content_of
from simulations.errors import SafetyViolation
from simulations.node import Machine
from simulations.node_services import finish, histories_of

_TEXT: Final = re.compile(rb"text\d{7};")


def text(number: int) -> str:
    """Return a text that occurs once, and that ``require_gone`` finds on a disk."""
    return f"text{number:07};"


class _Moment(NamedTuple):
    """The entries of some places at a vector, which all members had at ``at_us``."""

    at_us: int
    vector: VersionVector
    entries: dict[KeyPlace, list[Any]]


class Past:
    """The recorded moments, oldest first."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._moments: deque[_Moment] = deque()
        self._readers: dict[str, tuple[object, HistoryReader]] = {}
        self.reads = 0
        """The number of reads of the past that were compared."""

    def record(self, machine: Machine, places: Iterable[KeyPlace]) -> None:
        """Record what a machine holds at some places now."""
        now_us = machine.clock.now_us()
        entries = {place: _entries(machine.replica.read(*place, now_us)) for place in places}
        self._moments.append(_Moment(now_us, machine.engine.state.vector.copy(), entries))

    def forget(self, before_us: int, places: Iterable[KeyPlace] | None = None) -> None:
        """Expect nothing any more of the moments before a time, at some places or at all."""
        while places is None and self._moments and self._moments[0].at_us < before_us:
            self._moments.popleft()
        for place in places or ():
            for moment in [one for one in self._moments if one.at_us < before_us]:
                moment.entries.pop(place, None)

    def reader(self, machine: Machine) -> HistoryReader:
        """Return the reads of the past of a machine's process, with an index as old as that."""
        if self._readers.get(machine.name, (None,))[0] is not machine.process:
            self._readers[machine.name] = machine.process, histories_of(machine)
        return self._readers[machine.name][1]

    def versions(self, machine: Machine, place: KeyPlace) -> list[Version]:
        """Return the versions of a place that a machine lists."""
        # With a cursor, the page is not shared with concurrent callers, which needs an event loop.
        page = self.reader(machine).history(*place, cursor_text(0, pack_dot(1, 1)), LONGEST_PAGE)
        return finish(page).versions

    def require_equal_versions(
        self, machines: list[Machine], place: KeyPlace, since_us: int
    ) -> None:
        """Fail unless some machines list the same versions of a place since a time."""
        listed = [
            [one for one in self.versions(machine, place) if one.physical_us >= since_us]
            for machine in machines
        ]
        if any(one != listed[0] for one in listed):
            raise SafetyViolation("past", f"the members list other versions of {place}: {listed}")

    def require_readable(self, machine: Machine, places_per_moment: int, gaps: int = 0) -> None:
        """Fail unless a machine has so many gaps, and reads drawn places of each moment rightly."""
        reader = self.reader(machine)
        finish(reader.catch_up())
        if len(found_gaps := finish(reader.gaps())) != gaps:
            raise SafetyViolation("past", f"{machine.name} has the gaps {found_gaps}")
        for at_us, vector, entries in self._moments:
            days = (machine.clock.now_us() - at_us) / 86_400e6
            for place in self._random.sample(sorted(entries), min(places_per_moment, len(entries))):
                asked = (
                    f"{machine.name} reads {place} as of {Context(vector)}, {days:.1f} days ago,"
                )
                try:
                    found = _entries(finish(reader.read(*place, vector)))
                except HistoryGap as gap:
                    raise SafetyViolation("past", f"{asked} with a gap: {gap}") from gap
                if found != entries[place]:
                    raise SafetyViolation("past", f"{asked} as {found}, not {entries[place]}")
                self.reads += 1


def _entries(reading: Reading) -> list[Any]:
    return [(dot, repr(value), stamp.order) for dot, value, stamp in reading.entries]


def texts_in(contents: Iterable[bytes]) -> set[str]:
    """Return the results of ``text`` that some bytes contain."""
    return {found.decode() for data in contents for found in _TEXT.findall(data)}


def require_gone(machine: Machine, texts: set[str]) -> None:
    """Fail if the disk of a machine holds any of some texts, or its store is not sound."""
    for where, data in content_of(machine):
        if left := texts & texts_in([data]):
            raise SafetyViolation("expiry", f"{where} of {machine.name} holds {sorted(left)}")
    assert machine.store is not None
    if problems := machine.store.verify(previous_of=previous_hash_of).problems:
        raise SafetyViolation("store", f"{machine.name}: {problems[0]}")
