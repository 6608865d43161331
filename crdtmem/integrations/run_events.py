"""``RunEvents``: writes what agents do as events of a stream, for the adapters of frameworks.

A callback only queues its event, and one thread publishes them in order. So a run neither waits for
the memory nor fails with it. During an outage the events wait, and ``close`` raises if any is lost.

Values over 100,000 characters are truncated and marked with a ``cut`` header.
"""

from __future__ import annotations

import atexit
import json
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import cache
from typing import Any, Final, Self

from cachetools import FIFOCache

from crdtmem.agent import user_text
from crdtmem.api.shards.tenants import joined_at
from crdtmem.common.backoff import Backoff
from crdtmem.common.ownership import in_children
from crdtmem.crdt.subjects import is_refused_as_erased, subjects_of
from crdtmem.crdt.text.counted import counted
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, Overloaded, Unreachable
from crdtmem.integrations.transcripts import json_to_entry, require_shared
from crdtmem.synchronous import Shared
from crdtmem.synchronous.reach import AdapterMemory, sync_method

log = logging.getLogger(__name__)

_WAITING: Final = 1_000
"""The most events that wait to be published, and the most calls that wait for a result."""

_OPEN_RUNS: Final = 10_000
"""The most runs whose first context is remembered."""

_LETTERS: Final = 100_000
"""What an event keeps of a longer value."""

_ENDING: Final = threading.Event()
"""Set when the program ends, which no outage may hold up."""


