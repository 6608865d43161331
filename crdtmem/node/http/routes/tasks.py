"""Routes to tasks: the methods of ``space.tasks`` over HTTP.

The handlers that change tasks also answer their retries, from ``node.http.task_outcomes``.
"""

from __future__ import annotations

import logging
from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import Field

from crdtmem.api.tasks.tasks import Tasks
from crdtmem.errors import ConditionFailed, CrdtmemError, UnknownName
from crdtmem.node.http.backend import session_of
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import Body, QueryModel, ReplicaText, Value
from crdtmem.node.http.models.responses import AnswerModel
from crdtmem.node.http.routes.values import (
    READ_HEADERS,
    READ_REFUSALS,
    READING,
    WRITE_HEADERS,
    WRITE_REFUSALS,
)
from crdtmem.node.http.routing import Route
from crdtmem.node.http.task_outcomes import TaskRequest

_PATH: Final = "/v1/spaces/{space}/tasks"
_WRITING: Final[dict[str, Any]] = {"headers": WRITE_HEADERS, "refusals": WRITE_REFUSALS | {503}}
_log = logging.getLogger("crdtmem.http")
_EXISTED: Final = ":existed"
"""Follows the id in the outcome of an add that added nothing; ``Tasks.get`` ignores it."""

State = Literal["waiting", "claimed", "failed", "done", "cancelled"]
Lease = Annotated[
    int,
    Field(
        ge=1,
        description="The lease in milliseconds from now. When it expires, another worker may "
        "claim the task.",
    ),
]


class AddTask(Body):
    """A new task."""

    value: Value = None
    kind: str = Field(
        "", description="The kind of task. A worker can claim only certain kinds, with `kinds`."
    )
    max_claims: int = Field(
        3,
        ge=1,
        description="The task fails after this number of claims that expired or were released "
        "with an error.",
    )
    home: ReplicaText | None = Field(
        None,
        description="The replica id of the member that decides which worker gets the task. By "
        "default this node, or with `key` or an `Idempotency-Key` the oldest member.",
    )
    delay_ms: int = Field(0, ge=0, description="No worker gets the task before this time is over.")
    due_us: int | str | None = Field(
        None,
        description="In place of `delay_ms`: when the task is due, in microseconds since 1970 or "
        "as an ISO 8601 time with a zone.",
    )
    priority: int = Field(0, description="Tasks with a higher priority are handed out first.")
    retry_ms: int | None = Field(
        None,
        ge=0,
        description="The pause after the first failure, five seconds by default. It doubles with "
        "each further one. With 0, a failed task is handed out again at once.",
    )
    longest_retry_ms: int = Field(
        0, ge=0, description="The longest pause after a failure; 0 stands for one hour."
    )
    key: str = Field(
        "",
        description="While a task with this key exists, that task is returned and none is added. "
        "Tasks that are added with one key in several regions are one task.",
    )


class ClaimTask(Body):
    """What a worker can do, and for how long it needs the task."""

    kinds: list[str] = Field([], description="Only tasks of these kinds; by default of any.")
    for_ms: Lease = 300_000
    worker: str = Field("", description="The name to show in the task; by default the author.")


class ChangeTask(Body):
    """A change of a task."""

    do: Literal["extend", "done", "release", "cancel", "remove", "retry"] = Field(
        description="A worker extends its lease, finishes its task, or releases it. `cancel` ends "
        "a task that is not done, `remove` deletes one that no worker has, and `retry` lets a "
        "failed or cancelled one wait again."
    )
    for_ms: Lease = 300_000
    result: Value = None
    error: str = Field(
        "",
        description="With `release`: why the attempt failed. Only a release with an error that is "
        "not empty counts towards `max_claims`.",
    )


class TasksQuery(QueryModel):
    """A page of tasks."""

    state: State | None = None
    after: str = Field("", description="The id of the last task of the page before.")
    limit: int = Field(100, ge=1, le=1_000, description="The most tasks to return.")


