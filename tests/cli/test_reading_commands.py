"""Commands that only read leave the store of an earlier release as that release needs it."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import click
import pytest

from crdtmem import Context, SyncMemory
from crdtmem.cli import _root, reading_commands
from crdtmem.store.outdated import formats_behind
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import unpacked
from tests.compatibility.stores import SCHEMA, stored_by
from tests.compatibility.stores.contents import check_present
from tests.support.capabilities import RELEASES, needs
from tests.support.postgres_server import published_database
from tests.support.store_places import shared_server
from tests.support.waiting import wait_until

READS = [
    "budgets", "changes", "conflicts", "doctor", "drift facts --everybody",
    "erase alice --reason=x --dry-run", "export", "facts count facts --everybody",
    "facts list facts --user=alice", "get values city", "files list values",
    "history values city", "index status", "list", "list values", "policy kept", "receipt",
    "recall facts tea --user=alice", "rescue", "select values", "stream groups chat orders",
    "stream replay chat answers", "subject alice", "tasks list work", "usage values",
    "undo --author=ada --since=1d --dry-run",
]  # fmt: skip

WRITING = {
    "bridge", "evict", "erase", "facts add", "facts delete", "facts delete-all",
    "facts instructions write", "facts move", "facts relate", "facts resolve", "facts update",
    "files restore", "folder", "import", "index rebuild", "invite", "judge", "keyring install",
    "keyring remove", "keyring revoke", "keyring rotate", "keyring use", "keys create",
    "keys revoke", "learn", "leave", "mcp", "rejoin", "retire", "sessions sync", "set",
    "stream consume", "stream publish", "stream rule", "tasks add", "tasks cancel", "tasks claim",
    "tasks done", "tasks extend", "tasks release", "tasks remove", "tasks retry", "tasks work",
    "settle", "team settle", "team share", "undo",
}  # fmt: skip

_HOST = """
import sys, crdtmem
with crdtmem.attach_sync(sys.argv[1]) as memory:
    memory.space("s").put("k", "hosted")
    print(flush=True)
    sys.stdin.read()
"""


def files_in(folder: Path) -> dict[str, bytes]:
    """Return a store's files. Readers share its lock file, which holds no data."""
    files = [path for path in folder.glob("store.*") if path.is_file()]
    return {path.name: path.read_bytes() for path in files if not path.name.endswith("-lock")}


def format_of(file: Path) -> int:
    with closing(sqlite3.connect(f"file:{file}?immutable=1", uri=True)) as database:
        return database.execute("PRAGMA user_version").fetchone()[0]


def commands_with_a_node(group: click.Group, *words: str) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands_with_a_node(command, *words, name)
        elif "node_url" in [parameter.name for parameter in command.params]:
            yield " ".join([*words, name])


def test_each_command_is_known_to_read_or_to_write() -> None:
    reading = {*reading_commands._READING, *reading_commands._READING_IF}
    assert sorted(commands_with_a_node(_root)) == sorted([*reading, *WRITING])


@pytest.mark.sampled
@pytest.mark.parametrize(
    "release",
    [
        release
        if release in ("0.2.0", PREVIOUS_RELEASE)
        else pytest.param(release, marks=pytest.mark.slow)
        for release in RELEASES
    ],
)
def test_status_and_backup_leave_an_old_store_unchanged(
    release: str, run: Any, tmp_path: Path
) -> None:
    with stored_by(release, tmp_path) as notes:
        before = files_in(tmp_path)
        status = run("status", "--node=store.db", "--json").json
        assert (status["replica"], status["member"]) == (notes["sqlite"]["replica"], True)
        assert run("backup", "copy", "--node=store.db", "--json").json["recorded"] is False
        assert files_in(tmp_path) == before
        assert format_of(tmp_path / "copy") == format_of(tmp_path / "store.db")
        assert run("restore", "copy", "restored.db").code == 0
        with SyncMemory.open(tmp_path / "restored.db") as memory:
            check_present(memory, release, is_import=False)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.7.0", PREVIOUS_RELEASE])
