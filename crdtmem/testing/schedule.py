"""A schedule: faults, and the turns at which an application acts between them.

A schedule stays valid when any step is removed, so that Hypothesis can shrink it freely. Its
``repr`` is the code that makes it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import KW_ONLY, dataclass
from os import PathLike
from typing import Any, Final

from crdtmem.api.working import check_range
from crdtmem.client.client import Client, connect
from crdtmem.common.event_loops import refuse_on_own_loop
from crdtmem.errors import InvalidValue
from crdtmem.testing.hosted_run import LONGEST_LEASE_MS, HostedRun, RunOptions
from crdtmem.testing.program import Application
from crdtmem.testing.regions import Regions, check_time
from crdtmem.testing.reports import save_picture
from crdtmem.testing.steps import Fault, Request, Turn
from crdtmem.testing.threads.locks import replace_earlier_locks

__tracebackhide__ = True  # pytest shows only the frames of the application.

DRAIN_MS: Final = 40_000
"""The time that workers get at the end of a run: more than the lease of ``Tasks.work``."""

_DRAIN_WITHOUT_WORKER_MS: Final = 1_000
_MOST_REPLICAS: Final = 16

ON_EXAMPLE: Final[list[Callable[[], None]]] = []
"""Called before a schedule opens its regions."""


@dataclass(frozen=True)
class Schedule:
    """The regions, steps and seed of one run. ``run`` begins with the fault ``opening``."""

    names: Sequence[str]
    steps: Sequence[Fault | Turn]
    seed: int = 0
    _: KW_ONLY
    opening: Fault | None = None

    def _repr_pretty_(self, printer: Any, _cycle: bool) -> None:
        """Let Hypothesis print the code of this schedule, with a line for each step."""
        with printer.group(4, f"Schedule({self.names!r}, [", ""):
            for step in self.steps:
                printer.break_()
                printer.text(f"{step!r},")
        printer.break_()
        opening = "" if self.opening is None else f", opening={self.opening!r}"
        printer.text(f"], seed={self.seed}{opening})")

    @contextmanager
    def regions(
        self, *, picture: str | PathLike[str] | None = None, **options: Any
    ) -> Iterator[Regions]:
        """Open the schedule's ``Regions`` for a ``with`` block; ``options`` go to that class.

        An error of the block saves the timeline at ``picture``.
        """
        for tell in ON_EXAMPLE:
            tell()
        with ExitStack() as undo, Regions(*self.names, seed=self.seed, **options) as regions:
            try:
                regions._gateway()  # The locks that the test makes from now on take turns too.
                replace_earlier_locks(undo)
                yield regions
                if (failure := regions._loop.errors.take()) is not None:
                    raise failure
            except BaseException as error:
                if _hypothesis_prints_nothing():
                    error.add_note(repr(self))
                if picture is not None:
                    try:
                        save_picture(regions, picture)
                    except OSError as refusal:
                        error.add_note(f"The timeline was not saved: {refusal}")
                raise

    def run(
        self,
        regions: Regions,
        handle: Callable[[Any, Request], Any],
        *,
        serve: Callable[[Any], Any] | None = None,
        start: Callable[[str], Any] | None = None,
        home: str | None = None,
        replicas: int = 1,
        resend: bool = False,
        drain_ms: float | None = None,
        allow_failed_tasks: bool = False,
    ) -> list[Request]:
        """Run the application as ``replicas`` programs in each region, and return its requests.

        - ``handle(memory, request)`` serves a turn. Requests overlap, and faults strike in them.
        - ``serve(memory)`` is each program's worker.
        - ``start(region)`` returns the ``memory`` of these two, or a context manager for it. It is
          called again after each kill. By default it connects to the region's node.
        - ``home`` is the region of all requests. The programs of a region take them in turn.
        - ``resend`` sends each request without an answer once more, after the faults have ended.
        - ``drain_ms`` pass at the end: by default 40 s with ``serve``, or with ``start`` after a
          kill; otherwise 1 s. With ``serve``, the default also outlasts the lease of a lost claim.

        Each function may be ``async``. A plain one runs in a thread, with a blocking client.

        After a fault, ``Unreachable`` and ``NotCaughtUp`` leave a request unanswered, and start
        ``serve`` or ``start`` again. The call raises any other error of these functions, or of
        their tasks and threads. It raises ``ProgramFailed`` if a function never ran, or if errors
        have used up the attempts of a task, unless ``allow_failed_tasks``. At its end the links are
        healed, the programs have stopped, and the regions have converged.
        """
        refuse_on_own_loop("call schedule.run outside regions.run, and await nothing of it")
        _check_functions(handle=handle, serve=serve, start=start)
        check_range(replicas, 1, _MOST_REPLICAS, "replicas")

        async def connected(region: str) -> Client:
            return await connect(regions.url(region))

        awaits_leases = drain_ms is None and serve is not None
        if drain_ms is None:
            # The result of ``start`` may hold a lease in the background, as a learner does.
            may_lease = serve is not None or (start is not None and self._ends_a_program())
            drain_ms = DRAIN_MS if may_lease else _DRAIN_WITHOUT_WORKER_MS
        check_time("drain_ms", drain_ms)
        for name in [home] if home else {one.region for one in self.steps if isinstance(one, Turn)}:
            regions.is_up(name)
        steps = [*filter(None, [self.opening]), *self.steps]
        gaps_ms = sum(one.gap_ms for one in steps if isinstance(one, Turn))
        regions._gateway().time.include_test()
        options = RunOptions(home, replicas, resend, drain_ms, awaits_leases, allow_failed_tasks)
        hosted = HostedRun(regions, Application(start or connected, handle, serve), options)
        with ExitStack() as undo:
            replace_earlier_locks(undo)
            takes_ms = gaps_ms + drain_ms + awaits_leases * LONGEST_LEASE_MS
            regions._driver.wait(lambda: hosted.run(steps), takes_ms)
        return hosted.requests

    def _ends_a_program(self) -> bool:
        faults = [step if isinstance(step, Fault) else step.fault for step in self.steps]
        return any(fault is not None and fault.kind in ("kill", "lose") for fault in faults)


def _check_functions(**functions: object) -> None:
    for name, function in functions.items():
        if not callable(function) and (function is not None or name == "handle"):
            raise InvalidValue(
                f"{name} must be a function, not {function!r:.60}",
                hint="pass the function, without a call",
            )


def _hypothesis_prints_nothing() -> bool:
    """Return whether a plugin, such as that of Schemathesis, has turned off printing examples."""
    if (core := sys.modules.get("hypothesis.core")) is None:
        return False
    printer = core.RepresentationPrinter()
    printer.pretty(0)
    return not printer.getvalue()
