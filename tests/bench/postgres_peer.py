"""Runs the PostgreSQL of the peers: with pgvector, synced to disk, and on a port of loopback."""

from __future__ import annotations

import subprocess

import psutil

from tests.support.cluster import free_ports
from tests.support.postgres_server import Postgres


def url_at(port: int) -> str:
    """Return the URL of a ``PeerPostgres`` behind a port, which may be that of a relay."""
    return f"postgresql://test@127.0.0.1:{port}/postgres"


class PeerPostgres(Postgres):
    """A server with PostgreSQL's own default of ``fsync``; ``url`` leads to its Unix socket."""

    def __init__(self) -> None:
        (self.port,) = free_ports(1)
        super().__init__("fsync=on", "listen_addresses=127.0.0.1", f"port={self.port}")
        self.url += f"&port={self.port}"

    def answers(self) -> bool:
        """Return whether the server takes connections."""
        asked = [self.programs / "pg_isready", "-q", "-h", self.folder, "-p", str(self.port)]
        return subprocess.run(asked, check=False).returncode == 0

    def used_s(self) -> float:
        """Return the processor time of the server and its sessions, also of those that ended."""
        server = psutil.Process(self._process.pid)
        times = [one.info["cpu_times"] for one in psutil.process_iter(["ppid", "cpu_times"])
                 if server.pid in (one.pid, one.info["ppid"])]  # fmt: skip
        return sum(sum(one[:4]) for one in times)
