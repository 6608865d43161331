"""Runs a mesh state machine on asyncio: its clock, its timer and its effects.

One timer follows the machine's next deadline. When it fires late, because the loop was busy or the
process was stopped, the input that waits in the sockets is read first: otherwise members whose
answers are merely unread would look dead. Effects that are not about the network go to the
embedding program, through a callback.

Effects are carried out in list order. Each exchange reports its outcome exactly once, unless the
driver was closed. An exception from the machine stops the driver and is kept in ``defect``: a
member with a broken table does more harm than a silent one. After ``close`` the machine gets no
input.

Sources: the runtimes of memberlist and foca.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from gossip.effects import (
    Answer,
    Effect,
    Exchange,
    SendDatagram,
    Warn,
)
from gossip.errors import TransportError
from gossip.transport.base import Transport

_LATE_US: Final = 10_000
_CATCH_UP_TURNS: Final = 64
_log = logging.getLogger("gossip.driver")


def steady_us() -> int:
    """Return the monotonic clock in microseconds."""
    return time.monotonic_ns() // 1_000


def wall_us() -> int:
    """Return the wall clock in microseconds."""
    return time.time_ns() // 1_000


class Machine(Protocol):
    """What a driver can run: a ``Mesh``, or one pool that opens its own packets.

    Every input takes the monotonic and the wall clock, and returns the effects to carry out.
    """

    def start(self, now_us: int, wall_us: int, seeds: Sequence[str]) -> list[Effect]:
        """Start, and contact the members at the ``seeds``."""

    def receive_datagram(self, data: bytes, source: str, now_us: int, wall_us: int) -> list[Effect]:
        """Handle a datagram from the address ``source``."""

    def receive_stream(self, stream: Any, frame: bytes, now_us: int, wall_us: int) -> list[Effect]:
        """Handle the one frame of an incoming stream."""

    def exchanged(
        self, number: int, frame: bytes | None, now_us: int, wall_us: int, *, refused: bool = False
    ) -> list[Effect]:
        """Handle the outcome of exchange ``number``: the answer, or ``None``."""

    def handle_timeout(self, now_us: int, wall_us: int) -> list[Effect]:
        """Handle all deadlines that have passed."""

    def next_deadline_us(self) -> int | None:
        """Return the next deadline, or ``None``."""

    def leave(self, now_us: int, wall_us: int) -> list[Effect]:
        """Announce the departure, and stop."""


class Driver:
    """Runs one member on one event loop, and belongs to that loop's thread.

    ``open`` binds the socket, so that the member's record can contain the address; ``start`` runs
    the machine. ``on_effect`` is called with every effect that is not about the network; it may
    call ``command``, and an exception from it stops the driver.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        on_effect: Callable[[Effect], None] | None = None,
        steady: Callable[[], int] = steady_us,
        wall: Callable[[], int] = wall_us,
    ) -> None:
        self.transport = transport
        self.counters: Counter[str] = Counter()
        self.address = ""
        self.defect: BaseException | None = None
        self.lag_us = 0
        """Delay of the last timer."""
        self.lag_maximum_us = 0
        """The longest delay of a timer."""
        self._on_effect = on_effect
        self._steady = steady
        self._wall = wall
        self._machine: Machine | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_us = 0
        self._inputs = 0
        self._catching_up = False
        self._effects: deque[Effect] = deque()
        self._executing = False
        self._exchanges: set[asyncio.Task[None]] = set()
        self._stopped = asyncio.Event()
        self._closed = False

    # ------------------------------------------------------------------ start and end

    async def open(self, listen: str) -> str:
        """Listen at ``host:port`` (port 0: any free one), and return the address.

        Raises ``TransportError``.
        """
        self.address = await self.transport.start(listen, self)
        return self.address

    def start(self, machine: Machine, seeds: Sequence[str] = ()) -> None:
        """Run the machine, which contacts the members at the ``seeds``.

        Raises ``TransportError`` before ``open``.
        """
        assert self._machine is None, "a driver runs one machine, once"
        if not self.address:
            raise TransportError("the driver was not opened", hint="await open() first")
        self._machine = machine
        self.command(lambda now, wall: machine.start(now, wall, seeds))

    async def leave(self) -> None:
        """Announce the departure to other members, and close."""
        machine = self._machine
        if machine is not None and not self._closed:
            self._step(machine.leave)
        await self.close()

    async def close(self) -> None:
        """Stop without announcing a departure. Idempotent."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        exchanges = list(self._exchanges)
        for task in exchanges:
            task.cancel()
        await asyncio.gather(*exchanges, return_exceptions=True)
        await self.transport.close()
        self._stopped.set()

    async def wait_closed(self) -> None:
        """Return when the driver is closed. Raises the defect that stopped it."""
        await self._stopped.wait()
        if self.defect is not None:
            raise self.defect

    @property
    def closed(self) -> bool:
        """Whether the driver was closed, or stopped by a defect."""
        return self._closed

    # ------------------------------------------------------------------ commands

    def command(self, run: Callable[[int, int], list[Effect] | None]) -> None:
        """Call ``run(now_us, wall_us)``, and carry out the effects that it returns.

        An exception from ``run`` reaches the caller and does not stop the driver. Example:
        ``driver.command(lambda now, wall: mesh.broadcast(payload, now, wall))``.
        """
        if not self._closed:
            effects = run(self._steady(), self._wall()) or []
            self._step(lambda _now, _wall: effects)

    # ------------------------------------------------------------------ input from the transport

    def on_datagram(self, data: bytes, source: str) -> None:
        """Pass a received datagram to the machine."""
        machine = self._machine
        if machine is None or self._closed:
            self.counters["datagrams ignored"] += 1
            return
        self._inputs += 1
        self._step(lambda now, wall: machine.receive_datagram(data, source, now, wall))

    def on_frame(self, stream: Any, frame: bytes) -> None:
        """Pass a received frame to the machine; refuse the stream if there is no answer."""
        machine = self._machine
        if machine is None or self._closed:
            self.transport.refuse(stream)
            return
        self._inputs += 1
        effects = self._step(lambda now, wall: machine.receive_stream(stream, frame, now, wall))
        if not any(isinstance(effect, Answer) for effect in effects):
            self.transport.refuse(stream)

    # ------------------------------------------------------------------ calls and effects

    def _step(self, call: Callable[[int, int], list[Effect]]) -> list[Effect]:
        """Make one call into the machine, carry out its effects, and set the timer."""
        try:
            effects = call(self._steady(), self._wall())
            self._execute(effects)
            self._set_timer()
        except BaseException as error:
            self._fail(error)
            raise
        return effects

    def _execute(self, effects: Sequence[Effect]) -> None:
        """Carry out effects in order; those of a command from within a callback come last."""
        self._effects.extend(effects)
        if self._executing:
            return
        self._executing = True
        try:
            while self._effects:
                self._execute_one(self._effects.popleft())
        finally:
            self._executing = False

    def _execute_one(self, effect: Effect) -> None:
        match effect:
            case SendDatagram(address, data):
                self.transport.send(address, data)
            case Exchange():
                task = asyncio.get_running_loop().create_task(self._exchange(effect))
                self._exchanges.add(task)
                task.add_done_callback(self._exchanges.discard)
            case Answer(stream, frame):
                self.transport.answer(stream, frame)
            case _:
                self._report(effect)

    def _report(self, effect: Effect) -> None:
        """Pass an effect that is not about the network to the callback."""
        if self._on_effect is not None:
            self._on_effect(effect)
        elif isinstance(effect, Warn):
            # With a callback, the embedding program logs warnings itself.
            _log.warning("%s: %s %s", effect.name, effect.message, effect.details)

    async def _exchange(self, asked: Exchange) -> None:
        """Carry out one exchange, and pass its outcome to the machine."""
        answer = await self.transport.exchange(asked.address, asked.frame, asked.timeout_us)
        machine = self._machine
        if machine is not None and not self._closed:
            self._step(
                lambda now, wall: machine.exchanged(
                    asked.number, answer.frame, now, wall, refused=answer.refused
                )
            )

    def _fail(self, error: BaseException) -> None:
        """Stop after an exception from the machine: it gets no more input, and sends no answers."""
        if self.defect is None and not self._closed:
            _log.critical("the mesh found a defect of its own and stopped", exc_info=error)
            self.defect = error
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._stopped.set()

    # ------------------------------------------------------------------ the timer

    def _set_timer(self) -> None:
        """Set the timer to the machine's next deadline.

        An earlier timer stays: one needless wake-up costs less than cancelling it.
        """
        machine = self._machine
        if machine is None or self._closed or self._catching_up:
            return
        due_us = machine.next_deadline_us()
        if due_us is None:
            return
        if self._timer is not None:
            if self._timer_us <= due_us:
                return
            self._timer.cancel()
        self._timer_us = due_us
        wait_s = max(0, due_us - self._steady()) / 1_000_000
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._wake)

    def _wake(self) -> None:
        """Handle the fired timer; if it is late, read pending input first."""
        self._timer = None
        late_us = self._steady() - self._timer_us
        self.lag_us = max(0, late_us)
        self.lag_maximum_us = max(self.lag_maximum_us, late_us)
        if late_us > _LATE_US:
            self.counters["late timers"] += 1
            self._catching_up = True
            self._catch_up(_CATCH_UP_TURNS, -1)
        else:
            self._timeout()

    def _catch_up(self, turns: int, inputs: int) -> None:
        """Let the loop read pending input, until a turn brings none; then handle the timeout."""
        if self._closed:
            return
        if turns and inputs != self._inputs:
            loop = asyncio.get_running_loop()
            # Two turns of the loop: one finds that a socket is readable, the next reads it.
            loop.call_soon(loop.call_soon, self._catch_up, turns - 1, self._inputs)
            return
        self._catching_up = False
        self._timeout()

    def _timeout(self) -> None:
        """Call the machine if its deadline has passed; otherwise set the timer again."""
        machine = self._machine
        if machine is None or self._closed:
            return
        due_us = machine.next_deadline_us()
        if due_us is not None and due_us <= self._steady():
            self._step(machine.handle_timeout)
        else:
            self._set_timer()
