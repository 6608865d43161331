"""The task queue of a space: any agent adds tasks, and one worker at a time holds each.

``space.tasks`` is a ``Tasks``. Each task has a *home*, the replica that alone decides which worker
has it: see ``coordination.tasks``. A method that needs a decision writes a request into a register,
and waits for the answer in that register (``api.tasks.requests``). So it works the same embedded,
with a client and over HTTP.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from typing import Any, Final

from crdtmem.api.backend import InternalBackend, TaskReads
from crdtmem.api.handles import Register, Write
from crdtmem.api.places import listed, page_size
from crdtmem.api.shards.tenants import backend_of
from crdtmem.api.tasks.requests import TaskRequest, await_settled
from crdtmem.api.tasks.worker import TaskWorker
from crdtmem.api.transaction_calls import TransactionCalls
from crdtmem.api.working import StopFlag
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import freeze, pack, thaw
from crdtmem.crdt.datatypes.bounded import parse_replica
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.table_index import REQUEST_PREFIX, TASK_PREFIX
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.text.timestamps import Moment, microseconds
from crdtmem.crdt.version_vector import Observed, context_of_observed
from crdtmem.errors import (
    ConditionFailed,
    CrdtmemError,
    Forbidden,
    InvalidValue,
    LimitExceeded,
)
from crdtmem.replica.tasks import (
    ERRORS_ONLY,
    FOR_PERSON,
    HIGHEST_PRIORITY,
    LATEST_US,
    LONGEST_MS,
    NEEDS,
    NO_ERROR,
    OPERATOR_REQUESTS,
    SPACE_LABEL,
    STATES,
    Record,
    claimed,
    holder_of,
    latest_task,
    new_request,
    new_task,
    person_hash,
)
from crdtmem.replica.transaction import Operation, Options

_TEXT_LENGTH: Final = 1_000
"""The most characters that are kept of an error, and the longest name of a kind or worker."""

_KEY_LENGTH: Final = 256
_KEY_HASH_BYTES: Final = 16
_LONGEST_DELAY_MS: Final = 3_653 * 24 * 3_600_000
LARGEST_PAGE: Final = 1_000
"""The most tasks that one read returns."""

_FIRST_RETRY_MS: Final = 5_000
"""The default pause after a task's first failure."""

_CLAIM_DIGITS: Final = 18
"""The most digits of the number of a claim."""

_RETRY_PAUSE_S: Final = 0.2
"""The pause before a worker claims again, after its node has withdrawn the claim."""

_ENDED: Final = ("done", "failed", "cancelled")
_log = logging.getLogger("crdtmem.tasks")


@dataclass(frozen=True, slots=True)
class Task:
    """A task as it was when it was read or claimed. ``str(task)`` is ``ID:NUMBER``."""

    id: str
    """The name of the task within its space.

    Ids sort by the time of adding, unless the task has a ``key`` or an ``operation_id`` added it.
    """
    value: Any
    """What is to be done, as it was passed to ``add``."""
    kind: str = ""
    """The kind by which workers choose tasks; may be empty."""
    state: str = "waiting"
    """``"waiting"``, ``"claimed"``, ``"done"``, ``"failed"`` or ``"cancelled"``."""
    worker: str = ""
    """The name of the worker that claimed it."""
    number: int = 0
    """A fencing token, which grows with each claim.

    A system that keeps the highest number that it has seen can refuse the writes of earlier
    workers.
    """
    claims: int = 0
    """The number of claims that ended without success, plus the present one."""
    max_claims: int = 3
    """After so many claims without success the task has failed."""
    until_us: int = 0
    """The end of the lease, in microseconds since 1970 by the clock of the home."""
    result: Any = None
    """What the worker passed to ``done``."""
    error: str = ""
    """The last error, such as the one that a worker passed to ``release``."""
    home: str = ""
    """The id of the replica that decides about the task, as 16 hexadecimal digits."""
    due_us: int = 0
    """No worker gets the task before this time, in microseconds since 1970; 0 means at once."""
    priority: int = 0
    """Tasks of a higher priority are handed out first."""
    retry_ms: int = 0
    """The pause after the first failure, which doubles with each further one."""
    longest_retry_ms: int = 0
    """The longest of these pauses; 0 means an hour, or ``retry_ms`` if that is longer."""
    key: str = ""
    """The key by which adding the task again has no effect; may be empty."""
    holder: str = ""
    """The author whose API keys may change the claim.

    That is the author of the key that claimed the task, whatever name its worker gave. After a
    claim without a key, or with an admin's, it is ``worker``.
    """
    is_new: bool = field(default=False, compare=False, repr=False)
    """Whether ``add`` has returned this task, and added it; false if its ``key`` was taken."""

    def __str__(self) -> str:
        return f"{self.id}:{self.number}"

    def as_value(self) -> dict[str, Any]:
        """Return the task as a plain dict, with ``ID:NUMBER`` under ``claim``."""
        told = {name: one for name, one in asdict(self).items() if name != "is_new"}
        return {**told, "claim": str(self)}


