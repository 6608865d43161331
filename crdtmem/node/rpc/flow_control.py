"""Counts what one connection has in flight, and decides whether it may handle more.

A request is in flight from when it is handled until it is answered. A frame's bytes count from when
room is reserved for it until its last request is answered. The limits are the connection's own,
which the greeting states as credits, and its share of the node (``runtime.admission``). That share
is told of changes in batches, since a report costs more than a small request.

Nothing here reads, writes or waits: the connection asks, and pauses its carrier.
"""

from __future__ import annotations

from typing import Final

from crdtmem.node.pace import Pace
from crdtmem.runtime.admission import SMALL_BYTES, AdmissionControl, AdmittedClient

IN_FLIGHT_REQUESTS: Final = 1_024
"""The limit of unanswered requests per connection."""

IN_FLIGHT_BYTES: Final = 32 * 1024 * 1024
"""The limit of bytes in unanswered requests per connection; beyond it, reading stops."""


class Load:
    """The size of one received frame, counted until all its requests are answered."""

    __slots__ = ("size", "unanswered")

    def __init__(self, size: int) -> None:
        self.size = size
        self.unanswered = 0


class FlowControl:
    """The room of one connection."""

    def __init__(self, admission: AdmissionControl, client: AdmittedClient) -> None:
        self._admission = admission
        self.share = admission.share(client)
        self.in_flight = 0
        self._in_flight_bytes = 0
        self.waiting_for_peers = 0
        """Requests that have released their room, and count against the connection's limit only."""
        self.unreported = 0
        """The requests that were answered since the last report."""
        self._unreported_bytes = 0
        self.load: Load | None = None
        """The load of the frames that are being handled; ``None`` before their first request."""
        self.frame_bytes = 0
        """The size of those frames."""
        self.wanted_bytes = 0
        """The size of a frame for which there was no room in this turn."""
        self.reserved_bytes = 0
        """The room of a long frame that is still arriving."""
        self._pace: Pace | None = None
        # The size of frames that are admitted, and have no request in flight yet.
        self._admitted_bytes = 0
        # The requests in flight up to which the node's admission need not be asked again.
        self._granted = 1
        self._lacks_room = self._is_queued = self._has_left = False

    def leave(self) -> None:
        """Give all room back to the node, for good."""
        self._has_left = True
        self.share.leave()

    def report(self) -> None:
        """Report the requests and bytes in flight to the node's admission."""
        if not self._has_left:
            held = self._in_flight_bytes + self.reserved_bytes + self._admitted_bytes
            self.share.hold(self.in_flight, held, self.unreported, self._unreported_bytes)
            self.unreported = self._unreported_bytes = 0

    # ------------------------------------------------------------------ turns

    def begin_turn(self) -> None:
        """Forget what the node granted or refused in the connection's last turn."""
        self._granted, self.wanted_bytes, self._lacks_room = 1, 0, False

    def end_turn(self) -> None:
        """Join the queue of admission control if this turn has hit a limit of the node.

        If the connection was queued and has had enough room now, let the next client proceed.
        """
        share = self.share
        if self.in_flight or self.reserved_bytes or share.operations or share.size_bytes:
            self.report()
        if self._lacks_room:
            self._is_queued = True
            share.wait(self.wanted_bytes)
        elif self._is_queued:
            self._is_queued = False
            share.rest()

    # ------------------------------------------------------------------ frames

    def expect_frame(self, size_bytes: int) -> None:
        """Reserve room for the frame that is arriving, if it is long; 0 stands for none."""
        self._admitted_bytes = 0
        is_short = size_bytes <= SMALL_BYTES or size_bytes <= self.reserved_bytes
        if not is_short and self._has_room_for(size_bytes):
            self.reserved_bytes = size_bytes

    def admit_frames(self, size_bytes: int) -> bool:
        """Begin to handle frames that have arrived; return ``False`` if they have to wait."""
        self._admitted_bytes = 0
        if self.in_flight or size_bytes > SMALL_BYTES:
            if size_bytes > self.reserved_bytes and not self._has_room_for(size_bytes):
                return False
            self._admitted_bytes = size_bytes
        self.load, self.frame_bytes, self.reserved_bytes = None, size_bytes, 0
        if self._pace is not None:
            self.end_pace()
        return True

    def _has_room_for(self, size_bytes: int) -> bool:
        self.report()
        if self.share.room_for(size_bytes):
            return True
        self.wanted_bytes, self._lacks_room = size_bytes, True
        return False

    def check_pace(self, now_s: float, arrived_bytes: int) -> str | None:
        """Return why the client is cut off, if a frame with reserved room arrives too slowly."""
        if not self.reserved_bytes:
            return None
        bounds = self._admission.bounds
        if self._pace is None:
            timeout_s = bounds.receive_ms / 1_000
            self._pace = Pace(timeout_s, bounds.least_bytes_per_s, now_s, arrived_bytes)
        elif self._pace.is_kept(now_s, arrived_bytes):
            self.share.note_slow(self.reserved_bytes)
        else:
            return (
                f"a frame of {self.reserved_bytes} bytes did not arrive in time: the client was "
                f"silent, or sent less than {bounds.least_bytes_per_s} bytes a second"
            )
        return None

    def end_pace(self) -> None:
        """Stop timing a frame: it has arrived, or the node itself has stopped reading."""
        self._pace = None
        self.share.note_slow(0)

    # ------------------------------------------------------------------ requests

    def has_room_for_request(self) -> bool:
        """Return whether another request may be in flight."""
        if self.in_flight + self.waiting_for_peers >= IN_FLIGHT_REQUESTS:
            return False
        if self.in_flight >= self._granted:
            self.report()
            self._granted = min(IN_FLIGHT_REQUESTS, self.in_flight + self.share.grant())
            if self.in_flight >= self._granted:
                # At the connection's own limit, the next answer makes room.
                self._lacks_room = self.in_flight < IN_FLIGHT_REQUESTS
                return False
        return self._in_flight_bytes < IN_FLIGHT_BYTES

    def begin_request(self) -> Load:
        """Count a request of the present frames as in flight, until ``end_request``."""
        load = self.load
        if load is None:
            load = self.load = Load(self.frame_bytes)
        if not load.unanswered:
            self._in_flight_bytes += load.size
            self._admitted_bytes = 0
        load.unanswered += 1
        self.in_flight += 1
        return load

    def end_request(self, load: Load) -> None:
        """Count a request as answered."""
        self.in_flight -= 1
        self.unreported += 1
        load.unanswered -= 1
        if not load.unanswered:
            self._in_flight_bytes -= load.size
            self._unreported_bytes += load.size
