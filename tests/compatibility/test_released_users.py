"""The policy ``facts_per_user`` meets clients and nodes of 0.3.0."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from crdtmem import ConditionFailed, Policy, SyncMemory, connect_sync
from crdtmem.crdt.moves import OF_MOVE
from crdtmem.crdt.user_spaces import user_space
from tests.compatibility.released_node import ReleasedNode, folder, unpacked
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow]

RELEASED_CLIENT = """
import sys
from crdtmem import connect_sync

with connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    app = memory.space("app")
    alice = app.facts.of(user="alice")
    then = memory.joined()
    home = alice.set("alice", "lives_in", "Oslo")
    print(home.action, app.facts.get(home.id).object, alice.as_of(then)[0].object)
    app.set_policy(app.policy())
    alice.add("Alice likes tea.")
    print(len(alice.get_all()), app.facts.count(everybody=True), memory.spaces())
"""


def test_released_client_finds_all_facts_and_does_not_drop_the_setting(tmp_path: Path) -> None:
    needs("releases")
    with NodeProcess(tmp_path) as node, connect_sync(node.url, timeout_ms=60_000) as memory:
        app = memory.space("app")
        app.set_policy(Policy(facts_per_user=True))
        app.facts.of(user="alice").set("alice", "lives_in", "Rome")
        done = subprocess.run(
            [sys.executable, "-c", RELEASED_CLIENT, node.url],
            env=unpacked("0.3.0", tmp_path / "program"),
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
        assert done.stdout.splitlines() == ["update Oslo Rome", "2 2 [('app',)]"], done.stderr
        assert app.policy().facts_per_user


def test_setting_is_refused_at_and_beside_a_released_node(tmp_path: Path) -> None:
    needs("releases")
    with (
        ReleasedNode(folder(tmp_path, "old"), "--region=old", version="0.3.0") as old,
        NodeProcess(
            folder(tmp_path, "new"), f"--join={old.ready['listen']}", listen="127.0.0.1:0"
        ) as new,
    ):
        for url, why in ((old.url, r"before 0\.4\.0"), (new.url, "not every member")):
            with connect_sync(url, timeout_ms=60_000) as memory:
                memory.space("app").put("admitted", True)
                with pytest.raises(ConditionFailed, match=why):
                    memory.space("app").set_policy(Policy(facts_per_user=True))


RELEASED_PROGRAM = """
from crdtmem import InvalidValue, SyncMemory

with SyncMemory.open("sqlite:///app.db") as memory:
    own = memory.space(*{own!r})
    own.facts.of(user="alice").add("Alice likes tea.")
    own.register("city").set("Rome", metadata={{"$moved": True}})
    for write in (
        lambda: memory.space(*{users!r}),
        lambda: own.register("city").set("Oslo", metadata={of_move!r}),
    ):
        try:
            write()
        except InvalidValue:
            print("refused")
"""


def test_released_program_can_write_neither_a_users_space_nor_a_move(tmp_path: Path) -> None:
    needs("releases")
    users = user_space(("app",), "alice")
    own = ("app", "user", users[-1])
    done = subprocess.run(
        [sys.executable, "-c", RELEASED_PROGRAM.format(own=own, users=users, of_move=OF_MOVE)],
        env=unpacked("0.3.0", tmp_path / "program"),
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.stdout.split() == ["refused", "refused"], done.stderr
    with SyncMemory.open(f"sqlite:///{tmp_path}/app.db") as memory:
        assert memory.spaces() == [own]
        assert memory.space("app").facts.count(everybody=True) == 0
        assert len(memory.space(*own).register("city").history().versions) == 1
