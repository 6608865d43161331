"""Measures what a take costs: ``python -m tests.integrations.bridge.postgres.pgbench``.

pgbench runs its usual transaction with two clients, on a server that syncs each commit. Its table
of 100,000 accounts is taken as values. Each turn runs it without a take, and for both ways beside a
stopped and a running bridge; a verification then has to find table and memory equal.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict

import psycopg

from crdtmem import SyncMemory
from tests.integrations.bridge.postgres.random_migrations import WAYS
from tests.support.postgres_server import DECODING, Postgres

_SECONDS, _TURNS = 15, 2


def rate(server: Postgres, database: str) -> int:
    command = [server.programs / "pgbench", "-n", "-c2", f"-T{_SECONDS}"]
    printed = subprocess.check_output([*command, server.url_of("test", database)], text=True)
    assert not re.search(r"failed transactions: [1-9]", printed), printed
    return int(re.findall(r"tps = (\d+)", printed)[-1])


def main() -> None:
    found = defaultdict(list)
    with Postgres(*DECODING, "fsync=on") as server, tempfile.TemporaryDirectory() as folder:
        with psycopg.connect(server.url, autocommit=True) as admin:
            admin.execute("CREATE ROLE triggers LOGIN; CREATE ROLE decoding LOGIN REPLICATION")
            admin.execute("CREATE ROLE alone LOGIN")
            for role in ("alone", *WAYS):
                admin.execute(f"CREATE DATABASE {role} OWNER {role}")
                fill = [server.programs / "pgbench", "-iq", server.url_of(role, role)]
                subprocess.run(fill, check=True, capture_output=True)
        for way in WAYS * _TURNS:
            SyncMemory.open(store := f"sqlite:///{folder}/{way}.db").close()
            bridge = [sys.executable, "-m", "crdtmem", "bridge", server.url_of(way, way)]
            bridge += ["--take=pgbench_accounts", "--as=values", "--space=bank", f"--node={store}"]
            subprocess.run([*bridge, "--once"], check=True, capture_output=True)
            found["no take"].append(rate(server, "alone"))
            found[f"{way}, bridge stopped"].append(rate(server, way))
            began_s = time.monotonic()
            subprocess.run([*bridge, "--once"], check=True, capture_output=True)
            found[f"{way}, seconds to catch up"].append(round(time.monotonic() - began_s, 1))
            with subprocess.Popen(bridge, stdout=subprocess.DEVNULL) as running:
                found[f"{way}, bridge running"].append(rate(server, way))
                running.terminate()
            subprocess.run([*bridge, "--verify"], check=True)
            print(dict(found), file=sys.stderr)
    for name, values in found.items():
        print(f"{name}: {values}")


if __name__ == "__main__":
    main()
