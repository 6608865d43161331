"""Runs the production executor of a simulated node on the event heap.

The order of effects, failed commits, checkpoints and repairs must be those of production. So
``VirtualExecutor`` extends the production ``Executor`` and replaces only clock, timers, random ids,
disk access and log. It can also stop a machine between two effects. Work that a process has
scheduled is dropped when the process ends.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError
from crdtmem.replica.effects import Alarm, Effect, Retire
from crdtmem.runtime.executor import Done, Executor
from crdtmem.store import Store
from crdtmem.testing.world.event_heap import Event
from simulations.environment import Computer, Crashed
from simulations.errors import MachineFailed


class Ticket:
    """A simulated caller's future. Calls ``answered`` once, with a result or an error."""

    __slots__ = ("_answered", "_done")

    def __init__(self, answered: Callable[[Any, CrdtmemError | None], None]) -> None:
        self._answered = answered
        self._done = False

    def done(self) -> bool:
        """Return whether there is a result or an error."""
        return self._done

    def set_result(self, result: Any) -> None:
        """Set the result."""
        self._done = True
        self._answered(result, None)

    def set_exception(self, error: CrdtmemError) -> None:
        """Set the error."""
        self._done = True
        self._answered(None, error)


class VirtualExecutor(Executor):
    """The production executor on the simulator's event heap."""

    def __init__(self, engine: Engine, store: Store, machine: Computer) -> None:
        super().__init__(engine, store)
        self.machine = machine

    def wall_us(self) -> int:
        """Return the time that the machine's clock shows."""
        return self.machine.clock.now_us()

    def elapsed_us(self) -> int:
        """Return the true time, which a machine's timers count."""
        return self.machine.world.kernel.now_us

    def draw_id(self) -> int:
        """Return a replica id drawn from the world's seed."""
        return self.machine.draw_id()

    def after(self, delay_us: int, work: Callable[[], None]) -> Event:
        """Schedule a call, which is dropped if the process has ended by then."""
        machine = self.machine
        return machine.world.kernel.after(delay_us, machine.fire, self, work)

    def run_in_store(self, work: Callable[[], Any], done: Done) -> None:
        """Run ``work`` with the store when the disk is free, then call ``done``."""
        machine = self.machine
        delay_us = machine.device.delay_us(machine.world.kernel.now_us)
        machine.storing += 1
        machine.world.kernel.after(delay_us, machine.fire, self, partial(self._store, work, done))

    def run_at_once(self, work: Callable[[], Any], done: Done) -> None:
        """Run ``work`` at once if the disk is free and happens to be quick, else later."""
        machine, device = self.machine, self.machine.device
        is_free = not machine.storing and device.free_at_us <= machine.world.kernel.now_us
        if not is_free or device.random.random() < 0.5:
            self.run_in_store(work, done)
        else:
            machine.storing += 1
            self._store(work, done)

    async def in_store(self, work: Callable[..., Any], *given: Any) -> Any:
        """Run ``work`` at once, for a reader of events."""
        return work(*given)

    def _store(self, work: Callable[[], Any], done: Done) -> None:
        self.machine.storing -= 1
        try:
            result = work()
        except Exception as error:  # noqa: BLE001 - passed to ``done``, like a future does
            done(None, error)
        else:
            done(result, None)

    def stop_for(self, fault: BaseException) -> None:
        """Let the end of the run pass through an outer handler of defects."""
        if isinstance(fault, MachineFailed):
            raise fault
        super().stop_for(fault)

    def log(self, alarm: Alarm, fault: BaseException | None = None) -> None:
        """Report an alarm to the world; an unexpected error ends the run with ``MachineFailed``."""
        if fault is not None and not isinstance(fault, CrdtmemError):
            raise MachineFailed(f"{self.machine.name}: {alarm.message}") from fault
        self.machine.world.alarmed(self.machine, alarm)

    def carry_out(self, effect: Effect) -> None:
        """Carry out one effect, unless the machine crashes before it."""
        machine = self.machine
        if machine.crash_after_effects is not None:
            if machine.crash_after_effects == 0:
                raise Crashed
            machine.crash_after_effects -= 1
        if type(effect) is Retire:
            machine.world.report("gave_up", machine, effect.cuts)
        super().carry_out(effect)
