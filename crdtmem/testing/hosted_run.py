"""``HostedRun``: runs an application as one program in each region, through a schedule's steps."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final

from crdtmem.testing.failures import Stuck
from crdtmem.testing.process import Process
from crdtmem.testing.program import NODE_IS_DOWN, Application, Program
from crdtmem.testing.regions import Regions
from crdtmem.testing.steps import Fault, Request, Turn

__tracebackhide__ = True  # pytest shows only the frames of the application.

_START_S: Final = 60
_TIME_OUTS_S: Final = 15
"""How long the faults outlast the last turn while requests are open: a client gives up in 10 s."""

_AFTERMATH_S: Final = 0.5
"""How long a fault may still strike after the requests have ended, as at a worker's frames."""

_POLL_S: Final = 0.05
_SETTLING_S: Final = 0.25
"""The time that started workers get to register at their nodes."""


class HostedRun:
    """One call of ``Schedule.run``. Its methods are called on the loop, outside any process."""

    def __init__(self, regions: Regions, application: Application, home: str | None) -> None:
        self._regions, self._application, self._home = regions, application, home
        self._loop = regions._loop
        self._programs: dict[str, Program] = {}
        self._remains: list[Awaitable[None]] = []
        self._open: dict[asyncio.Task[None], None] = {}
        # The faults that wait for a frame, each with the number of the frame that it strikes.
        self._armed: list[tuple[int, Fault]] = []
        self._frames = 0
        self._failure: asyncio.Future[BaseException] = self._loop.create_future()
        self.requests: list[Request] = []

    async def run(self, steps: Iterable[Fault | Turn], *, resend: bool, drain_ms: float) -> None:
        """Run the application, and raise the first error of a request, a worker or a task."""
        regions = self._regions
        await regions.converge()
        regions._hosted, regions._gateway().on_frame = self, self._count_frame
        playing = self._loop.create_task(self._play(steps, resend, drain_ms))
        try:
            ends: list[asyncio.Future[Any]] = [playing, self._failure]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            playing.cancel()
            regions._hosted, self._armed = None, []
            self._remains += [program.kill() for program in self._programs.values()]
            await asyncio.gather(*self._remains)
        # The first error of any task may be the cause of a later one, or of a request that hangs.
        if (error := self._loop.take_error()) is not None:
            raise error
        if self._failure.done():
            raise self._failure.result()
        playing.result()
        await regions.converge()

    async def _play(self, steps: Iterable[Fault | Turn], resend: bool, drain_ms: float) -> None:
        regions = self._regions
        for name in regions:
            self._start(name)
        await self._await_starts()
        for step in steps:
            if isinstance(step, Fault):
                await self._inject(step)
                continue
            request = Request(len(self.requests), self._home or step.region, step.action)
            self.requests.append(request)
            task = self._send(request)
            if step.fault is not None:
                self._armed.append(armed := (self._frames + step.at_frame, step.fault))
                if step.fault.kind == "lose":
                    lose = partial(self._strike_unless_struck, armed, request.region)
                    task.add_done_callback(lose, context=self._loop.own_context)
            await self._pass(step.gap_ms / 1_000)
        await self._await_requests(_TIME_OUTS_S)
        await self._pass(_AFTERMATH_S)
        self._armed = []
        await self._recover()
        for request in self.requests if resend else ():
            if not request.is_answered:
                self._send(request, "resent ")
                await self._await_requests()
        await self._pass(drain_ms / 1_000)

    async def _inject(self, fault: Fault) -> None:
        waiting = getattr(self._regions, fault.kind)(*fault.regions, **fault.options)
        if waiting is not None:
            await waiting

    async def _recover(self) -> None:
        """End all faults, and wait for the open requests and for the programs that are frozen."""
        self._regions._recover()
        await self._await_requests()
        await self._until(lambda: not any(one.process.freezes for one in self._programs.values()))
        await self._await_starts()

    async def _await_starts(self) -> None:
        def late() -> list[str]:
            up = filter(self._regions.is_up, self._programs)
            return [name for name in up if not self._programs[name].has_started]

        if not await self._until(lambda: not late(), _START_S):
            raise Stuck(
                f"the program in {late()[0]} has not started within {_START_S} s of virtual time. "
                f"{self._regions._situation()}"
            )
        await self._pass(_SETTLING_S)

    async def _until(self, condition: Callable[[], bool], limit_s: float = float("inf")) -> bool:
        end_s = self._loop.time() + limit_s
        while not condition() and self._loop.time() < end_s:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(_POLL_S)
        return condition()

    async def _await_requests(self, limit_s: float | None = None) -> None:
        if self._open:
            await asyncio.wait(self._open, timeout=limit_s)

    async def _pass(self, seconds: float) -> None:
        if seconds:
            await asyncio.sleep(seconds)

    # ------------------------------------------------------------------ programs

    def _start(self, name: str) -> None:
        process = Process(name, self._regions._machine(name).clock)
        program = self._programs[name] = Program(self._application, self._regions._driver, process)
        self._watch(program.lifetime, process)

    def kill(self, name: str) -> None:
        """Kill the program of a region, and start it again."""
        self._remains.append(self._programs[name].kill())
        self._start(name)

    def freeze(self, name: str, ms: float) -> None:
        """Freeze the program of a region."""
        self._programs[name].process.freeze(ms)

    def _send(self, request: Request, prefix: str = "") -> asyncio.Task[None]:
        program = self._programs[request.region]

        async def handle() -> None:
            try:
                result = await program.handle(request, f"{prefix}request {request.number}")
                if not program.process.is_dead:
                    request.result, request.is_answered = result, True
            except* NODE_IS_DOWN:
                request.is_answered = False

        self._open[task := program.process.spawn(handle())] = None
        self._watch(task, program.process)
        return task

    def _watch(self, task: asyncio.Task[Any], process: Process) -> None:
        def note_end(_: object) -> None:
            self._open.pop(task, None)
            error = None if task.cancelled() else task.exception()
            if error is not None and not process.is_dead and not self._failure.done():
                self._failure.set_result(error)

        task.add_done_callback(note_end, context=self._loop.own_context)

    def _count_frame(self, region: str) -> None:
        due = [fault for frame, fault in self._armed if frame <= self._frames]
        self._armed = [one for one in self._armed if one[0] > self._frames]
        self._frames += 1
        for fault in due:
            self._strike(fault, region)

    def _strike_unless_struck(self, armed: tuple[int, Fault], region: str, _task: object) -> None:
        if armed in self._armed:
            self._armed.remove(armed)
            self._strike(armed[1], region)

    def _strike(self, fault: Fault, region: str) -> None:
        getattr(self._regions, fault.kind)(*fault.regions_for(region), **fault.options)