@dataclass(frozen=True, slots=True)
class TaskCounts:
    """How many tasks of a space are in each state, as one node knows them."""

    waiting: int
    """The tasks that wait for a worker, or for their due time."""
    delayed: int
    """Those of the waiting tasks that are not due yet."""
    claimed: int
    """The tasks that workers hold."""
    failed: int
    """The tasks that have used up their ``max_claims``."""
    done: int
    """The tasks that were finished, for a week or the policy's ``tasks_hours``."""
    cancelled: int
    """The tasks that were cancelled, for as long as those that were finished."""
    oldest_ms: int
    """The longest that a due task has waited since it was added, came due or was given back."""

    def as_value(self) -> dict[str, int]:
        """Return the counts as a plain dict."""
        return asdict(self)


_FIELDS: Final = (
    "value", "kind", "state", "worker", "number", "claims", "max_claims", "until_us", "result",
    "error", "home",
)  # fmt: skip
_SCHEDULE_FIELDS: Final = ("due_us", "priority", "retry_ms", "longest_retry_ms", "key")


class Tasks[R]:
    """The task queue of a space: one worker at a time, in any region, holds a lease on a task.

    ```python
    tasks = memory.session(author="bob").space("team").tasks
    await tasks.add("write the report", kind="docs")
    task = await tasks.claim(kinds=["docs"], for_ms=600_000)
    if task is not None:
        await tasks.done(task, "see report.md")
    ```

    If a lease ends, another worker gets the task. So work may be begun more than once, but only one
    result counts. Each task has a *home*, the replica that alone decides about it. The methods that
    change a task raise ``Unreachable`` if the home does not answer within their ``timeout_ms``. The
    request is kept, and counts once the home gets it, unless another worker has the task by then.

    These methods take a ``Task`` that ``claim`` returned, its text ``ID:NUMBER``, or an id alone,
    which means whichever worker has the task.

    A worker that disconnects while it waits in ``claim`` gets no task. If it dies just as its claim
    is granted, the task stays claimed until the lease expires.
    """

    __slots__ = ("_author", "_backend", "_calls", "_in_transaction", "_space", "_write")

    def __init__(
        self,
        backend: InternalBackend,
        space: SpaceName,
        write: Write[R],
        *,
        author: str,
        in_transaction: bool,
        calls: TransactionCalls | None = None,
    ) -> None:
        self._calls = calls
        self._backend = backend
        self._space = (*space, SPACE_LABEL)
        self._write = write
        self._author = author
        self._in_transaction = in_transaction

    @property
    def _reads(self) -> TaskReads:
        return self._backend.task_reads

    def __repr__(self) -> str:
        return f"<tasks in {space_text(self._space[:-1])}>"

    async def add(
        self,
        value: Any,
        *,
        kind: str = "",
        max_claims: int = 3,
        home: int | str | None = None,
        delay_ms: int = 0,
        due_us: Moment | None = None,
        priority: int = 0,
        retry_ms: int | None = None,
        longest_retry_ms: int = 0,
        key: str = "",
    ) -> Task:
        """Add a task with any value, and return it. In a transaction it is added by the commit.

        - ``kind`` lets workers choose among tasks.
        - ``max_claims``, from 1 to 1,000, is how many claims may end without success before the
          task has failed.
        - ``home`` is the id of the replica that decides about it, by default this one. For a
          machine that is not always on, name a member that is.
        - ``delay_ms`` or ``due_us`` keeps workers from getting the task early, by the clock of its
          home. The time is a ``datetime`` with its zone, ISO 8601 text, or microseconds since 1970.
        - ``priority``, from -1,000,000 to 1,000,000: higher ones are handed out first.
        - ``retry_ms`` is the pause after the first failure, five seconds by default. It doubles
          with each further one, up to ``longest_retry_ms``, which is an hour by default. With 0, a
          failed task is handed out again at once. The default pause does not follow a lease that
          has ended, since the task has waited for that already.
        - ``key``, of at most 256 letters, makes the call idempotent: if the space has a task with
          this key, in any state, that task is returned, and its ``is_new`` is false. Adds in
          regions that are cut off from each other are one task too, because its default home is the
          cluster's oldest member. If you pass ``home``, pass the same one everywhere. The first
          call that finds a finished task under its key logs a warning, since no worker will run it.

        In a transaction with an ``operation_id``, the default home is the oldest member too. So
        attempts in several regions add one task, if they give it the same value and kind.

        Within a priority, a worker gets its own node's tasks first, longest wait first.

        A task's result has the same size limit as its value. Store larger data separately, and
        refer to it from the task.

        Raises ``LimitExceeded`` for a value of more than about half the limit of a value.
        """
        _check_name(kind, "kind")
        _check_name(key, "key", _KEY_LENGTH)
        _check_number(max_claims, 1_000, "max_claims")
        self._check_size(value)
        now_us = self._backend.now_us()
        if delay_ms:
            now_us = (await self._backend._node_time(self._space)).date_us
        schedule = _checked_schedule(now_us, delay_ms, due_us, priority, retry_ms, longest_retry_ms)
        replica = None if home is None else parse_replica(home)
        name = self._new_name(now_us)
        if key:
            oldest = await self._reads.oldest_home(self._space)
            schedule |= {"key": key, "added": name}
            replica = oldest if replica is None else replica
            return await self._add_once(new_task(value, replica, kind, max_claims, **schedule))
        if (shared := await self._name_for_all_attempts(value, kind)) is not None:
            schedule, name = schedule | {"added": name}, shared
            replica = await self._reads.oldest_home(self._space) if replica is None else replica
        replica = await self._replica_id() if replica is None else replica
        held = new_task(value, replica, kind, max_claims, **schedule)
        # The add of another attempt stays as a sibling, since a worker may hold it by now.
        seen = None if shared is None else Observed()
        written: Any = self._register(TASK_PREFIX + name).set(held, observed=seen)
        await written
        return replace(_task_of(name, held), is_new=True)

    async def _name_for_all_attempts(self, value: Any, kind: str) -> str | None:
        """Return the name that a user's operation id gives a task, unless that name is taken.

        A taken name proves no repetition: the id may be forgotten, or be that of another API key.
        For the same reason the name covers the task's content.
        """
        if self._calls is None or self._calls.own_id is None:
            return None
        content = pack(freeze((self._space, self._author, kind, value)))
        name = "id-" + self._calls.repeatable_name(content)
        return None if (await self._register(TASK_PREFIX + name).read()).exists else name

    def _new_name(self, now_us: int) -> str:
        return f"{now_us:014x}-{self._backend.draw_number() >> 32:08x}"

    async def _add_claimed(self, value: Any, max_claims: int, worker: str, for_ms: int) -> Task:
        """Add a task of this replica that a worker holds already, so that no request is needed.

        The lease counts from now by the node's clock. For an API key that is no admin's, the
        commit raises ``Forbidden`` unless ``worker`` is the key's author.
        """
        self._check_size(value)
        waiting = new_task(value, await self._replica_id(), max_claims=max_claims)
        name = self._new_name(now_us := self._backend.now_us())
        held = claimed(waiting, {"worker": worker, "for_ms": for_ms}, "", now_us)
        written: Any = self._register(TASK_PREFIX + name).set(held)
        await written
        return _task_of(name, held)

    def _deletion(self, task: Task) -> Operation:
        """Return the step by which a worker ends its task in the commit of its work."""
        return Operation(self._space, REGISTER, TASK_PREFIX + task.id, "delete", ())

    async def _add_once(self, held: dict[str, Any]) -> Task:
        """Add a task with a key, unless this node has one with that key; return either."""
        spelled = composed(held["key"]).encode(errors="surrogatepass")
        name = "key-" + hashlib.blake2b(spelled, digest_size=_KEY_HASH_BYTES).hexdigest()
        register = self._register(TASK_PREFIX + name)
        read = await register.read()
        earlier = latest_task(entry.value for entry in read.siblings)
        if earlier is not None:
            if earlier["state"] in _ENDED:
                _warn_once(space_text(self._space[:-1]), earlier["state"])
            return _task_of(name, earlier)
        # A condition would refuse the transaction's other writes too. Without it a concurrent add
        # stays as a sibling, which the home merges like one from another region.
        seen: dict[str, Any] = {"observed" if self._in_transaction else "expect": read.observed}
        try:
            written: Any = register.set(held, **seen)
            await written
        except (ConditionFailed, Forbidden) as error:
            # Another caller may have been quicker, and a worker may even hold its task by now.
            if "observed" in error.details:
                await register.read(at_least=context_of_observed(error.details["observed"]))
            found = await self.get(name)
            if found is None:
                raise
            return found
        return replace(_task_of(name, held), is_new=True)

    async def work(
        self,
        handler: Callable[[Task], Any],
        *,
        kinds: Iterable[str] = (),
        concurrency: int = 1,
        for_ms: int = 30_000,
        worker: str = "",
        grace_ms: int = 5_000,
        stop: StopFlag | None = None,
    ) -> None:
        """Claim tasks and call ``handler(task)`` for each, until the process gets SIGTERM.

        The handler's return value is the task's result, and an exception is a failed attempt. A
        coroutine function runs on the event loop, and is cancelled if its task is cancelled or its
        lease is lost. A plain function runs in a thread, and always runs to its end.

        - ``kinds`` and ``worker`` are those of ``claim``.
        - ``concurrency``, from 1 to 1,000, is the most handlers that run at once.
        - ``for_ms`` is the length of each lease, which is extended while the handler runs. The
          tasks of a worker that has died wait this long.
        - ``grace_ms`` is how long running handlers may go on after SIGTERM. Their tasks are then
          given back, which does not count towards ``max_claims``.
        - ``stop``, an ``asyncio.Event`` or ``threading.Event``, ends the call in place of SIGTERM.
          Pass it off the main thread, and if the worker is only a part of the program.

        The call waits for a node that is down. Cancelling it gives all tasks back at once. Raises
        ``Closed`` if the memory is closed, and the errors of ``claim`` that a retry cannot mend,
        such as ``Forbidden``.

        After ``grace_ms`` a coroutine is cancelled and gets a second to clean up, whereas a thread
        keeps running and may overlap with another worker. A thread whose task is lost counts
        towards ``concurrency`` until it ends. If the node or home is unreachable, shutdown gives up
        within 30 seconds. The program's own SIGTERM handler is still called, and is restored
        afterwards.
        """
        await TaskWorker(self, handler, kinds, concurrency, for_ms, worker, grace_ms).run(stop)

    async def claim(
        self,
        *,
        for_ms: int = 300_000,
        kinds: Iterable[str] = (),
        worker: str = "",
        timeout_ms: int = 10_000,
    ) -> Task | None:
        """Take the next waiting task; return ``None`` if none comes within ``timeout_ms``.

        - ``for_ms`` is the length of the lease, at most 30 days. After it another worker gets the
          task, so call ``extend`` in time.
        - ``kinds`` are the kinds of tasks to take, by default all.
        - ``worker`` is the name to show in the task, by default the session's author.

        A call that is cancelled takes no task. Raises ``ConditionFailed`` if the lease was so short
        that it ended before the answer came, and ``InvalidValue`` in a transaction.
        """
        return await self._claim(timeout_ms, worker=worker, for_ms=for_ms, kinds=kinds)

    async def _claim(self, timeout_ms: int, *, kinds: Iterable[str], **asked: Any) -> Task | None:
        kinds = _checked_kinds(kinds)
        self._check_can_request(timeout_ms)
        clock = asyncio.get_running_loop().time
        ends_s = clock() + timeout_ms / 1_000
        while True:
            request = await self._request("claim", kinds=kinds, tied=True, **asked)
            try:
                answer, held = await request.send(timeout_ms)
            except (asyncio.CancelledError, CrdtmemError) as error:
                if not isinstance(error, ConditionFailed):
                    await request.withdraw_claim()
                raise
            if answer is not None and (task := _granted(answer, held)) is not None:
                return task
            if answer is not None and (held is None or held["state"] != "cancelled"):
                raise ConditionFailed(
                    "the claim ended before this worker heard of it", hint="claim again, for longer"
                )
            # Before the time-out, the task was cancelled at once, or the node has withdrawn the
            # claim: it restarted, or lost the connection.
            timeout_ms = int((ends_s - clock() - _RETRY_PAUSE_S) * 1_000)
            if timeout_ms < 1:
                return None
            await asyncio.sleep(_RETRY_PAUSE_S)

    async def extend(
        self, task: Task | str, *, for_ms: int = 300_000, timeout_ms: int = 10_000
    ) -> int:
        """Let the lease end ``for_ms`` from now; return its new end, as ``Task.until_us``.

        Raises ``ConditionFailed`` if another worker has the task, or it was cancelled: stop working
        on it then.
        """
        return int((await self._change("extend", task, timeout_ms, for_ms=for_ms))["until_us"])

    async def done(self, task: Task | str, result: Any = None, *, timeout_ms: int = 10_000) -> None:
        """Finish a task. It can be read with its ``result``, by default for a week.

        Raises ``ConditionFailed`` if another worker has claimed it since: only that worker's result
        counts.
        """
        self._check_size(result)
        await self._change("done", task, timeout_ms, result=result)

    async def done_and_claim(
        self,
        task: Task,
        result: Any = None,
        *,
        for_ms: int = 300_000,
        kinds: Iterable[str] = (),
        timeout_ms: int = 10_000,
    ) -> Task | None:
        """Finish a task like ``done``, and take the next one with the same request if it can.

        It can if this node is the home of both tasks, the next one is waiting, and neither is about
        a person. Otherwise the call returns ``None`` without waiting for a task: call ``claim``
        then. ``for_ms`` and ``kinds`` are those of ``claim``.
        """
        if not isinstance(task, Task):
            raise InvalidValue(
                f"expected a task, got {task!r:.60}", hint="pass what claim returned"
            )
        self._check_size(result)
        _check_number(for_ms, LONGEST_MS, "for_ms")
        claim = {"for_ms": for_ms, "kinds": _checked_kinds(kinds), "next": True, "tied": True}
        request = await self._change_request(
            "done", task, timeout_ms, result=result, worker=task.worker, **claim
        )
        try:
            answer, held = await request.send(timeout_ms)
            if answer is None:
                raise await self._why_unanswered(request, task)
        except (asyncio.CancelledError, CrdtmemError) as error:
            if not isinstance(error, ConditionFailed):
                await request.withdraw_claim()
            raise
        return _granted(answer["next"], held) if "next" in answer else None

    async def release(
        self,
        task: Task | str,
        error: str | BaseException | None = NO_ERROR,
        *,
        timeout_ms: int = 10_000,
    ) -> None:
        """Give a task back to the queue, behind the other tasks of its priority.

        With an ``error``, the claim counts as a failure: after ``max_claims`` of them the task has
        failed. Of the text or exception 1,000 characters are kept. An empty text is no error,
        unless the caller is handling an exception without text, as in ``release(task, str(error))``
        for a ``TimeoutError``. Without an error, the id of a failed task lets it be tried again,
        like ``retry``.

        Raises ``ConditionFailed`` if another worker has the task, or it is done or cancelled.
        """
        is_held = isinstance(task, Task) and task.state == "claimed"
        text = _error_text(meant_error(error))
        await self._change("release", task, timeout_ms, error=text, held=is_held)

    async def cancel(self, task: Task | str, *, timeout_ms: int = 10_000) -> None:
        """Cancel a task: no worker gets it any more, and by default it can be read for a week.

        A worker that holds it gets ``ConditionFailed`` from ``extend`` and ``done``. Raises
        ``ConditionFailed`` if the task is done. An API key without the role admin may cancel only
        tasks that its author added or holds, else ``Forbidden`` is raised.
        """
        await self._change("cancel", task, timeout_ms)

    async def remove(self, task: Task | str, *, timeout_ms: int = 10_000) -> None:
        """Delete a task with its result, so that its ``key`` can be added again.

        Raises ``ConditionFailed`` while a worker holds it: cancel it first. An API key without the
        role admin may remove only tasks that its author added, else ``Forbidden`` is raised.
        """
        await self._change("remove", task, timeout_ms)

    async def retry(self, task: Task | str, *, timeout_ms: int = 10_000) -> None:
        """Let a failed or cancelled task wait again, due at once and with all its ``max_claims``.

        A waiting task stays as it is. Raises ``ConditionFailed`` if the task is claimed or done. An
        API key without the role admin may retry a cancelled task only if its author added it.
        """
        await self._change("retry", task, timeout_ms)

    async def wait(self, task: Task | str, *, timeout_ms: int = 10_000) -> Task:
        """Wait until a task is done, failed or cancelled, and return it with its ``result``.

        After ``timeout_ms`` it returns the task as it is, so look at its ``state``. Raises
        ``ConditionFailed`` if this node has no such task, or it is removed meanwhile.
        """
        self._check_can_request(timeout_ms)
        name = str(task).partition(":")[0]
        held, _ = await await_settled(self._reads, self._space, TASK_PREFIX + name, timeout_ms)
        if held is None:
            raise _no_task(name)
        return _task_of(name, held, copy=True)

    async def get(self, name: str) -> Task | None:
        """Return a task by its id, as this node knows it; ``None`` if there is none."""
        name = str(name).partition(":")[0]
        read = await self._register(TASK_PREFIX + name).read()
        held = latest_task(entry.value for entry in read.siblings)
        return None if held is None else _task_of(name, held)

    async def list(self, state: str = "", *, after: str = "", limit: int = 1_000) -> list[Task]:
        """Return at most ``limit`` tasks as this node knows them, oldest first.

        ``state`` is ``"waiting"``, ``"claimed"``, ``"done"``, ``"failed"`` or ``"cancelled"``, or
        empty for all; any other raises ``InvalidValue``. Pass the id of the last task as ``after``
        to get the next page. Tasks with a ``key`` come last.
        """
        page_size(limit, "tasks")
        if state and state not in STATES:
            raise InvalidValue(
                f"no state of a task is called {state!r:.40}",
                hint=f"the states are {', '.join(STATES)}",
            )
        if not isinstance(after, str):
            raise InvalidValue(
                f"after must be the id of a task, not {after!r:.40}", hint="pass the id of a task"
            )
        found: list[Task] = []
        key: str | None = TASK_PREFIX + after
        while key is not None and len(found) < limit:
            size = min(limit - len(found), LARGEST_PAGE)
            rows, key = await self._reads.page(self._space, state or "", key, size)
            found += [_task_of(at.removeprefix(TASK_PREFIX), one, copy=True) for at, one in rows]
        return found

    async def counts(self) -> TaskCounts:
        """Return how many tasks are in each state, and the age of the oldest that is due."""
        counts = await self._reads.counts(self._space)
        return TaskCounts(**{name: counts[name] for name in TaskCounts.__dataclass_fields__})

    async def guard(self, task: Task) -> None:
        """Make a transaction conditional on the worker still holding the task.

        Call it as ``transaction.space(…).tasks.guard(task)``, before the worker's writes. It raises
        ``ConditionFailed``, at once or at the commit, if the task has ended or was claimed again.
        The check uses the state of the worker's node, which may lag behind the task's home. Outside
        of a transaction it raises ``InvalidValue``.
        """
        if not self._in_transaction:
            raise InvalidValue(
                "a guard is part of a transaction",
                hint="call it as transaction.space(…).tasks.guard(task)",
            )
        read = await self._register(TASK_PREFIX + task.id).read()
        held = latest_task(entry.value for entry in read.siblings)
        if held is None or (held["number"], held["state"]) != (task.number, "claimed"):
            raise ConditionFailed(f"this worker no longer has the task {task.id}", hint="stop")
        # It moves no expiry, so it writes nothing, but its condition is checked.
        options = Options(observed=read.observed.dots, conditional=True)
        key = TASK_PREFIX + task.id
        self._write(Operation(self._space, REGISTER, key, "prolong", (0,), options))

    # ------------------------------------------------------------------ requests

    def _register(self, key: str) -> Register[R]:
        return Register(self._backend, self._space, key, self._write, REGISTER)

    def _check_size(self, value: Any) -> None:
        """Raise ``LimitExceeded`` unless a task has room for a value and a result of this size."""
        size, limit = (
            len(pack(freeze(value))),
            self._backend.limits.value_bytes // 2 - 4 * _TEXT_LENGTH,
        )
        if size > limit:
            raise LimitExceeded(
                f"the value or result of a task takes {size} bytes, the limit is {limit}",
                hint="keep it under a key or as a blob, and name that in the task",
            )

    async def _replica_id(self) -> int:
        """Return the id of the replica that the writes of this space go to."""
        return (await backend_of(self._backend, self._space)).replica_id

    async def _request(
        self, action: str, *, for_ms: int = 0, worker: str = "", **more: Any
    ) -> TaskRequest:
        if action in ("claim", "extend"):
            _check_number(for_ms, LONGEST_MS, "for_ms")
        worker = worker or self._author
        _check_name(worker, "worker")
        backend = self._backend
        request = new_request(
            action, await self._replica_id(), for_ms=for_ms, worker=worker, **more
        )
        register = self._register(f"{REQUEST_PREFIX}{backend.draw_number():016x}")
        return TaskRequest(self._reads, self._space, register, request)

    async def _change_request(
        self, action: str, task: Task | str, timeout_ms: int, **more: Any
    ) -> TaskRequest:
        """Return the request that asks the home of a task to change it."""
        self._check_can_request(timeout_ms)
        name, _, number = str(task).partition(":")
        if number and not (number.isdecimal() and len(number) <= _CLAIM_DIGITS):
            raise InvalidValue(f"{task!r:.60} names no claim", hint="pass what claim returned")
        # The number of a claim belongs to one task, but a key may pass to a later one.
        is_claim = action not in OPERATOR_REQUESTS and bool(number.strip("0"))
        if isinstance(task, Task) and (is_claim or not task.key):
            home = task.home
        else:
            read = await self._register(TASK_PREFIX + name).read()
            held = latest_task(entry.value for entry in read.siblings)
            if held is None:
                raise _no_task(name)
            home = held["home"]
            if "added" in held and not is_claim:
                more["added"] = held["added"]
        more |= {"task": TASK_PREFIX + name, "number": int(number) if number else None}
        return await self._request(action, home=home, **more)

    async def _change(self, action: str, task: Task | str, timeout_ms: int, **more: Any) -> Record:
        """Ask the home of a task to change it; return its answer."""
        request = await self._change_request(action, task, timeout_ms, **more)
        answer, _ = await request.send(timeout_ms)
        if answer is None:
            raise await self._why_unanswered(request, task)
        return answer

    async def _why_unanswered(self, request: TaskRequest, task: Task | str) -> CrdtmemError:
        """Return the error for a change that has no answer at the end of its wait."""
        # An answer is about the persons of its task, so an erasure takes both.
        if request.is_gone and await self.get(name := str(task).partition(":")[0]) is None:
            return _no_task(name)
        return request.unanswered()

    def _check_can_request(self, timeout_ms: int) -> None:
        if self._in_transaction:
            raise InvalidValue(
                "a transaction can only add tasks", hint="use the space of a memory or session"
            )
        _check_number(timeout_ms, LONGEST_MS, "timeout_ms")