class TaskQuery(QueryModel):
    """How to read a task."""

    wait: bool = Field(
        False,
        description="Answer once the task is done, failed or cancelled, or else after "
        "`X-Timeout-Ms` with the task as it is.",
    )


class TaskAnswer(AnswerModel):
    """One task."""

    id: str
    claim: str = Field(
        description="Identifies this claim of the task. Put it into the path to extend, finish or "
        "release the task."
    )
    value: Any
    kind: str
    state: State
    worker: str
    number: int = Field(description="Grows with each claim: a fencing token.")
    claims: int
    max_claims: int
    until_us: int = Field(description="When the lease expires, by the clock of the task's `home`.")
    result: Any
    error: str
    home: str
    due_us: int = Field(description="No worker gets the task before this time; 0 for at once.")
    priority: int
    retry_ms: int
    longest_retry_ms: int
    key: str
    holder: str = Field(description="The author whose API keys may change the claim.")


class AddedTask(TaskAnswer):
    """The new task, or the one that has its key."""

    added: bool = Field(
        description="False if a task with this `key` existed, in any state: nothing was added."
    )


class TaskCountsAnswer(AnswerModel):
    """The number of tasks in each state, as this node knows them."""

    waiting: int
    delayed: int = Field(description="How many of the waiting tasks are not due yet.")
    claimed: int
    failed: int
    done: int
    cancelled: int
    oldest_ms: int = Field(description="How long the oldest task that is due has waited, or 0.")


class ClaimedTask(AnswerModel):
    """The claimed task."""

    task: TaskAnswer | None = Field(
        description="Null if no task was available within `X-Timeout-Ms`."
    )


class TasksAnswer(AnswerModel):
    """A page of tasks."""

    tasks: list[TaskAnswer]


class ChangedTask(AnswerModel):
    """The outcome of a change."""

    until_us: int | None = Field(
        description="After `extend`: when the lease expires now. Otherwise null."
    )


async def _tasks(exchange: HttpExchange) -> Tasks[Any]:
    """Return the tasks of the space in the path, to read them."""
    return (await session_of(exchange)).space(exchange.space).tasks


async def _add(exchange: HttpExchange, body: AddTask) -> web.StreamResponse:
    """Add a task."""
    given = {**body.model_dump(), "value": exchange.plain(body.value)}
    request = await TaskRequest.of(exchange)
    if is_retry := exchange.is_repeated:
        task = await request.tasks.get(request.outcome) if request.outcome else None
    elif body.key:
        # In a transaction, a concurrent request with the same ``key`` would be refused.
        task = await request.tasks.add(**given)
        await request.remember(task.id if task.is_new else task.id + _EXISTED)
    else:
        async with request.transaction() as transaction:
            task = await transaction.space(exchange.space).tasks.add(**given)
            await request.remember(task.id, transaction)
    if task is None:
        raise ConditionFailed(
            "the task that was added with this Idempotency-Key is gone, or over a day old",
            hint="to add it again, use a new key",
        )
    added = not str(request.outcome).endswith(_EXISTED) if is_retry else task.is_new
    return exchange.reply({**task.as_value(), "added": added}, status=201)


async def _claim(exchange: HttpExchange, body: ClaimTask) -> web.StreamResponse:
    """Claim the next task. A retry gets the same task, or none if that claim has ended."""
    request = await TaskRequest.of(exchange)
    exchange.release_admission()
    tasks, wait_ms = request.tasks, max(exchange.timeout_ms(), 1)
    if exchange.is_repeated:
        task = await tasks.get(request.outcome) if request.outcome else None
        if task is not None and (str(task), task.state) != (request.outcome, "claimed"):
            task = None
    else:
        task = await tasks.claim(**body.model_dump(), timeout_ms=wait_ms)
        if task is not None:
            try:
                await request.remember(str(task))
            except CrdtmemError as error:
                # After a refusal the client would claim again, and nobody would have this task.
                _log.warning("a retry of the claim %s would not be recognised: %s", task, error)
    return exchange.reply({"task": None if task is None else task.as_value()})


