"""Rules for tasks and budgets."""

from __future__ import annotations

from collections import Counter
from typing import Any

from crdtmem import Policy
from crdtmem import Task as Claimed
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import as_siblings
from tests.product_model.calls import CLASS, IT, MEMORY, within
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.mcp import Mcp
from tests.product_model.model import Space, Task
from tests.product_model.product import Key
from tests.product_model.rules.values import REGISTERS, check_key
from tests.product_model.step import AUTHORS, SHOP, Step, rule
from tests.product_model.stories import PERSONS

HOUR_MS = _LEASE_MS = 3_600_000
BUDGET = "tokens"
_STATES = ("waiting", "claimed", "failed", "done", "cancelled")


def check_tasks(step: Step, space: Space) -> None:
    tasks, held = MEMORY.space(*space).tasks, step.model.tasks[space]
    found = step.read(tasks.list())
    step.expect(
        {one.id: (one.value, one.state, one.result, one.priority, one.key) for one in found},
        {name: (t.value, t.state, t.result, t.priority, t.key) for name, t in held.items()},
    )
    states = Counter(task.state for task in held.values())
    delayed = sum(task.is_delayed for task in held.values() if task.state == "waiting")
    counts = step.read(tasks.counts(), view=_without_age).as_value()
    step.expect(_without_age(counts), {"delayed": delayed, **{s: states[s] for s in _STATES}})
    assert states["waiting"] > delayed or not counts["oldest_ms"], counts


def _without_age(counts: dict[str, Any]) -> dict[str, Any]:
    return {name: count for name, count in counts.items() if name not in ("oldest_ms", CLASS)}


def undo_tasks(step: Step, since_us: int) -> None:
    """Note an undo in all spaces: the author's tasks go if they wait and were never claimed.

    Of such a task that was cancelled and retried, the product says whether it is still there.
    """
    for space, held in step.model.tasks.items():
        for name, task in list(held.items()):
            is_own = task.author == step.author and task.at_us >= since_us
            if is_own and (task.state, task.number) == ("waiting", 0):
                get = MEMORY.space(*space).tasks.get(name)
                if not task.was_retried or step.product.embedded(get) is None:
                    del held[name]


def tasks_in(step: Step, *states: str) -> list[str]:
    """Return the ids of the tasks in some states whose homes can answer."""
    held = step.model.tasks[step.labels].items()
    away = step.product.away
    return [
        name
        for name, task in held
        if task.state in states and not (away and task.home in (away, ""))
    ]


def add(step: Step, **options: Any) -> str:
    """Add a task of a kind of its own, and return its id."""
    value, kind = step.text("task"), f"kind-{len(step.model.tags)}"
    name = step.write(step.marked.tasks.add(value, kind=kind, **options))["id"]
    found = step.read(step.space.tasks.get(name))
    step.expect(found.value, value)
    nodes = step.cluster.nodes.items()
    homes = {f"{node.memory.replica_id:016x}": region for region, node in nodes}
    home = homes.get(found.home, step.product.away) if "key" in options else step.region
    by = step.author, step.person, step.product.step_times_us[-1]
    given = {option: options[option] for option in ("priority", "key") if option in options}
    step.model.tasks[step.labels][name] = Task(value, kind, *by, home=home, **given)
    return str(name)


def claim(step: Step, *names: str) -> Claimed:
    """Claim one of some tasks: it must wait and be due, and lead its home's by priority."""
    held, tasks = step.model.tasks[step.labels], step.authored.tasks
    kinds = [held[name].kind for name in names]
    claimed = step.write(tasks.claim(kinds=kinds, for_ms=_LEASE_MS, timeout_ms=PATIENCE_MS))
    if claimed is None:
        waiting = {name: held[name] for name in names if held[name].state == "waiting"}
        stored = [step.read(tasks.get(name)) for name in waiting]
        raise AssertionError(f"no task was handed out: the model has {waiting}, the node {stored}")
    due = [held[name] for name in names if held[name].state == "waiting"]
    due, task = [one for one in due if not one.is_delayed], held[claimed["id"]]
    assert task in due, f"{task} was handed out"
    # A home that answers late is passed over, so priorities bind only the tasks of one home.
    assert task.priority == max(one.priority for one in due if one.home == task.home), due
    assert claimed["number"] > task.number, claimed
    task.state, task.number = "claimed", claimed["number"]
    step.expect(claimed["value"], task.value)
    found = step.read(tasks.get(claimed["id"]))
    step.expect(found.worker, step.author)
    assert found.until_us - _LEASE_MS * 1_000 >= found.due_us, f"{found} is not due"
    return found


