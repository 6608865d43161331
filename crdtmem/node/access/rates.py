"""Limits the requests and the written bytes per second of one API key at one node.

Both limits are leaky buckets that hold one second's worth, which a key may use at once after a
pause. While a bucket is full, requests are refused with the time until it has room. Written bytes
are added after a write was admitted: so a write larger than the bucket is possible, and the next
one is refused until the bucket has drained.

Time is an argument. A refusal changes nothing.
"""

from __future__ import annotations

from typing import Any

from crdtmem.api.wire.framing import encode_body
from crdtmem.crdt.codec import Frozen
from crdtmem.crdt.units import SECOND_US
from crdtmem.errors import Overloaded
from crdtmem.replica.transaction import Operation, PutRun, Transaction


class _Bucket:
    """A leaky bucket that holds one second's worth; ``name`` is what it counts."""

    __slots__ = ("_cost_us", "_empty_us", "_name", "_per_s")

    def __init__(self, name: str, per_s: int) -> None:
        self._name = name
        self._per_s = per_s
        self._cost_us = SECOND_US / per_s
        # When the bucket will be empty, if nothing is added.
        self._empty_us = 0.0

    def require_room(self, now_us: int) -> None:
        """Raise ``Overloaded`` if the bucket is full."""
        full_for_us = self._empty_us + self._cost_us - SECOND_US - now_us
        if full_for_us > 0:
            raise Overloaded(
                f"this API key is limited to {self._per_s} {self._name} per second",
                hint="retry after retry_after_ms milliseconds, or ask for a key with a higher rate",
                retry_after_ms=int(full_for_us // 1_000) + 1,
            )

    def add(self, amount: int, now_us: int) -> None:
        """Add an amount, also beyond what the bucket holds."""
        self._empty_us = max(self._empty_us, now_us) + amount * self._cost_us


class Rate:
    """The limits of one key, and what counts against them; 0 stands for no limit."""

    __slots__ = ("_requests", "_written", "limits")

    def __init__(self, requests_per_s: int, bytes_per_s: int) -> None:
        self.limits = requests_per_s, bytes_per_s
        self._requests = _Bucket("requests", requests_per_s) if requests_per_s else None
        self._written = _Bucket("written bytes", bytes_per_s) if bytes_per_s else None

    @property
    def limits_bytes(self) -> bool:
        """Whether the written bytes are limited."""
        return self._written is not None

    def count_request(self, now_us: int) -> None:
        """Count a request; raises ``Overloaded`` beyond the limit."""
        if self._requests is not None:
            self._requests.require_room(now_us)
            self._requests.add(1, now_us)

    def count_write(self, size_bytes: int, now_us: int) -> None:
        """Count the bytes of a write that was admitted."""
        if self._written is not None:
            self._written.add(size_bytes, now_us)

    def admit_write(self, now_us: int) -> None:
        """Raise ``Overloaded`` while the bytes of earlier writes exceed the limit."""
        if self._written is not None:
            self._written.require_room(now_us)


def written_bytes(body: Any) -> int:
    """Return the encoded size of the operations in the body of ``commit``, and of all metadata."""
    sent = body[1]
    if not isinstance(sent, Transaction):
        return len(encode_body(sent[3:]))
    return len(encode_body((sent.metadata, list(map(_written, sent.steps)))))


def _written(step: PutRun | Operation) -> tuple[Any, ...]:
    """Return what a step writes."""
    if not isinstance(step, Operation):
        return step.keys, step.values
    metadata = None if step.options is None else step.options.metadata
    arguments = [one.value if type(one) is Frozen else one for one in step.arguments]
    return step.key, arguments, metadata