class RunEvents:
    """Publishes the events of agent runs to a stream, keyed by the agent's thread or run.

    ``space`` and ``stream`` name the stream. ``about`` names the persons whose data all these runs
    contain, beside each run's user. While the memory is unreachable or overloaded, up to 1,000
    events wait for it. ``close``, or the end of a ``with`` block, writes the queued events, and
    raises if any were lost; the object remains usable afterwards.
    """

    def __init__(
        self, memory: Shared, *, space: Any = ("runs",), stream: str = "events", about: Any = ()
    ) -> None:
        require_shared(memory, space)
        super().__init__()
        self._memory, self._place = AdapterMemory(memory), (tuple(space), stream)
        self._about = subjects_of(about)
        self.after_fork()
        in_children(self)
        _stop_retrying_at_exit()

    def after_fork(self) -> None:
        """Begin anew in a forked child, which lacks the thread of its parent."""
        self._writer = ThreadPoolExecutor(1, "crdtmem-events")
        self._waiting: dict[Future[str], bool] = {}
        """The queued work, and whether it is an event."""
        self._failed_attempts = 0
        self._closing, self._is_closing = threading.Lock(), threading.Event()
        self._counting = threading.Lock()
        self._lost = 0
        self._last_cause = ""
        self._begun: dict[Any, tuple[str, dict[str, str], Any, Future[str] | None]] = {}
        self._runs = FIFOCache[str, Context](_OPEN_RUNS)

    def begin_run(self, key: str) -> None:
        """Note that a run begins; if its person is erased, its further events are left out."""
        if len(self._waiting) < _WAITING:
            self._queue(self._note_context, key, self._failed_attempts, is_event=False)

    def _note_context(self, key: str, failed_before: int) -> str:
        self._runs.pop(key, None)
        self._runs[key] = Context()
        joined = self._retrying(lambda memory: joined_at(memory, self._place[0]))
        # A context from after an outage may have an erasure that came after the run's start.
        if self._failed_attempts == failed_before:
            self._runs[key] = joined
        return ""

    async def _ask[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        # An event needs no earlier one, so after a failover it waits for none, and is not lost.
        return await self._memory.ask(call, space=self._place[0])

    _run = sync_method(_ask)

    def _retrying[T](self, call: Callable[[Any], Awaitable[T]]) -> T:
        """Call a function with the memory until an outage ends, or the program waits for it."""
        pauses = Backoff(0.1, 2)
        while True:
            try:
                result: T = self._run(call)
            except Unreachable, Overloaded:
                self._failed_attempts += 1
                if self._is_closing.is_set() or _ENDING.is_set():
                    raise
                self._is_closing.wait(pauses.take_s())
            else:
                return result

    def _queue(
        self, call: Callable[..., str], *arguments: Any, is_event: bool = True
    ) -> Future[str]:
        def work() -> str:
            try:
                return call(*arguments)
            except Exception as error:
                self._give_up(error, is_event=is_event)
                raise

        done = self._writer.submit(work)
        self._waiting[done] = is_event
        done.add_done_callback(self._waiting.pop)
        return done

    def add(
        self,
        kind: str,
        value: Any,
        key: str = "",
        begins: Any = "",
        ends: Any = "",
        user: Any = None,
        **more: str,
    ) -> None:
        """Queue an event, with ``more`` as its headers and ``user`` as a person whose data it is.

        ``begins`` and ``ends`` pair two events by an id, such as a tool's call and its result. The
        ending event answers the beginning one, and inherits its key, headers and user. It is left
        out if no event with that id is open.
        """
        key, headers, user, begun = self._begun.pop(ends, (key, {}, user, None))
        if ends and begun is None:
            return
        if len(self._waiting) >= _WAITING:
            self._note_lost(1, f"{_WAITING:,} others wait")
            return
        value, more["cut"] = _to_event_value(value)
        headers = headers | {name: text for name, text in more.items() if text}
        given = {"kind": kind, "key": key, "headers": headers}
        done = self._queue(self._publish, begun, value, given, user, self._failed_attempts)
        if begins:
            self._begun[begins] = key, headers, user, done
        if len(self._begun) > _WAITING:
            self._begun.pop(next(iter(self._begun)))
            log.warning("%d calls of agents wait: the result of the oldest is lost", _WAITING)

    def _publish(
        self,
        begun: Future[str] | None,
        value: Any,
        given: dict[str, Any],
        user: Any,
        failed_before: int,
    ) -> str:
        if begun is not None and not begun.cancelled() and begun.exception() is None:
            given["answers"] = begun.result()
        space, stream = self._place
        in_doubt: bytes | None = None

        async def publish(memory: Any) -> Any:
            nonlocal in_doubt
            session = await self._session(memory, user)
            if self._failed_attempts != failed_before:
                session = session.made_from(Context())  # Any erasure may be later than the event.
            elif (began := self._runs.get(given["key"])) is not None:
                session = session.made_from(began)
            try:
                async with session.transaction(operation_id=in_doubt) as writes:
                    writes.space(space).stream(stream).publish(value, **given)
            except Unreachable as error:
                in_doubt = error.details.get("operation_id", in_doubt)
                raise
            return writes.committed.dot

        return str(self._retrying(publish))

    async def _session(self, memory: Any, user: Any) -> Any:
        """Return the session that publishes an event which was queued with ``user``."""
        return memory.session(about=sorted({*self._about, user_text(user)} - {""}))

    def _give_up(self, error: Exception, *, is_event: bool) -> None:
        if is_refused_as_erased(error):
            return
        # The events behind it would wait for the same node, each until its time-out.
        behind = self._waiting.copy() if isinstance(error, Unreachable | Overloaded) else {}
        if lost := is_event + sum([one.cancel() and counts for one, counts in behind.items()]):
            self._note_lost(lost, str(error))

    def _note_lost(self, count: int, cause: str) -> None:
        with self._counting:
            self._lost += count
            self._last_cause = cause
        log.warning("%d events of agents are lost: %s", count, cause)

    def _flush(self) -> None:
        with self._closing:
            self._is_closing.set()
            try:
                wait(self._waiting.copy())
            finally:
                self._is_closing.clear()

    def close(self) -> None:
        """Write the queued events; during an outage, give them up after one more attempt.

        Raises ``CrdtmemError`` if events were lost since the last call, with their number in
        ``details["lost_events"]``. Those that an erasure has refused do not count.
        """
        self._flush()
        with self._counting:
            lost, self._lost = self._lost, 0
        if lost:
            raise CrdtmemError(
                f"the memory lacks {counted(lost, 'event')} of agents: {self._last_cause}",
                hint=f"the log {log.name} has each cause",
                lost_events=lost,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object = None, error: object = None, *_: object) -> None:
        if error is None:
            self.close()
        else:
            self._flush()  # The block's own error must not be hidden.


@cache
def _stop_retrying_at_exit() -> None:
    """Set ``_ENDING`` before Python joins the executors' threads, which precedes ``atexit``."""
    with suppress(RuntimeError):  # The program is ending already.
        getattr(threading, "_register_atexit", atexit.register)(_ENDING.set)


def _to_event_value(value: Any) -> tuple[Any, str]:
    """Convert a value to one that an event can store, truncating it if it is too long.

    Returns the value, and a note on the truncation that is empty if nothing was cut.
    """
    try:
        text = value if type(value) is str else json.dumps(value, default=str, ensure_ascii=False)
    except TypeError, ValueError, RecursionError:
        value = text = str(value)
    text = text.encode(errors="replace").decode()
    if len(text) > _LETTERS:
        return text[:_LETTERS], f"{_LETTERS:,} of {len(text):,} letters"
    plain = text if type(value) is str else json_to_entry(text)
    return (text if type(plain) is bytes else plain), ""
