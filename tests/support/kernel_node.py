"""One replica without a runtime: the test decides about time, commits and their failures.

``KernelNode`` does what the runtime would: it submits transactions, stages group commits, and
completes them with ``land`` or ``fail``. Batches for other nodes are encoded and decoded, as on a
stream.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from typing import Any

from crdtmem.crdt.batch import Batch, decode_batch
from crdtmem.crdt.datatypes import DATATYPES, NESTED
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.snapshot import LATEST_ORDER, SnapshotHeader
from crdtmem.crdt.table import State
from crdtmem.errors import CrdtmemError, StoreFailed
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.effects import Alarm, Effect, FindCopies, Notify, Persist, Reply, SetTimer
from crdtmem.replica.group_commit import Flight
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replica.read_results import Reading
from crdtmem.replica.replica import Identity, Replica
from crdtmem.replica.transaction import Committed, Operation, Options, Transaction
from tests.support.copies import copies_in

SPACE = ("notes",)
NOW_US = 1_700_000_000_000_000
REGISTER = DATATYPES["register"].code


def operation(
    datatype: str, key: str, name: str, *arguments: Any, space: Any = SPACE, **options: Any
) -> Operation:
    """Return one operation; ``options`` are those of ``Options``."""
    chosen = Options(**options) if options else None
    return Operation(space, DATATYPES[datatype].code, key, name, arguments, chosen)


def puts(items: dict[str, Any], *, space: Any = SPACE, **shared: Any) -> Transaction:
    """Return a transaction of plain register writes."""
    transaction = Transaction(**shared)
    for key, value in items.items():
        transaction.put(space, REGISTER, key, value)
    return transaction


class KernelNode:
    """A replica, with what its runtime would hold: replies, notifications, alarms, a log."""

    def __init__(
        self, replica: int = 1, region: str = "eu", limits: Limits = DEFAULT_LIMITS
    ) -> None:
        self.replica = Replica(Identity(replica, region), limits)
        self.now_us = NOW_US
        self.replies: dict[Any, Reply] = {}
        self.order: list[tuple[str, Any]] = []
        self.alarms: list[Alarm] = []
        self.log: list[Batch] = []
        self.flight: Flight | None = None
        self._tickets = count(1)

    # ------------------------------------------------------------------ the runtime's part

    def apply(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Reply):
                assert effect.ticket not in self.replies, "answered twice"
                if effect.ticket is not None:
                    self.replies[effect.ticket] = effect
                self.order.append(("reply", effect.ticket))
            elif isinstance(effect, Notify):
                self.order.append(("notify", [batch.header.last for batch in effect.batches]))
            elif isinstance(effect, Persist):
                assert self.flight is None
                self.flight = effect.flight
                self.order.append(("persist", len(effect.flight.batches)))
            elif isinstance(effect, FindCopies):
                self.replica.copies.found(copies_in(self.log, effect.dots))
            elif isinstance(effect, Alarm):
                self.alarms.append(effect)
            else:
                # Whoever plays time here asks for the next deadline itself.
                assert isinstance(effect, SetTimer)

    def submit(self, transaction: Transaction, **more: Any) -> int:
        """Queue a transaction; returns its ticket."""
        ticket = next(self._tickets)
        transaction.finalize(self.replica.limits)
        self.apply(self.replica.submit(ticket, transaction, self.now_us, **more))
        return ticket

    def stage(self) -> Flight | None:
        """Stage a group commit, if there is work for one; return it."""
        self.apply(self.replica.stage(self.now_us))
        while self.replica.is_staging:
            self.apply(self.replica.stage(self.now_us))
        return self.flight

    def land(self) -> None:
        """Complete the staged commit: it is durable."""
        assert self.flight is not None
        flight, self.flight = self.flight, None
        self.log += flight.batches
        self.apply(self.replica.persisted(flight, self.now_us))

    def fail(self, error: CrdtmemError | None = None) -> None:
        """Let the staged commit fail."""
        assert self.flight is not None
        flight, self.flight = self.flight, None
        self.apply(self.replica.failed(flight, error or StoreFailed("the disk said no")))

    def run(self) -> None:
        """Stage and complete commits until no work is left."""
        seen = -1
        while self.stage() is not None or len(self.alarms) > seen or self._has_queued():
            seen = len(self.alarms)
            if self.flight is not None:
                self.land()

    def _has_queued(self) -> bool:
        """Return whether transactions wait for a commit, or batches that a search has released."""
        if self.replica.copies.followed and self.replica.copies.has_work:
            return True
        return self.replica.writable and self.replica.halted is None and bool(self.replica._queue)

    # ------------------------------------------------------------------ the caller's part

    def commit(self, *steps: Operation | Transaction, **more: Any) -> Committed:
        """Commit one transaction, given whole or as operations. Raises the error of a refusal."""
        if len(steps) == 1 and isinstance(steps[0], Transaction):
            transaction = steps[0]
        else:
            shared = ("author", "trust", "operation_id", "metadata")
            transaction = Transaction(**{k: more.pop(k) for k in shared if k in more})
            for step in steps:
                assert isinstance(step, Operation)
                transaction.add(step)
        ticket = self.submit(transaction, **more)
        self.run()
        return self.answer(ticket)

    def answer(self, ticket: int) -> Committed:
        """Return the answer to a ticket, or raise its error."""
        reply = self.replies[ticket]
        if reply.error is not None:
            raise reply.error
        assert isinstance(reply.result, Committed)
        return reply.result

    def put(self, key: str, value: Any, **more: Any) -> Committed:
        """Write one register with a plain write."""
        return self.commit(puts({key: value}, **more))

    def read(self, key: str, datatype: str = "register", space: Any = SPACE) -> Reading:
        """Read one key."""
        return self.replica.read(space, DATATYPES[datatype].code, key, self.now_us)

    def value(self, key: str, datatype: str = "register") -> Any:
        """Return one key's value."""
        return self.read(key, datatype).value

    def offer(self, batch: Batch) -> OfferResult:
        """Receive a batch of another node, encoded and decoded."""
        decoded = decode_batch(batch.data, known_fields=NESTED)
        verdict, effects = self.replica.offer(decoded)
        self.apply(effects)
        # A search for copies ends at once, so that the batch is part of the next flight.
        if self.flight is None and self.replica.copies.follow(decoded, ()):
            self.apply(self.replica.copies.search())
        return verdict

    @property
    def written(self) -> list[Batch]:
        """The batches that this replica itself wrote."""
        own = self.replica.identity.replica
        return [batch for batch in self.log if batch.header.replica == own]

    def join(self, *others: KernelNode) -> None:
        """Receive and join all batches that other nodes themselves wrote."""
        for other in others:
            for batch in other.written:
                self.offer(batch)
        self.run()

    def dot(self, sequence: int) -> int:
        """Return the integer dot of one of this replica's deltas."""
        return pack_dot(self.replica.identity.replica, sequence)

    @property
    def digest(self) -> tuple[int, int]:
        """The digest of all live dots."""
        return self.replica.state.digest()

    def restarted(self) -> KernelNode:
        """Return a node recovered from this one's log, as after a crash."""
        fresh = KernelNode(*self.replica.identity, limits=self.replica.limits)
        fresh.now_us = self.now_us
        for batch in self.log:
            fresh.replica.recover_batch(decode_batch(batch.data, known_fields=NESTED))
        fresh.log = list(self.log)
        fresh.replica.recovered({})
        return fresh


def settle(*nodes: KernelNode) -> None:
    """Exchange everything until all nodes hold the same."""
    for _ in range(len(nodes)):
        for node in nodes:
            node.join(*(other for other in nodes if other is not node))


def transaction_of(*steps: Any, **shared: Any) -> Transaction:
    transaction = Transaction(**shared)
    for step in steps:
        transaction.add(step)
    return transaction


def siblings(node: KernelNode, key: str) -> list[Any]:
    """Return the concurrent values of a register, in the order of values."""
    return sorted(view.value for view in node.read(key).siblings)


def snapshot_of(replica: Replica) -> Installation:
    """Return the whole published state of a replica, as it would reach a peer."""
    state = State(replica.state.shapes)
    for table in replica.state.tables.values():
        slots = state.table(table.space, table.datatype).slots
        for key, held in table.slots.items():
            slots[key] = dict(held) if table.nested else held
    state.vector = replica.state.vector.copy()
    header = SnapshotHeader(
        vector=state.vector.copy(),
        tips=dict(replica.tips),
        starts=dict(replica.starts.by_replica),
        clock=(replica.clock.order, replica.clock.physical_us),
        extra={LATEST_ORDER: replica.latest_order},
    )
    return Installation(Kind.WHOLE, header, state)
