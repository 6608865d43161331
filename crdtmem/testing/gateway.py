"""``Gateway``: the URLs of simulated regions, and the pipes of the clients that dial them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping, MutableMapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count
from typing import Any
from urllib.parse import quote

from crdtmem.client.client import Client
from crdtmem.client.connection import NodeConnection
from crdtmem.client.node_clock import NodeClock
from crdtmem.client.simulation import SCHEME, SIMULATIONS, region_of
from crdtmem.client.transport import UnixCarrier
from crdtmem.errors import LocalError
from crdtmem.testing.calls import CallLog
from crdtmem.testing.clocks import SimulatedTime
from crdtmem.testing.copies import copy_of_client, copy_of_shared, follow
from crdtmem.testing.driver import Driver
from crdtmem.testing.guest_loop import GuestLoop
from crdtmem.testing.machine import Machine
from crdtmem.testing.pacer import Pacer
from crdtmem.testing.pipes import RETRANSMIT_US, End, NodeCarrier
from crdtmem.testing.process import IS_OFF_LOOP, Process, calling_program, context_of
from crdtmem.testing.thread_stand_ins import THREADS
from crdtmem.testing.threads.jobs import scheduler_of_caller
from crdtmem.testing.world.network import Link, Network


class Gateway:
    """Serves clients, and lets the threads of programs take turns, until ``close``.

    ``on_frame`` is set while programs run. It is called before a frame of a greeted connection
    arrives, with the client's program, or with the node if the test itself has connected.
    """

    def __init__(
        self, driver: Driver, network: Network, machines: Mapping[str, Machine], calls: CallLog
    ) -> None:
        self.driver, self.calls = driver, calls
        self._network, self._machines = network, machines
        self.on_frame: Callable[[Process], None] | None = None
        self.test_leases: dict[object, Any] = {}
        self._stand_ins = ExitStack()
        self._stand_ins.enter_context(THREADS)
        self.time = self._stand_ins.enter_context(closing(SimulatedTime(driver)))
        self._pacer: Pacer | None = None
        # An error's text has the URL, and a program may store it. So equal runs need equal names.
        self._name = next(name for n in count(1) if (name := f"regions-{n}") not in SIMULATIONS)
        SIMULATIONS[self._name] = _Door(self, None)
        self._stand_ins.callback(SIMULATIONS.pop, self._name)
        driver.at_once(lambda: [machine.serve_clients() for machine in machines.values()])

    def url(self, region: str) -> str:
        """Return the URL of a region's node."""
        return f"{SCHEME}://{self._name}/{quote(region, safe='')}"

    def new_clock(self, process: Process | None) -> NodeClock:
        """Return the clock of a client, which is its region's also while ``time.time`` is real."""
        heap = self.driver.loop.heap
        wall_us = (lambda: heap.now_us) if process is None else process.clock.now_us
        return NodeClock(lambda: heap.elapsed_us / 1e6, wall_us)

    def new_program(self, region: str, replica: int) -> Process:
        """Return a new process of the application."""
        program = Process(region, self._machines[region].clock, replica=replica)
        program.simulation = _Door(self, program)
        return program

    def stop_pacing(self) -> None:
        """Stop the thread that runs the loop for clients on other loops."""
        if self._pacer is not None:
            self._pacer.close()

    def close(self) -> None:
        """Withdraw the URLs, and give the real time back. Idempotent."""
        self._stand_ins.close()

    async def dial(self, process: Process | None, url: str, connection: NodeConnection) -> None:
        """Connect a client on any event loop. Raises ``OSError``."""
        machine = self._machines.get(region_of(url))
        if machine is None or self.driver.loop.is_closed():
            raise FileNotFoundError
        loop, carrier = asyncio.get_running_loop(), UnixCarrier(connection)
        connection.clock = self.new_clock(process)
        near = await self.driver.ask(partial(self._open, process, machine, loop, carrier))
        if loop is not self.driver.loop and not isinstance(loop, GuestLoop):
            self._pacer = self._pacer or Pacer(self.driver)
            self._pacer.add(near)
        carrier.connection_made(near)
        strike = partial(self._strike, connection, process or machine.process)
        near.before_arrival = near.other.before_arrival = strike

    def _strike(self, connection: NodeConnection, process: Process) -> None:
        if connection.greeting and self.on_frame is not None:
            self.on_frame(process)

    async def _open(
        self,
        process: Process | None,
        machine: Machine,
        loop: asyncio.AbstractEventLoop,
        carrier: UnixCarrier,
    ) -> End:
        """Return the client's end of a new pipe, once the link to the node lets it through."""
        out: Link | None = None
        back: Link | None = None
        if process is not None and process.region != machine.name:
            link = self._network.link
            out, back = link(process.region, machine.name), link(machine.name, process.region)
            await asyncio.sleep((out.latency_us + back.latency_us) / 1e6)
            while out.cut or back.cut:  # noqa: ASYNC110 - TCP retransmits in the same way
                await asyncio.sleep(RETRANSMIT_US / 1e6)
        if process is not None and process.is_dead:
            raise asyncio.CancelledError if calling_program() else _client_of_ended_program()
        if not machine.accepts:
            raise ConnectionRefusedError
        virtual, node = self.driver.loop, machine.process
        served = NodeCarrier(machine.serve_clients())
        near = End(virtual, loop, context_of(process, is_off_loop=True), carrier, out)
        far = End(virtual, virtual, node.new_context(), served, back)
        near.other, far.other = far, near
        for end, owner in (near, process), (far, node):
            if owner is not None:
                owner.releases[end] = end.hang_up
                end.after_end = partial(owner.releases.pop, end, None)
        node.new_context().run(served.connection_made, far)
        return near


