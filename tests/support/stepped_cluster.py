"""A small cluster without sockets, disks or clocks; the test chooses the order of arrivals.

A ``Node`` composes the same parts as an engine: replica, epoch, evictions, collector and retries.
Its log is a list, and commits always succeed. Batches and acknowledgements move only by ``take``
(one batch), ``hear`` (an acknowledgement) and ``pull`` (all missing batches and an
acknowledgement). Time is a counter. After every call, nothing is queued and no flight is out.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from crdtmem.crdt.batch import Batch, decode_batch
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.datatypes import DATATYPES, NESTED, SHAPES
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.features import FEATURES
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.snapshot import (
    SnapshotHeader,
    decode_header,
    encode_header,
    encode_table,
    load_chunk,
)
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.deduplication import Retries
from crdtmem.membership.eviction import Evictions, Halt, SetCut
from crdtmem.membership.garbage_collection import Collector
from crdtmem.membership.members import (
    Epoch,
    admission_operations,
    founding_operations,
    greeting_features,
)
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.count_records import COUNTS
from crdtmem.replica.effects import Alarm, FindCopies, Persist, Reply
from crdtmem.replica.install_snapshot import Installation, Kind
from crdtmem.replica.replica import Identity, Replica
from crdtmem.replica.transaction import Committed, Operation, Options, Transaction
from tests.support.copies import copies_in

SPACE = ("notes",)


def act(datatype: str, key: str, name: str, *arguments: Any, **options: Any) -> Operation:
    """Return one operation on a key of the space that the tests use."""
    given = Options(**options) if options else None
    return Operation(SPACE, DATATYPES[datatype].code, key, name, arguments, given)


class Node:
    """One replica with the parts that an engine adds to it."""

    def __init__(self, cluster: Cluster, name: str, number: int) -> None:
        self.cluster = cluster
        self.name = name
        self.id = number
        self.replica = Replica(Identity(number, f"region-{name}"), DEFAULT_LIMITS)
        self.compose()
        self.log: dict[int, list[Batch]] = {}
        self.arrivals: list[Batch] = []
        # The vector before each of its own batches, by the batch's first sequence.
        self.pasts: dict[int, VersionVector] = {}
        self.features = greeting_features(FEATURES, short_lived=name in cluster.short_lived)
        self.sponsor: Node | None = None
        self.halted: Halt | None = None
        self.alarms: list[Alarm] = []
        self.collected = 0

    def compose(self) -> None:
        """Create the state machines; tests of broken rules replace one."""
        self.epoch = Epoch(self.id)
        self.evictions = Evictions(self.id)
        self.collector = Collector()
        self.retries = Retries(self.id, self.replica.operations.find)

    def __repr__(self) -> str:
        return f"Node({self.name})"

    # ------------------------------------------------------------------ writing

    @property
    def vector(self) -> VersionVector:
        return self.replica.state.vector

    def write(
        self, *operations: Operation, author: str = "", trust: int = 0, retry: bytes | None = None
    ) -> int:
        """Write one transaction and return its first dot; raises the error that refused it."""
        transaction = Transaction(author=author, trust=trust, operation_id=retry)
        for operation in operations:
            transaction.add(operation)
        return self.commit(transaction.finalize(DEFAULT_LIMITS)).first

    def commit(self, transaction: Transaction) -> Committed:
        """Write a sealed transaction and return its outcome; raises the error that refused it."""
        ticket = object()
        effects = self.replica.submit(ticket, transaction, self.cluster.tick())
        effects += self.settle()
        (reply,) = (e for e in effects if isinstance(e, Reply) and e.ticket is ticket)
        if reply.error is not None:
            raise reply.error
        assert isinstance(reply.result, Committed)
        return reply.result

    def settle(self) -> list[Any]:
        """Commit flights until no work is left, and return all effects."""
        seen: list[Any] = []
        while self.replica.has_work:
            effects = self.replica.stage(self.cluster.tick())
            seen += effects
            searches = [effect for effect in effects if isinstance(effect, FindCopies)]
            for search in searches:
                self.replica.copies.found(copies_in(self.arrivals, search.dots))
            flights = [effect.flight for effect in effects if isinstance(effect, Persist)]
            is_staging = self.replica.is_staging or self.replica.installations
            if not flights and (is_staging or searches):
                continue
            if not flights:
                break
            (flight,) = flights
            self.retries.note(flight.batches, self.replica.state)
            if flight.installation is not None:
                self.retries.note_snapshot(flight.installation, self.replica.state)
            for batch in flight.batches:
                if batch.header.replica == self.id:
                    past = self.pasts[batch.header.first] = flight.vector.copy()
                    del past[self.id]
            seen += self.replica.persisted(flight, self.cluster.tick())
            self.arrivals += flight.batches
            for batch in flight.batches:
                self.log.setdefault(batch.header.replica, []).append(batch)
                self.epoch.note_batch(batch.header)
            if any(s.space == SYSTEM_SPACE for batch in flight.batches for s in batch.segments):
                self.epoch.refresh(self.replica.state)
                self.evictions.refresh(self.replica.state)
            self._react()
        return seen

    def _queue(self, transaction: Transaction) -> None:
        self.replica.submit(None, transaction, self.cluster.tick())

    def _react(self) -> None:
        for transaction in self.retries.due(self.replica.state, self.stable):
            self._queue(transaction.finalize(DEFAULT_LIMITS))
        operations, consequences = self.evictions.react(self.epoch, self.vector)
        for consequence in consequences:
            if isinstance(consequence, SetCut):
                self.replica.inbox.set_cut(consequence.replica, consequence.last)
            elif isinstance(consequence, Halt):
                self.halted = consequence
                self.replica.halt(consequence.reason)
            else:
                self.alarms.append(consequence)
        if operations:
            transaction = Transaction()
            for operation in operations:
                transaction.add(operation)
            self._queue(transaction)

    # ------------------------------------------------------------------ receiving

    def take(self, batch: Batch, source: Node | None = None) -> OfferResult | None:
        """Offer a batch from ``source``; return ``None`` if the node may not take it."""
        if self.halted is not None or not self._listens_to(source):
            return None
        verdict, _ = self.replica.offer(decode_batch(batch.data, known_fields=NESTED))
        self.settle()
        return verdict

    def install(self, sender: Node) -> Installation:
        """Join the whole state of another node, without its batches."""
        replica, state = sender.replica, State(SHAPES)
        for table in replica.state.tables.values():
            for chunk in encode_table(table):
                load_chunk(state, chunk)
        state.vector = sender.vector.copy()
        header = SnapshotHeader(
            vector=sender.vector.copy(),
            tips=dict(replica.tips),
            starts=dict(replica.starts.by_replica),
            clock=(replica.clock.order, replica.clock.physical_us),
            operations=replica.operations.listed(),
            extra={COUNTS: sender.retries.records()},
        )
        installation = Installation(Kind.WHOLE, decode_header(encode_header(header)), state)
        installation.sender = sender.id
        self.replica.install(installation)
        self.settle()
        return installation

    def restart_retries(self) -> None:
        """Leave ``retries`` only what a checkpoint holds."""
        stored, records = unpack(pack((self.retries.as_value(), self.retries.records())))
        self.retries = Retries(self.id, self.replica.operations.find)
        self.retries.load_records(SnapshotHeader(self.vector, extra={COUNTS: records}))
        self.retries.load(stored)

    def _listens_to(self, source: Node | None) -> bool:
        return self.epoch.is_member or self.sponsor is None or source in {None, self.sponsor}

    def hear(self, other: Node) -> None:
        """Receive an acknowledgement: the other node's durable vector."""
        if self.halted is None:
            self.epoch.acknowledge(other.id, other.vector)
            self._react()
            self.settle()

    def lacking(self, other: Node, origins: Iterable[Node] = ()) -> list[Batch]:
        """Return the batches of the other's log that are beyond this node's vector."""
        wanted = {origin.id for origin in origins} or other.log.keys()
        return [
            batch
            for origin in sorted(wanted)
            for batch in other.log.get(origin, [])
            if batch.header.last > self.vector.get(origin, 0)
        ]

    def pull(self, other: Node, *origins: Node) -> None:
        """Take all missing batches from another node that the rules allow, and acknowledgements."""
        if not origins:
            self.hear(other)
        for batch in self.lacking(other, origins):
            self.take(batch, other)
        if not origins:
            self.hear(other)

    # ------------------------------------------------------------------ members

    def admit(
        self, newcomer: Node, *, predecessor: int | None = None, predecessor_last: int = 0
    ) -> None:
        """Sponsor a newcomer, which takes batches only from this node until it is admitted."""
        assert self.evictions.admits(newcomer.vector, self.vector) is None
        newcomer.sponsor = self
        operations = admission_operations(
            self.epoch,
            newcomer.id,
            newcomer.replica.identity.region,
            newcomer.name,
            predecessor=predecessor,
            predecessor_last=predecessor_last,
            features=newcomer.features,
        )
        if operations:
            self.write(*operations)

    def evict(self, victim: Node, *, forced: bool = False) -> None:
        operations = self.evictions.propose(self.epoch, self.vector, victim.id, forced=forced)
        if operations:
            self.write(*operations)

    def retire(self) -> None:
        operations = self.evictions.propose_retirement(self.epoch, self.vector)
        if operations:
            self.write(*operations)

    def collect(self) -> int:
        """Run one round of garbage collection, and return how many keys were written."""
        self.collector.take_over(self.replica.collectible, self.replica.state)
        transactions = self.collector.transactions(
            self.epoch, self.replica.state, self.replica.policy
        )
        for transaction in transactions:
            self.commit(transaction)
        written = sum(len(transaction.steps) for transaction in transactions)
        self.collected += written
        return written

    def stable(self) -> VersionVector:
        return self.epoch.stable_vector(self.vector)

    # ------------------------------------------------------------------ reading

    def value(self, datatype: str, key: str) -> Any:
        return self.replica.read(SPACE, DATATYPES[datatype].code, key, self.cluster.now).value

    def last_dot(self) -> int:
        return pack_dot(self.id, self.vector[self.id])


