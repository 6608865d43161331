"""Records the application's calls of memories and clients, for the report of a failure.

A method such as ``Tasks.add`` or a checkpointer's ``aput`` makes several reads and writes. They
form one ``Call``, which keeps the keys that they touched and the writes that its region held.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

from cachetools import FIFOCache

from crdtmem.api.places import space_name
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from crdtmem.crdt.own_records import CHANNELS, THREADS
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Committed, Transaction
from crdtmem.synchronous.loops import carry_out
from crdtmem.testing.call_texts import (
    answer_text,
    persons_of,
    places_written,
    read_text,
    removes,
    result_text,
    returned_text,
    settlement_text,
    write_text,
)
from crdtmem.testing.method_texts import call_text, is_reading, is_removing
from crdtmem.testing.origins import Origin, origin_of_caller, short
from crdtmem.testing.process import CURRENT, Process
from crdtmem.testing.world.event_heap import EventHeap

__tracebackhide__ = True  # pytest shows only the frames of the application.

CALLS_KEPT: Final = 10_000
_PLACES_KEPT: Final = 100
_IDLE_US: Final = 100_000
"""Work of a method after such a pause, as that of a learner in the background, is a new call."""

STREAM_WORK: Final = "Stream.work"
RESPONSE: Final = "response"
SETTLE: Final = "Space.settle"
"""This method runs for ever, so each of its reads and writes is a call."""

ACTOR: Final[ContextVar[str]] = ContextVar("actor", default="")
"""The part of a program that is running, such as ``request 2``."""

_NESTED: Final[ContextVar[object]] = ContextVar("nested", default=None)
"""The task within whose recorded read or write the code runs."""

_READS: Final[Mapping[str, int | None]] = {
    "read": 2, "read_member": 2, "read_updates": 1, "read_log": 1, "history": 2, "get_many": None,
    "read_events": None, "keys": None, "conflicts": None, "find_facts": None, "recall": None,
    "count_facts": None, "_team_survey": None, "_select": None, "_count": None, "changes": None,
    "_send_briefing": None, "_send_review": None,
}  # fmt: skip
"""The methods of a backend that read, each with the position of its key; the space comes first."""

_QUESTIONS: Final = (
    "spaces", "usage", "mentions", "erasures", "receipt", "set_aside", "moment", "wait_for",
)  # fmt: skip
"""The further methods of a backend that read; they are shown as they were called."""

_CHANGES: Final = ("move_facts", "rescue", "evict", "rejoin", "call")
"""The methods of a backend that change data without a commit, besides ``erase``."""

Place = tuple[SpaceName, str | None]
"""A key, or with ``None`` all keys of a space and of the spaces below it."""

Vector = Mapping[int, int]


@dataclass(eq=False, slots=True)
class Call:
    """One call of the application. Times are microseconds since the regions started."""

    at_us: int
    region: str
    actor: str
    line: str
    text: str
    """The call, such as ``read flight['seat']`` or ``called Tasks.add('order 1')``."""
    method: str = ""
    topics: Mapping[str, str] = field(default_factory=dict)
    """The user, session, thread, key or stream of the method, by these words."""
    outcome: str = ""
    """The result, as the end of a sentence."""
    failure: str = ""
    """The same for the error of the last read or write; a method may have tried again."""
    handler: Any = None
    """The task of a worker's handler, if this is the delivery of an event; or of a response."""
    is_change: bool = False
    """Whether the call has tried to write."""
    is_in_background: bool = False
    is_removal: bool = False
    is_erasure: bool = False
    persons: tuple[str, ...] = ()
    """The persons whose data the call has written or erased."""
    active_us: int = 0
    answered_us: int = 0
    task: object = None
    """The asyncio task that waits for the call."""
    is_lost: bool = False
    """Whether an acknowledged write was lost with a disk."""
    open_requests: int = 0
    """The reads and writes without an answer; they stay so if the program was killed."""
    reads: dict[Place, tuple[int, Vector]] = field(default_factory=dict)
    """For each place the time of its first read, and the writes that the region held then."""
    writes: dict[Place, tuple[int, Vector, int]] = field(default_factory=dict)
    """The same for the last acknowledged write of each place, with its dot."""


