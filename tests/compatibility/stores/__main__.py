"""Writes the archives with each release's code: ``python -m tests.compatibility.stores RELEASE…``.

It needs the clone's history, and an environment with ``langgraph``, ``google-adk`` and the extra
``test``. Run it once for a new release. An archive that exists is never written again, since its
worth is that it does not change.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tarfile
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

from tests.compatibility.released_node import ReleasedNode, folder, run_python
from tests.compatibility.stores import SCHEMA, archive_of, since
from tests.compatibility.stores.kafka_topic import write_topic
from tests.compatibility.stores.writing import PROGRAM, write_all
from tests.support.postgres_server import Postgres


def fill(release: str, home: Path, store_url: str, copies: Path | None = None) -> dict[str, Any]:
    """Let two nodes and a program of a release fill the first node's store; return the notes."""
    arguments: tuple[str, ...] = (f"--store={store_url}",)
    if not since(release, "0.2.0"):
        arguments += ("--set=checkpoints.log_bytes=65536",)
    python = partial(run_python, release, home)
    notes = {}
    if release == "0.8.0":
        notes |= json.loads(python(PROGRAM, release, "missed", store_url))
    if since(release, "0.8.0"):
        arguments += ("--kafka=127.0.0.1:0",)
    with ReleasedNode(home, "--region=eu", *arguments, version=release) as node:
        notes |= write_all(node, release, program=release, second=release)
        if since(release, "0.2.0"):
            python(PROGRAM, release, "threads", node.url)
        if since(release, "0.8.0"):
            python(PROGRAM, release, "sessions", node.url)
            asyncio.run(write_topic(node.url, node.ready["kafka"]))
        if copies is not None:
            python("-m", "crdtmem", "backup", copies / "backup", "--node", node.url)
            python("-m", "crdtmem", "export", copies / "export.jsonl", "--node", node.url)
    return notes


def dump(release: str, home: Path, target: Path) -> dict[str, Any]:
    """Fill a store on PostgreSQL, and dump it as SQL statements; return the notes."""
    with Postgres() as server:
        notes = fill(release, home, f"{server.url}&schema={SCHEMA}")
        options = f"--schema={SCHEMA}", "--inserts", "--no-owner", "--no-privileges"
        text = subprocess.check_output(
            [server.programs / "pg_dump", *options, server.url], text=True
        )
    # Without the commands of psql and the settings of one version, every supported server loads it.
    kept = [line for line in text.splitlines() if not line.startswith(("\\", "SET ", "--"))]
    target.write_text("\n".join(filter(None, kept)) + "\n")
    return notes


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def write_archive(release: str) -> None:
    with tempfile.TemporaryDirectory(prefix="cm-", dir="/tmp") as name:
        home, kept = folder(Path(name), "sqlite"), folder(Path(name), "kept")
        notes: dict[str, Any] = {"sqlite": fill(release, home, f"sqlite:///{home}/store.db", kept)}
        if since(release, "0.3.0"):
            notes["postgresql"] = dump(release, folder(Path(name), "pg"), kept / "postgresql.sql")
        (kept / "notes.json").write_text(json.dumps(notes | {"time_s": int(time.time())}))
        with tarfile.open(archive_of(release), "x:xz", preset=9) as archive:
            for path in sorted([*home.glob("store.db*"), *kept.iterdir()]):
                archive.add(path, path.name, filter=_anonymous)


if __name__ == "__main__":
    for wanted in sys.argv[1:]:
        write_archive(wanted)
        print(f"{archive_of(wanted).name}: {archive_of(wanted).stat().st_size:,} bytes")
