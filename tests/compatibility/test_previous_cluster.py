"""Nodes and programs of the previous release and of this version share a cluster."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest

from crdtmem import (
    ConditionFailed,
    Forbidden,
    InvalidValue,
    Observed,
    Policy,
    SyncMemory,
    connect_sync,
)
from crdtmem.api.transfer.export import to_json
from crdtmem.node.peers.keyring import create_ring, load_ring
from crdtmem.version import PREVIOUS_RELEASE as OLD
from crdtmem.version import __version__ as NEW  # noqa: N812
from tests.api.transfer.importing.event_files import write_lines
from tests.compatibility.mixed_cluster import Cluster
from tests.compatibility.released_node import BOTH_WAYS, joining, node_of, run_python
from tests.compatibility.snapshot_joins import wait_for_equal_digests
from tests.compatibility.stores.writing import write_all
from tests.end_to_end.mesh_nodes import said
from tests.support.processes import crdtmem
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.store_commands import command, figures
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("releases")]

either_way = pytest.mark.parametrize(("first", "second"), BOTH_WAYS)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yield a cluster whose nodes are named by their versions."""
    with Cluster(tmp_path) as made:
        made.add(OLD, OLD, "--region=old")
        made.add(NEW, NEW, "--region=new")
        made.wait_for_members(2)
        yield made


_CHECKING = """
import json, sys, crdtmem
from tests.compatibility.stores.contents import check_past, check_present

version, release, url, notes = sys.argv[1:]
assert crdtmem.__version__ == version
with crdtmem.connect_sync(url, timeout_ms=60_000) as memory:
    check_present(memory, release, is_import=False)
    check_past(memory, release, json.loads(notes))
"""


