"""``crdtmem tasks``: adds tasks, works on them, and inspects and changes a queue."""

from __future__ import annotations

import functools
import logging
import shutil
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import click

from crdtmem.cli.base import (
    CALL_KEY,
    ask,
    limit_option,
    node_options,
    parse_space,
    take_node_options,
)
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import EXIT_REFUSED, json_text, print_json, print_result
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.values import parse_value_argument
from crdtmem.client.client import Client
from crdtmem.errors import UnknownName
from crdtmem.replica.tasks import STATES
from crdtmem.system import require_posix

if TYPE_CHECKING:
    from crdtmem.api.tasks.tasks import Task, Tasks


_for_option = click.option(
    "--for",
    "for_ms",
    type=Duration(needs_unit=True),
    default="5min",
    show_default=True,
    help="The length of the worker's lease on the task, such as 90s or 2h. After it, "
    "another worker may claim the task.",
)
_kinds_option = click.option(
    "--kind", "kinds", multiple=True, help="Only tasks of this kind; may be repeated."
)
_worker_option = click.option(
    "--worker", default="", help="The name of the worker, or with add of the task's author."
)


@click.group("tasks")
def tasks_command() -> None:
    """Add tasks, and hand each to one worker of the cluster at a time.

    A worker claims a task for a limited time, and then finishes it, extends the time, or releases
    it. If the time runs out, another worker gets the task, so it may be done more than once.

    \b
    crdtmem tasks add team/jobs '{"url": "a.pdf"}' --kind summarize
    crdtmem tasks claim team/jobs --kind summarize --for 10min --worker ada
    crdtmem tasks done team/jobs CLAIM '"three pages"'
    crdtmem tasks work team/jobs --kind summarize -- ./summarize.sh
    """


def _call[T](
    where: dict[str, Any], space: str, worker: str, call: Callable[[Tasks[Any]], Awaitable[T]]
) -> T:
    """Call the tasks of a space, in the name of a worker."""

    async def work(client: Client) -> T:
        name = parse_space(space)
        return await call(client.session(author=worker).space(name).tasks)

    return ask(work, **where)


@tasks_command.command("add")
@click.argument("space")
@click.argument("value")
@click.option("--kind", default="", help="The kind of the task, for workers that do only some.")
@click.option(
    "--max-claims",
    default=3,
    show_default=True,
    help="How many claims may end with an error or run out before the task counts as failed.",
)
@click.option(
    "--home",
    metavar="REPLICA",
    help="The replica id of the member that decides which worker gets the task. Default: "
    "this node, or with --key or --operation-id the oldest member.",
)
@click.option(
    "--delay",
    "delay_ms",
    type=Duration(0, needs_unit=True),
    default=0,
    help="No worker gets the task before this time is over, such as 90s or 2h.",
)
@click.option(
    "--due",
    "due_us",
    metavar="TIME",
    help="In place of --delay: when the task is due, such as 2031-03-01T08:00+01:00.",
)
@click.option("--priority", default=0, help="Tasks with a higher priority are handed out first.")
@click.option(
    "--retry",
    "retry_ms",
    type=Duration(0, needs_unit=True),
    help="The pause after the first failure. It doubles with each further one. Default: 5s.",
)
@click.option(
    "--longest-retry",
    "longest_retry_ms",
    type=Duration(0, needs_unit=True),
    default=0,
    help="The longest pause after a failure. Default: 1h.",
)
@click.option(
    "--key",
    default="",
    help="While a task with this key exists, print its id and add none. This is not an API key.",
)
@_worker_option
@node_options
@counts_once()
def _add(space: str, value: str, worker: str, as_json: bool, **given: Any) -> None:
    """Add a task to SPACE, and print its id. VALUE is JSON, or else text."""
    where = take_node_options(given)
    call_key = click.get_current_context().meta.get(CALL_KEY)

    async def add(client: Client) -> Task:
        session, name = client.session(author=worker), parse_space(space)
        if call_key is None or given["key"]:
            return await session.space(name).tasks.add(parse_value_argument(value), **given)
        # Attempts at all nodes then give the task one name.
        async with session.transaction(operation_id=call_key.identity) as transaction:
            return await transaction.space(name).tasks.add(parse_value_argument(value), **given)

    task = ask(add, **where)
    # For a task that has ended, ``add`` has logged a warning.
    if not (task.is_new or as_json) and task.state in ("waiting", "claimed"):
        click.echo(f"nothing was added: the key belongs to a task that is {task.state}", err=True)
    told = task.as_value() if task.is_new else {**task.as_value(), "added": False}
    print_result(told, task.id, as_json=as_json)


