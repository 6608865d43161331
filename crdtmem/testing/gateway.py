"""``Gateway``: the URLs of simulated regions, and the pipes of the clients that dial them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, MutableMapping
from contextvars import Context
from functools import partial
from itertools import count
from typing import Any, Final
from urllib.parse import quote, unquote

from crdtmem.client.connection import NodeConnection
from crdtmem.client.simulation import SCHEME, SIMULATIONS
from crdtmem.client.transport import UnixCarrier
from crdtmem.simulated.network import Link, Network
from crdtmem.testing.calls import CallLog
from crdtmem.testing.clocks import SimulatedTime
from crdtmem.testing.driver import Driver
from crdtmem.testing.machine import Machine
from crdtmem.testing.pacer import Pacer
from crdtmem.testing.pipes import RETRANSMIT_US, End, NodeCarrier
from crdtmem.testing.process import CURRENT, Process

_NAMES: Final = count(1)


class Gateway:
    """Serves clients, and simulates the clocks, until ``close``.

    ``on_frame`` is called before a frame of a greeted connection arrives, with the region of the
    client's program, or that of the node if the test itself has connected.
    """

    def __init__(
        self, driver: Driver, network: Network, machines: Mapping[str, Machine], calls: CallLog
    ) -> None:
        self.driver, self.calls = driver, calls
        self._network, self._machines = network, machines
        self.on_frame: Callable[[str], None] = lambda _: None
        self.test_leases: dict[object, Any] = {}
        self._time = SimulatedTime(driver)
        self._pacer: Pacer | None = None
        self._name = f"regions-{next(_NAMES)}"
        SIMULATIONS[self._name] = _Door(self, None)
        driver.at_once(lambda: [machine.serve_clients() for machine in machines.values()])

    def url(self, region: str) -> str:
        """Return the URL of a region's node."""
        return f"{SCHEME}://{self._name}/{quote(region, safe='')}"

    def stop_pacing(self) -> None:
        """Stop the thread that runs the loop for clients on other loops."""
        if self._pacer is not None:
            self._pacer.close()

    def close(self) -> None:
        """Withdraw the URLs, and give the real time back. Idempotent."""
        if SIMULATIONS.pop(self._name, None) is not None:
            self._time.close()

    async def dial(self, process: Process | None, url: str, connection: NodeConnection) -> None:
        """Connect a client on any event loop. Raises ``OSError``."""
        machine = self._machines.get(unquote(url.rpartition("/")[2]))
        if machine is None or self.driver.loop.is_closed():
            raise FileNotFoundError
        loop, carrier = asyncio.get_running_loop(), UnixCarrier(connection)
        near = await self.driver.ask(partial(self._open, process, machine, loop, carrier))
        if loop is not self.driver.loop:
            self._pacer = self._pacer or Pacer(self.driver)
            self._pacer.add(near)
        carrier.connection_made(near)
        region = machine.name if process is None else process.region
        near.before_arrival = near.other.before_arrival = partial(self._strike, connection, region)

    def _strike(self, connection: NodeConnection, region: str) -> None:
        if connection.greeting:
            self.on_frame(region)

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
            raise asyncio.CancelledError
        if not machine.accepts:
            raise ConnectionRefusedError
        virtual, node = self.driver.loop, machine.process
        served = NodeCarrier(machine.serve_clients())
        context = Context() if process is None else process.new_context()
        near = End(virtual, loop, context, carrier, out)
        far = End(virtual, virtual, node.new_context(), served, back)
        near.other, far.other = far, near
        for end, owner in (near, process), (far, node):
            if owner is not None:
                owner.hang_ups[end.hang_up] = None
                end.after_end = partial(owner.hang_ups.pop, end.hang_up)
        node.new_context().run(served.connection_made, far)
        return near


class _Door:
    """The ``Simulation`` of one process, or of the test. It also stands in for a ``LoopHandle``."""

    is_forked = is_current = False

    def __init__(self, gateway: Gateway, process: Process | None) -> None:
        self._gateway, self._driver, self._process = gateway, gateway.driver, process
        self.run, self.ask = self._driver.run, self._driver.ask

    @property
    def leases(self) -> MutableMapping[object, Any]:
        return self._gateway.test_leases if self._process is None else self._process.leases

    def for_caller(self) -> _Door:
        return _Door(self._gateway, CURRENT.get())

    async def dial(self, url: str, connection: NodeConnection) -> None:
        await self._gateway.dial(self._process, url, connection)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        (context := Context()).run(CURRENT.set, self._process)
        return self._driver.loop.create_task(work, context=context)

    def watch(self, client: Any) -> None:
        self._gateway.calls.watch(client)

    def loop_handle(self) -> _Door:
        return self

    @property
    def thread(self) -> _Door:
        return self

    def close(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        is_dead = self._process is not None and self._process.is_dead
        if last is None or is_dead or self._driver.loop.is_closed():
            return
        if self._driver.loop.is_current:
            self.spawn(last())
        else:
            self.run(last)
