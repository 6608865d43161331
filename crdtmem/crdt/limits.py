"""Defines the limits of one node: the size of every value, message, queue and table.

``Limits`` is a flat record of integers. It is built from the settings and passed down, so that pure
code needs neither files nor a validation library.

Limits bind local writes, at their origin. A join never refuses a delta that another replica
accepted, or replicas with different limits would diverge. Two limits apply to bytes from peers:
``frame_bytes`` is checked before memory is allocated, and batches beyond ``early_batches_per_peer``
are left unacknowledged and fetched again. They change when a batch is joined, not whether.

Every limit is at least 1 and leaves room for those inside it: a key and a value fit a batch, a
batch fits a frame and the queue. ``Limits`` raises ``ConfigError`` otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any, Final

from crdtmem.errors import ConfigError

# The room for the frame, the batch header and the dependencies around a batch's body:
# a thousand replicas take at most 27 bytes each.
FRAME_OVERHEAD_BYTES: Final = 64 * 1024

_KIB: Final = 1024
_MIB: Final = 1024 * 1024


def _bound(default: int, description: str) -> Any:
    """Declare one limit; ``crdtmem config --check`` prints the description."""
    return field(default=default, metadata={"description": description})


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one node. Each description states meaning, unit and trade-off."""

    key_bytes: int = _bound(
        _KIB,
        "Longest key, field or label of a space, in bytes of UTF-8. Keys are held in memory "
        "once per replica, so this bounds what a million keys can cost.",
    )
    value_bytes: int = _bound(
        _MIB,
        "Largest single value, encoded. A larger one would delay every batch behind it on the "
        "same stream; bulky payloads belong in an object store, by reference.",
    )
    batch_deltas: int = _bound(
        10_000,
        "Most deltas in one transaction or batch. A transaction becomes visible all at once, "
        "so this bounds how long a join may delay readers.",
    )
    batch_bytes: int = _bound(
        4 * _MIB,
        "Most encoded bytes in one transaction or batch. Each takes one fsync, checksum and frame.",
    )
    siblings: int = _bound(
        64,
        "Most concurrent entries in one place before a blind local write is refused, with the "
        "siblings attached. Joins may exceed it; a write that observed them is always accepted. "
        "A team's topic holds 16 times as many findings.",
    )
    early_batches_per_peer: int = _bound(
        10_000,
        "Most batches of one peer that may wait for their causal predecessors. Batches beyond it "
        "are dropped unacknowledged and requested again: memory is bounded, nothing is lost. "
        "A node that is behind fetches half as many per round trip, which must outpace the peer's "
        "commits.",
    )
    queue_transactions: int = _bound(
        100_000,
        "Most transactions that may wait here, to be written or for observed writes to arrive. "
        "Further ones are refused, and their callers should retry later.",
    )
    queue_bytes: int = _bound(
        256 * _MIB,
        "Most encoded bytes of the waiting transactions. In memory they take a few times as much.",
    )
    waiters: int = _bound(
        10_000,
        "Most readers that may wait for a context to arrive, and most writers for their write "
        "to be durable elsewhere. Every batch that arrives costs time for each of them.",
    )
    members: int = _bound(
        1_000,
        "Most members of a cluster. Version vectors and acknowledgements grow with their number.",
    )
    frame_bytes: int = _bound(
        8 * _MIB,
        "Largest frame on any stream. Its length is checked before it is allocated. It must hold "
        "a whole batch, and every node of a cluster should agree on it.",
    )
    operation_ids: int = _bound(
        100_000,
        "Number of the latest operation ids that are remembered, so that a retry counts once. "
        "Users' own ids and generated ones are counted apart. "
        "Each takes about 110 bytes of memory. Give all nodes the same number: a retry is safe "
        "only within the smallest.",
    )

    def __post_init__(self) -> None:
        for bound in fields(self):
            value = getattr(self, bound.name)
            if type(value) is not int or value < 1:
                raise ConfigError(
                    f"limits.{bound.name} is {value!r}",
                    hint="a limit is a whole number of at least 1",
                    settings=(f"limits.{bound.name}",),
                )
        self._require_room("batch_bytes", "key_bytes", "value_bytes")
        self._require_room("queue_bytes", "batch_bytes")
        self._require_room("frame_bytes", "batch_bytes", overhead_bytes=FRAME_OVERHEAD_BYTES)

    @property
    def early_bytes(self) -> int:
        """Most encoded bytes of all batches that wait for their causal predecessors."""
        return 16 * self.batch_bytes

    def for_clients(self) -> dict[str, int]:
        """Return the limits that bind a client, for a node's greeting."""
        names = [bound.name for bound in fields(self) if bound.name != "operation_ids"]
        return {name: getattr(self, name) for name in names}

    def _require_room(self, outer: str, *inner: str, overhead_bytes: int = 0) -> None:
        needed_bytes = sum(getattr(self, name) for name in inner) + overhead_bytes
        held_bytes = getattr(self, outer)
        if held_bytes < needed_bytes:
            raise ConfigError(
                f"limits.{outer} is {held_bytes}, too small for {' and '.join(inner)}, "
                f"which together take {needed_bytes}",
                hint=f"raise {outer} to at least {needed_bytes}, or lower {' or '.join(inner)}",
                settings=tuple(f"limits.{name}" for name in (outer, *inner)),
            )


DEFAULT_LIMITS: Final = Limits()
