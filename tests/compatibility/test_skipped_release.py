"""A cluster that has not completed its upgrade to the previous release is refused.

Each test then takes a way out that the refusal names.
"""

from __future__ import annotations

import json
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import Any

import pytest

from crdtmem import (
    ConfigError,
    InsufficientRights,
    NotCaughtUp,
    ProtocolMismatch,
    SyncMemory,
    attach_sync,
    connect_sync,
)
from crdtmem.crdt.features import PREVIOUS_MARK
from crdtmem.version import PREVIOUS_RELEASE, __version__
from tests.compatibility.released_node import joining, node_of, run_python
from tests.compatibility.snapshot_joins import wait_for_equal_digests
from tests.end_to_end.mesh_nodes import said
from tests.support.capabilities import RELEASES
from tests.support.processes import NodeFailed, NodeProcess, crdtmem
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("releases")]

*UNSUPPORTED, _ = RELEASES
LAGGING = UNSUPPORTED[-1]

_FILLING = """
import sys, time, crdtmem

def wait_for_members(memory, count):
    while len(memory.call("status", ())["members"]) != count:
        time.sleep(0.05)

action, url, count = sys.argv[1:]
with crdtmem.connect_sync(url, timeout_ms=60_000) as memory:
    wait_for_members(memory, int(count))
    # A node that has never written may do so only after another member has confirmed it.
    memory.space("nodes").put(url, True)
    if action == "write":
        everywhere = memory.session(durability="all").space("shop")
        everywhere.bounded_counter("tokens").mint(100)
        everywhere.bounded_counter("tokens").consume(30)
"""


def start(stack: ExitStack, folder: Path, **versions: str) -> list[Any]:
    """Start a node of a version in each region. All join the first one."""
    nodes: list[Any] = []
    for region, version in versions.items():
        flags = f"--region={region}", *map(joining, nodes[:1])
        nodes.append(stack.enter_context(node_of(version, folder / region, *flags)))
    return nodes


def found_cluster(folder: Path, release: str, *regions: str) -> dict[str, str]:
    """Let a release found a cluster, write a budget and stop; return each region's replica id."""
    with ExitStack() as stack:
        nodes = start(stack, folder, **dict.fromkeys(regions, release))
        for node in nodes:
            action = "write" if node is nodes[-1] else "wait"
            run_python(release, folder, "-c", _FILLING, action, node.url, len(nodes))
    return {region: node.ready["replica"] for region, node in zip(regions, nodes, strict=True)}


def refusal_at(home: Path, *flags: str) -> dict[str, Any]:
    """Return the error with which this version refuses a store, which it must not change."""
    files = [home / "store.db", home / "store.db-mark"]
    before = [file.read_bytes() for file in files]
    with pytest.raises(NodeFailed) as failure, NodeProcess(home, f"--region={home.name}", *flags):
        pass
    assert [file.read_bytes() for file in files] == before
    error = json.loads(str(failure.value).partition("\n")[2])["error"]
    assert f"has not completed its upgrade to {PREVIOUS_RELEASE}" in error["message"]
    assert f"first run {PREVIOUS_RELEASE} on all members" in error["hint"]
    return error


def wait_for_previous_upgrade(*nodes: Any) -> None:
    """Wait until some nodes of the previous release have stored the mark of its upgrade."""
    for node in nodes:
        wait_until(lambda n=node: said(n, "is_upgraded", ("shop",)), PREVIOUS_MARK)


def without_older_member(way_out: str, member: Any, replica: str) -> AbstractContextManager[Any]:
    """Evict the laptop with the previous release, or return its node with that release."""
    if way_out == "upgrade":
        home = member.folder.with_name("laptop")
        return node_of(PREVIOUS_RELEASE, home, "--region=laptop", joining(member))
    evict = "-m", "crdtmem", "evict", replica, "--yes", "--node", member.url
    run_python(PREVIOUS_RELEASE, member.folder, *evict)
    return nullcontext()


def consumed_at(node: Any) -> int:
    with connect_sync(node.url, timeout_ms=PATIENCE_MS) as memory:
        return memory.space("shop").bounded_counter("tokens").get()["consumed"]