@tasks_command.command("claim")
@click.argument("space")
@_kinds_option
@_for_option
@_worker_option
@node_options
@counts_once(in_steps=True, shows="the claim")
def _claim(
    space: str, kinds: tuple[str, ...], for_ms: int, worker: str, as_json: bool, **where: Any
) -> None:
    """Claim the next task of SPACE, and print the claim and the task's value.

    Pass the claim to `tasks done`, `tasks extend` or `tasks release`. Exits with 4 if no task comes
    within --timeout-ms.
    """
    wait_ms = where["timeout_ms"]
    task = _call(
        where,
        space,
        worker,
        lambda tasks: tasks.claim(kinds=kinds, for_ms=for_ms, timeout_ms=wait_ms),
    )
    if as_json:
        print_json({"task": None if task is None else task.as_value()})
    elif task is None:
        click.echo("no task is waiting", err=True)
    else:
        click.echo(f"{task} {json_text(task.value)}")
    if task is None:
        sys.exit(EXIT_REFUSED)


@tasks_command.command("extend")
@click.argument("space")
@click.argument("claim")
@_for_option
@node_options
@counts_once()
def _extend(space: str, claim: str, for_ms: int, as_json: bool, **where: Any) -> None:
    """Extend the lease of a CLAIM, so that it ends --for from now."""
    wait_ms = where["timeout_ms"]
    until_us = _call(
        where, space, "", lambda tasks: tasks.extend(claim, for_ms=for_ms, timeout_ms=wait_ms)
    )
    print_result({"until_us": until_us}, "extended", as_json=as_json)


@tasks_command.command("done")
@click.argument("space")
@click.argument("claim")
@click.argument("result", default="null")
@node_options
@counts_once()
def _done(space: str, claim: str, result: str, as_json: bool, **where: Any) -> None:
    """Finish the task of a CLAIM. RESULT is JSON or text, and is stored with the task."""
    value, wait_ms = parse_value_argument(result), where["timeout_ms"]
    _call(where, space, "", lambda tasks: tasks.done(claim, value, timeout_ms=wait_ms))
    print_result({"done": True}, "done", as_json=as_json)


@tasks_command.command("release")
@click.argument("space")
@click.argument("claim")
@click.option(
    "--error", help="Why the work failed. The claim then counts towards the task's --max-claims."
)
@node_options
@counts_once()
def _release(space: str, claim: str, error: str | None, as_json: bool, **where: Any) -> None:
    """Give the task of a CLAIM back, so that another worker can claim it.

    With the id of a failed task in place of CLAIM, that task is tried again.
    """
    wait_ms = where["timeout_ms"]
    _call(where, space, "", lambda tasks: tasks.release(claim, error or None, timeout_ms=wait_ms))
    print_result({"released": True}, "released", as_json=as_json)


@tasks_command.command("work")
@click.argument("space")
@click.argument("command", nargs=-1, required=True)
@_kinds_option
@click.option("--concurrency", default=1, show_default=True, help="The most commands at once.")
@click.option(
    "--for",
    "for_ms",
    type=Duration(needs_unit=True),
    default="30s",
    show_default=True,
    help="The length of each lease, which is extended while the command runs.",
)
@click.option(
    "--grace",
    "grace_ms",
    type=Duration(0, needs_unit=True),
    default="5s",
    show_default=True,
    help="How long running commands may go on after SIGTERM, before their tasks are given back.",
)
@_worker_option
@node_options
def _work(space: str, command: tuple[str, ...], worker: str, as_json: bool, **given: Any) -> None:
    """Run COMMAND for each task of SPACE, until SIGTERM. Write -- before COMMAND.

    The command reads the task's value as one line of JSON, and finds TASK_CLAIM and TASK_KIND in
    its environment. Its output, JSON or else text, is the result; an exit code other than 0 is a
    failure. If the task is cancelled or its lease is lost, the command gets SIGTERM, and a second
    later SIGKILL.
    """
    from crdtmem.api.working import stop_flag
    from crdtmem.cli.task_command import run_command

    require_posix("a command as the handler of tasks")
    if shutil.which(command[0]) is None:
        # Otherwise the worker would fail every task of the queue.
        raise click.UsageError(f"expected an executable program, got {command[0]!r}")
    where = take_node_options(given)

    async def work(client: Client) -> None:
        tasks = client.session(author=worker).space(parse_space(space)).tasks
        handler = functools.partial(run_command, command, client.limits.value_bytes)
        with stop_flag(None) as stop:
            print_result({"working": space}, f"working on the tasks of {space}", as_json=as_json)
            await tasks.work(handler, stop=stop, **given)

    log, shown = logging.getLogger("crdtmem.tasks"), _WorkerLog()
    log.addHandler(shown)
    try:
        ask(work, **where)
    finally:
        log.removeHandler(shown)


