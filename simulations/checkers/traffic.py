"""Checks that thin links make progress, and that data crosses them once."""

from __future__ import annotations

from typing import Final

from crdtmem.errors import CrdtmemError
from crdtmem.testing.world.network import Stream
from simulations.checkers.base import Checker
from simulations.node import Machine

_RECENT_US: Final = 5_000_000
_SPARE_BYTES: Final = 200_000
"""For probes and acknowledgements, and for what was under way when a connection broke."""

_OVERHEAD_BYTES_PER_S: Final = 50
_OVERHEAD_BYTES_PER_BATCH: Final = 80
"""What each peer may send a node in probes, and in acknowledgements and frame headers."""


class Traffic(Checker):
    """Checks two promises about thin links, which ``liveness`` cannot see once links are healed.

    No node closes a connection as silent on which intact bytes are arriving. And in a world with
    ``traffic_percent``, a node receives at most that share of the bytes of the batches that it
    needs. Such a world has no fault that is worth a second copy, such as a cut during a transfer.

    Probes and acknowledgements grow with time and with the writes, also at a node that needs no
    batch. Once they exceed half of the spare bytes, they are counted apart, against their own rate.
    """

    name = "traffic"
    about = "no connection that carries bytes is silent, and data crosses a thin link once"

    def closed(self, machine: Machine, stream: Stream, error: CrdtmemError) -> None:
        """Check a connection that a node ends as silent."""
        is_recent = self.world.kernel.now_us < stream.arrived_us + _RECENT_US
        if error.message.startswith("the peer has been silent") and is_recent:
            if not (stream.was_harmed or machine.clock.changes or machine.pauses):
                raise self.fail(f"closed as silent while {stream.peer_name} sends bytes", machine)

    def finished(self) -> None:
        """Compare what each node has received with the batches that it needed."""
        percent = self.world.config.traffic_percent
        for machine in self.world.up() if percent else ():
            own, batches = machine.engine.replica_id, self.history.batches.values()
            needed = sum(len(batch.data) for batch in batches if batch.header.replica != own)
            received = self.world.network.received_bytes[machine.name]
            overhead = self.world.overhead_bytes[machine.name]
            each = self.world.elapsed_s * _OVERHEAD_BYTES_PER_S
            each += len(batches) * _OVERHEAD_BYTES_PER_BATCH
            apart = min(overhead, round(each) * (len(self.world.machines) - 1))
            spare = max(_SPARE_BYTES, _SPARE_BYTES // 2 + apart)
            if received > needed * percent // 100 + spare:
                raise self.fail(f"received {received:,} bytes for batches of {needed:,}", machine)