def test_reading_commands_leave_an_old_store_unchanged(
    release: str, run: Any, tmp_path: Path
) -> None:
    with stored_by(release, tmp_path):
        before = files_in(tmp_path)
        for line in READS:
            outcome = run(*line.split(), "--node=store.db")
            # The doctor may find problems, such as quarantined writes.
            assert outcome.code in ((0, 6) if line == "doctor" else (0,)), (line, outcome.err)
            assert files_in(tmp_path) == before, line


@pytest.mark.sampled
@pytest.mark.parametrize("line", ["set values city Bern", "policy values --quota-keys=99"])
def test_writing_command_upgrades_an_old_store(line: str, run: Any, tmp_path: Path) -> None:
    with stored_by(PREVIOUS_RELEASE, tmp_path):
        assert run(*line.split(), "--node=store.db").code == 0
        assert formats_behind("sqlite:///store.db") == 0


def test_command_refuses_to_follow_an_old_store_that_nothing_writes_to(
    run: Any, tmp_path: Path
) -> None:
    with stored_by(PREVIOUS_RELEASE, tmp_path):
        before = files_in(tmp_path)
        outcome = run("changes", "--follow", "--node=store.db")
        assert (outcome.code, files_in(tmp_path)) == (5, before)
        assert "start its program or node first" in outcome.err


@pytest.mark.slow
def test_terminated_command_deletes_its_copy_of_the_store(tmp_path: Path) -> None:
    (temporary := tmp_path / "tmp").mkdir()
    waits = f"--at-least={Context({1: 1})}", "--timeout-ms=1h"
    command = [sys.executable, "-m", "crdtmem", "get", "values", "city", "--node=store.db", *waits]
    with (
        stored_by(PREVIOUS_RELEASE, tmp_path),
        subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | {"TMPDIR": str(temporary)}
        ) as child,
    ):
        try:
            wait_until(lambda: [*temporary.glob("*/store.sock")], "the host of the copy")
        finally:
            child.terminate()
    assert [*temporary.iterdir()] == []


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
def test_old_store_is_read_at_its_host_and_after_that_was_killed(
    engine: str, run: Any, tmp_path: Path
) -> None:
    needs("releases")
    is_file = engine == "sqlite"
    url = f"sqlite:///{tmp_path}/store.db" if is_file else published_database(shared_server())
    with subprocess.Popen(
        [sys.executable, "-P", "-c", _HOST, url],
        env=unpacked(PREVIOUS_RELEASE, tmp_path / "program"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as host:
        host.stdout.readline()
        assert json.loads(run("get", "s", "k", f"--node={url}").out) == "hosted"
        assert "recorded" not in run("backup", "live", f"--node={url}", "--json").json
        host.kill()
    before = files_in(tmp_path), formats_behind(url)
    assert json.loads(run("get", "s", "k", f"--node={url}").out) == "hosted"
    assert run("backup", "later", f"--node={url}").code == 0
    assert json.loads(run("get", "s", "k", "--node=later").out) == "hosted"
    assert (files_in(tmp_path), formats_behind(url)) == before
    assert before[1] > 0


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.3.0", "0.7.0", PREVIOUS_RELEASE])
def test_old_store_on_postgresql_keeps_its_format(release: str, run: Any, tmp_path: Path) -> None:
    server = published_database(shared_server())
    import psycopg

    with stored_by(release, tmp_path), psycopg.connect(server, autocommit=True) as session:
        session.execute((tmp_path / "postgresql.sql").read_bytes())
        rows = f"SELECT *, (SELECT count(*) FROM {SCHEMA}.log) FROM {SCHEMA}.place"
        before, node = session.execute(rows).fetchall(), f"--node={server}&schema={SCHEMA}"
        assert json.loads(run("get", "values", "city", node).out) == "Oslo"
        assert run("backup", "copy", node).code == run("restore", "copy", "restored.db").code == 0
        assert session.execute(rows).fetchall() == before
        assert format_of(tmp_path / "copy") == format_of(tmp_path / "store.db")
        with SyncMemory.open(tmp_path / "restored.db") as memory:
            check_present(memory, release, is_import=False)