@pytest.mark.parametrize(("node", "program"), BOTH_WAYS)
def test_each_version_reads_all_that_a_program_writes_at_a_node_of_the_other(
    node: str, program: str, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        # Alone, a node of this version would upgrade the cluster.
        old = stack.enter_context(node_of(OLD, tmp_path / "old", "--region=eu"))
        new = stack.enter_context(
            node_of(NEW, tmp_path / "new", "--region=eu", "--node-name=new", joining(old))
        )
        wait_for_equal_digests(old, new)
        notes = write_all(old if node == OLD else new, OLD, program=program, second=program)
        wait_for_equal_digests(old, new)
        for reader in (OLD, NEW):
            for url in (old.url, new.url):
                run_python(reader, tmp_path, "-c", _CHECKING, reader, OLD, url, json.dumps(notes))


_SETTING = """
import sys
from crdtmem import Policy, connect_sync

with connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    memory.space(sys.argv[2], "all").set_policy(Policy("keep_all"))
    memory.space(sys.argv[2], "own").set_policy(Policy("keep_all", below=False))
    memory.space(sys.argv[2], "trusted").set_policy(Policy(trust_ordered=True, tasks_hours=3))
"""


@pytest.mark.parametrize("node", [OLD, NEW])
def test_policy_keeps_its_reach_and_its_trust_wherever_it_is_set(
    cluster: Cluster, node: str, tmp_path: Path
) -> None:
    for program in (OLD, NEW):
        run_python(program, tmp_path, "-c", _SETTING, cluster.nodes[node].url, program)
        cluster.catch_up()
        writer = cluster.clients[node]
        for name in ("all", "own"):
            writer.space(program, name, "ward").put("bed", 1)
        for trust, dose in ((9, "5 mg"), (1, "50 mg")):
            space = writer.session(trust=trust).space(program, "trusted", "ward")
            space.register("dose").set(dose, observed=Observed())
        writer.session(trust=9).space(program, "trusted").bounded_counter("doses").mint(1)
        cluster.catch_up()
        by_trust = Policy(resolver_version=2, trust_ordered=True, tasks_hours=3)
        for memory in cluster.clients.values():
            assert memory.space(program, "trusted").policy() == by_trust
            assert memory.space(program, "trusted", "ward").get("dose") == "5 mg"
            assert memory.space(program, "all", "ward").get("bed") == [1]
            assert memory.space(program, "own", "ward").get("bed") == 1
            with pytest.raises(Forbidden):
                memory.session(trust=1).space(program, "trusted").bounded_counter("doses").mint(1)


@either_way
def test_tasks_rules_and_budgets_pass_between_the_nodes(
    cluster: Cluster, first: str, second: str
) -> None:
    home, worker = cluster.clients[first], cluster.clients[second]
    queue = home.session(about="mira").space("team").tasks
    later, _ = queue.add("call later", delay_ms=3_600_000), queue.add("call", priority=2)
    home.space("team").bounded_counter("calls").mint(10)
    home.space("team").stream("days").rule("*", version=1, schema={"format": "date"})
    cluster.catch_up()
    tasks = worker.session(author="ada").space("team").tasks
    task = tasks.claim(timeout_ms=PATIENCE_MS)
    assert tasks.done_and_claim(task, "reached", timeout_ms=PATIENCE_MS) is None
    tasks.cancel(later, timeout_ms=PATIENCE_MS)
    worker.space("team").bounded_counter("calls").consume(7, timeout_ms=PATIENCE_MS)
    # A program sets its rules at each start, at whichever node it reaches.
    worker.space("team").stream("days").rule("*", version=1, schema={"format": "date"})
    with pytest.raises(InvalidValue):
        worker.space("team").stream("days").publish("no date")
    cluster.catch_up()
    for memory in (home, worker):
        ended = {one.value: (one.state, one.result) for one in memory.space("team").tasks.list()}
        assert ended == {"call": ("done", "reached"), "call later": ("cancelled", None)}
        assert f"task/{task.id}" in [one.key for one in memory.mentions(about="mira")]
        assert memory.space("team").bounded_counter("calls").get()["available"] == 3


@either_way
def test_members_are_evicted_and_retire(cluster: Cluster, first: str, second: str) -> None:
    pod = cluster.add("pod", second, "--region=new", "--set=short_lived=true")
    retiring = cluster.add("retiring", second, "--region=us")
    lost = cluster.add("lost", first, "--region=ap")
    cluster.wait_for_members(5)
    for name in ("retiring", "lost"):
        cluster.clients[name].session(durability="all").space("s").bounded_counter("calls").mint(5)
    pod.stop()
    said(cluster.nodes[first], "evict", int(pod.ready["replica"], 16), False)
    cluster.wait_for_members(4)
    lost.stop()
    members = partial(said, cluster.nodes[second], "members")
    wait_until(lambda: [one["state"] for one in members()].count("alive") == 3, "the loss")
    words = "evict", "--region=ap", "--yes", "--budgets=reclaim", "--timeout-ms=60000"
    done = crdtmem(*words, "--node", cluster.nodes[second].url)
    assert "returned: 5 rights" in done.stdout, done
    cluster.wait_for_members(3)
    assert crdtmem("retire", "--node", retiring.url).returncode == 0
    if second == NEW:
        retiring.wait()
    cluster.wait_for_members(2)
    cluster.clients[first].space("s").bounded_counter("calls").consume(10, timeout_ms=PATIENCE_MS)


@either_way
def test_late_copy_of_a_retried_write_is_removed(first: str, second: str, tmp_path: Path) -> None:
    with (
        node_of(OLD, tmp_path / OLD, "--region=old") as old,
        node_of(NEW, tmp_path / NEW, "--region=new", joining(old)) as new,
    ):
        wait_for_equal_digests(old, new)
    for version, values in ((first, ["approved"]), (second, [])):
        alone = node_of(version, tmp_path / version, "--isolated")
        with alone as node, connect_sync(node.url) as client:
            with client.transaction(operation_id="draft") as draft:
                draft.space("orders").put("17", "draft")
            for value in values:
                client.space("orders").put("17", value)
    with (
        node_of(OLD, tmp_path / OLD, "--region=old") as old,
        node_of(NEW, tmp_path / NEW, "--region=new", joining(old)) as new,
    ):
        for node in (old, new):
            with connect_sync(node.url) as client:
                read = client.space("orders").register("17").read
                wait_for_equal_digests(old, new)
                wait_until(lambda r=read: [e.value for e in r().siblings] == ["approved"], "one")


@either_way
def test_leaked_key_ring_is_exchanged(first: str, second: str, tmp_path: Path) -> None:
    create_ring(tmp_path / "ring")
    rings = [Path(shutil.copy(tmp_path / "ring", tmp_path / f"{one}.ring")) for one in (OLD, NEW)]
    with Cluster(tmp_path) as cluster:
        for version, ring in zip((OLD, NEW), rings, strict=True):
            cluster.add(version, version, f"--keyring={ring}", "--set=mesh.plain_text=false")
        words = "keyring", "rotate", "--compromised", "--node", cluster.nodes[first].url
        wait_until(lambda: crdtmem(*words, "--timeout-ms=30000").returncode == 0, "the exchange")
        assert (
            load_ring(rings[0]).ids == load_ring(rings[1]).ids != load_ring(tmp_path / "ring").ids
        )
        cluster.clients[second].session(durability="all").space("s").put("after", True)


def test_previous_release_imports_stranded_rights_where_no_node_spends_them(tmp_path: Path) -> None:
    source, exported = tmp_path / "a.db", str(tmp_path / "all.jsonl")
    with SyncMemory.open(source) as memory:
        tokens = memory.space("shop").bounded_counter("tokens")
        tokens.mint(100)
        tokens.consume(30)
        tokens.transfer(70, "f" * 16)
    command(source, "export", exported)
    run_python(
        OLD, tmp_path, "-c", "import crdtmem; crdtmem.SyncMemory.open('sqlite:///b.db').close()"
    )
    run_python(OLD, tmp_path, "-m", "crdtmem", "import", exported, "--node=sqlite:///b.db")
    assert figures(tmp_path / "b.db") == (0, 30, 70)


def test_previous_release_imports_an_export_without_removed_text(tmp_path: Path) -> None:
    with SyncMemory.open("memory:") as memory:
        for text in "one\nsecret\nthree\n", "one\nthree\n":
            memory.space("notes").files.write("f", text)
        write_lines(tmp_path / "export.jsonl", *map(to_json, memory.export()))
    program = """
import crdtmem, subprocess, sys
crdtmem.SyncMemory.open("sqlite:///old.db").close()
command = [sys.executable, "-m", "crdtmem", "import", "export.jsonl", "--node", "old.db"]
subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
with crdtmem.SyncMemory.open("sqlite:///old.db") as memory:
    print(memory.space("notes").files.read("f"), end="")
"""
    assert run_python(OLD, tmp_path, "-c", program) == "one\nthree\n"


@either_way
def test_node_catches_up_with_a_node_of_the_other_version(
    cluster: Cluster, first: str, second: str
) -> None:
    writer, reader = cluster.clients[first], cluster.clients[second]
    for number in range(20):
        writer.space("trip").put("day", number)
        assert reader._loop.run(lambda: reader._inner._catch_up(("trip",), PATIENCE_MS)) == []
        assert reader.space("trip").get("day") == number


_CARTS = Policy(schema={"properties": {"items": {"maxItems": 2}}})


def test_upcoming_value_converges_wherever_it_is_written(cluster: Cluster) -> None:
    homes = {"Rome": "2020-01-01T00:00Z", "Oslo": "2120-01-01T00:00Z"}
    for version, order in ((OLD, ("Oslo", "Rome")), (NEW, ("Rome", "Oslo"))):
        facts = cluster.clients[version].space("crm").facts.of(user=version)
        for home in order:
            facts.set("Ann", "lives_in", home, valid_at=homes[home])
    wait_for_equal_digests(*cluster.nodes.values())
    for version, client in cluster.clients.items():
        found = client.space("crm").facts.get_all(everybody=True)
        assert [(len(fact.claims), fact.contested) for fact in found] == [(2, version == OLD)] * 2
        assert version == OLD or [fact.object for fact in found] == ["Rome", "Rome"]


def test_schema_is_refused_at_each_node_until_the_upgrade(cluster: Cluster, tmp_path: Path) -> None:
    source, export = tmp_path / "source.db", tmp_path / "shop.jsonl"
    with SyncMemory.open(f"sqlite:///{source}") as memory:
        memory.space("shop").set_policy(_CARTS)
        read = memory.space("shop").policy()
    export.write_text(command(source, "export"))
    causes = {OLD: "settings that this node does not know", NEW: "on record for old/n0"}
    for version, cause in causes.items():
        shop = cluster.clients[version].space("shop")
        for policy in (_CARTS, read):
            with pytest.raises((InvalidValue, ConditionFailed), match=cause):
                shop.set_policy(policy)
        refused = crdtmem("import", str(export), "--node", cluster.nodes[version].url)
        assert cause in refused.stderr
        assert shop.policy() == Policy()
    cluster.restart(OLD, NEW)

    def takes_schema() -> bool:
        with suppress(ConditionFailed):
            cluster.clients[NEW].space("shop").set_policy(_CARTS)
        return cluster.clients[OLD].space("shop").policy() == _CARTS

    wait_until(takes_schema, "the upgrade")


_CHANGING = """
import sys
from dataclasses import replace
from crdtmem import Policy, connect_sync

with connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    shop = memory.space("shop")
    shop.set_policy(Policy(quota_keys=5))
    saved = shop.policy()
    shop.set_policy(replace(saved, history_days=7))
    assert shop.policy() == Policy(quota_keys=5, history_days=7)
    shop.set_policy(saved)
"""


def test_previous_client_keeps_a_schema_that_it_cannot_see(tmp_path: Path) -> None:
    with node_of(NEW, tmp_path / "new") as node, connect_sync(node.url) as memory:
        memory.space("shop").set_policy(_CARTS)
        run_python(OLD, tmp_path, "-c", _CHANGING, node.url)
        assert memory.space("shop").policy() == Policy(schema=_CARTS.schema, quota_keys=5)
