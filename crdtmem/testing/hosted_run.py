"""``HostedRun``: runs an application as programs in each region, through a schedule's steps."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from crdtmem.common.event_loops import retrieve_error
from crdtmem.errors import InvalidValue
from crdtmem.testing.failures import ProgramFailed, Stuck
from crdtmem.testing.modules import separate_modules
from crdtmem.testing.own_mappings import separate_environments
from crdtmem.testing.process import Process
from crdtmem.testing.program import Application, Program
from crdtmem.testing.regions import Regions
from crdtmem.testing.remains import note_generators, unwind
from crdtmem.testing.responses import Response, answer_as_a_server
from crdtmem.testing.steps import PROGRAM_FAULTS, Fault, Request, Turn
from crdtmem.testing.system_stand_ins import end_with_programs
from crdtmem.testing.vacuity import Handlers, refuse_missing_awaits, tasks_at

__tracebackhide__ = True  # pytest shows only the frames of the application.

_START_S: Final = 60
_SHUTDOWN_S: Final = 120
_TIME_OUTS_S: Final = 15
"""How long the faults outlast the last turn while requests are open: a client gives up in 10 s."""

_AFTERMATH_S: Final = 0.5
"""How long a fault may still strike after the requests have ended, as at a worker's frames."""

LONGEST_LEASE_MS: Final = 600_000
"""How much longer than its drain a run waits for the end of a lease."""

_POLL_S: Final = 0.05
_SETTLING_S: Final = 0.25
"""The time that started workers get to register at their nodes."""


