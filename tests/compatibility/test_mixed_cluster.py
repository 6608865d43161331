"""Nodes of commit 50cdb80 and of this version share a cluster, and are upgraded one by one."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from unicodedata import normalize

import pytest

from crdtmem import ConditionFailed, Policy, connect_sync
from crdtmem.node.peers.keyring import create_ring, load_ring
from tests.compatibility.released_node import ReleasedNode, folder
from tests.end_to_end.mesh_nodes import said
from tests.support.capabilities import needs
from tests.support.cluster import free_ports
from tests.support.processes import NodeProcess, crdtmem
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow]

SPACE = ("clinic",)


def test_released_node_is_upgraded_beside_a_new_one(tmp_path: Path) -> None:
    needs("releases")
    old_home, new_home = folder(tmp_path, "old"), folder(tmp_path, "new")
    with (
        ReleasedNode(old_home, "--region=old") as old,
        NodeProcess(
            new_home, "--region=new", f"--join={old.ready['listen']}", listen="127.0.0.1:0"
        ) as new,
    ):
        with connect_sync(old.url) as there, connect_sync(new.url) as here:
            written = there.space(*SPACE).put("city", "Rome")
            assert here.get_many(SPACE, ["city"], at_least=written.context) == ["Rome"]
            with pytest.raises(ConditionFailed, match="not every member"):
                here.space(*SPACE).set_policy(Policy(resolver_version=2))
            ordered = here.space(*SPACE).set_policy(Policy(trust_ordered=True))
            there.wait_for(ordered.context)
            trusted = here.session(trust=9).space(*SPACE).put("dose", "5 mg")
            there.wait_for(trusted.context)
            last = there.session(trust=1).space(*SPACE).put("dose", "50 mg")
            # Every member reads alike, by the older rule, until all know the newer one.
            doses = [m.get_many(SPACE, ["dose"], at_least=last.context) for m in (there, here)]
            assert doses == [["50 mg"], ["50 mg"]]
            # A name keeps its form, so the older node finds it too.
            composed, decomposed = (normalize(form, "Zoé") for form in ("NFC", "NFD"))
            named = there.space(*SPACE).put(decomposed, 1)
            here.wait_for(named.context)
            renewed = here.space(*SPACE).put(composed, 2)
            assert there.get_many(SPACE, [decomposed], at_least=renewed.context) == [2]
            # A policy reaches the spaces below once every member reads it.
            ward = there.space(*SPACE, "ward").put("bed", 1)
            here.wait_for(ward.context)
            for setting, other in ((here, there), (there, here)):
                all_beds = setting.space(*SPACE).set_policy(Policy("keep_all", trust_ordered=True))
                other.wait_for(all_beds.context)
                assert [m.space(*SPACE, "ward").get("bed") for m in (there, here)] == [1, 1]
            there.wait_for(here.space(*SPACE).set_policy(Policy(trust_ordered=True)).context)
            there.space("clinic/eu").put("city", "Oslo")
            read = crdtmem("get", "clinic/eu", "city", "--node", old.url)
            assert read.stdout == '"Oslo"\n', read
        address = new.ready["listen"]
        old.stop()
        with (
            NodeProcess(old_home, "--region=old", f"--join={address}") as upgraded,
            connect_sync(upgraded.url) as there,
            connect_sync(new.url) as here,
        ):
            for memory in (there, here):
                wait_until(
                    lambda m=memory: m.get_many(SPACE, ["dose", "city"]) == ["5 mg", "Rome"],
                    "reads by trust",
                )
            reaching = here.space(*SPACE).set_policy(Policy("keep_all"))
            there.wait_for(reaching.context)
            assert [m.space(*SPACE, "ward").get("bed") for m in (there, here)] == [[1], [1]]


def test_released_client_gets_its_answer_from_a_node_that_joins(tmp_path: Path) -> None:
    needs("releases")
    old_home, new_home = folder(tmp_path, "old"), folder(tmp_path, "new")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    old = ReleasedNode(old_home, "--region=old", f"--listen={address}")
    with old, connect_sync(old.url) as client:
        client.space(*SPACE).put("city", "Rome")
    with NodeProcess(new_home, "--region=new", f"--join={address}") as new:
        command = [sys.executable, "-m", "crdtmem", "get", "clinic", "city", "--node", new.url]
        program = os.environ | {"PYTHONPATH": str(old_home / "program")}
        refused = subprocess.run(
            [*command, "--timeout-ms=900"],
            env=program,
            cwd=old_home,
            capture_output=True,
            text=True,
        )
        assert refused.returncode == 4, refused
        assert "retry after a pause" in refused.stderr
        command.append("--timeout-ms=40000")
        with (
            subprocess.Popen(
                command, env=program, cwd=old_home, stdout=subprocess.PIPE, text=True
            ) as reading,
            old,
        ):
            assert reading.communicate(timeout=50)[0] == '"Rome"\n'


def test_end_of_a_log_is_read_from_a_released_node(tmp_path: Path) -> None:
    needs("releases")
    with ReleasedNode(tmp_path) as old, connect_sync(old.url) as client:
        log = client.space(*SPACE).log("journal")
        log.extend(["a", "b", "c"])
        page = log.read(last=2)
        assert (page.value, log.get(last=2, before=page.before)) == (["b", "c"], ["a"])


def test_leaked_ring_is_exchanged_once_the_released_node_is_upgraded(tmp_path: Path) -> None:
    needs("releases")
    old_home, new_home = folder(tmp_path, "old"), folder(tmp_path, "new")
    create_ring(old_home / "ring")
    shutil.copy(old_home / "ring", new_home / "ring")
    sealed = "--set=mesh.plain_text=false"
    with NodeProcess(
        new_home, "--region=new", f"--keyring={new_home / 'ring'}", listen="127.0.0.1:0",
        sealed=True,
    ) as new:  # fmt: skip
        join = f"--join={new.ready['listen']}"

        def rotate(*how: str) -> subprocess.CompletedProcess[str]:
            return crdtmem("keyring", "rotate", *how, "--node", new.url, "--timeout-ms=30000")

        def members() -> dict[str, bool]:
            rows = said(new, "members")
            return {row["region"]: row["member"] and row["state"] == "alive" for row in rows}

        with ReleasedNode(old_home, "--region=old", f"--keyring={old_home / 'ring'}", join, sealed):
            wait_until(lambda: members() == {"new": True, "old": True}, "both members")
            refused = rotate("--compromised")
            assert refused.returncode == 4, refused
            assert "old/" in refused.stderr
            done = rotate()
            assert done.returncode == 0, done
            leaked = load_ring(old_home / "ring")
            assert leaked.ids == load_ring(new_home / "ring").ids
        with NodeProcess(
            old_home, "--region=old", f"--keyring={old_home / 'ring'}", join, sealed=True
        ):
            wait_until(lambda: rotate("--compromised").returncode == 0, "exchange of the ring")
            rings = [load_ring(home / "ring") for home in (old_home, new_home)]
            assert rings[0].ids == rings[1].ids != leaked.ids
            assert rings[0].removed == rings[1].removed == ()
