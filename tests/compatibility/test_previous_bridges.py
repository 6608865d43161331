"""The copies and takes that bridges of the previous release have made go on."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from crdtmem import SyncMemory
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import unpacked
from tests.support.capabilities import needs
from tests.support.postgres_server import Postgres, rows

pytestmark = pytest.mark.deep

TAKE = "--take", "tickets", "--as", "values", "--space", "support"


def test_copy_and_take_are_adopted_with_their_keys(tmp_path: Path) -> None:
    needs("releases")
    previous = unpacked(PREVIOUS_RELEASE, tmp_path / "program")

    def run(*words: str, env: dict[str, str] | None = None, store: str = "a.db") -> int:
        command = [sys.executable, "-m", "crdtmem", *words, "--node", store]
        return subprocess.run(command, env=env, cwd=tmp_path, check=False).returncode

    with Postgres() as server, psycopg.connect(server.url, autocommit=True) as tables:
        bridge = "bridge", server.url, "--once"
        tables.execute("CREATE TABLE tickets(id int PRIMARY KEY); INSERT INTO tickets VALUES (1)")
        make = "from crdtmem import SyncMemory; SyncMemory.open('sqlite:///a.db').close()"
        subprocess.run([sys.executable, "-c", make], env=previous, cwd=tmp_path, check=True)
        assert run(*bridge, *TAKE, env=previous) == 0
        assert run(*bridge, "--space", "support", "--type", "register", env=previous) == 0
        assert rows(tables, "SELECT max(version) FROM crdtmem.crdtmem_versions") == [6]

        SyncMemory.open(f"sqlite:///{tmp_path}/b.db").close()
        copy = *bridge, "--space", "support", "--type", "register"
        assert run(*copy, store="b.db") == run(*bridge) == 2
        tables.execute("INSERT INTO tickets VALUES (2)")
        assert run(*bridge, *TAKE, "--name", "anew") == run(*bridge, *TAKE) == run(*copy) == 0
        held = "SELECT key || copy_round FROM crdtmem.crdtmem_values WHERE space = 'support'"
        assert sorted(rows(tables, held)) == ["11", "21"]