def holds(vector: Vector, dot: int) -> bool:
    """Return whether a version vector covers a dot."""
    return vector.get(dot >> SEQUENCE_BITS, 0) >= dot & SEQUENCE_MASK


class CallLog:
    """The last calls of an application. ``vector_of`` returns the writes that a region holds."""

    def __init__(self, heap: EventHeap, vector_of: Callable[[str], Vector]) -> None:
        self._heap, self._vector_of = heap, vector_of
        self.calls: deque[Call] = deque(maxlen=CALLS_KEPT)
        self._by_origin = FIFOCache[Origin, Call](CALLS_KEPT)
        # By region, the conflict that a rule was last asked about.
        self._contested: dict[str, Reading] = {}

    def watch(self, backend: Any) -> None:
        """Record the calls of a memory or a client from now on."""
        for name in _READS:
            setattr(backend, name, partial(self._read, backend, name, getattr(backend, name)))
        for name in "counts", "page":
            read = getattr(backend.task_reads, name)
            setattr(backend.task_reads, name, partial(self._read, backend, name, read))
        for name in (*_QUESTIONS, *_CHANGES):
            if (method := getattr(backend, name, None)) is not None:
                setattr(backend, name, partial(self._method, backend, name, method))
        backend.erase = partial(self._erase, backend, backend.erase)
        backend.export = partial(self._export, backend, backend.export)
        backend._commit = partial(self._commit, backend, backend._commit)
        backend._first_spaces = partial(self._read, backend, "keys", backend._first_spaces)
        if backend._peek is not None:
            backend._peek = partial(self._peek, backend, backend._peek)
        else:
            backend._send_step = partial(self._send_step, backend, backend._send_step)
            backend._read_thread = partial(self._read_thread, backend, backend._read_thread)
            backend._answer = partial(self._answer, backend, backend._answer)
            standbys = backend._standbys
            standbys.connected = partial(self._connected, backend, standbys.connected)

    def note_handler(self, running: Any) -> None:
        """Record that a stream's worker passes an event to its handler, in the task ``running``."""
        if (process := running.process) is None or running.origin is None:
            return
        if running.origin.method == STREAM_WORK:
            text = f"handled the event {short(running.item.value)}"
            call = Call(self._heap.elapsed_us, process.name, "worker", running.origin.line, text)
            call.handler = running
            self.calls.append(call)

    def note_response(self, process: Process, text: str, serving: Any) -> None:
        """Record an HTTP response after which the task ``serving`` goes on."""
        if not serving.done():
            said = f"answered {text}, went on in the background"
            call = Call(self._heap.elapsed_us, process.name, ACTOR.get(), "", said, RESPONSE)
            call.handler = serving
            self.calls.append(call)

    def note_loss(self, vectors: list[Vector]) -> None:
        """Mark the calls whose writes are in none of the regions' version vectors any more."""
        for call in self.calls:
            for *_, dot in call.writes.values():
                call.is_lost |= not any(holds(vector, dot) for vector in vectors)

    @contextmanager
    def _request(self, backend: Any, text: Callable[[], str]) -> Iterator[Call | None]:
        """Yield the call to which a read or write belongs; ``None`` for crdtmem's own work."""
        process, task = CURRENT.get(), asyncio.current_task()
        is_inner = _NESTED.get() is task or bool(process and (process.is_node or process.is_dead))
        if is_inner or (origin := origin_of_caller()) is None:
            yield None
            return
        call = self._call_for(origin, backend.region if process is None else process.name, text)
        call.actor = call.actor or ACTOR.get()
        # The requests of other tasks are background work, such as a learner's wait for a turn.
        is_awaited = task is call.task or _serves_blocking_call(task)
        call.open_requests += is_awaited
        nested, failure, is_abandoned = _NESTED.set(task), "", False
        try:
            yield call
        except GeneratorExit:  # The garbage collector closes the coroutine, in any context.
            is_abandoned = True
            raise
        except Exception as error:
            failure = f", which raised {type(error).__name__}"
            raise
        finally:
            if not is_abandoned and (process is None or not process.is_dead):
                _NESTED.reset(nested)
                call.region, call.active_us = call.region or backend.region, self._heap.elapsed_us
                if is_awaited:
                    call.answered_us, call.failure = call.active_us, failure
                    call.open_requests -= 1

    def _call_for(self, origin: Origin, region: str, text: Callable[[], str]) -> Call:
        """Return the open call of a method, or else a new call."""
        now_us, method = self._heap.elapsed_us, origin.method
        known = self._by_origin.get(origin)
        if known is not None and (known.open_requests or now_us - known.active_us < _IDLE_US):
            return known
        is_whole = bool(method) and method != SETTLE
        verb = "called" if known is None else "went on with"
        said = f"{verb} {origin.text}" if is_whole else text()
        call = Call(now_us, region, ACTOR.get(), origin.line, said, method, origin.topics)
        call.task = asyncio.current_task() if known is None else known.task
        call.is_in_background = origin.is_in_background
        self.calls.append(call)
        if is_whole:
            self._by_origin[origin] = call
            origin.note_result = partial(_note_result, call)
        return call

    def _note_read(self, call: Call, backend: Any, place: Place) -> None:
        if place not in call.reads and len(call.reads) < _PLACES_KEPT:
            call.reads[place] = self._heap.elapsed_us, self._vector_of(backend.region)

    def _note_write(self, call: Call, backend: Any, write: Transaction, done: Committed) -> None:
        if done.count:
            call.persons = (*dict.fromkeys((*call.persons, *persons_of(write))),)[:_PLACES_KEPT]
            if user := call.topics.get("user"):
                call.persons += () if user in call.persons else (user,)
            call.is_removal = is_removing(call.method) if call.method else removes(write)
            noted = self._heap.elapsed_us, self._vector_of(backend.region), done.first
            for place in places_written(write):
                if len(call.writes) >= _PLACES_KEPT:
                    break
                call.writes[place] = noted

    def _peek(self, backend: Any, peek: Any, space: SpaceName, key: str, default: Any) -> Any:
        with self._request(backend, partial(read_text, "read", space, key)) as call:
            value = peek(space, key, default)
            if call is not None:
                self._note_read(call, backend, (space, key))
                call.outcome = call.outcome if call.method else result_text(value)
            return value

    async def _read(self, backend: Any, name: str, read: Any, *given: Any, **options: Any) -> Any:
        at = _READS.get(name)
        first = getattr(given[0], "prefix", given[0]) if given else options.get("space")
        key = given[at] if at is not None and at < len(given) else None
        with self._request(backend, lambda: read_text(name, _space_of(first), key, given)) as call:
            result = await read(*given, **options)
            if call is not None:
                for one in given[1][:_PLACES_KEPT] if name == "get_many" and given[1:] else [key]:
                    self._note_read(call, backend, (_space_of(first), one))
                if not call.method and name != "changes":
                    call.outcome = result_text(result)
                if call.method == SETTLE and isinstance(result, Reading):
                    self._contested[call.region] = result
            return result

    async def _commit(
        self, backend: Any, commit: Any, write: Transaction, options: Any
    ) -> Committed:
        with self._request(backend, partial(write_text, write)) as call:
            if call is not None:
                call.is_change = True
                if call.method == SETTLE:
                    call.text = settlement_text(write, self._contested.get(call.region))
            done: Committed = await commit(write, options)
            if call is not None:
                self._note_write(call, backend, write, done)
            return done

    async def _send_step(
        self, backend: Any, send: Any, space: SpaceName, step: Any, write: Any = None
    ) -> Any:
        with self._request(backend, partial(read_text, "recall", space, None)) as call:
            outcome = await send(space, step, write)
            if call is not None and outcome is not None:
                self._note_read(call, backend, (space, None))
                if outcome.committed is not None:
                    call.is_change = True
                    self._note_write(call, backend, write[0], outcome.committed)
            return outcome

    async def _read_thread(self, backend: Any, read: Any, space: SpaceName, wanted: str) -> Any:
        with self._request(backend, partial(read_text, "keys", space, None)) as call:
            reads = await read(space, wanted)
            if call is not None and reads is not None:
                for kind in THREADS, CHANNELS:
                    self._note_read(call, backend, ((space[0], kind, *space[2:]), None))
            return reads

    async def _connected(self, backend: Any, connected: Any, space: SpaceName | None) -> Any:
        """Record an adapter's call that has to wait for a node, since it may never get further."""
        if all(nodes.current for nodes in backend._all_nodes):
            return await connected(space)
        with self._request(backend, lambda: "waited for a node") as call:
            try:
                return await connected(space)
            except asyncio.CancelledError:
                if call is not None:
                    call.outcome = ", and reached no node"
                raise

    async def _method(
        self, backend: Any, name: str, method: Any, /, *given: Any, **options: Any
    ) -> Any:
        with self._request(backend, partial(_called, backend, name, given, options)) as call:
            result = await method(*given, **options)
            if call is not None and not call.method and name in _QUESTIONS:
                call.outcome = returned_text(result)
            if call is not None and name in ("mentions", "spaces"):
                space = _space_of(options.get("space", options.get("prefix")))
                self._note_read(call, backend, (space, None))
            return result

    async def _erase(self, backend: Any, erase: Any, /, subject: str, **options: Any) -> Any:
        if isinstance(options.get("places"), Iterator):
            options["places"] = [*options["places"]]
        with self._request(backend, partial(_called, backend, "erase", [subject], options)) as call:
            before = self._vector_of(backend.region)
            identity = await erase(subject, **options)
            if call is not None:
                # The answer has no dot. Whoever lacks the node's next write lacks the erasure.
                replica, vector = backend.replica_id, self._vector_of(backend.region)
                dot = (replica << SEQUENCE_BITS) + before.get(replica, 0) + 1
                call.is_change = call.is_erasure = True
                call.persons = (subject,)
                if holds(vector, dot):
                    given = islice(options.get("places", ()), _PLACES_KEPT)
                    places = [((), None), *((one.space, one.key) for one in given)]
                    call.writes = dict.fromkeys(places, (self._heap.elapsed_us, vector, dot))
            return identity

    async def _export(
        self, backend: Any, export: Any, /, *given: Any, **options: Any
    ) -> AsyncIterator[Any]:
        text = partial(_called, backend, "export", given, options)
        async with aclosing(export(*given, **options)) as records:
            # Between two records the application runs, so only the first one is the request.
            with self._request(backend, text) as call:
                first = await anext(records, None)
                if call is not None:
                    space = _space_of(given[0] if given else options.get("space"))
                    self._note_read(call, backend, (space, None))
                    if about := options.get("about"):
                        call.topics = {"user": about}
            if first is not None:
                yield first
                async for record in records:
                    yield record

    def _answer(self, backend: Any, answer: Any, verb: str, *values: Any) -> Awaitable[Any]:
        if verb == "await_task":
            return self._await_task(backend, partial(answer, verb, *values))
        result: Awaitable[Any] = answer(verb, *values)
        return result

    async def _await_task(self, backend: Any, answer: Callable[[], Awaitable[Any]]) -> Any:
        with self._request(backend, lambda: "waited for a task") as call:
            awaited = await answer()
            is_own = call is not None and call.method.startswith("Tasks.")
            if call is not None and is_own and (outcome := answer_text(*awaited[0])):
                call.outcome = outcome
                if call.method == "Tasks.claim":
                    call.at_us = self._heap.elapsed_us
            return awaited


def _note_result(call: Call, result: object) -> None:
    """Keep the result of a method that reads; that of a write is an id or a receipt."""
    is_news = result is not None and not call.is_change
    if not call.outcome and (is_news or is_reading(call.method)):
        call.outcome = returned_text(result)


def _called(backend: Any, name: str, given: Iterable[Any], options: Mapping[str, Any]) -> str:
    return f"called {call_text(f'{type(backend).__name__}.{name}', given, options)}"


def _serves_blocking_call(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a thread waits for a task. A blocking method has one for each step."""
    return task is not None and getattr(task.get_coro(), "cr_code", None) is carry_out.__code__


def _space_of(given: Any) -> SpaceName:
    return () if not given else space_name(given)
