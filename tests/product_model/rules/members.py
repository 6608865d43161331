"""Rules for members that go: by retirement, by silence, or with their whole region.

Each rule starts a fourth node, which gets a value, a task and rights of the step's space. Later
steps erase, undo and export those like any others.
"""

from __future__ import annotations

from typing import Any

from crdtmem import SyncMemory, connect_sync
from crdtmem.node.node import Node
from tests.product_model.calls import MEMORY
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.command import Command, run_command
from tests.product_model.doors.python import Socket
from tests.product_model.model import Task
from tests.product_model.rules.across import check_everything
from tests.product_model.rules.operation import await_eviction, bring_back, reclaim_budgets
from tests.product_model.rules.work import BUDGET, claim
from tests.product_model.step import Step, costly_rule
from tests.support.waiting import wait_until

_MINTED, _SPENT = 50, 8


@costly_rule
def retire_member(step: Step) -> None:
    """A member of either kind retires: its task is handed out, and no right is stranded."""
    bring_back(step)
    node = step.cluster.start_guest("retiree", step.region, short_lived=step.one_of(True, False))
    replica, task = node.memory.replica_id, _work_at(step, node)
    run_command("retire", node=node.settings.control_socket, timeout_ms=PATIENCE_MS)
    step.cluster.wait(node.stopping.is_set, "stop of the retired node")
    step.cluster.stop_guest()
    await_eviction(step, replica)
    step.expect(_stranded(step), 0)
    claim(step, task)
    check_everything(step)


@costly_rule
def silence_member(step: Step) -> None:
    """The cluster evicts a stopped short-lived member. It returns, and its late write arrives."""
    bring_back(step)
    cluster, late = step.cluster, step.text("rescued value")
    node = cluster.start_guest("pod", step.region, short_lived=True)
    replica, task = node.memory.replica_id, _work_at(step, node)
    cluster.stop_guest(keeps_disk=True)
    await_eviction(step, replica)
    claim(step, task)
    with SyncMemory.open(cluster.url("pod")) as alone:
        session = alone.session(author=step.author, about=step.person or ())
        session.space(*step.labels).put("late", late)
    node = cluster.start_guest("pod", step.region, short_lived=True)
    wait_until(lambda: step.product.embedded(step.space.get("late")) == late, "rescued write")
    step.model.write(step.place("register", "late"), step.written(late))
    replica = node.memory.replica_id
    cluster.stop_guest()
    await_eviction(step, replica)
    reclaim_budgets(step)
    check_everything(step)


@costly_rule
def lose_region(step: Step) -> None:
    """One command lists the task and the rights of a lost region, and takes both back."""
    if step.cluster.is_sharded:
        # A shard admits nodes of its own regions only.
        return
    bring_back(step)
    node = step.cluster.start_guest("island", "island")
    replica, task = node.memory.replica_id, _work_at(step, node)
    step.cluster.stop_guest()
    command = step.product.door(Command, step.region)

    def report() -> Any:
        return command.run("evict", region="island", dry_run=True)["clusters"][0]

    wait_until(lambda: report()["members"][0]["state"] != "alive", "news of the loss")
    shown = report()
    step.expect((shown["tasks"], shown["rights"]), (1, _MINTED - _SPENT))
    (done,) = command.run("evict", region="island", budgets="reclaim", yes=True)["clusters"]
    step.expect((done["final"], done["returned"]), (True, _MINTED - _SPENT))
    await_eviction(step, replica)
    step.expect(_stranded(step), 0)
    claim(step, task)
    check_everything(step)


def _work_at(step: Step, node: Node) -> str:
    """Write a value, a task and a budget at a node, and into the model; return the task's id."""
    step.key, name = None, f"of {node.memory.engine.node.name}"
    value, work = step.text("value"), step.text("task")
    with connect_sync(f"unix://{node.settings.control_socket}", timeout_ms=PATIENCE_MS) as memory:
        space = memory.session(author=step.author, about=step.person or ()).space(*step.labels)
        space.put(name, value)
        task = space.tasks.add(work, kind=name).id
        budget = memory.session(author=step.author).space(*step.labels).bounded_counter(BUDGET)
        budget.mint(_MINTED)
        budget.consume(_SPENT)
    step.cluster.settle()
    step.model.write(step.place("register", name), step.written(value))
    by = step.author, step.person, step.product.step_times_us[-1]
    step.model.tasks[step.labels][task] = Task(work, name, *by, home="")
    held = step.model.budgets[step.labels]
    held.minted, held.consumed = held.minted + _MINTED, held.consumed + _SPENT
    return task


def _stranded(step: Step) -> int:
    return step.product.door(Socket, step.region).perform(MEMORY.call("stranded", ()))["stranded"]