async def claim_for_person(
    tasks: Tasks[Any], person: str, *, kinds: Iterable[str], for_ms: int, timeout_ms: int
) -> Task | None:
    """Claim like ``Tasks.claim``, but only a task that is about ``person`` or about nobody."""
    restricted = {FOR_PERSON: person_hash(person)}
    return await tasks._claim(timeout_ms, kinds=kinds, for_ms=for_ms, **restricted)


def meant_error(error: Any) -> Any:
    """Return the exception whose empty text a caller passes as an error, or else ``error`` itself.

    ``str(TimeoutError())`` is empty. A worker that reports it so has failed, and its task would
    otherwise be handed out for ever. Call this on the caller's thread, which has the exception.
    """
    handled = sys.exception()
    is_its_text = type(error) is str and not error and isinstance(handled, Exception)
    return handled if is_its_text and not str(handled) else error


def _task_of(name: str, held: Record, *, copy: bool = False) -> Task:
    """Return the task of a record; with ``copy`` it shares no value with the record."""
    given = {one: held[one] for one in _FIELDS}
    if NEEDS in held:
        given |= {one: held[one] for one in _SCHEDULE_FIELDS if one in held}
    if copy:
        given["value"], given["result"] = thaw(held["value"]), thaw(held["result"])
    return Task(name, **given, holder=holder_of(held))


