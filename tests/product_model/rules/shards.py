"""Rules of a sharded run: a split, a shard that is dead for a while, and one that is restored."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Unauthenticated, connect, connect_sync
from crdtmem.cli.shards.survey import records_lacking, survey
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.shard_map import ShardMap
from tests.product_model.calls import MEMORY
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.command import run_command
from tests.product_model.doors.python import Socket
from tests.product_model.step import SHOP, Step, costly_rule
from tests.support.inside import start
from tests.support.shard_fleet import erase_at_one_shard
from tests.support.waiting import wait_until


@costly_rule
def split_shard(step: Step) -> None:
    """Split the shard of a sharded run; all later steps ask the new shard what the model knows."""
    product, cluster = step.product, step.cluster
    if not cluster.is_sharded or cluster.shard or product.away:
        return
    product.close_doors()
    cluster.split()
    # The former homes are no members of the new shard, so its oldest member takes their tasks.
    for tasks in step.model.tasks.values():
        for task in tasks.values():
            task.home = ""
    # Only the first node of the new shard has the history.
    product.has_gaps, product.backups = True, {}
    step.key = None
    # A node of the new shard: other shards learn of the split only within a second.
    with connect_sync(cluster.nodes[step.region].readiness()["control"]) as memory:
        known = ShardMap.from_value(memory.call("shards", (0,)))
    assert known.version == 2
    for node in cluster.others:
        kept = cluster.run(node.memory.spaces)
        assert all(known.placement.owner(space) != cluster.shard for space in kept), kept
        assert cluster.is_spread or not kept
    # The new shard has all erasures, keys and policies of the others.
    states = cluster.run(lambda: survey(known, connect))
    step.expect(cluster.run(lambda: records_lacking(known, states, connect)), [])


@costly_rule
def lose_other_shard(step: Step) -> None:
    """Revoke a key and erase a person while a shard is dead. It catches up when it returns."""
    if not step.cluster.is_sharded or step.product.away:
        return
    key, person = _plant(step)

    def while_dead(_: Path) -> None:
        step.product.door(Socket, step.region).perform(MEMORY.space(*SHOP).get("city"))
        # A client would wait for the dead shard until its time-out, with this result.
        node = step.cluster.nodes[step.region]
        step.cluster.run(lambda: erase_at_one_shard(node, person))
        step.cluster.run(lambda: node.gate.records.revoke(key["id"], "", now_us()))

    _restart_other_shard(step, while_dead)
    _check_caught_up(step, key, person)


@costly_rule
def restore_other_shard(step: Step) -> None:
    """Restore a shard from before a revocation and an erasure. It catches up by itself."""
    if not step.cluster.is_sharded or step.product.away:
        return
    key, person = _plant(step)
    backup = step.product.folder / f"shard-backup-{len(step.product.step_times_us)}.db"
    run_command("backup", backup, node=step.cluster.others[0].settings.control_socket)
    step.write(MEMORY.call("revoke_api_key", (key["id"],)))
    step.write(MEMORY.erase(person, reason="asked by mail"))

    def restore(store: Path) -> None:
        shutil.rmtree(store.parent)
        store.parent.mkdir()
        run_command("restore", backup, store)

    _restart_other_shard(step, restore)
    _check_caught_up(step, key, person)


def _plant(step: Step) -> tuple[dict[str, Any], str]:
    """Return a new API key, and a person who is known only to the other shard."""
    step.key, person = None, f"stranger-{len(step.product.step_times_us)}"
    door = step.product.door(Socket, step.region)
    door.perform(MEMORY.session(about=person).space("elsewhere").put("city", "Rome"))
    return door.perform(MEMORY.call("create_api_key", ({"name": "bot", "author": "bot"},))), person


def _restart_other_shard(step: Step, meanwhile: Callable[[Path], None]) -> None:
    cluster, node = step.cluster, step.cluster.others[0]
    step.product.close_doors()
    cluster.run(node.stop)
    meanwhile(Path(node.settings.store.removeprefix("sqlite:///")))
    cluster.settle()
    step.product.close_doors()
    cluster.others[0] = cluster.run(lambda: start(node.settings))
    # Clients, also those that forward, use no node that has lost what they have seen.
    for other in (*cluster.nodes.values(), *cluster.others):
        cluster.run(other.faces[0].close_forwarding)


def _check_caught_up(step: Step, key: dict[str, Any], person: str) -> None:
    cluster, other = step.cluster, step.cluster.others[0]
    cluster.wait(lambda: other.shard_catch_up.status()["caught_up"], "the comparison")
    with pytest.raises(Unauthenticated):
        connect_sync(other.settings.control_socket, key=key["key"], timeout_ms=PATIENCE_MS)
    door = step.product.door(Socket, step.region)
    wait_until(lambda: all(one["complete"] for one in door.perform(MEMORY.erasures())), "erasures")
    step.expect(step.read(MEMORY.mentions(about=person)), [])
