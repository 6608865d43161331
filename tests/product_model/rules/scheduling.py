"""Rules for tasks that are due later, fail, have a key, are cancelled, or go to a worker loop.

To show that a task is not handed out, a rule asks for it together with a task of a lower priority
at the same home. So no rule waits for a claim to time out.
"""

from __future__ import annotations

import threading
from typing import Any

from crdtmem.common.wall_clock import now_us
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.rules.work import HOUR_MS, add, check_tasks, claim, tasks_in
from tests.product_model.step import Step, rule

_URGENT = 9


def _check_held_back(step: Step, name: str) -> None:
    """Check that a claim passes over an urgent task of the step's node."""
    claim(step, name, add(step))
    check_tasks(step, step.labels)


def _check_due(step: Step, name: str, since_us: int, pause_ms: int) -> None:
    """Check that a task is due a pause after a call that began at ``since_us``."""
    due_us = step.read(step.space.tasks.get(name)).due_us
    assert since_us <= due_us - pause_ms * 1_000 <= now_us(), (since_us, due_us, pause_ms)


def _act_as_adder(step: Step, name: str) -> None:
    """Drop an API key that may not change a task, since another author has added it."""
    if step.model.tasks[step.labels][name].author != step.author and step.key is not None:
        step.key = None if step.key.role == "write" else step.key


@rule
def delay_task(step: Step) -> None:
    """Add a task that is due in an hour and one that is due in a moment, and claim that one."""
    since_us = now_us() // 1_000_000 * 1_000_000
    later = step.one_of({"delay_ms": HOUR_MS}, {"due_us": since_us + HOUR_MS * 1_000})
    name = add(step, priority=_URGENT, **later)
    step.model.tasks[step.labels][name].is_delayed = True
    _check_due(step, name, since_us, HOUR_MS)
    since_us, soon = now_us(), add(step, delay_ms=500)
    claim(step, name, soon)
    _check_due(step, soon, since_us, 500)
    check_tasks(step, step.labels)


@rule
def pause_failed_task(step: Step) -> None:
    name = add(step, priority=_URGENT, retry_ms=HOUR_MS)
    task, since_us = step.model.tasks[step.labels][name], now_us()
    step.write(step.authored.tasks.release(str(claim(step, name)), error="no answer"))
    task.state, task.is_delayed = "waiting", True
    _check_due(step, name, since_us, HOUR_MS)
    _check_held_back(step, name)


@rule
def exhaust_task(step: Step) -> None:
    """Fail a task until it has no claims left; the pauses double up to their limit."""
    name = add(step, priority=_URGENT, max_claims=4, retry_ms=50, longest_retry_ms=120)
    task, tasks = step.model.tasks[step.labels][name], step.authored.tasks
    for pause_ms in (50, 100, 120, None):
        held, since_us = str(claim(step, name)), now_us()
        step.write(tasks.release(held, error="no answer"))
        task.state = "waiting" if pause_ms else "failed"
        if pause_ms:
            _check_due(step, name, since_us, pause_ms)
    # A failure that is reported twice does not revive the task.
    step.write(tasks.release(held, error="no answer"), may=("condition_failed", ""))
    step.expect(step.read(tasks.wait(name)).state, "failed")
    _check_held_back(step, name)


@rule
def add_keyed_task(step: Step) -> None:
    """Add a task with a key at each node; it is new only if no task with that key is left."""
    key, held = step.one_of("job-1", "job ü/2"), step.model.tasks[step.labels]
    name = next((name for name, task in held.items() if task.key == key), "") or add(step, key=key)
    # Adding a key that exists writes nothing, so an API key that only reads may do it too.
    step.key = None
    for region in sorted(step.cluster.nodes):
        step.region = region
        again = step.write(step.marked.tasks.add("again", key=key))
        # The answers of HTTP and MCP say whether they have added it.
        step.expect((again["id"], again.get("added", False)), (name, False))
    check_tasks(step, step.labels)


@rule
def cancel_task(step: Step) -> None:
    """Cancel a new task, which no claim then gets, and an earlier one, which no worker finishes."""
    tasks, held = step.authored.tasks, step.model.tasks[step.labels]
    new = add(step, priority=_URGENT)
    for name in (new, step.one_of(*tasks_in(step, "waiting", "claimed", "failed", "cancelled"))):
        _act_as_adder(step, name)
        step.write(tasks.cancel(name))
        held[name].state = "cancelled"
    step.expect(step.read(tasks.wait(name)).state, "cancelled")
    step.refused(tasks.done(f"{name}:{held[name].number}", result="late"), "condition_failed")
    _check_held_back(step, new)


@rule
def retry_task(step: Step) -> None:
    if not tasks_in(step, "failed", "cancelled"):
        cancel_task(step)
    name = step.one_of(*tasks_in(step, "failed", "cancelled"))
    _act_as_adder(step, name)
    step.write(step.authored.tasks.retry(name))
    task = step.model.tasks[step.labels][name]
    task.state, task.is_delayed, task.was_retried = "waiting", False, True
    step.expect(step.read(step.space.tasks.get(name)).claims, 0)
    check_tasks(step, step.labels)


@rule
def remove_task(step: Step) -> None:
    """Remove a task, which is refused while a worker has it."""
    tasks, held = step.authored.tasks, step.model.tasks[step.labels]
    name = step.one_of(*tasks_in(step, "waiting", "claimed", "failed", "done", "cancelled"), "")
    name = name or add(step)
    _act_as_adder(step, name)
    if held[name].state == "claimed":
        step.refused(tasks.remove(name), "condition_failed")
    else:
        step.write(tasks.remove(name))
        del held[name]
        step.expect(step.read(tasks.get(name)), None)
    check_tasks(step, step.labels)


@rule
def finish_and_claim(step: Step) -> None:
    """Finish a task and ask for the next in one call; a task about a person needs a claim."""
    first, second, held = add(step), add(step), step.model.tasks[step.labels]
    result, asked = step.text("result"), {"kinds": [held[second].kind], "for_ms": HOUR_MS}
    finishing = step.authored.tasks.done_and_claim(claim(step, first), result, **asked)
    following = step.write(finishing)
    held[first].state, held[first].result = "done", result
    step.expect(following and following["id"], None if step.person else second)
    if following:
        held[second].state, held[second].number = "claimed", following["number"]
    check_tasks(step, step.labels)


@rule
def run_worker(step: Step) -> None:
    """Let a worker at another node do a task, whose handler fails at first."""
    name, result, stop, claims = add(step), step.text("result"), threading.Event(), []
    task = step.model.tasks[step.labels][name]

    def handler(given: Any) -> str:
        claims.append((given.id, given.claims))
        task.number = given.number
        if given.claims == 1:
            raise TimeoutError
        stop.set()
        return result

    step.region = step.one_of(*sorted(step.cluster.nodes))
    options = {"kinds": [task.kind], "for_ms": HOUR_MS, "grace_ms": PATIENCE_MS, "stop": stop}
    step.write(step.authored.tasks.work(handler, concurrency=2, **options))
    task.state, task.result = "done", result
    step.expect(claims, [(name, 1), (name, 2)])
    step.expect(step.read(step.space.tasks.wait(name)).result, result)
    check_tasks(step, step.labels)
