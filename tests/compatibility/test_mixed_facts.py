"""Clients and members of 0.4.0 lose neither a correction nor the labels of a fact."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from crdtmem import connect_sync
from tests.compatibility.released_node import ReleasedNode, unpacked
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

NUTS, BOTH = "Ida cannot eat nuts.", "Ida cannot eat nuts or shellfish."
LABELS = {"tags": ["private"], "metadata": {"team": "care"}}


def ida(memory, author="ada"):
    return memory.session(author=author).space("s").facts.of(user="ida")


def is_whole(fact) -> bool:
    return {"tags": list(fact.tags), "metadata": fact.metadata} == LABELS


def run_released(folder: Path, opening: str, call: str) -> None:
    """Open a memory with 0.4.0, and make one call of it."""
    program = f"import crdtmem\nwith crdtmem.{opening} as memory: memory.{call}"
    environment = unpacked("0.4.0", folder / "client")
    subprocess.run([sys.executable, "-c", program], env=environment, cwd=folder, check=True)


def test_released_client_keeps_a_correction_and_undoes_a_deletion_with_labels(tmp_path):
    needs("releases")
    with NodeProcess(tmp_path) as node, connect_sync(node.url) as memory:
        client = f"connect_sync({node.url!r})"
        name = ida(memory).add(NUTS, **LABELS).id
        ida(memory).update(name, text=BOTH)
        run_released(tmp_path, client, f"space('s').facts.of(user='ida').add({NUTS!r})")
        assert {claim.text for claim in ida(memory).get(name).claims} == {NUTS, BOTH}
        ida(memory, "bob").delete(name)
        wait_until(lambda: not memory.read("s", "fact", name).siblings, "collection of the labels")
        run_released(tmp_path, client, "undo(author='bob', since=0)")
        assert is_whole(ida(memory).get(name))


def test_fact_stays_whole_when_a_released_member_edits_it_beside_a_deletion(tmp_path):
    needs("releases")
    old_home, new_home = tmp_path / "old", tmp_path / "new"
    old_home.mkdir()
    new_home.mkdir()
    with (
        NodeProcess(new_home, "--region=new", listen="127.0.0.1:0") as new,
        connect_sync(new.url) as here,
    ):
        joining = "--region=old", f"--join={new.ready['listen']}"
        released = partial(ReleasedNode, old_home, *joining, version="0.4.0")
        with released() as old, connect_sync(old.url) as there:
            # This client keeps a correction also through a released node.
            name = ida(there).add(NUTS, **LABELS).id
            ida(there).update(name, text=BOTH)
            assert ida(there).add(NUTS).id != name
            here.wait_for(there.joined())
        ida(here).delete(name)
        edit = f"space('s').facts.update({name!r}, text='No fish.')"
        run_released(old_home, "SyncMemory.open('sqlite:///store.db')", edit)
        with released() as old, connect_sync(old.url) as there:
            here.wait_for(there.joined())
            there.wait_for(here.joined())
            for fact in (ida(here).get(name), ida(there).get(name)):
                assert (fact.text, is_whole(fact)) == ("No fish.", True)
