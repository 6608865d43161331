"""A connection between a production client and the node of a simulated region.

A frame takes 0.1 ms within a region. Between two regions it crosses their link, with its latency,
and waits while that is cut. Frames arrive in order, and a fault may strike before each of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any, Final

from crdtmem.node.rpc.server import SocketCarrier
from crdtmem.testing.loop import VirtualLoop
from crdtmem.testing.world.network import Link

LOCAL_US: Final = 100
RETRANSMIT_US: Final = 200_000


class NodeCarrier(SocketCarrier):
    """The node's side of a pipe, which has no socket to poll."""

    def is_gone(self) -> bool:
        """Return whether the client has disconnected."""
        return self._transport.is_closing()


class End(asyncio.Transport):
    """One end of a pipe. Its protocol runs on ``loop``, which may be another than the virtual one.

    ``link`` carries the frames that this end writes; it is ``None`` within a region.
    """

    other: End

    def __init__(
        self,
        virtual: VirtualLoop,
        loop: asyncio.AbstractEventLoop,
        context: Context,
        protocol: asyncio.Protocol,
        link: Link | None,
    ) -> None:
        super().__init__()
        self._virtual, self._heap, self._link = virtual, virtual.heap, link
        self._loop, self._context, self._protocol = loop, context, protocol
        self.before_arrival: Callable[[], None] = lambda: None
        self.after_write: Callable[[], None] = lambda: None
        self.after_end: Callable[[], object] = lambda: None
        self._is_open = True
        # The frames that this end has written, each with its time of arrival; ``None`` closes.
        self._under_way: deque[tuple[int, bytes | None]] = deque()
        self._unread: deque[bytes | None] = deque()
        self._is_paused = False

    @property
    def is_abandoned(self) -> bool:
        """Whether the loop of this end was closed without closing the connection."""
        return self._loop.is_closed()

    # ------------------------------------------------------------------ called by the protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send a frame."""
        self._on_virtual_loop(self._send, bytes(data))

    def close(self) -> None:
        """End the connection after the frames that are under way."""
        self._on_virtual_loop(self._close)

    def abort(self) -> None:
        """End the connection at once, with the loss of the frames that are under way."""
        if self._loop is not self._virtual:
            self._end()
        self._on_virtual_loop(self.hang_up)

    def is_closing(self) -> bool:
        """Return whether either end has closed."""
        return not (self._is_open and self.other._is_open)

    def pause_reading(self) -> None:
        """Keep arriving frames from the protocol."""
        self._is_paused = True

    def resume_reading(self) -> None:
        """Pass frames to the protocol again."""
        self._is_paused = False
        self._call_protocol(self._read)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: a pipe takes all frames."""

    def get_write_buffer_size(self) -> int:
        """Return 0: a pipe takes all frames."""
        return 0

    # ------------------------------------------------------------------ on the virtual loop

    def hang_up(self) -> None:
        """Lose the frames that this end has sent, and close, as when its process is killed."""
        self._under_way.clear()
        self._end()
        self._send(None)

    def _close(self) -> None:
        self._send(None)
        self._end()

    def _send(self, frame: bytes | None) -> None:
        if self._is_open or frame is None:
            now_us, link = self._heap.now_us, self._link
            due_us = now_us + (link.delay_us(now_us, len(frame or b"")) if link else LOCAL_US)
            self._under_way.append((due_us, frame))
            if len(self._under_way) == 1:
                self._heap.at(due_us, self._arrive)

    def _arrive(self) -> None:
        under_way, other = self._under_way, self.other
        while under_way and under_way[0][0] <= self._heap.now_us and other._is_open:
            if self._link is not None and self._link.cut:
                self._heap.after(RETRANSMIT_US, self._arrive)
                return
            next_up = under_way[0]
            if next_up[1] is not None:
                self.before_arrival()
            if under_way and under_way[0] is next_up and not (self._link and self._link.cut):
                other._unread.append(under_way.popleft()[1])
                other._call_protocol(other._read)
        if under_way and other._is_open:
            self._heap.at(under_way[0][0], self._arrive)

    # ------------------------------------------------------------------ on the loop of this end

    def _read(self) -> None:
        while self._unread and self._is_open and not self._is_paused:
            if (frame := self._unread.popleft()) is None:
                self._end()
            else:
                self._protocol.data_received(frame)

    def _end(self) -> None:
        if self._is_open:
            self._is_open = False
            self._call_protocol(self._protocol.connection_lost, None)
            self.after_end()

    def _call_protocol(self, call: Callable[..., None], *arguments: Any) -> None:
        with suppress(RuntimeError):  # The loop is closed, and the client has gone with it.
            if self._loop is self._virtual:
                self._loop.call_soon(call, *arguments, context=self._context)
            else:
                self._loop.call_soon_threadsafe(call, *arguments, context=self._context)

    def _on_virtual_loop(self, call: Callable[..., None], *arguments: Any) -> None:
        if self._loop is self._virtual:
            call(*arguments)
        elif not self._virtual.is_closed():
            self._virtual.call_soon_threadsafe(call, *arguments, context=Context())
            self.after_write()
