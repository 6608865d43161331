"""A schedule: faults, and the turns at which an application acts between them.

A schedule stays valid when any step is removed, so that Hypothesis can shrink it freely. Its
``repr`` is the code that makes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from os import PathLike
from typing import Any, Final

from crdtmem.common.event_loops import refuse_on_own_loop
from crdtmem.errors import UnknownName
from crdtmem.testing.regions import Regions
from crdtmem.testing.reports import save_picture

FAULTS: Final = ("cut", "heal", "delay", "crash", "restart", "skew", "advance")
"""The methods of ``Regions`` that a schedule can call."""

PAUSE_MS: Final = 250
"""Enough for a write to reach all regions over working links."""


class Fault:
    """A call of a method of ``Regions``: ``Fault("cut", "eu")`` is ``regions.cut("eu")``."""

    def __init__(self, kind: str, *regions: str, **options: float) -> None:
        if kind not in FAULTS:
            raise UnknownName(f"there is no fault {kind!r:.40}", hint=f"use {', '.join(FAULTS)}")
        self.kind, self.regions, self.options = kind, regions, options

    def __repr__(self) -> str:
        options = [f"{name}={value!r}" for name, value in self.options.items()]
        return f"Fault({', '.join([repr(self.kind), *map(repr, self.regions), *options])})"


@dataclass(frozen=True)
class Turn:
    """A moment at which the application acts in a region. ``action`` is a value of the test."""

    region: str
    action: Any = None


@dataclass(frozen=True)
class Schedule:
    """The regions, steps and seed of one run."""

    names: Sequence[str]
    steps: Sequence[Fault | Turn]
    seed: int = 0

    @contextmanager
    def regions(
        self, *, picture: str | PathLike[str] | None = None, **options: Any
    ) -> Iterator[Regions]:
        """Open the schedule's ``Regions`` for a ``with`` block; ``options`` go to that class.

        An error of the block saves the timeline at ``picture``.
        """
        with Regions(*self.names, seed=self.seed, **options) as regions:
            try:
                yield regions
            except BaseException as error:
                if picture is not None:
                    try:
                        save_picture(regions, picture)
                    except OSError as refusal:
                        error.add_note(f"The timeline was not saved: {refusal}")
                raise

    def play(self, regions: Regions, *, pause_ms: float = PAUSE_MS) -> Iterator[Turn]:
        """Inject the faults and yield the turns; a region that is down misses its turns.

        The regions converge first, so all hold the test's initial data. ``pause_ms`` pass after
        each turn. After the last step, links heal, crashed regions restart, and all converge;
        clocks stay skewed. Iterate in blocking code, and call ``regions.run`` within a turn.
        """
        refuse_on_own_loop("play a schedule outside regions.run, and call run within each turn")
        regions.converge()
        for step in self.steps:
            if isinstance(step, Fault):
                getattr(regions, step.kind)(*step.regions, **step.options)
            elif regions.is_up(step.region):
                yield step
                regions.advance(pause_ms)
        regions.heal()
        for name in regions:
            if not regions.is_up(name):
                regions.restart(name)
        regions.converge()