async def _change(exchange: HttpExchange, body: ChangeTask) -> web.StreamResponse:
    """Change a task."""
    request = await TaskRequest.of(exchange)
    if exchange.is_repeated:
        return exchange.reply({"until_us": request.outcome})
    exchange.release_admission()
    tasks, claim = request.tasks, exchange.key
    wait_ms, until_us = max(exchange.timeout_ms(), 1), None
    if body.do == "extend":
        until_us = await tasks.extend(claim, for_ms=body.for_ms, timeout_ms=wait_ms)
    elif body.do == "done":
        await tasks.done(claim, exchange.plain(body.result), timeout_ms=wait_ms)
    elif body.do == "release":
        await tasks.release(claim, body.error or None, timeout_ms=wait_ms)
    else:
        change = {"cancel": tasks.cancel, "remove": tasks.remove, "retry": tasks.retry}[body.do]
        await change(claim, timeout_ms=wait_ms)
    await request.remember(until_us)
    return exchange.reply({"until_us": until_us})


async def _get(exchange: HttpExchange, query: TaskQuery) -> web.StreamResponse:
    """Return a task, at once or when it has ended."""
    tasks = await _tasks(exchange)
    task = await tasks.get(exchange.key)
    if task is None:
        raise UnknownName(f"there is no task {exchange.key!r:.60}", hint="see the list of tasks")
    if query.wait:
        exchange.release_admission()
        task = await tasks.wait(task, timeout_ms=max(exchange.timeout_ms(), 1))
    return exchange.reply(task.as_value())


async def _counts(exchange: HttpExchange) -> web.StreamResponse:
    """Return the number of tasks in each state."""
    return exchange.reply((await (await _tasks(exchange)).counts()).as_value())


async def _list(exchange: HttpExchange, query: TasksQuery) -> web.StreamResponse:
    """Return a page of tasks."""
    tasks = await _tasks(exchange)
    found = await tasks.list(query.state or "", after=query.after, limit=query.limit)
    return await exchange.reply_long({"tasks": [task.as_value() for task in found]})


ROUTES: Final = (
    Route(
        "GET", _PATH, "tasks_list", "List tasks.", _list, tag="tasks", answer=TasksAnswer,
        query=TasksQuery, headers=READ_HEADERS, refusals=READ_REFUSALS,
    ),
    Route(
        "POST", _PATH, "tasks_add", "Add a task.", _add, tag="tasks", answer=AddedTask,
        body=AddTask, status=201, repeat=_add, **_WRITING,
    ),
    Route(
        "POST", f"{_PATH}/claim", "tasks_claim", "Claim the next task.", _claim, tag="tasks",
        description="The claim is a lease: if it expires, another worker may claim the task.",
        answer=ClaimedTask, body=ClaimTask, repeat=_claim, **_WRITING,
    ),
    Route(
        "GET", f"{_PATH}/counts", "tasks_counts", "Count tasks by state.", _counts, tag="tasks",
        answer=TaskCountsAnswer, **READING,
    ),
    Route(
        "GET", f"{_PATH}/{{claim}}", "tasks_get", "Read a task, or wait for its result.", _get,
        tag="tasks", description="The path ends with the id of a task, or with a claim.",
        answer=TaskAnswer, query=TaskQuery, headers=READ_HEADERS,
        refusals=READ_REFUSALS | {404, 409},
    ),
    Route(
        "POST", f"{_PATH}/{{claim}}", "tasks_change",
        "Extend, finish, release, cancel, remove or retry a task.", _change, tag="tasks",
        description="The path ends with a claim, or with the id of a task. 409 means that the "
        "task's state does not allow the change, for example since another worker has claimed it.",
        answer=ChangedTask, body=ChangeTask, repeat=_change, **_WRITING,
    ),
)  # fmt: skip
