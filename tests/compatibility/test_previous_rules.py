"""Both versions write and read by the same rules at each step of an upgrade.

The previous release merges edits, and writes its other new forms, only while a member's record says
that its own upgrade is complete, and its clients only if their node says so. Nothing fails without
that: they silently return to the rules of the release before.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem import connect_sync
from crdtmem.crdt.features import PREVIOUS_MARK, UPGRADED_MARK
from crdtmem.version import PREVIOUS_RELEASE as OLD
from crdtmem.version import __version__ as NEW  # noqa: N812
from tests.compatibility.mixed_cluster import Cluster
from tests.compatibility.released_node import joining, node_of, run_python
from tests.end_to_end.mesh_nodes import said
from tests.support.shard_fleet import PATIENCE_MS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("releases")]

CARD = {"city": "Rome", "diet": "none", "seat": "1A", "name": "Ada", "bags": 1, "class": 2}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yield two nodes of the previous release, of which only the founder has recorded its mark."""
    with Cluster(tmp_path) as made:
        for name in ("founder", "second"):
            made.add(name, OLD, f"--region={name}")
        made.wait_for_members(2)
        assert regions_with(PREVIOUS_MARK, made.clients["second"]) == {"founder"}
        yield made


def regions_with(mark: str, memory: Any) -> set[str]:
    """Return the regions of the members whose admission or list of features has a mark."""
    system, regions = memory.space("crdtmem"), set()
    for key in system.keys(prefix="member:"):
        admission = system.get(key)
        if mark in [*admission["features"], *system.get(key.replace("member", "features"), [])]:
            regions.add(admission["region"])
    return regions


def check_merge(cluster: Cluster, near: str, far: str, version: str) -> None:
    """Let two nodes edit one value while ``far``, which runs ``version``, is cut off."""
    key = f"{far} {version}"
    cluster.clients[near].space("crm").put(key, CARD)
    cluster.catch_up()
    cluster.restart(far, version, "--isolated")
    cluster.clients[near].space("crm").put(key, CARD | {"diet": "vegan", "seat": "2B"})
    cluster.clients[far].space("crm").put(key, CARD | {"city": "Oslo", "seat": "3C"})
    cluster.restart(far, version)
    cluster.catch_up()
    for memory in cluster.clients.values():
        reading = memory.space("crm").register(key).read()
        assert reading.value == CARD | {"city": "Oslo", "diet": "vegan", "seat": "3C"}
        assert (reading.contested, reading.resolver) == (True, "edits@1")


def test_edits_merge_alike_after_the_only_node_with_the_mark_is_upgraded(cluster: Cluster) -> None:
    cluster.restart("founder", NEW)
    check_merge(cluster, "founder", "second", OLD)
    assert regions_with(UPGRADED_MARK, cluster.clients["founder"]) == set()
    # The founder goes back, and replaces its list of features once more.
    cluster.restart("founder", OLD)
    check_merge(cluster, "second", "founder", OLD)
    cluster.restart("second", NEW)
    check_merge(cluster, "founder", "second", NEW)


def test_edits_merge_alike_after_the_only_node_with_the_mark_is_evicted(cluster: Cluster) -> None:
    cluster.add("third", NEW, "--region=third")
    cluster.wait_for_members(3, *cluster.nodes)
    cluster.catch_up()
    founder = int(cluster.nodes["founder"].ready["replica"], 16)
    cluster.stop("founder")
    said(cluster.nodes["third"], "evict", founder, False)
    cluster.wait_for_members(2)
    check_merge(cluster, "third", "second", OLD)


def test_corrected_facts_keep_their_replacement_at_both_versions(cluster: Cluster) -> None:
    def correct_at(name: str, user: str) -> set[str]:
        """Correct two related facts; return the authors of the verdict as the nodes list it."""
        facts = cluster.clients[name].space("care").facts.of(user=user)
        old, new = facts.add("10 mg of warfrin.").id, facts.add("5 mg.").id
        judge = cluster.clients[name].session(author="judge").space("care").facts.of(user=user)
        judge.relate(new, "replaces", old)
        facts.update(old, text="10 mg of warfarin.")
        facts.update(new, text="4 mg.")
        cluster.catch_up()
        authors = set()
        for memory in cluster.clients.values():
            (listed,) = memory.space("care").facts.of(user=user).get_all(where={"id": old})
            assert [*listed.replaced_by] == [new]
            authors.add(listed.verdicts[0].author)
        return authors

    cluster.restart("founder", NEW)
    assert correct_at("founder", "ann") == correct_at("second", "bea") == {""}
    cluster.restart("second", NEW)
    wait_until(lambda: regions_with(UPGRADED_MARK, cluster.clients["second"]), "the upgrade")
    assert correct_at("second", "cy") == {"judge"}
    for user in ("ann", "bea"):
        facts = cluster.clients["second"].space("care").facts.of(user=user).get_all()
        assert [str(one) for one in facts if not one.replaced_by] == ["4 mg."]


def test_previous_release_is_refused_once_all_members_are_upgraded(
    cluster: Cluster, tmp_path: Path
) -> None:
    for name in ("founder", "second"):
        cluster.restart(name, NEW)
    founder, memory = cluster.nodes["founder"], cluster.clients["founder"]
    wait_until(lambda: regions_with(UPGRADED_MARK, memory), "the upgrade")
    memory.space("crm").put("ada", CARD)
    with node_of(OLD, tmp_path / "late", "--region=late", joining(founder)) as late:
        wait_until(lambda: f"late/node-1 runs crdtmem {OLD}" in founder.log(), "the refusal")
        assert not said(late, "status")["member"]
        assert sorted(said(founder, "status")["members"].values()) == ["founder", "second"]
    # The refusal advises to install this version there.
    with (
        node_of(NEW, tmp_path / "late", "--region=late", joining(founder)) as late,
        connect_sync(late.url, timeout_ms=PATIENCE_MS) as newcomer,
    ):
        newcomer.wait_for(memory.joined(), timeout_ms=PATIENCE_MS)
        assert newcomer.space("crm").get("ada") == CARD


_WRITING = """
import os, sys, crdtmem

with crdtmem.connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    for text in ("One.\\n", "One.\\nTwo.\\n"):
        memory.space("notes").files.write("list.md", text)
    assert memory.space("notes").policy().resolver == "edits"
    agent = crdtmem.AgentMemory(memory, timeout_ms=60_000)
    chat = agent.of("emil", "may")
    chat.remember("Emil keeps bees.")
    (bees,) = memory.space("memories").facts.of(user="emil").get_all()
    with chat.turn("Forget the bees.") as turn:
        turn.call_tool("forget", bees.id)
        # A crash leaves the turn's hold in place.
        os._exit(0)
"""


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_previous_client_writes_editions_and_holds_at_a_node_of_this_version(
    cluster: Cluster, is_upgraded: bool, tmp_path: Path
) -> None:
    for name in ("founder", "second")[: 1 + is_upgraded]:
        cluster.restart(name, NEW)
    memory = cluster.clients["founder"]
    wait_until(lambda: bool(regions_with(UPGRADED_MARK, memory)) == is_upgraded, "the upgrade")
    run_python(OLD, tmp_path, "-c", _WRITING, cluster.nodes["founder"].url)
    (file,) = memory.space("notes").files.list()
    assert memory.space("notes").get(file.id)["edition"] == "own"
    assert len(memory.space("memories").keys("set", prefix="holds ")) == 1
    assert memory.space("memories").facts.of(user="emil").count() == 1