def wait_for_regions(node: Any, *regions: str) -> None:
    wait_until(lambda: sorted(said(node, "status")["members"].values()) == [*regions], "members")


@pytest.mark.parametrize("release", UNSUPPORTED)
def test_older_cluster_is_refused_and_keeps_its_rights_through_the_previous_release(
    release: str, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        *staying, lost = start(stack, tmp_path, a=release, b=release, c=release, lost=release)
        run_python(release, tmp_path, "-c", _FILLING, "write", lost.url, 4)
        lost.stop()
        evict = "-m", "crdtmem", "evict", lost.ready["replica"], "--yes", "--node", staying[0].url
        run_python(release, tmp_path, *evict)
        for node in staying:
            run_python(release, tmp_path, "-c", _FILLING, "wait", node.url, 3)
    message = refusal_at(tmp_path / "a")["message"]
    assert [f"{name}/node-1" in message for name in ("b", "c", "lost")] == [True, True, False]
    with ExitStack() as stack:
        wait_for_previous_upgrade(*start(stack, tmp_path, **dict.fromkeys("abc", PREVIOUS_RELEASE)))
    with ExitStack() as stack:
        a, b, c = start(stack, tmp_path, a=__version__, b=__version__, c=__version__)
        assert [one.ready["replica"] for one in (a, b, c)] == [n.ready["replica"] for n in staying]
        for node in (b, c):
            wait_for_regions(node, "a", "b", "c")
            wait_for_equal_digests(a, node)
        c.stop()
        # Two of three are a majority; two of four would not be.
        said(a, "evict", int(c.ready["replica"], 16), False)
        for node in (a, b):
            wait_for_regions(node, "a", "b")
        here, there = (stack.enter_context(connect_sync(node.url)) for node in (a, b))
        answer = here.call("reclaim", (5, None, "", None, PATIENCE_MS), wait_ms=2 * PATIENCE_MS)
        assert (answer["returned"], answer["spent"]) == (65, 5)
        there.wait_for(here.joined())
        spent = there.space("shop").bounded_counter("tokens").consume(65, timeout_ms=PATIENCE_MS)
        here.wait_for(spent.context)
        for memory in (here, there):
            with pytest.raises(InsufficientRights):
                memory.space("shop").bounded_counter("tokens").consume(1)


def test_program_only_reads_the_store_of_a_lagging_member(tmp_path: Path) -> None:
    replicas = found_cluster(tmp_path, LAGGING, "a", "b")
    for opening in (SyncMemory.open, attach_sync):
        with opening(tmp_path / "a" / "store.db") as memory:
            before = memory.joined()
            assert memory.space("shop").bounded_counter("tokens").get()["consumed"] > 0
            with pytest.raises(ConfigError, match="on record for b/node-1"):
                memory.space("shop").put("card", 1)
            assert (memory.joined(), f"{memory.replica_id:016x}") == (before, replicas["a"])
    with ExitStack() as stack:
        wait_for_equal_digests(*start(stack, tmp_path, a=PREVIOUS_RELEASE, b=PREVIOUS_RELEASE))


def test_refused_node_goes_on_with_its_own_release(tmp_path: Path) -> None:
    replicas = found_cluster(tmp_path, LAGGING, "a", "b")
    refusal_at(tmp_path / "a")
    with ExitStack() as stack:
        a, _ = start(stack, tmp_path, a=LAGGING, b=LAGGING)
        assert a.ready["replica"] == replicas["a"]
        run_python(LAGGING, tmp_path, "-c", _FILLING, "write", a.url, 2)


@pytest.mark.parametrize("way_out", ["upgrade", "evict"])
def test_offline_older_member_keeps_this_version_out_until_it_is_upgraded_or_evicted(
    way_out: str, tmp_path: Path
) -> None:
    replicas = found_cluster(tmp_path, LAGGING, "a", "b", "laptop")
    with ExitStack() as stack:
        a, b = start(stack, tmp_path, a=PREVIOUS_RELEASE, b=PREVIOUS_RELEASE)
        run_python(PREVIOUS_RELEASE, tmp_path, "-c", _FILLING, "wait", b.url, 3)
        wait_for_equal_digests(a, b)
        b.stop()
        assert refusal_at(tmp_path / "b", joining(a))["details"]["members"] == ["laptop/node-1"]
        with connect_sync(a.url) as memory, pytest.raises(ProtocolMismatch, match="cannot write"):
            memory.space("shop").put("card", {"city": "Rome"})

        stack.enter_context(b := node_of(PREVIOUS_RELEASE, b.folder, "--region=b", joining(a)))
        stack.enter_context(without_older_member(way_out, a, replicas["laptop"]))
        wait_for_previous_upgrade(b)
        b.stop()
        stack.enter_context(b := NodeProcess(b.folder, "--region=b", joining(a)))
        assert (b.ready["replica"], consumed_at(b)) == (replicas["b"], 30)
        with connect_sync(b.url) as here, connect_sync(a.url) as there:
            there.wait_for(here.space("shop").put("card", 1).context, timeout_ms=PATIENCE_MS)


def test_member_that_the_cluster_has_left_behind_joins_on_a_copy_of_its_store(
    tmp_path: Path,
) -> None:
    replicas = found_cluster(tmp_path, LAGGING, "a", "b", "laptop")
    with ExitStack() as stack:
        a, b = start(stack, tmp_path, a=PREVIOUS_RELEASE, b=PREVIOUS_RELEASE)
        wait_for_equal_digests(a, b)
        stack.enter_context(without_older_member("evict", a, replicas["laptop"]))
        wait_for_previous_upgrade(a, b)
    with ExitStack() as stack:
        a, _ = start(stack, tmp_path, a=__version__, b=__version__)
        assert "crdtmem restore STORE COPY" in refusal_at(tmp_path / "laptop", joining(a))["hint"]
        (home := tmp_path / "copy").mkdir()
        restored = crdtmem("restore", f"{tmp_path}/laptop/store.db", f"{home}/store.db")
        assert restored.returncode == 0, restored.stderr
        laptop = stack.enter_context(NodeProcess(home, "--region=laptop", joining(a)))
        wait_for_regions(a, "a", "b", "laptop")
        wait_for_equal_digests(a, laptop)
        assert consumed_at(laptop) == 30


def test_newcomer_and_older_node_refuse_each_other(tmp_path: Path) -> None:
    with ExitStack() as stack:
        old, new = start(stack, tmp_path, old=LAGGING, new=__version__)
        refusal = f"old/node-1 runs a crdtmem before {PREVIOUS_RELEASE}"
        wait_until(lambda: refusal in new.log(), "the refusal")
        assert f"first run {PREVIOUS_RELEASE} on all members" in new.log()
        assert not said(new, "status")["member"]
    with ExitStack() as stack:
        old, new = start(stack, tmp_path, old=PREVIOUS_RELEASE, new=__version__)
        wait_for_regions(old, "new", "old")
        wait_for_equal_digests(old, new)


@pytest.mark.parametrize("way_out", ["upgrade", "evict"])
def test_newcomer_takes_no_write_until_the_offline_older_member_is_upgraded_or_evicted(
    way_out: str, tmp_path: Path
) -> None:
    replicas = found_cluster(tmp_path, LAGGING, "a", "b", "laptop")
    with ExitStack() as stack:
        a, b = start(stack, tmp_path, a=PREVIOUS_RELEASE, b=PREVIOUS_RELEASE)
        wait_for_equal_digests(a, b)
        (home := tmp_path / "new").mkdir()
        new = stack.enter_context(NodeProcess(home, "--region=new", joining(a)))
        wait_until(lambda: "laptop/node-1" in new.log(), "the name of the older member")
        assert f"first run {PREVIOUS_RELEASE} on all members" in new.log()
        with connect_sync(new.url, timeout_ms=2_000) as memory, pytest.raises(NotCaughtUp):
            memory.space("shop").put("card", {"city": "Rome"})
        stack.enter_context(without_older_member(way_out, a, replicas["laptop"]))
        wait_for_previous_upgrade(a)
        wait_for_equal_digests(a, new)
        with connect_sync(new.url, timeout_ms=PATIENCE_MS) as memory:
            memory.session(durability="all").space("shop").put("card", {"city": "Rome"})
        assert consumed_at(new) == 30