@rule
def add_task(step: Step) -> None:
    add(step, **step.one_of({}, {}, {"priority": 5}, {"priority": -1}))


@rule
def claim_task(step: Step) -> None:
    """Ask for the kinds of all tasks, also of those that must not be handed out."""
    held = step.model.tasks[step.labels]
    if all(held[name].is_delayed for name in tasks_in(step, "waiting")):
        add_task(step)
    claim(step, *tasks_in(step, *_STATES))
    check_tasks(step, step.labels)


def _holder(step: Step, name: str) -> str:
    return str(step.product.embedded(step.space.tasks.get(name)).holder)


def _use_key_of(step: Step, author: str) -> None:
    """Go on with an author's key that may write, through the doors that take keys."""
    step.key, keys = None, step.product.keys
    if not any((key.role, key.author) == ("write", author) for key in keys):
        wanted = {"name": "bot", "author": author, "role": "write", "trust": 5, "spaces": (SHOP,)}
        made = step.write(MEMORY.call("create_api_key", (wanted,)))
        keys.append(Key(made["id"], made["key"], "write", author, SHOP))
    step.key = next(key for key in keys if (key.role, key.author) == ("write", author))
    step.author, step.doors = author, [door for door in step.doors if door.takes_keys]


def _allow_handover(step: Step, *, allowed: bool) -> None:
    if step.model.policy(SHOP).get("task_handover", False) != allowed:
        step.key, step.product.has_new_policy = None, True
        step.write(step.space.set_policy(Policy(task_handover=allowed)), role="admin")
        step.model.choose(SHOP, {"task_handover": allowed})


@rule
def hand_claim_to_another_key(step: Step) -> None:
    """A worker keeps its name, and only the policy lets another key finish its task."""
    step.key, step.labels = None, SHOP
    name, (first, second) = add(step), step.one_of(AUTHORS, AUTHORS[::-1])
    task, worker = step.model.tasks[SHOP][name], step.one_of("pod-1", second)
    step.region = step.one_of(*sorted(step.cluster.nodes))
    _allow_handover(step, allowed=False)
    _use_key_of(step, first)
    asked = {"kinds": [task.kind], "for_ms": _LEASE_MS, "timeout_ms": PATIENCE_MS}
    task.number = step.write(step.authored.tasks.claim(worker=worker, **asked))["number"]
    held, found = f"{name}:{task.number}", step.read(step.space.tasks.get(name))
    step.expect((found.worker, found.holder), (worker, first))
    step.write(step.authored.tasks.extend(held, for_ms=_LEASE_MS))
    _use_key_of(step, second)
    step.refused(step.authored.tasks.done(held, result="taken"), "forbidden")
    _allow_handover(step, allowed=True)
    _use_key_of(step, second)
    task.state, task.result = "done", step.text("result", task.person)
    step.write(step.authored.tasks.extend(held, for_ms=_LEASE_MS))
    step.write(step.authored.tasks.done(held, result=task.result))
    check_tasks(step, SHOP)


@rule
def claim_as_agent_of_a_user(step: Step) -> None:
    """The agent of a user gets a task about that user or about nobody, and none of another user."""
    step.key, doors = None, step.doors
    step.person = next(person for person in PERSONS if person != step.user)
    foreign = add(step, priority=5)
    step.person = step.one_of("", step.user)
    name, held = add(step), step.model.tasks[step.labels]
    step.region = step.one_of(*sorted(step.cluster.nodes))
    step.person, step.doors, task = step.user, [Mcp], held[name]
    kinds = [held[foreign].kind, task.kind]
    claimed = step.write(
        step.marked.tasks.claim(kinds=kinds, for_ms=_LEASE_MS, timeout_ms=PATIENCE_MS)
    )
    step.expect(claimed["id"], name)
    task.state, task.number, task.person = "done", claimed["number"], step.user
    task.result = step.text("result")
    step.write(step.marked.tasks.done(f"{name}:{task.number}", result=task.result))
    step.doors = doors
    check_tasks(step, step.labels)