class Cluster:
    """Nodes by name. The first founds the cluster and sponsors the others.

    ``short_lived`` has the names of such members.
    """

    def __init__(self, names: str = "abc", kind: type[Node] = Node, short_lived: str = "") -> None:
        self.short_lived = set(short_lived)
        self.now = 1_000_000
        self.kind = kind
        self.nodes: dict[str, Node] = {}
        first: Node | None = None
        for name in names:
            node = self.node(name)
            if first is None:
                first = node
                node.write(*founding_operations(node.replica.identity, name, features=FEATURES))
            else:
                first.admit(node)
                node.pull(first)
        self.sync()

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    def tick(self) -> int:
        self.now += 1
        return self.now

    def node(self, name: str) -> Node:
        """Return a new node that is no member yet."""
        node = self.nodes[name] = self.kind(self, name, 0x100 + len(self.nodes))
        return node

    def sync(self, names: str = "") -> None:
        """Let the named nodes pull from each other until nothing changes."""
        group = [self.nodes[name] for name in names or self.nodes]
        before: Any = None
        while before != (before := [self._place(node) for node in group]):
            for node in group:
                for other in group:
                    if node is not other:
                        node.pull(other)

    @staticmethod
    def _place(node: Node) -> Any:
        known = [(r, node.epoch.acknowledged(r).flat()) for r in sorted(node.epoch.records)]
        return node.vector.flat(), known, dict(node.epoch.settled), node.halted is None