def _granted(grant: Record, held: Record | None) -> Task | None:
    """Return the task of a granted claim; ``None`` if it was claimed again or cancelled since."""
    if held is None or held["number"] != grant["number"] or held["state"] == "cancelled":
        return None
    return _task_of(grant["task"].removeprefix(TASK_PREFIX), held, copy=True)


@lru_cache(1_024)
def _warn_once(space: str, state: str) -> None:
    """Log that no worker will get what was added; a program may do that on purpose, and often."""
    _log.warning(
        "nothing was added to the tasks of %s: the key belongs to a task that is %s; "
        "remove that task, or use another key",
        space, state,
    )  # fmt: skip


def _no_task(name: str) -> ConditionFailed:
    return ConditionFailed(f"there is no task {name!r:.60}", hint="see the list of tasks")


def _error_text(error: object) -> str:
    """Return what is stored of an error; it is empty only if there was no error."""
    if error is None:
        return ""
    if isinstance(error, BaseException):
        error = ": ".join(filter(None, (type(error).__name__, str(error))))
    if not isinstance(error, str):
        raise InvalidValue(
            f"an error is {error!r:.40}, but must be a text or an exception",
            hint="pass a text or an exception",
        )
    # The message of an exception may hold a file name that is no valid text.
    text = error[:_TEXT_LENGTH].encode(errors="backslashreplace").decode()
    return text[:_TEXT_LENGTH]


