"""The tables that takers read: in PostgreSQL where the run has a server, else in a list."""

from __future__ import annotations

from itertools import count
from typing import Any

from crdtmem.integrations.bridge.postgres.source import PostgresSource
from crdtmem.integrations.bridge.source import Source, SourceItem
from tests.integrations.bridge.systems import Rows
from tests.support.postgres_server import Postgres

COLUMNS = {
    "id": "text PRIMARY KEY", "customer": "text", "user": "text", "text": "text",
    "confidence": "float8", "card": "text",
}  # fmt: skip
_numbers = count()


def query(server: Postgres, sql: str, *values: Any) -> list[tuple[Any, ...]]:
    """Run a statement in a session of its own, and return its rows."""
    import psycopg

    with psycopg.connect(server.url, autocommit=True) as session:
        cursor = session.execute(sql, values or None)
        return cursor.fetchall() if cursor.description else []


class Table:
    """A table with the author whose taker reads it. ``rows`` is the plain model of it."""

    def __init__(self, server: Postgres | None, schema: str, author: str) -> None:
        self._server, self._schema, self.author = server, schema, author
        self._name, self._listed = f"crm_{next(_numbers)}", Rows()
        self.rows: dict[str, dict[str, Any]] = {}
        if server is not None:
            columns = ", ".join(f'"{name}" {kind}' for name, kind in COLUMNS.items())
            query(server, f"CREATE TABLE {self._name}({columns})")

    def source(self) -> Source:
        if self._server is None:
            return self._listed
        return PostgresSource(self._server.url, self._name, schema=self._schema)

    def put(self, row: dict[str, Any]) -> str:
        """Insert or update a row; return which of the two it was."""
        key, kind = row["id"], "update" if row["id"] in self.rows else "insert"
        self.rows[key] = row
        self._listed.add(SourceItem(key, row, kind))
        if self._server is not None:
            names, marks = ", ".join(f'"{name}"' for name in row), ", ".join(["%s"] * len(row))
            sql = f"INSERT INTO {self._name}({names}) VALUES ({marks}) ON CONFLICT (id) "
            sql += f"DO UPDATE SET ({names}) = ({marks})"
            query(self._server, sql, *row.values(), *row.values())
        return kind

    def migrate(self, row: dict[str, Any]) -> str:
        """Like ``put``, within a migration that replaces the primary key and drops a column."""
        if self._server is None:
            return self.put(row)
        key, kind = row["id"], "update" if row["id"] in self.rows else "insert"
        self.rows[key], name = row, self._name
        query(self._server, f"ALTER TABLE {name} DROP CONSTRAINT {name}_pkey, ADD spare int")
        names, marks = ", ".join(f'"{name}"' for name in row), ", ".join(["%s"] * len(row))
        statement = f"UPDATE {name} SET ({names}) = ({marks}) WHERE id = '{key}'"
        if kind == "insert":
            statement = f"INSERT INTO {name}({names}) VALUES ({marks})"
        query(self._server, f"ALTER TABLE {name} DROP spare")
        query(self._server, statement, *row.values())
        query(self._server, f"ALTER TABLE {name} ADD PRIMARY KEY (id)")
        return kind

    def delete(self, key: str) -> None:
        del self.rows[key]
        self._listed.add(SourceItem(key, None, "delete"))
        if self._server is not None:
            query(self._server, f"DELETE FROM {self._name} WHERE id = %s", key)