def _client_of_ended_program() -> LocalError:
    return LocalError(
        "this client has ended with the program that opened it",
        hint="let the test read through regions.sync(name)",
    )


class _Door:
    """The ``Simulation`` of one process, or of the test. It also stands in for a ``LoopHandle``."""

    is_forked = is_current = False

    def __init__(self, gateway: Gateway, process: Process | None) -> None:
        self._gateway, self._process = gateway, process

    @property
    def leases(self) -> MutableMapping[object, Any]:
        return self._gateway.test_leases if self._process is None else self._process.leases

    def for_caller(self) -> _Door:
        program = calling_program()
        door: _Door = _Door(self._gateway, None) if program is None else program.simulation
        return door

    async def dial(self, url: str, connection: NodeConnection) -> None:
        await self._gateway.dial(self._process, url, connection)

    def watch(self, memory: Any) -> None:
        if is_client := isinstance(memory, Client):
            memory.nodes.clock = self._gateway.new_clock(self._process)
            self._gateway.calls.watch(memory)
        follow(memory, partial(copy_of_client if is_client else copy_of_shared, self._nearest))

    def follow[T](self, made: T, make: Callable[[], T]) -> T:
        return follow(made, lambda _: make())

    def _nearest(self, urls: Iterable[str]) -> list[str]:
        """Return the URLs that the calling program would have been given in place of these.

        Its own region comes first, unless another program has chosen a remote node first.
        """
        program, regions = calling_program(), [*map(region_of, urls)]
        assert program is not None
        if self._process is None or self._process.region == regions[0]:
            regions = [program.region, *(regions if len({*regions}) > 1 else ())]
        return [program.simulation._gateway.url(region) for region in regions]

    def _driver(self) -> Driver:
        """Return the driver of the caller's regions: a global client may be of earlier ones."""
        gateway = self.for_caller()._gateway
        if gateway.on_frame is not None and scheduler_of_caller() is None:
            refusal = LocalError(
                f"the thread {threading.current_thread().name!r} calls a node while programs run, "
                "but belongs to none of them, so no fault would strike it",
                hint="start the thread in start(), or import its module there with load()",
            )
            gateway.driver.loop.errors.note(refusal, None)
            raise refusal
        return gateway.driver

    def run(self, call: Callable[[], Any]) -> Any:
        return self._driver().run(call)

    async def ask(self, call: Callable[[], Any]) -> Any:
        driver, token = self._driver(), IS_OFF_LOOP.set(True)
        try:
            return await driver.ask(call)
        finally:
            with suppress(ValueError):  # The garbage collector closes the call, in any context.
                IS_OFF_LOOP.reset(token)

    def check_open(self) -> None:
        self._driver().check_open()

    def loop_handle(self) -> _Door:
        return self

    @property
    def thread(self) -> _Door:
        return self

    def close(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        process, loop = calling_program() or self._process, self.for_caller()._gateway.driver.loop
        if last is None or loop.is_closed() or (process is not None and process.is_dead):
            return
        if loop.is_current and not loop.runs_program:
            loop.create_task(last())
        else:
            self.run(last)
