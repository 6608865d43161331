"""Loads the facts of the suite ``tenants`` into PostgreSQL with pgvector, and asks its questions.

Each fact is a row with the vector of crdtmem's default model, at half precision. A B-tree on the
user finds the hundred rows, which are sorted by exact distance: an HNSW index over all users would
be larger, and would lose hits to the filter. The client embeds the question within the measured
time. The server has its default settings, and the rows of a user lie together.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import psutil
import psycopg

from crdtmem.recall.embedders import make_embedder
from tests.bench.report import show_progress
from tests.bench.tenants_data import all_texts, id_of, text_numbers, user_name
from tests.support.postgres_server import Postgres

_TABLE: Final = """CREATE EXTENSION vector; CREATE TABLE facts (
    id text NOT NULL, "user" text NOT NULL, text text NOT NULL, embedding halfvec(256) NOT NULL,
    created timestamptz NOT NULL DEFAULT now())"""
_COPY: Final = 'COPY facts (id, "user", text, embedding) FROM STDIN (FORMAT binary, FREEZE)'
_INDEXES: Final = 'ALTER TABLE facts ADD PRIMARY KEY (id); CREATE INDEX ON facts ("user"); ANALYZE'
_NEAREST: Final = (
    'SELECT text, id, created FROM facts WHERE "user" = %s '
    "ORDER BY embedding <=> %s::halfvec LIMIT 10"
)
_COPY_HEAD: Final = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_COPY_END: Final = b"\xff\xff"


class Pgvector:
    """A server that holds the facts, just after its restart."""

    def __init__(self, server: Postgres, session: psycopg.Connection[Any], start_s: float) -> None:
        self._server, self._session, self.start_s = server, session, start_s
        self._embedder = make_embedder()

    def ask(self, user: str, question: str) -> list[str]:
        """Return the texts of a user's ten facts that are nearest to a question."""
        vector = str(self._embedder.embed([question]).rows[0].tolist())
        return [row[0] for row in self._session.execute(_NEAREST, (user, vector))]

    def memory_bytes(self) -> int:
        """Return the memory of all processes of the server; shared pages count once."""
        pid = int((self._server.folder / "data" / "postmaster.pid").read_text().split()[0])
        first = psutil.Process(pid)
        return sum(one.memory_full_info().pss for one in (first, *first.children()))

    def disk_bytes(self) -> int:
        """Return the size of the table with its indexes."""
        ((size,),) = self._session.execute("SELECT pg_total_relation_size('facts')")
        return int(size)


@contextmanager
def loaded(users: int) -> Iterator[Pgvector]:
    """Run a server with the facts of so many users."""
    with Postgres("wal_level=minimal", "max_wal_senders=0") as server:
        with psycopg.connect(server.url) as session:
            session.execute(_TABLE)
            with session.cursor().copy(_COPY) as copy:
                for data in _copy_data(users):
                    copy.write(data)
            show_progress("postgres: building indexes")
            session.execute(_INDEXES)
            session.commit()
            session.execute("CHECKPOINT")
        server.kill()
        began_s = time.perf_counter()
        server.start()
        with psycopg.connect(server.url, autocommit=True) as session:
            yield Pgvector(server, session, time.perf_counter() - began_s)


def _copy_data(users: int) -> Iterator[bytes]:
    """Yield the rows of each user in the binary format of ``COPY``."""
    texts = all_texts()
    vectors = make_embedder().embed(texts).rows.astype(np.dtype(">f2"))
    rests = [
        _column(text.encode()) + _column(struct.pack(">hh", len(vector), 0) + vector.tobytes())
        for text, vector in zip(texts, vectors, strict=True)
    ]
    yield _COPY_HEAD
    for user in range(users):
        name = user_name(user)
        owner = _column(name.encode())
        yield b"".join(
            b"\0\4" + _column(id_of(name, at).encode()) + owner + rests[at]
            for at in text_numbers(user)
        )
        if (user + 1) % 10_000 == 0:
            show_progress(f"postgres: {user + 1:,} users")
    yield _COPY_END


def _column(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data