def _checked_schedule(
    now_us: int,
    delay_ms: int,
    due: Moment | None,
    priority: int,
    retry_ms: int | None,
    longest_ms: int,
) -> dict[str, Any]:
    """Return the schedule of a new task, with 0 for what is not set. Raises ``InvalidValue``."""
    _check_number(delay_ms, _LONGEST_DELAY_MS, "delay_ms", least=0)
    _check_number(priority, HIGHEST_PRIORITY, "priority", least=-HIGHEST_PRIORITY)
    _check_number(longest_ms, LONGEST_MS, "longest_retry_ms", least=0)
    is_default = retry_ms is None
    if retry_ms is None:
        retry_ms = min(_FIRST_RETRY_MS, longest_ms or _FIRST_RETRY_MS)
    _check_number(retry_ms, LONGEST_MS, "retry_ms", least=0)
    if longest_ms and not 0 < retry_ms <= longest_ms:
        raise InvalidValue(
            f"longest_retry_ms is {longest_ms}, so retry_ms cannot be {retry_ms}",
            hint="pass a retry_ms from 1 to longest_retry_ms",
        )
    due_us = now_us + delay_ms * 1_000 if delay_ms else 0
    if due is not None:
        if delay_ms:
            raise InvalidValue("a task has both delay_ms and due_us", hint="pass one of them")
        due_us = max(microseconds(due, "due time"), 0)
    _check_number(due_us, LATEST_US, "due_us", least=0)
    pauses = {"retry_ms": retry_ms, "longest_retry_ms": longest_ms, ERRORS_ONLY: is_default}
    return {"due_us": due_us, "priority": priority, **pauses}


def _checked_kinds(kinds: Iterable[str]) -> Sequence[str]:
    kinds = listed(kinds, "kinds")
    for kind in kinds:
        _check_name(kind, "kind")
    return kinds


def _check_name(name: Any, what: str, most: int = _TEXT_LENGTH) -> None:
    if not isinstance(name, str) or len(name) > most:
        raise InvalidValue(
            f"a {what} is {name!r:.40}, but must be text of at most {most} letters",
            hint=f"pass text of at most {most} letters",
        )


def _check_number(number: Any, most: int, what: str, least: int = 1) -> None:
    if type(number) is not int or not least <= number <= most:
        # Python refuses to write thousands of digits.
        shown = "huge" if isinstance(number, int) and abs(number) >> 128 else repr(number)
        raise InvalidValue(
            f"{what} is {shown:.40}, but must be a whole number from {least:,} to {most:,}",
            hint=f"pass a whole number from {least:,} to {most:,}",
        )