@rule
def give_task_back(step: Step) -> None:
    """A release with an empty error uses up none of a task's attempts."""
    name = add(step)
    held = str(claim(step, name))
    step.write(step.authored.tasks.release(held, error=""))
    step.model.tasks[step.labels][name].state = "waiting"
    found = step.read(step.space.tasks.get(name))
    step.expect((found.state, found.claims, found.error), ("waiting", 0, ""))


@rule
def take_claim_of_another_worker(step: Step) -> None:
    """Try to change a claim with the key of another author, through every door that takes keys."""
    step.key, step.labels = None, SHOP
    _allow_handover(step, allowed=False)
    if not tasks_in(step, "claimed"):
        claim_task(step)
    name = step.one_of(*tasks_in(step, "claimed"))
    author = next(one for one in AUTHORS if one != _holder(step, name))
    _use_key_of(step, author)
    task, tasks = step.model.tasks[SHOP][name], step.authored.tasks
    step.refused(tasks.extend(f"{name}:{task.number}", for_ms=_LEASE_MS), "forbidden")
    step.refused(tasks.done(f"{name}:{task.number}", result="taken"), "forbidden")
    if task.author != author:
        step.refused(tasks.cancel(name), "forbidden")
    step.refused(tasks.release(name, error="taken"), "forbidden")
    check_tasks(step, SHOP)


def _check_expiry(step: Step, name: str) -> None:
    """A task that is done now expires after the hours of its space's policy."""
    done_us = step.read(step.space.tasks.get(name)).until_us
    hours = step.model.policy(step.labels).get("tasks_hours") or 7 * 24
    state = step.cluster.nodes[step.region].memory.engine.state
    table = state.table((*step.labels, "tasks"), REGISTER)
    ends = [stamp.expires_at_us for _, _, stamp in as_siblings(table.slot(f"task/{name}"))]
    step.expect(ends, [done_us + hours * HOUR_MS * 1_000])


@rule
def work_on_task(step: Step) -> None:
    """Extend a claim, write under its guard, and then finish the task or give it back."""
    if not tasks_in(step, "claimed"):
        claim_task(step)
    name, tasks = step.one_of(*tasks_in(step, "claimed")), step.authored.tasks
    task = step.model.tasks[step.labels][name]
    held = f"{name}:{task.number}"
    if step.key is not None and step.key.role == "write" and step.author != _holder(step, name):
        step.key = None
    assert type(step.write(tasks.extend(held, for_ms=_LEASE_MS))) is int
    value, space = step.text("value"), IT.space(*step.labels)
    guard = space.tasks.guard(Claimed(name, task.value, number=task.number))
    step.write(within(step.session.transaction(), guard, space.put(REGISTERS[0], value)))
    step.model.write(step.place("register", REGISTERS[0]), step.written(value))
    step.refused(tasks.done(f"{name}:{task.number + 1}", result="late"), "condition_failed")
    if step.one_of(True, False):
        result = step.text("result", task.person)
        step.write(tasks.done(held, result=result))
        task.state, task.result = "done", result
        _check_expiry(step, name)
    else:
        # After an error the task would pause, as ``scheduling.pause_failed_task`` checks.
        step.write(tasks.release(held))
        task.state = "waiting"
    check_tasks(step, step.labels)
    check_key(step, step.place("register", REGISTERS[0]))


def check_budget(step: Step, space: Space) -> None:
    """Check that each unit that was minted is spent, can be spent, or is named as stranded."""
    held = step.model.budgets[space]
    found = step.read(MEMORY.space(*space).bounded_counter(BUDGET).get())
    left = found["available"] + sum(found.get("stranded", {}).values())
    step.expect((found["consumed"], left), (held.consumed, held.minted - held.consumed))


@rule
def spend_budget(step: Step) -> None:
    held, budget = step.model.budgets[step.labels], step.authored.bounded_counter(BUDGET)
    step.write(budget.mint(1_000))
    held.minted += 1_000
    step.write(budget.consume(7))
    step.write(budget.release(2))
    step.write(budget.burn(1))
    held.consumed, held.minted = held.consumed + 5, held.minted - 1
    assert step.read(budget.held()) > 0
    other = step.one_of(*sorted(step.cluster.nodes.keys() - {step.region}))
    step.write(budget.transfer(3, f"{step.cluster.nodes[other].memory.replica_id:016x}"))
    step.region = other
    step.write(budget.consume(100, timeout_ms=PATIENCE_MS))
    held.consumed += 100
    step.refused(budget.consume(held.minted - held.consumed + 1), "insufficient_rights")
    check_budget(step, step.labels)