_STAND_INS: Final = (
    separate_environments, separate_modules, answer_as_a_server, refuse_missing_awaits,
    note_generators, end_with_programs,
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options of ``Schedule.run``."""

    home: str | None
    replicas: int
    resend: bool
    drain_ms: float
    awaits_leases: bool
    """Whether the drain goes on while a fault has left a task with a worker that is gone."""
    allow_failed_tasks: bool


class HostedRun:
    """One call of ``Schedule.run``. Its methods are called on the loop, outside any process."""

    def __init__(self, regions: Regions, application: Application, options: RunOptions) -> None:
        self._regions, self._application, self._options = regions, application, options
        self._loop, self._gateway = regions._loop, regions._gateway()
        self._programs: dict[tuple[str, int], Program] = {}
        self._sent = Counter[str]()
        # For each open request a future that ends with it or with its program, and that program.
        self._open: dict[asyncio.Future[None], Program] = {}
        # The faults that wait for a frame, each with the number of the frame that it strikes.
        self._armed: list[tuple[int, Fault]] = []
        self._frames = 0
        self._handlers = Handlers()
        self._failure: asyncio.Future[BaseException] = self._loop.create_future()
        self.requests: list[Request] = []

    async def run(self, steps: Iterable[Fault | Turn]) -> None:
        """Run the application, and raise the first error of a request, a worker or a task."""
        regions = self._regions
        await regions.converge()
        began_s = self._loop.time()
        await self._handlers.note_start(regions._machine(next(filter(regions.is_up, regions))))
        with ExitStack() as undo:
            for install in (*_STAND_INS, self._handlers.watch_claims):
                install(undo)
            playing = await self._host(steps)
        # The first error of any task may be the cause of a later one, or of a request that hangs.
        if (error := self._loop.errors.take()) is not None:
            raise error
        if self._failure.done():
            raise self._failure.result()
        playing.result()
        await regions.converge()
        if not self._options.allow_failed_tasks:
            had_faults = regions._has_outage_since(began_s)
            await self._handlers.check(regions._machine(regions.names[0]), had_faults=had_faults)

    async def _host(self, steps: Iterable[Fault | Turn]) -> asyncio.Task[None]:
        """Play the steps until their end or a failure, and stop the programs."""
        self._regions._hosted, self._gateway.on_frame = self, self._count_frame
        self._loop.on_handler.append(self._watch_handler)
        self._loop.on_callback.append(self._count_callback)
        playing = self._loop.create_task(self._play(steps))
        try:
            ends: list[asyncio.Future[Any]] = [playing, self._failure]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            playing.cancel()
            self._regions._hosted = self._gateway.on_frame = None
            self._loop.on_handler.remove(self._watch_handler)
            self._loop.on_callback.remove(self._count_callback)
            self._armed, processes = [], [one.process for one in self._programs.values()]
            for process in processes:
                process.stop(is_killed=False)
            await unwind(processes, self._loop.jobs)
        return playing

    async def _play(self, steps: Iterable[Fault | Turn]) -> None:
        options, began_s = self._options, self._loop.time()
        for name in self._regions:
            for replica in range(1, options.replicas + 1):
                self._start(name, replica)
        await self._await_starts()
        for step in steps:
            if isinstance(step, Fault):
                await self._inject(step)
                continue
            request = Request(len(self.requests), options.home or step.region, step.action)
            self.requests.append(request)
            ended = self._send(request)
            if step.fault is not None:
                self._armed.append(armed := (self._frames + step.at_frame, step.fault))
                if step.fault.kind == "lose":
                    lose = partial(self._strike_unless_struck, armed, self._open[ended].process)
                    ended.add_done_callback(lose)
            await self._pass(step.gap_ms / 1_000)
        await self._await_requests(_TIME_OUTS_S)
        await self._pass(_AFTERMATH_S)
        self._armed = []
        await self._recover()
        for request in self.requests if options.resend else ():
            if not request.is_answered:
                self._send(request, "resent ")
                await self._await_requests()
        await self._drain(began_s)
        if stopping := [one.lifetime for one in self._programs.values() if one.shut_down()]:
            await asyncio.wait(stopping, timeout=_SHUTDOWN_S)

    async def _drain(self, began_s: float) -> None:
        """Give the workers time, also for the tasks whose lease outlasts that time."""
        drain_s, regions = self._options.drain_ms / 1_000, self._regions
        await self._pass(drain_s)
        if not (self._options.awaits_leases and self._has_had_faults(began_s)):
            return

        async def leases() -> set[tuple[object, int]]:
            claimed = await tasks_at(regions._machine(regions.names[0]), "claimed")
            return {(place, task.until_us) for place, task in claimed.items()}

        # A worker that lives moves the end of its lease.
        stranded, end_s = await leases(), self._loop.time() + LONGEST_LEASE_MS / 1_000
        while stranded and self._loop.time() < end_s:
            stranded &= await leases()
            await self._pass(drain_s)

    def _has_had_faults(self, began_s: float) -> bool:
        return bool(self._regions._killed) or self._regions._has_outage_since(began_s)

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
            waiting = [one.process for one in self._programs.values() if not one.has_started]
            return [one.name for one in waiting if self._regions.is_up(one.region)]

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

    def _start(self, region: str, replica: int) -> None:
        process = self._gateway.new_program(region, replica if self._options.replicas > 1 else 0)
        process.on_response = partial(self._note_response, process)
        program = Program(self._application, process, partial(self._require_fault, process))
        self._programs[region, replica] = program
        self._watch(program.lifetime, process)

    def replicas(self, replica: int | None) -> Iterable[int]:
        """Return the numbers of the programs that a fault hits. Raises ``InvalidValue``."""
        numbers = range(1, self._options.replicas + 1)
        if replica is not None and replica not in numbers:
            raise InvalidValue(
                f"there is no replica {replica!r:.20}",
                hint=f"a region runs {len(numbers)}, numbered from 1",
            )
        return numbers if replica is None else [replica]

    def kill(self, name: str, replica: int | None = None) -> None:
        """Kill one program of a region or all, and start them again."""
        for number in self.replicas(replica):
            program = self._programs[name, number]
            program.process.stop(is_killed=True)
            self._regions._killed.append(program.process)
            for ended in [ended for ended, server in self._open.items() if server is program]:
                self._end(ended)
            self._start(name, number)

    def freeze(self, name: str, ms: float, replica: int | None = None) -> None:
        """Freeze one program of a region or all."""
        for number in self.replicas(replica):
            self._programs[name, number].process.freeze(ms)

    def _send(self, request: Request, prefix: str = "") -> asyncio.Future[None]:
        """Hand a request to the next program of its region, as a load balancer does."""
        request.replica = self._sent[request.region] % self._options.replicas + 1
        self._sent[request.region] += 1
        program, ended = self._programs[request.region, request.replica], self._loop.create_future()
        self._open[ended] = program
        task = program.process.spawn(program.handle(request, f"{prefix}request {request.number}"))
        self._watch(task, program.process)
        task.add_done_callback(lambda _: self._end(ended))
        return ended

    def _end(self, ended: asyncio.Future[None]) -> None:
        if self._open.pop(ended, None) is not None:
            ended.set_result(None)

    def _watch(self, task: asyncio.Task[Any], process: Process) -> None:
        def note_end(_: object) -> None:
            if process.is_dead:
                retrieve_error(task)
            elif not self._failure.done():
                error = _cancellation(process) if task.cancelled() else task.exception()
                if error is not None:
                    self._failure.set_result(error)

        task.add_done_callback(note_end, context=self._loop.own_context)

    def _watch_handler(self, running: asyncio.Task[Any]) -> None:
        began_s = self._loop.time()
        running.add_done_callback(
            lambda _: self._handlers.note_end(running, self._regions._has_outage_since(began_s)),
            context=self._loop.own_context,
        )

    def _count_callback(self, function: object, error: BaseException | None) -> None:
        name = f"the function {getattr(function, '__qualname__', type(function).__name__)}"
        self._handlers.count(name, error, self._regions._has_outage_since(self._loop.time()))

    def _note_response(self, process: Process, response: Response) -> None:
        self._handlers.count("the HTTP application", response.refusal, is_outage=False)
        self._gateway.calls.note_response(process, response.text, response.serving)

    def _require_fault(
        self, process: Process, actor: str, error: BaseException, began_s: float
    ) -> None:
        if not self._regions._has_outage_since(began_s):
            raise ProgramFailed(
                f"{actor} of the program in {process.name} has not reached a node, although no "
                f"fault explains that: {error}. Does the program connect to regions.url(region)?"
            ) from error

    def _count_frame(self, process: Process) -> None:
        due = [fault for frame, fault in self._armed if frame <= self._frames]
        self._armed = [one for one in self._armed if one[0] > self._frames]
        self._frames += 1
        for fault in due:
            self._strike(fault, process)

    def _strike_unless_struck(self, armed: tuple[int, Fault], process: Process, _: object) -> None:
        if armed in self._armed:
            self._armed.remove(armed)
            self._strike(armed[1], process)

    def _strike(self, fault: Fault, process: Process) -> None:
        hits_replica = process.replica and fault.kind in PROGRAM_FAULTS and not fault.regions
        options = {"replica": process.replica, **fault.options} if hits_replica else fault.options
        getattr(self._regions, fault.kind)(*fault.regions_for(process.region), **options)


def _cancellation(process: Process) -> ProgramFailed:
    return ProgramFailed(
        f"a function of the program in {process.name} has ended with CancelledError, although "
        "nothing has killed that program. Does it await a task that another program has started? "
        "Give each program its own globals with load()."
    )
