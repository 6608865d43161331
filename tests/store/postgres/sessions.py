"""Opens sessions of the server beside those of a store."""

from __future__ import annotations

from typing import Any


def connected(url: str) -> Any:
    """Return a session of the server, beside those of the stores."""
    import psycopg

    return psycopg.connect(url, autocommit=True)
