"""One client's access to the memory: its rights, its limits, and its errors as Kafka's codes.

Writes go through the verb ``commit``, and reads are checked as the verb ``events``. So
API keys, rates, quotas, rules and shards apply as at every other door.

One request may name thousands of topics. So against the rate of its key it counts once more for
each change of a topic after the first, and for every ``_ITEMS_PER_SLICE`` items.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from cachetools import FIFOCache

from crdtmem import errors
from crdtmem.api.wire.values import encode_write_options
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import FieldSlots, as_siblings
from crdtmem.crdt.streams.fields import ATTRIBUTE, CUTS, fields_of, greatest_value
from crdtmem.crdt.streams.rules import RULE
from crdtmem.crdt.streams.topic import GONE_FIELD, STRIPES
from crdtmem.node.access.gate import Credential
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.access.rules import admit
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.node.handlers.shard_guard import require_owned, shown_spaces
from crdtmem.node.kafka.lines import Line
from crdtmem.node.kafka.names import DEFAULT_SPACE, Place, place_of, topic_of
from crdtmem.node.kafka.shards import OtherShards
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.replica.transaction import Committed, Operation, Transaction, WriteOptions
from crdtmem.runtime.admission import Share

if TYPE_CHECKING:
    from crdtmem.node.kafka.coordinator import GroupId
    from crdtmem.node.kafka.service import Service
    from crdtmem.node.kafka.writer_log import WriterLog

type Body = dict[str, Any]
"""A request or a response, or one of the structures in it."""

FAILURES: Final = (Refusal, errors.CrdtmemError)
"""The errors that become the code of a topic, partition or group."""

_NAME: Final = "kafka-name"
_MOST_REFUSED: Final = 1_000

_CODES: Final[Mapping[type[errors.CrdtmemError], Code]] = {
    errors.QuotaExceeded: Code.POLICY_VIOLATION,
    errors.LimitExceeded: Code.MESSAGE_TOO_LARGE,
    errors.InvalidValue: Code.INVALID_RECORD,
    errors.Forbidden: Code.TOPIC_AUTHORIZATION_FAILED,
    errors.Unauthenticated: Code.TOPIC_AUTHORIZATION_FAILED,
    errors.DurabilityTimeout: Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    errors.WrongShard: Code.NOT_LEADER_OR_FOLLOWER,
    errors.Closed: Code.NOT_LEADER_OR_FOLLOWER,
    errors.Overloaded: Code.NOT_LEADER_OR_FOLLOWER,
    errors.NotCovered: Code.NOT_LEADER_OR_FOLLOWER,
    errors.ReplicaHalted: Code.NOT_LEADER_OR_FOLLOWER,
    errors.StoreError: Code.KAFKA_STORAGE_ERROR,
    errors.Unreachable: Code.KAFKA_STORAGE_ERROR,
    errors.LocalError: Code.POLICY_VIOLATION,
    errors.CrdtmemError: Code.UNKNOWN_SERVER_ERROR,
}
"""The code of an error is that of its nearest class."""

_MOST_TOPICS: Final = 10_000
_ITEMS_PER_SLICE: Final = 200
_LONGEST_WAIT_MS: Final = 60_000
_MOST_AUTHOR_CHARACTERS: Final = 200
_SPREADING_MS: Final = 5_000
"""The longest wait of a topic's change for other nodes; less than a shard waits for an answer."""


def _bounded_ms(timeout_ms: int) -> int:
    return min(max(timeout_ms, 1_000), _LONGEST_WAIT_MS)


def patience_ms(timeout_ms: int) -> int:
    """Return how long a write waits for its key's rate, so that a refusal still comes in time."""
    return _bounded_ms(timeout_ms) // 2


def _spreading_s(request: Request) -> float:
    """Return for how long after its arrival a request may wait for the other nodes of a shard."""
    return min(patience_ms(request.body.get("timeout_ms", _LONGEST_WAIT_MS)), _SPREADING_MS) / 1_000