class _WorkerLog(logging.Handler):
    """Prints each warning of a worker as one line: a traceback says nothing about a command."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print a record on standard error."""
        click.echo(one_line(record.getMessage()), err=True)


@tasks_command.command("cancel")
@click.argument("space")
@click.argument("task")
@node_options
@counts_once()
def _cancel(space: str, task: str, as_json: bool, **where: Any) -> None:
    """Cancel a TASK that is not done. A worker that has it can no longer finish it."""
    _call(where, space, "", lambda tasks: tasks.cancel(task, timeout_ms=where["timeout_ms"]))
    print_result({"cancelled": True}, "cancelled", as_json=as_json)


@tasks_command.command("remove")
@click.argument("space")
@click.argument("task")
@node_options
@counts_once()
def _remove(space: str, task: str, as_json: bool, **where: Any) -> None:
    """Delete a TASK with its result. Cancel it first if a worker has it."""
    _call(where, space, "", lambda tasks: tasks.remove(task, timeout_ms=where["timeout_ms"]))
    print_result({"removed": True}, "removed", as_json=as_json)


@tasks_command.command("retry")
@click.argument("space")
@click.argument("task")
@node_options
@counts_once()
def _retry(space: str, task: str, as_json: bool, **where: Any) -> None:
    """Let a failed or cancelled TASK wait again, with all of its --max-claims."""
    _call(where, space, "", lambda tasks: tasks.retry(task, timeout_ms=where["timeout_ms"]))
    print_result({"waiting": True}, "waiting", as_json=as_json)


@tasks_command.command("get")
@click.argument("space")
@click.argument("task")
@node_options
def _get(space: str, task: str, as_json: bool, **where: Any) -> None:
    """Show a TASK as this node knows it; with --json all of its fields."""
    found = _call(where, space, "", lambda tasks: tasks.get(task))
    if found is None:
        raise UnknownName(f"there is no task {task!r:.60}", hint="see `crdtmem tasks list`")
    print_result(found.as_value(), _line(found), as_json=as_json)


@tasks_command.command("wait")
@click.argument("space")
@click.argument("task")
@node_options
def _wait(space: str, task: str, as_json: bool, **where: Any) -> None:
    """Wait until a TASK is done, and print its result.

    Exits with 4 if the task has failed, was cancelled, or is not done within --timeout-ms.
    """
    found = _call(where, space, "", lambda tasks: tasks.wait(task, timeout_ms=where["timeout_ms"]))
    if as_json or found.state == "done":
        print_result(found.as_value(), json_text(found.result), as_json=as_json)
    else:
        error = f"; its last error: {one_line(found.error)}" if found.error else ""
        click.echo(f"the task is {found.state}{error}", err=True)
    if found.state != "done":
        sys.exit(EXIT_REFUSED)


@tasks_command.command("counts")
@click.argument("space")
@node_options
def _counts(space: str, as_json: bool, **where: Any) -> None:
    """Count the tasks of SPACE by state, and show how long the oldest due one has waited."""
    counts = _call(where, space, "", lambda tasks: tasks.counts())
    if as_json:
        print_json(counts.as_value())
        return
    rows = [(name, str(count)) for name, count in counts.as_value().items() if name != "oldest_ms"]
    rows.append(("longest wait", f"{counts.oldest_ms // 1_000} s"))
    print_table((), rows)


@tasks_command.command("list")
@click.argument("space")
@click.option("--state", type=click.Choice(STATES), default=None, help="Only tasks in this state.")
@click.option("--after", default="", metavar="ID", help="Begin after this task, for the next page.")
@limit_option("Print at most this many tasks.", default=1_000)
@node_options
def _list(
    space: str, state: str | None, after: str, limit: int, as_json: bool, **where: Any
) -> None:
    """List the tasks of SPACE as this node knows them: oldest first, those with a key last."""
    found = _call(where, space, "", lambda tasks: tasks.list(state or "", after=after, limit=limit))
    if as_json:
        print_json({"tasks": [task.as_value() for task in found]})
        return
    for task in found:
        click.echo(_line(task))


def _line(task: Task) -> str:
    words = [task.id, task.state, one_line(task.worker) or "-", json_text(task.value)]
    return " ".join([*words, *([one_line(task.error)] if task.error else [])])
