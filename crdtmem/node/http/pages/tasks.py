"""The pages of work: the queues and streams of all spaces, a queue's tasks, and one task."""

from __future__ import annotations

from functools import partial
from typing import Final, Literal

from aiohttp import web
from pydantic import Field

from crdtmem.api.tasks.tasks import Task
from crdtmem.errors import UnknownName
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.cluster_map import answers
from crdtmem.node.http.pages.parts import path_to, value_text
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page, redirect
from crdtmem.node.task_counts import most_urgent

_SEARCHED: Final = 500
"""The tasks among which one page looks for words, which no index covers."""
_URGENT_STATES: Final = ("failed", "waiting", "claimed")
_COUNTING: Final = "Counting the tasks"
_PATH: Final = "/tasks/{space}/{id}"


class WorkQuery(QueryModel):
    """The page of streams to show."""

    after: str = Field("", description="The cursor of the previous page.")


class TasksPageQuery(QueryModel):
    """A page of tasks."""

    state: Literal["", "all", "waiting", "claimed", "failed", "done", "cancelled"] = Field(
        "", description="By default the first of failed, waiting and claimed that has tasks."
    )
    words: str = Field("", description="A text in the id, kind, key, worker, error or value.")
    after: str = Field("", description="The last task of the previous page.")

    def admits(self, task: Task) -> bool:
        """Return whether a task has the words."""
        parts = task.id, task.kind, task.key, task.worker, task.holder, task.error, task.value
        words = self.words.strip().casefold()
        return not words or any(words in value_text(part).casefold() for part in parts)


class TaskPageQuery(QueryModel):
    """The change that the page of a task asks about."""

    do: Literal["", "retry", "cancel"] = Field("", description="The change to confirm.")


class ChangeTaskForm(QueryModel):
    """The confirmed change of a task."""

    do: Literal["retry", "cancel"] = Field(description="The change.")


async def _work(visit: Visit) -> web.StreamResponse:
    """Return the queues that need attention most, and a page of the streams of all spaces."""
    query: WorkQuery = visit.query()
    counted = await visit.slow_read("work", partial(visit.call, "queues", None))
    if isinstance(counted, Unfinished):
        return await visit.reply_unfinished(counted, "Work", _COUNTING, "/", section="work")
    rows, total = counted
    # Each shard has sent its most urgent queues.
    counts = {tuple(space): one for space, one in rows}
    queues = [(space, counts[space]) for space in most_urgent(counts)]
    streams = await visit.memory.select(
        (), datatype="stream", after=query.after or None, limit=ROWS
    )
    return await visit.reply(
        "work", section="work", queues=queues, total=total, streams=streams.items,
        more=streams.after and visit.path_with(after=streams.after),
    )  # fmt: skip


async def _homes(visit: Visit) -> dict[str, tuple[str, bool]]:
    """Return the name of each member by its replica id, and whether it answers."""
    members = await visit.if_allowed("members") or ()
    return {one["replica"]: (one["node"], answers(one)) for one in members}


async def _tasks(visit: Visit) -> web.StreamResponse:
    """Return a page of the tasks in one state, the oldest first."""
    query: TasksPageQuery = visit.query()
    tasks = visit.opened().tasks
    # The first read of a queue builds its index.
    counted = await visit.slow_read(("tasks", visit.space), tasks.counts)
    if isinstance(counted, Unfinished):
        return await visit.reply_unfinished(counted, "Tasks", _COUNTING, "/", tab="tasks")
    counts = counted.as_value()
    state = query.state or next(filter(counts.get, _URGENT_STATES), "all")
    limit = _SEARCHED if query.words.strip() else ROWS + 1
    read = await tasks.list("" if state == "all" else state, after=query.after, limit=limit)
    found = list(filter(query.admits, read))
    last = found[ROWS - 1] if len(found) > ROWS else read[-1] if len(read) == limit else None
    return await visit.reply(
        "tasks", tab="tasks", query=query, state=state, counts=counts, tasks=found[:ROWS],
        homes=await _homes(visit), searched=len(read),
        more=last and visit.path_with(state=state, after=last.id),
    )  # fmt: skip


async def _task(visit: Visit) -> web.StreamResponse:
    """Return one task, and on request the question whether to change it."""
    task = await visit.opened().tasks.get(visit.key)
    if task is None:
        raise UnknownName(f"there is no task {visit.key!r:.60}", hint="see the list of tasks")
    homes, asked = await _homes(visit), visit.query().do
    return await visit.reply("task", tab="tasks", task=task, homes=homes, asked=asked)


async def _change(visit: Visit) -> web.StreamResponse:
    """Retry or cancel a task, which its home has to answer, and redirect to it."""
    sent: ChangeTaskForm = await visit.form()
    tasks = visit.opened().tasks
    visit.exchange.release_admission()
    async with visit.recorded(f"{sent.do} task"):
        await (tasks.retry if sent.do == "retry" else tasks.cancel)(visit.key)
    return redirect(path_to("tasks", visit.space, visit.key))


ROUTES: Final = (
    page("/work", "page_of_work", "The queues and streams of all spaces", _work, WorkQuery),
    page("/tasks/{space}", "page_of_tasks", "A space's tasks", _tasks, TasksPageQuery),
    page(_PATH, "page_of_a_task", "One task", _task, TaskPageQuery),
    form(_PATH, "change_task_on_page", "Retry or cancel a task", _change, ChangeTaskForm),
)
