"""Rules for what operators do: API keys, the key ring, nodes that stop, return, join and leave."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, NotCaughtUp, SyncMemory, attach_sync
from crdtmem.api.recall_notes import ranking_notes
from tests.product_model.answers import as_json, outline
from tests.product_model.calls import IT, MEMORY, items, within
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.command import Command, run_command
from tests.product_model.doors.mcp import STREAM
from tests.product_model.doors.python import Socket
from tests.product_model.model import Write
from tests.product_model.product import Key
from tests.product_model.rules.across import check_disks, check_everything, look_back, undo
from tests.product_model.rules.console import open_page
from tests.product_model.rules.facts import add_fact, ask_everywhere, facts_of
from tests.product_model.step import AUTHORS, SHOP, Step, costly_rule, rule
from tests.support.waiting import wait_until

_KEYS = 3


def _command(step: Step) -> Command:
    return step.product.door(Command, step.region)


# ------------------------------------------------------------------ keys


@rule
def make_key(step: Step) -> None:
    """Create an API key for later steps; beyond three, revoke the oldest."""
    role, author = step.one_of("read", "write", "write", "admin"), step.one_of(*AUTHORS)
    wanted = {"name": "bot", "author": author, "role": role, "trust": 5, "spaces": (SHOP,)}
    made = step.write(MEMORY.call("create_api_key", (wanted,)), role="operator")
    keys = step.product.keys
    keys.append(Key(made["id"], made["key"], role, author, SHOP))
    if len(keys) > _KEYS:
        revoke_key(step)
    listed = step.read(MEMORY.call("api_keys", ()), view=outline)
    assert {key.id for key in keys} <= {key["id"] for key in listed}


@rule
def revoke_key(step: Step) -> None:
    """Revoke the oldest key: every door of every node then refuses what the key allowed."""
    keys, shop = step.product.keys, MEMORY.space(*SHOP)
    step.key = None
    if not keys:
        make_key(step)
    # An open connection lasts a second longer.
    step.product.close_doors()
    step.write(MEMORY.call("revoke_api_key", (keys[0].id,)))
    doors, region, step.key = step.doors, step.region, keys.pop(0)
    step.doors = [door for door in doors if door.takes_keys]
    for running in sorted(step.cluster.nodes):
        step.region = running
        step.refused(shop.facts.of(user=step.user).get_all(), "unauthenticated", role="read")
    for call in (shop.put("city", "Rome"), shop.tasks.claim(timeout_ms=100)):
        step.refused(call, "unauthenticated", role="read")
    step.doors, step.region, step.key = doors, region, None


@costly_rule
def rotate_key_ring(step: Step) -> None:
    bring_back(step)
    step.key = None
    before = step.read(MEMORY.call("keyring", ()), view=outline)["keys"]
    _command(step).run("keyring", "rotate")
    (after,) = step.read(MEMORY.call("keyring", ()), view=outline)["keys"]
    assert after["key"] not in [one["key"] for one in before]


@rule
def catch_up(step: Step) -> None:
    """Ask the members for their writes: the node then has those of each that it does not name."""
    cluster, space = step.cluster, step.labels
    if cluster.is_sharded:
        missed, _ = step.product.door(Socket, step.region).perform(
            MEMORY.call("catch_up", (space, 0))
        )
        assert all(isinstance(name, str) for name in missed), missed
        return
    memories = [node.memory for node in cluster.nodes.values()]
    published = {one.replica_id: one.engine.replica.context for one in memories}
    missed, _ = step.product.door(Socket, step.region).perform(
        MEMORY.call("catch_up", (space, 2_000))
    )
    engine = cluster.nodes[step.region].memory.engine
    for member, context in published.items():
        if member in engine.epoch.members and engine.epoch.name_of(member) not in missed:
            assert context <= engine.replica.context, (member, missed)


@rule
def inspect_node(step: Step) -> None:
    """Ask what operators ask of a sound node."""
    # These verbs concern the asked node, so a door at another shard's node answers otherwise.
    cluster, node = step.cluster, step.cluster.nodes[step.region]
    step.doors = [one for one in step.doors if cluster.node_of_door(step.region, one.name) is node]
    step.read(MEMORY.call("audit", (10,)), view=outline, role="operator")
    step.read(MEMORY.call("regions", ("",)), view=outline, role="operator")
    for verb in ("status", "health", "members", "peers", "links"):
        step.read(MEMORY.call(verb, ()), view=outline)
    if not cluster.is_sharded:
        ids = step.product.door(Socket, step.region).perform(
            MEMORY.call("member_ids", (step.labels,))
        )
        assert {one.memory.replica_id for one in cluster.nodes.values()} <= set(ids), ids
        asked = MEMORY.call("is_upgraded", (step.labels,))
        assert step.product.door(Socket, step.region).perform(asked) is True
        asked = MEMORY.call("thread", (("checkpoints", "threads", "unknown", "-"), ""))
        assert step.product.door(Socket, step.region).perform(asked)[0][-1] is None
        asked = MEMORY.call("founding", (step.labels,))
        founder, *_ = step.product.door(Socket, step.region).perform(asked)
        assert founder == node.memory.engine.cluster_id
        times_us = step.product.door(Socket, step.region).perform(MEMORY.call("time", (None,)))
        assert [time_us > 0 for time_us in times_us] == [True, True], times_us
    _check_history(step)
    step.write(MEMORY.call("checkpoint", ()))
    status = step.read(MEMORY.call("status", ()), view=outline)
    disk, memory = status["footprint"]["disk"], status["footprint"]["memory"]
    assert min(disk["history"], memory["tables"], memory["other"]) > 0, status["footprint"]
    assert sum(disk.values()) >= status["store"]["size_bytes"], status["footprint"]
    step.write(within(MEMORY.events("member_changes", ()), items(IT, 1)))
    step.write(MEMORY.call("rescue", (None,)))
    step.refused(MEMORY.call("rejoin", ()), "condition_failed")
    command = _command(step)
    step.expect(command.run("verify", deep=True)["sound"], True)
    step.expect(command.run("rescue", "list")["writes"], [])
    step.expect(command.run("index", "verify", "/".join(step.labels))["sound"], True)


def _check_history(step: Step) -> None:
    """The status agrees with reads of the past, and no step has cost the cluster any history."""
    door, status = step.product.door(Socket, step.region), MEMORY.call("status", (True,))

    def has_fetched() -> bool:
        history = door.perform(status)["history"]
        if history is None or step.product.has_gaps:
            return history is not None
        return history["whole"] and history["cluster"]["whole"] and not history["cluster"]["scarce"]

    wait_until(has_fetched, "a whole history in the status")
    found = door.perform(status)
    history = found["history"]
    assert history["cluster"]["since_us"] <= history["since_us"], history
    assert "history_lost" not in [alarm["name"] for alarm in found["alarms"]], found["alarms"]
    # Raises ``HistoryGap`` if the node lacks what its status promises.
    since_us = 0 if history["whole"] else history["since_us"] + 1
    door.perform(MEMORY.undo(author="nobody", since=since_us, dry_run=True))


# ------------------------------------------------------------------ nodes


def _start(step: Step, region: str, **changed: Any) -> None:
    """Start a node, and wait until it has the events and the history that a snapshot lacks."""

    def has_all_streams() -> bool:
        # Searches and exports need every stream, also those of bridges, sessions and copies.
        try:
            step.product.embedded(MEMORY.mentions(about="nobody"), region)
        except NotCaughtUp:
            return False
        return True

    step.cluster.start(region, **changed)
    wait_until(has_all_streams, "end of the fetching of older events")
    histories = step.cluster.nodes[region].memory.histories
    wait_until(lambda: not step.cluster.run(histories.gaps), "end of the fetching of history")
    for space in step.model.streams:
        read = MEMORY.space(*space).stream(STREAM).read()
        wait_until(lambda read=read: not step.product.embedded(read, region).lacking, "events")


@rule
def send_node_away(step: Step) -> None:
    """Stop the node for some steps. Meanwhile a process on its machine counts in its store."""
    product, region = step.product, step.region
    if product.away:
        bring_back(step)
        return
    # No writer gets its partitions while a member is away.
    step.cluster.await_writers()
    step.write(MEMORY.call("stop", ()), role="operator")
    step.cluster.wait(step.cluster.nodes[region].stopping.is_set, f"stop of {region}")
    product.close_doors()
    step.cluster.stop(region)
    product.away = region
    # Only a store of SQLite can be shared.
    is_shared, url = region not in step.cluster.schemas, step.cluster.url(region)
    with attach_sync(url, timeout_ms=PATIENCE_MS) if is_shared else SyncMemory.open(url) as alone:
        alone.session(author="nomad").space(*SHOP).counter("visits", grow_only=True).increment(100)


@rule
def bring_back(step: Step) -> None:
    product = step.product
    if not product.away:
        return
    step.region, product.away = product.away, ""
    _start(step, step.region)
    visits = step.place("g_counter", "visits")._replace(space=SHOP)
    step.model.write(visits, Write(100, "nomad", "", 0), beside=True)
    check_disks(step)
    check_everything(step)


@costly_rule
def change_model(step: Step) -> None:
    """Restart a node with another embedding model, and then with that of the other nodes.

    Meanwhile the status names the difference, and a shared word still finds its fact. Afterwards
    all nodes rank alike again, also the facts that were written meanwhile.
    """
    bring_back(step)
    step.key, question = None, "Where is the kayak?"

    def restart(model: str, notes: int) -> None:
        step.product.close_doors()
        step.cluster.stop(step.region)
        _start(step, step.region, recall__model=model)
        members = MEMORY.call("members", ())
        door = step.product.door(Socket, step.region)
        wait_until(lambda: len(ranking_notes(door.perform(members))) == notes, "note on models")

    add_fact(step, "The paddles hang in the shed.")
    ask_everywhere(step, question)
    restart("hashed", notes=1)
    name = add_fact(step, "The kayak lies at the jetty.")
    hits = step.read(facts_of(step).recall(question, count=100)).hits
    assert [hit.weak for hit in hits if hit.fact.id == name] == [False], hits
    restart("static", notes=0)
    ask_everywhere(step, question)


@rule
def back_up(step: Step) -> None:
    file = step.product.folder / f"backup-{len(step.product.step_times_us)}.db"
    _command(step).run("backup", file)
    step.product.backups[step.region] = file


@costly_rule
def restore(step: Step) -> None:
    """Kill a node, restore its backup in the same folder, and evict its former replica."""
    _lose_disk(step, has_backup=True)


@costly_rule
def replace_node(step: Step) -> None:
    """Lose the disk of a node, and start it empty: it then knows the past as the others do."""
    _lose_disk(step, has_backup=False)
    look_back(step)
    undo(step)


def _lose_disk(step: Step, *, has_backup: bool) -> None:
    product, cluster = step.product, step.cluster
    bring_back(step)
    if has_backup and not product.backups:
        back_up(step)
    region = step.one_of(*sorted(product.backups if has_backup else cluster.nodes))
    former, store = cluster.nodes[region].memory.replica_id, cluster.store(region)
    product.close_doors()
    cluster.settle()
    lost = product.folder / f"lost-{len(product.step_times_us)}"
    # The backup of a store on PostgreSQL is a file of SQLite, from which the node goes on.
    if cluster.schemas.pop(region, None) is not None:
        cluster.stop(region)
    elif has_backup:
        cluster.kill(region)
        _move_files_that_restore_names(product.backups[region], store, lost)
    else:
        cluster.stop(region)
        _move_store(store, lost)
    if has_backup:
        run_command("restore", product.backups[region], store, index=step.one_of(True, False))
    _start(step, region)
    step.key = None
    step.region = step.one_of(*sorted(cluster.nodes.keys() - {region}))
    step.write(MEMORY.call("evict", (former, False)))
    await_eviction(step, former)
    for tasks in step.model.tasks.values():
        for task in tasks.values():
            task.home = "" if task.home == region else task.home
    reclaim_budgets(step)
    step.region = region
    _check_history(step)
    check_disks(step)
    check_everything(step)


def reclaim_budgets(step: Step) -> None:
    """Take back the rights of the former replica, which has spent nothing that the others lack."""
    stranded = step.read(MEMORY.call("stranded", ()), view=as_json)["stranded"]
    if stranded and not step.cluster.is_sharded and step.one_of(True, False):
        for path in [one for one in open_page(step, "/budgets").hrefs if "/reclaim?" in one]:
            assert "stranded unit" in open_page(step, path).text
            open_page(step, path, spent="0")
        step.cluster.settle()
    elif stranded:
        reclaimed = _command(step).run("budgets", "reclaim", all=True, spent=0)
        step.expect(reclaimed["returned"], stranded)
        step.cluster.settle()
    step.expect(step.read(MEMORY.call("stranded", ()), view=as_json)["stranded"], 0)


def _move_files_that_restore_names(backup: Path, store: Path, folder: Path) -> None:
    """Move a store and then its WAL away, each after a refusal. Its mark and indexes stay."""
    folder.mkdir()
    for path in (store, store.with_name(f"{store.name}-wal")):
        content = path.read_bytes()
        with pytest.raises(InvalidValue, match=path.name):
            run_command("restore", backup, store)
        assert path.rename(folder / path.name).read_bytes() == content


def _move_store(store: Path, folder: Path) -> None:
    folder.mkdir()
    for path in [store, *store.parent.glob(f"{store.name}-*")]:
        path.rename(folder / path.name)


def await_eviction(step: Step, replica: int) -> None:
    def is_evicted() -> bool:
        nodes = step.cluster.nodes.values()
        return all(replica not in node.memory.engine.epoch.members for node in nodes)

    step.cluster.wait(is_evicted, "eviction")
    step.cluster.settle()


@costly_rule
def join_with_memories(step: Step) -> None:
    """Invite a laptop that has a fact, a value and an event of its own; then let it leave."""
    bring_back(step)
    step.key, step.labels, step.author, step.person = None, ("laptop",), "nomad", step.user
    folder = step.product.folder / "laptop"
    folder.mkdir()
    store, settings = folder / "memory.db", folder / "crdtmem.toml"
    # A shard admits nodes of its own regions only.
    region = step.region if step.cluster.is_sharded else "laptop"
    settings.write_text(f'store = "sqlite:///{store}"\nregion = "{region}"\n')
    fact, value, event = (step.text(f"joined {kind}") for kind in ("fact", "value", "event"))
    with SyncMemory.open(store) as alone:
        space = alone.session(author=step.author, about=step.user).space(*step.labels)
        fact_id = space.facts.of(user=step.user).add(fact).id
        space.put("plan", value)
        asked = space.stream("diary").publish(event)
        space.stream("diary").publish(event, answers=asked.dot)
        times = [one.at_us for one in space.stream("diary").read().events]
    line = step.write(MEMORY.call("invite", ((), 3_600_000)))["line"]
    join = "join", line, "--listen=127.0.0.1:0", "--no-service", "--yes", "--json"
    command = [sys.executable, "-m", "crdtmem", *join, f"--config={settings}"]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, cwd=folder) as laptop,
    ):
        try:
            joined = json.loads(laptop.stdout.readline() or "{}")
            # The last line comes first: the summary of a run shows only the start of a message.
            log = (folder / "log").read_text().splitlines()
            assert joined.get("copied") == 4, "\n".join([*reversed(log), str(joined)])
            where = {"node": store.with_suffix(".sock"), "timeout_ms": PATIENCE_MS}
            (status,) = run_command("status", **where)
            (left,) = run_command("leave", **where)
            step.expect(left.get("history_lost"), None)
        finally:
            laptop.terminate()
    step.cluster.settle()
    evicted = _command(step).run("evict", status["replica"], exclude=True, yes=True)
    step.expect(evicted.get("history_lost"), None)
    await_eviction(step, int(status["replica"], 16))
    step.model.write(step.place("fact", fact_id, step.user), step.written(fact))
    step.model.write(step.place("register", "plan"), step.written(value))
    events = step.read(step.space.stream("diary").read()).events
    kept = [(one.value, one.answers, one.at_us) for one in events]
    step.expect(kept, [(event, "", times[0]), (event, events[0].dot, times[1])])
    check_everything(step)