class Caller:
    """The client of one connection to the listener for ``client_region``."""

    def __init__(
        self,
        service: Service,
        client_region: str,
        host: str,
        share: Share,
        on_wait: Callable[[], None],
    ) -> None:
        """``on_wait`` is called when the present request begins to wait for others."""
        self.service, self.memory = service, service.node.memory
        self.client_region, self.host = client_region, host
        self.client_id = ""
        self.share = share
        # Of the present request: items since the last slice, changes, and requests not yet counted.
        self._items = self._changes = self._owed = 0
        self.key: Credential | None = None
        self.credential: Credential | None = None
        """The key with verbs that count as no further requests."""
        self.begin_waiting = on_wait
        self.shards = OtherShards(service.node)
        self.passed: dict[tuple[str, int], tuple[int, int]] = {}
        """By partition: the offset of the next fetch, and up to where no event follows it."""
        self.refused: FIFOCache[tuple[str, int, int, int], tuple[int, int, Refusal]] = FIFOCache(
            _MOST_REFUSED
        )
        """By partition and producer: the batch that is to come again, until when, and why."""

    @property
    def grant(self) -> Grant | None:
        """The client's rights; ``None`` for the node's owner."""
        return None if self.credential is None else self.credential.grant

    @property
    def key_id(self) -> str:
        """The id of the client's API key; empty without one."""
        return "" if self.key is None else self.key.grant.key_id

    def group(self, name: str) -> GroupId:
        """Return a group of this client. Keys with other rights have other groups of that name."""
        grant = self.grant
        if grant is None or (not grant.spaces and grant.role > Role.READ):
            return "", name
        return repr((sorted(grant.spaces), grant.role > Role.READ)), name

    @property
    def manages_all_groups(self) -> bool:
        """Whether the client's tools see the groups of all API keys."""
        return self.grant is None or self.grant.is_operator

    def managed_group(self, name: str) -> GroupId:
        """Return the group that a tool means: the client's own, or for an operator any."""
        own = self.group(name)
        is_own = own in self.service.client_regions or not self.manages_all_groups
        return own if is_own else self.service.by_name.get(name, own)

    def close(self) -> None:
        """Close the connections to other shards, and let go of the client's connection."""
        self.shards.close()
        self.begin_waiting = lambda: None

    def refusal(self, error: Exception) -> Refusal:
        """Return one of ``FAILURES`` as Kafka's error, and count it."""
        if not isinstance(error, Refusal):
            code = next(_CODES[kind] for kind in type(error).__mro__ if kind in _CODES)
            error = Refusal(code, str(error))
        self.service.errors[error.code.name.lower()] += 1
        return error

    async def outcome(self, work: Awaitable[Body | None], *, message: bool = False) -> Body:
        """Return the fields that ``work`` returns, or else the fields of its error."""
        try:
            found = await work or {}
        except FAILURES as error:
            refusal = self.refusal(error)
            told = {"error_message": refusal.message or None} if message else {}
            found = {"error_code": refusal.code, **told}
        await self.take_turns()
        return found

    async def for_each(
        self,
        request: Request,
        arrays: tuple[str, str],
        answer: Callable[[Any], Awaitable[Body | None]],
        names: Callable[[Any], Body] = lambda item: {"name": item["name"]},
    ) -> Body:
        """Answer each item of a request at the shard of its topic.

        ``arrays`` name the items in the request and in the response. ``names`` returns the fields
        that identify an item in the response, with the topic first.
        """
        clock = asyncio.get_running_loop().time
        until_s = clock() + _spreading_s(request)
        ask = self.shards.asking(request.api.name, request.body, *arrays)
        own, answers = await self.shards.divide(
            request.body[arrays[0]], lambda item: next(iter(names(item).values())), ask
        )
        for item in own:
            answers.append(names(item) | await self.outcome(answer(item), message=True))
        if self._changes:
            await self._await_other_nodes(until_s - clock())
        return {arrays[1]: answers}

    async def _await_other_nodes(self, most_s: float) -> None:
        """Wait until the live nodes with listeners have this node's writes, or the time is over.

        A client sends its next change to any broker. At a node that lacks this one, both would be
        concurrent, and only one of them would take effect.
        """
        engine, runtime, directory = self.memory.engine, self.memory.runtime, self.service.directory
        own = engine.replica_id
        written = {own: engine.state.vector.get(own, 0)}

        def have_all() -> bool:
            holders = engine.epoch.acknowledged_by(written)
            return all(one.replica in holders for one in directory.others)

        if not have_all():
            runtime.apply(engine.sync.acknowledger.request_expedited_all(runtime.steady_us()))
            self.begin_waiting()
            await self.service.until(have_all, most_s)

    async def begin_request(self) -> None:
        """Delay a request until the rate of the client's API key admits it."""
        self._items, self._changes, self._owed = 0, 0, 1
        await self._keep_to_rate()

    async def take_turns(self, items: int = 1) -> None:
        """Count items of a request: let other clients run after every so many, and keep to rate."""
        slices, self._items = divmod(self._items + items, _ITEMS_PER_SLICE)
        if slices:
            self._owed += slices
            await asyncio.sleep(0)
        if self._owed:
            await self._keep_to_rate()

    async def _keep_to_rate(self) -> None:
        while self._owed and self.key is not None:
            try:
                self.credential = self.key.for_request()
            except errors.Overloaded as error:
                # A frame that waits is no work, and must not use up the budget of other keys.
                self.share.note_slow(self.share.size_bytes)
                await asyncio.sleep(error.details["retry_after_ms"] / 1_000)
            else:
                self._owed -= 1
        self._owed = 0

    # ------------------------------------------------------------------ topics

    def place(self, topic: str, *, consumes: bool = False) -> Place:
        """Return the stream of a topic that the client may read; it need not exist.

        ``logs`` and ``kafka.logs`` would be one stream, so only the name that created it counts.
        With ``consumes`` the audit log notes a read; producers ask for metadata too.
        """
        place = place_of(topic)
        self.memory.engine.membership.state_wait.require_caught_up()
        if self.grant is not None and consumes:
            self.service.node.gate.require_read(self.grant, "events", tuple(place))
        elif self.grant is not None:
            admit(self.grant, "events", tuple(place))
        require_owned(self.memory, place.space)
        if (name := _created_as(place, self.fields(place)) or topic) != topic:
            words = f"{topic} would be the stream of the topic {name}; choose another name"
            raise Refusal(Code.INVALID_TOPIC_EXCEPTION, words)
        return place

    async def create(self, topic: str, place: Place, *steps: tuple[Any, ...]) -> None:
        """Create a topic by some operations, and store its name if the stream has two."""
        named = [("set", _NAME, topic)] if place.space == DEFAULT_SPACE else []
        await self.change(place, *steps, *named)

    def fields(self, place: Place) -> FieldSlots:
        """Return the state of a stream."""
        return fields_of(self.memory.engine.state, place)

    async def exists(self, place: Place) -> bool:
        """Return whether a stream is a topic. After an erasure only its rows may tell."""
        if _is_topic(self.fields(place)):
            return True
        return bool((await self.memory.read_events(*place, last=1)).events)

    async def existing(self, topic: str, *, consumes: bool = False) -> Place:
        """Return the stream of a topic that exists, and that the client may read."""
        place = self.place(topic, consumes=consumes)
        if not await self.exists(place):
            raise Refusal(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {topic}")
        await self.service.logs.learn_cuts(place, self.service.directory.lines)
        return place

    async def topics(self) -> AsyncIterator[tuple[str, FieldSlots]]:
        """Yield the first ``_MOST_TOPICS`` topics that the client may read, with their state."""
        shown, count = shown_spaces(self.memory, self.grant), 0
        for number, space in enumerate(await self.memory.spaces(), 1):
            if not number % _ITEMS_PER_SLICE:
                # Not ``take_turns``: the spaces of other tenants count against no rate.
                await asyncio.sleep(0)
            table = self.memory.engine.state.find(space, StreamType.code)
            if table is None or not (shown is None or shown(space)):
                continue
            for stream, fields in list(table.view().slots.items()):
                await self.take_turns()
                place = Place(space, stream)
                if _is_topic(fields) and (topic := _created_as(place, fields) or topic_of(place)):
                    yield topic, fields
                    if (count := count + 1) == _MOST_TOPICS:
                        return

    @property
    def partitions(self) -> range:
        """The partitions of every topic. Those of the first writer exist before it is known."""
        return range(STRIPES * max(len(self.service.directory.lines), 1))

    def line(self, partition: int) -> Line:
        """Return the writers of a partition; while none is known, the idle writer 0."""
        if partition not in self.partitions:
            raise Refusal(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no partition {partition}")
        return (self.service.directory.lines or [Line.of(0)])[partition // STRIPES]

    def log(self, place: Place, partition: int) -> WriterLog:
        """Return the log behind a partition."""
        return self.service.logs.of(place, self.line(partition))

    def require_leader(self, topic: str, partition: int) -> None:
        """Send the client to another node, unless this one leads a partition."""
        if not self.service.leads(self.client_region, topic, partition):
            raise Refusal(Code.NOT_LEADER_OR_FOLLOWER, "another node leads this partition")

    # ------------------------------------------------------------------ writes

    async def change(self, place: Place, *steps: tuple[Any, ...]) -> None:
        """Commit operations on a stream, each as its name and its arguments."""
        stream = place.space, StreamType.code, place.stream
        # The next ``take_turns`` waits: meanwhile, what the steps were made from could change.
        self._owed += bool(self._changes)
        self._changes += 1
        await self.commit([Operation(*stream, step[0], step[1:]) for step in steps])

    async def commit(
        self,
        operations: Iterable[Operation],
        *,
        operation_id: bytes | None = None,
        durability: str = "local",
        timeout_ms: int = 10_000,
    ) -> Committed:
        """Commit a transaction. Beyond the rate of its API key a client is slowed, as by Kafka."""
        author = self.client_id[:_MOST_AUTHOR_CHARACTERS] if self.credential is None else ""
        timeout_ms = _bounded_ms(timeout_ms)
        options = encode_write_options(WriteOptions(durability=durability, timeout_ms=timeout_ms))
        steps, loop = list(operations), asyncio.get_running_loop()
        until_s = loop.time() + patience_ms(timeout_ms) / 1_000
        while True:
            transaction = Transaction(author=author, operation_id=operation_id)
            transaction.steps += steps
            call = VerbCall(on_release=self.begin_waiting, grant=self.grant)
            handlers = (self.credential or self.service.node.service).handlers
            try:
                handlers["commit"](call, (options, transaction))
                committed: Committed = await call.answer()
            except errors.Overloaded as error:
                pause_s = error.details.get("retry_after_ms", 100) / 1_000
                if loop.time() + pause_s > until_s:
                    raise
                await asyncio.sleep(pause_s)
            else:
                return committed


def _is_topic(fields: FieldSlots) -> bool:
    """Return whether a stream has more than cuts and rules, which outlast its deletion."""
    lasting = ATTRIBUTE + RULE, GONE_FIELD
    return any(name not in CUTS and not str(name).startswith(lasting) for name in fields)


def _created_as(place: Place, fields: FieldSlots) -> str | None:
    """Return the name under which a client has created a topic of the default space."""
    held = fields.get(ATTRIBUTE + _NAME) if place.space == DEFAULT_SPACE else None
    name = None if held is None else greatest_value(as_siblings(held))
    # Any program may have set the attribute.
    short = topic_of(place)
    return name if short and name in (short, f"{DEFAULT_SPACE[0]}.{short}") else None
