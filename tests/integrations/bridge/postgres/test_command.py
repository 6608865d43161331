"""``crdtmem bridge`` on the command line: progress, metrics, signals and refusals."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from crdtmem import SyncMemory
from tests.support.capabilities import ROOT
from tests.support.cluster import free_ports
from tests.support.postgres_server import Postgres, rows
from tests.support.waiting import wait_until

ENVIRONMENT = os.environ | {"PYTHONPATH": str(ROOT)}


@pytest.fixture
def store(tmp_path: Path) -> str:
    """Return the URL of a store with a value and an event."""
    url = f"sqlite:///{tmp_path}/agents.db"
    with SyncMemory.open(url) as memory:
        memory.space("team").put("city", "Rome")
        memory.space("team").stream("runs").publish("done")
    return url


def command(store: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "crdtmem", "bridge", f"--node={store}", *arguments]


@pytest.mark.smoke
def test_once_copies_all_and_ends(server: Postgres, tables: Any, store: str) -> None:
    asked = command(store, server.url, "--once", "--json", "--type=register")
    done = subprocess.run(asked, env=ENVIRONMENT, capture_output=True, text=True, check=True)
    last = json.loads(done.stdout.splitlines()[-1])
    assert (last["state"], last["written"], last["lag_s"]) == ("follows", 1, 0)
    assert rows(tables, "SELECT count(*) FROM crdtmem.crdtmem_events") == [0]


def test_verify_mends_changed_tables_and_remove_drops_them(
    server: Postgres, tables: Any, store: str
) -> None:
    def said(flag: str) -> str:
        asked = command(store, server.url, flag)
        done = subprocess.run(asked, env=ENVIRONMENT, capture_output=True, text=True, check=True)
        return done.stdout

    assert "mended" not in said("--verify")
    tables.execute("UPDATE crdtmem.crdtmem_values SET value = '1'; TRUNCATE crdtmem.crdtmem_events")
    report = said("--verify")
    assert 'changed crdtmem_values ["team", "city", "register"], mended' in report
    assert re.search(r'missing crdtmem_events \["team", "runs"\] \w+:\d+, mended', report)
    assert rows(tables, "SELECT value FROM crdtmem.crdtmem_values") == ["Rome"]
    assert rows(tables, "SELECT value FROM crdtmem.crdtmem_events") == ["done"]
    assert "the schema crdtmem" in said("--remove")
    assert rows(tables, "SELECT to_regnamespace('crdtmem')") == [None]


def test_metrics_show_lag_and_sigterm_frees_lease(
    server: Postgres, tables: Any, store: str
) -> None:
    (port,) = free_ports(1)
    asked = command(store, f"--metrics=:{port}")
    environment = ENVIRONMENT | {"CRDTMEM_BRIDGE": server.url}
    with subprocess.Popen(asked, env=environment, stdout=subprocess.PIPE, text=True) as bridge:
        assert bridge.stdout is not None
        wait_until(lambda: "follows" in bridge.stdout.readline(), "copy")

        def figures() -> dict[str, float]:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
                found = re.findall(r"(?m)^(\w+)\{.*\} (\S+)$", answer.read().decode())
            return {name: float(value) for name, value in found}

        wait_until(lambda: figures()["crdtmem_bridge_lag_seconds"] == 0, "rest")
        assert figures()["crdtmem_bridge_working"] == 1
        assert figures()["crdtmem_bridge_written_total"] >= 2
        bridge.send_signal(signal.SIGTERM)
        bridge.wait()
    assert rows(tables, "SELECT holder FROM crdtmem.crdtmem_bridges") == [""]


def test_first_rows_that_are_taken_are_printed(server: Postgres, tables: Any, store: str) -> None:
    tables.execute("CREATE TABLE jobs(id int PRIMARY KEY)")
    tables.execute("INSERT INTO jobs VALUES (1), (2)")
    asked = command(store, server.url, "--take=jobs", "--space=team")
    with subprocess.Popen(asked, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as bridge:
        assert bridge.stdout is not None
        said = [bridge.stdout.readline(), bridge.stdout.readline()]
        bridge.send_signal(signal.SIGTERM)
    assert said[0] == "takes: 0 written\n"
    assert said[1].startswith("takes: 2 written, up to ")


@pytest.mark.parametrize(
    "url",
    ["postgresql://ann:s3cret@host/db", "postgresql://host/db?password=s3cret"],
)
def test_password_as_argument_is_refused(store: str, url: str) -> None:
    done = subprocess.run(
        command(store, url), env=ENVIRONMENT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "CRDTMEM_BRIDGE" in done.stderr
    assert "s3cret" not in done.stderr
