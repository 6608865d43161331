"""Performs ``share`` steps: each client is a consumer of a shared group, with the production code.

A step begins a *turn*: the consumer subscribes if it has to, takes ``count`` events, handles them,
and ends as the argument ``then`` says:

===============  ==========================================================================
``commit``       commits, alone or, with ``transaction``, as a step of a transaction
``hold``         commits nothing, like a slow handler
``close``        leaves the group
``die``          is gone without a word; the next turn subscribes anew, as ``consumer``
===============  ==========================================================================

An event of the kind ``fails`` is reported by ``fail``, and one of the kind ``crashes`` kills its
consumer. A call of a simulated client writes once, so a turn that writes more often goes on with
the client's next steps. Each step may be at another machine, with another clock.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import suppress
from contextvars import copy_context
from types import coroutine
from typing import Any, Final, NamedTuple, Self

from crdtmem.api.session import OpenTransaction
from crdtmem.api.streams.groups import StreamPlace
from crdtmem.api.streams.shared import SharedSubscription, Terms
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.slices import finish
from crdtmem.crdt.streams.event import EventsRead
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, Unreachable
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Committed, Operation, Transaction
from simulations.fact_agents import event_reader
from simulations.ground_truth import Call, History
from simulations.node import Machine

GROUP: Final = "billing"
LEASE_MS: Final = 3_000
_MAX_ATTEMPTS: Final = 3

Request = Context | list[Operation]
"""What a turn waits for: a context to arrive, or operations to be committed."""


class Handled(NamedTuple):
    """An event that a consumer has handled without an error, and the call in which it did."""

    dot: int
    call: Call


class HandledEvents:
    """What all consumers of a world have done, for the checker ``groups``."""

    def __init__(self, _: History) -> None:
        self.handled: list[Handled] = []
        self.counted: dict[bytes, list[int]] = {}
        """The events of each transaction that commits a position, by its operation id."""


class GroupClient:
    """The consumer that one client runs. It is also the backend of its subscription."""

    limits = Limits()

    def __init__(self, history: History, draw_number: Callable[[], int]) -> None:
        self._record, self.draw_number = history.index(HandledEvents), draw_number
        self._subscription: SharedSubscription | None = None
        self._uncommitted: list[int] = []
        self._turn: Coroutine[Any, Any, None] | None = None
        self._request: Request | None = None
        self._call: Call | None = None
        # As in a task: turns that overlap would otherwise leave their context variables set.
        self._variables = copy_context()

    def perform(
        self,
        machine: Machine,
        call: Call,
        commit: Callable[[list[Operation]], None],
        wait: Callable[[Context, Callable[[CrdtmemError | None], None]], None],
        ended: Callable[[], None],
    ) -> None:
        """Go on until the consumer writes, by ``commit``, or has ``ended`` a turn of this step."""
        former, self._call, self._machine = self._call, call, machine
        self._commit, self._wait, self._ended, self._has_begun = commit, wait, ended, False
        if former is None or self._request is None:
            self._go_on(None)
        elif isinstance(self._request, Context) or former.operation_id == call.operation_id:
            self._ask(self._request)
        elif former.outcome == "ok":
            self._go_on(former.result)
        else:
            self._go_on(former.error or Unreachable("no answer came"))

    def _go_on(self, outcome: Committed | CrdtmemError | None) -> None:
        assert self._call is not None
        while self._turn is not None or not self._has_begun:
            if self._turn is None:
                self._turn, self._has_begun = self._take_turn(self._call.step.arguments), True
            try:
                if isinstance(outcome, CrdtmemError):
                    self._request = self._variables.run(self._turn.throw, outcome)
                else:
                    self._request = self._variables.run(self._turn.send, outcome)
            except StopIteration, CrdtmemError:
                # A program would log the error, and take the next events.
                self._turn = self._request = outcome = None
            else:
                self._ask(self._request)
                return
        self._ended()

    def _ask(self, request: Request) -> None:
        call = self._call

        def waited(error: CrdtmemError | None) -> None:
            if call is self._call:
                self._go_on(error)

        if isinstance(request, Context):
            self._wait(request, waited)
        else:
            self._commit(request)

    async def _take_turn(self, arguments: Mapping[str, Any]) -> None:
        backend: Any = self
        subscription = self._subscription
        if subscription is None or subscription._ended is not None:
            place = StreamPlace(backend, tuple(arguments["space"]), arguments["key"])
            terms = Terms(arguments["consumer"], LEASE_MS, _MAX_ATTEMPTS)
            subscription = SharedSubscription(place, _commit_steps, GROUP, terms, None)
            await subscription._join(None)
            self._subscription, self._uncommitted = subscription, []
        for event in await subscription.take(arguments["count"], timeout_ms=0):
            if not subscription.holds(event):
                continue
            if event.kind == "crashes":
                self._subscription = None
                return
            if event.kind == "fails":
                # As in ``stream.work``, the batch goes on: the next commit covers all of it.
                with suppress(CrdtmemError):
                    await subscription.fail(event, "it always fails", retry_ms=200)
                continue
            assert self._call is not None
            self._uncommitted.append(parse_dot(event.dot) or 0)
            self._record.handled.append(Handled(self._uncommitted[-1], self._call))
        if arguments["then"] == "commit":
            counted, self._uncommitted = self._uncommitted, []
            if arguments["transaction"]:
                await self._count(subscription, counted)
            else:
                await subscription.commit()
        elif arguments["then"] != "hold":
            self._subscription = None
            if arguments["then"] == "close":
                await subscription.close()

    async def _count(self, subscription: SharedSubscription, dots: list[int]) -> None:
        """Commit in a transaction that also writes the number of the events."""

        async def commit(transaction: Transaction) -> Committed:
            assert self._call is not None
            assert self._call.operation_id is not None
            self._record.counted[self._call.operation_id] = dots
            return await _commit_steps([one for one in transaction.steps if type(one) is Operation])

        backend: Any = self
        async with OpenTransaction(backend, Transaction(), commit) as transaction:
            await subscription.commit(transaction)
            transaction.transaction.add(subscription._stream.operation("set", "counted", len(dots)))

    # ------------------------------------------------------------------ the backend

    @property
    def replica_id(self) -> int:
        """The replica id of the present machine."""
        return self._machine.engine.replica_id

    def now_us(self) -> int:
        """Return the date of the present node."""
        return self._machine.date_us()

    async def wait_for(self, context: Context, **_options: Any) -> None:
        """Wait until the machine has joined a context, for as long as the step allows."""
        if not self._machine.engine.state.vector.dominates(context.vector):
            await _requested(context)

    async def read_member(
        self, space: SpaceName, datatype: int, key: str, member: Any, *, at_least: Context | None
    ) -> Reading:
        """Read a group, after the machine has joined ``at_least``."""
        await self.wait_for(at_least or Context())
        return finish(self._machine.replica.read_member(space, datatype, key, member, 0))

    async def read_events(
        self, space: SpaceName, stream: str, *, after: Context, **options: Any
    ) -> EventsRead:
        """Read the next events of a stream."""
        if "buckets" in options:
            options["buckets"] = frozenset(options["buckets"])
        return await event_reader(self._machine).read(space, stream, after, **options)

    async def _shard_clients(self, _space: SpaceName | None) -> list[Self]:
        """Return this backend: a simulated cluster has no shards."""
        return [self]

    async def erasures_digest(self) -> int:
        """Return a number that changes with each erasure that the machine joins."""
        return self._machine.replica.erased.digest


async def _commit_steps(operations: Iterable[Operation], **_: bool) -> Committed:
    committed: Committed = await _requested(list(operations))
    return committed


@coroutine
def _requested(request: Request) -> Generator[Request, Any, Any]:
    return (yield request)
