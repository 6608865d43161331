"""Records how wrong each clock was at each moment, and which peers each node heard.

Checkers compare these records with true time: see ``checkers.beliefs``. Nodes cannot see them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from crdtmem.testing.world.devices import Clock
from crdtmem.testing.world.event_heap import EventHeap

_MILLION: Final = 1_000_000

_GAP_US: Final = 7_000_000
"""A longer silence ends a contact: peers probe each other every five seconds."""


class Setting(NamedTuple):
    """A clock's error and rate from ``at_us`` on, and the jump that has led there."""

    at_us: int
    error_us: int
    drift_ppm: int
    jump_us: int

    def error_at(self, at_us: int) -> int:
        """Return the error at a later time."""
        return self.error_us + (at_us - self.at_us) * self.drift_ppm // _MILLION


class RecordedClock(Clock):
    """A clock that keeps all its settings. An *error* is the shown time less the true time."""

    __slots__ = ("settings",)

    def __init__(self, kernel: EventHeap) -> None:
        super().__init__(kernel)
        self.settings = [Setting(0, 0, 0, 0)]

    @property
    def error_us(self) -> int:
        """The present error."""
        return self.now_us() - self._kernel.now_us

    def jump(self, by_us: int) -> None:
        """See ``Clock``."""
        super().jump(by_us)
        self.settings.append(Setting(self._kernel.now_us, self.error_us, self.drift_ppm, by_us))

    def drift(self, parts_per_million: int) -> None:
        """See ``Clock``."""
        super().drift(parts_per_million)
        self.settings.append(Setting(self._kernel.now_us, self.error_us, self.drift_ppm, 0))

    def correct(self) -> None:
        """Let the clock show true time from now on."""
        self.drift(0)
        self.jump(-self.offset_us)

    def stretches(self, since_us: int, until_us: int) -> list[tuple[Setting, int, int]]:
        """Return the settings of a period, each with its first and its last error there."""
        ends_us = [*[setting.at_us for setting in self.settings[1:]], until_us]
        return [
            (one, one.error_at(max(one.at_us, since_us)), one.error_at(min(end_us, until_us)))
            for one, end_us in zip(self.settings, ends_us, strict=True)
            if one.at_us <= until_us and end_us >= since_us
        ]

    def errors_us(self, since_us: int, until_us: int) -> list[int]:
        """Return the errors of a period at its ends and around each change."""
        return [error for _, *errors in self.stretches(since_us, until_us) for error in errors]


@dataclass(slots=True)
class Contact:
    """A period in which one stream brought bytes from a peer without a long silence."""

    peer: str
    since_us: int
    until_us: int
    # By direction, the error that the peer's belief could have at ``since_us``, once computed.
    told_us: dict[int, float] = field(default_factory=dict)


class Contacts:
    """The starts of one machine's node, and its contacts, oldest first."""

    def __init__(self) -> None:
        self.starts_us: list[int] = []
        self.all: list[Contact] = []
        self._open: dict[int, Contact] = {}

    def heard(self, stream: int, peer: str, now_us: int) -> None:
        """Note bytes on a stream."""
        contact = self._open.get(stream)
        if contact is None or contact.until_us < now_us:
            contact = self._open[stream] = Contact(peer, now_us, now_us)
            self.all.append(contact)
        contact.until_us = now_us + _GAP_US

    def lost(self, stream: int, now_us: int) -> None:
        """Note the end of a stream."""
        if (contact := self._open.pop(stream, None)) is not None:
            contact.until_us = min(contact.until_us, now_us)

    def ended(self, now_us: int) -> None:
        """Note the end of the process."""
        for stream in list(self._open):
            self.lost(stream, now_us)

    def covers(self, peer: str, since_us: int, until_us: int) -> bool:
        """Return whether one contact with a peer lasted for a whole period."""
        return any(
            one.peer == peer and one.since_us <= since_us and one.until_us >= until_us
            for one in self.all
        )
