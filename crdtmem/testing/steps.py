"""The steps of a schedule, and the outcome of a request. The ``repr`` of a step is its code."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Final

from crdtmem.errors import InvalidValue, UnknownName

FAULTS: Final = ("cut", "heal", "delay", "crash", "restart", "skew", "advance")
"""The methods of ``Regions`` that a schedule calls between its turns."""

PROGRAM_FAULTS: Final = ("kill", "freeze")
"""The faults of the application's own process, which only ``Schedule.run`` starts."""

ALL_FAULTS: Final = (*FAULTS, *PROGRAM_FAULTS, "lose")

_OF_ONE_REGION: Final = ("cut", "crash", "restart", "skew", *PROGRAM_FAULTS, "lose")

PAUSE_MS: Final = 250
"""Enough for a write to reach all regions over working links."""


class Fault:
    """A call of a method of ``Regions``: ``Fault("cut", "eu")`` is ``regions.cut("eu")``."""

    def __init__(self, kind: str, *regions: str, **options: float) -> None:
        if kind not in ALL_FAULTS:
            raise UnknownName(
                f"there is no fault {kind!r:.40}", hint=f"use {', '.join(ALL_FAULTS)}"
            )
        self.kind, self.regions, self.options = kind, regions, options

    def regions_for(self, region: str) -> tuple[str, ...]:
        """Return the regions that the fault hits if it strikes at a frame of a region's program."""
        return self.regions or ((region,) if self.kind in _OF_ONE_REGION else ())

    def __repr__(self) -> str:
        options = [f"{name}={value!r}" for name, value in self.options.items()]
        return f"Fault({', '.join([repr(self.kind), *map(repr, self.regions), *options])})"


@dataclass(frozen=True)
class Turn:
    """A moment at which the application acts in a region. ``action`` is a value of the test.

    The next step follows ``gap_ms`` after the start of this one. ``fault`` strikes after
    ``at_frame`` more frames have passed between any program and its node; without a region, it hits
    the next frame's program or its region. A disk is lost at the end of the turn's request at the
    latest, before its writes can have left.
    """

    region: str
    action: Any = None
    _: KW_ONLY
    gap_ms: float = field(default=PAUSE_MS, compare=False)
    fault: Fault | None = field(default=None, compare=False)
    at_frame: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        if self.fault is not None and getattr(self.fault, "kind", "advance") == "advance":
            raise InvalidValue(
                f"{self.fault!r:.60} cannot strike at a frame",
                hint='pass a fault that takes no time, such as Fault("kill")',
            )

    def __repr__(self) -> str:
        shown = [repr(self.region)] + ([] if self.action is None else [repr(self.action)])
        if self.gap_ms != PAUSE_MS:
            shown.append(f"gap_ms={self.gap_ms!r}")
        if self.fault is not None:
            shown.append(f"fault={self.fault!r}, at_frame={self.at_frame}")
        return f"Turn({', '.join(shown)})"


@dataclass(slots=True)
class Request:
    """A turn that ``Schedule.run`` has passed to the application, and its outcome."""

    number: int
    """The position among the turns of the schedule, from 0; a resent request keeps it."""
    region: str
    """The region whose program serves the request."""
    action: Any = None
    """The action of the turn."""
    is_answered: bool = False
    """Whether the handler has returned. If not, it may have done none, some or all of its work."""
    result: Any = None
    """The value that the handler has returned."""
    replica: int = 1
    """The number of the region's program that has got the request last, from 1."""
