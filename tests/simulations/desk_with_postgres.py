"""Runs ``python -m simulations desk --kafka`` with the given options and its own PostgreSQL."""

from __future__ import annotations

import subprocess
import sys

from tests.support.postgres_server import DECODING, Postgres

if __name__ == "__main__":
    with Postgres(*DECODING) as server:
        desk = sys.executable, "-m", "simulations", "desk", "--kafka", "--postgres", server.url
        sys.exit(subprocess.run([*desk, *sys.argv[1:]], check=False).returncode)
