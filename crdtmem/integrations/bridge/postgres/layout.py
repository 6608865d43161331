"""The rows that keys and events become in PostgreSQL, and the statements that write and check them.

Rows travel as JSON, and the server turns their fields into columns. A checksum is the hash of these
columns in their binary form, which no setting of a session changes. The server makes it for both
sides: of the rows that it holds, and of those that it would write. So whatever it does to a value,
such as the normal form of ``jsonb``, it does to both.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import split_dot
from crdtmem.crdt.space_names import space_text
from crdtmem.integrations.bridge.postgres.server import json_of, name_of
from crdtmem.integrations.bridge.target import KeyReading, TargetPart, TypedKey

Key = tuple[Any, ...]
"""The primary key of a row, without its bridge."""


class TargetColumn(NamedTuple):
    """A column of a target table, filled from the JSON field of the same name.

    The field is read as the SQL type ``type``, and then converted to the column's value by the SQL
    template ``made``.
    """

    name: str
    type: str = "text"
    made: str = '"{}"'


def _time(name: str) -> TargetColumn:
    return TargetColumn(name, "double precision", "to_timestamp({} / 1e6)")


def _texts(name: str) -> TargetColumn:
    return TargetColumn(name, "jsonb", "ARRAY(SELECT jsonb_array_elements_text({}))")


@dataclass(frozen=True, slots=True)
class TargetTable:
    """Describes a target table, and builds the SQL statements for it.

    ``keys`` are the columns of the primary key, and ``content`` the data columns. ``vector`` is the
    schema-qualified type of the column ``embedding``, or empty if there is no such column.
    """

    name: str
    keys: tuple[TargetColumn, ...]
    content: tuple[TargetColumn, ...]
    has_rounds: bool = True
    vector: str = ""

    def _given(self, embedding: str = "embedding") -> str:
        """Return the query that turns a parameter with rows as JSON into columns."""
        columns = [*self.keys, *self.content]
        if self.vector:
            columns.append(TargetColumn("embedding", made=embedding))
        made = ", ".join(f"{one.made.format(one.name)} AS {one.name}" for one in columns)
        return f"SELECT {made} FROM {_records(columns)}"

    def _content_sql(self, row: str) -> str:
        """Return an SQL expression for the content columns of ``row`` in binary form.

        For the embedding, it includes only whether the column is NULL.
        """
        parts = [f"{row}.{one.name}" for one in self.content]
        if self.vector:
            parts.append(f"{row}.embedding IS NULL")
        return f"record_send(ROW({', '.join(parts)}))"

    def _checksum_query(self, rows: str) -> str:
        return (
            f"SELECT {_names(self.keys)}, sha256({self._content_sql('held')}) FROM ({rows}) AS held"
        )

    def put(self, number: int) -> str:
        """Return the upsert for the round ``number``; its parameters are bridge and rows."""
        changed = [one.name for one in self.content] + (["embedding"] if self.vector else [])
        unit = f"{self.vector.removesuffix('vector')}l2_normalize(embedding::{self.vector})"
        if self.has_rounds:
            changed.append("copy_round")
            more, condition = f", {number:d}", ""
        else:
            # After an erasure all events are sent again, but few differ: only those are updated.
            more, condition = (
                "",
                f"WHERE {self._content_sql('held')} <> {self._content_sql('excluded')}",
            )
        return (
            f"INSERT INTO {{schema}}.{self.name} AS held"
            f"(bridge, {_names(self.keys)}, {', '.join(changed)}) "
            f"SELECT %s, given.*{more} FROM ({self._given(unit)}) AS given "
            f"ON CONFLICT ({_names(self.keys)}, bridge) DO UPDATE SET "
            f"{', '.join(f'{name} = excluded.{name}' for name in changed)} {condition}"
        )

    def delete(self) -> str:
        """Return the statement that deletes rows; it takes ``keys_as_json`` and the bridge.

        It returns the key of each row, and the microseconds of its expiry or NULL.
        """
        expiry = "held.expires_at" if _OF_KEY[-1] in self.content else "NULL::timestamptz"
        keys = ", ".join(f"held.{one.name}" for one in self.keys)
        same = " AND ".join(f"held.{one.name} = row.{one.name}" for one in self.keys)
        return (
            f"DELETE FROM {{schema}}.{self.name} AS held USING {_records(self.keys)} "
            f"WHERE held.bridge = %s AND {same} "
            f"RETURNING {keys}, extract(epoch FROM {expiry}) * 1000000"
        )

    def keys_as_json(self, keys: Sequence[Key]) -> str:
        """Encode primary keys as the JSON parameter of the ``delete`` statement."""
        names = [one.name for one in self.keys]
        return json.dumps([dict(zip(names, key, strict=True)) for key in keys])

    def input_checksums_query(self) -> str:
        """Return a query for the primary key and checksum of each row in a JSON parameter."""
        return self._checksum_query(self._given())

    def stored_checksums_query(self, *, is_first: bool) -> str:
        """Return the query for a page of the stored rows' keys and checksums.

        Its parameters are the bridge, the key before the page (unless ``is_first``), and the number
        of rows.
        """
        keys = _names(self.keys)
        after = ", ".join(f"%s::{one.type}" for one in self.keys)
        page = (
            f"SELECT * FROM {{schema}}.{self.name} WHERE bridge = %s "
            f"{'' if is_first else f'AND ({keys}) > ({after})'} ORDER BY {keys} LIMIT %s"
        )
        return f"{self._checksum_query(page)} ORDER BY {keys}"


def _names(columns: Sequence[TargetColumn]) -> str:
    return ", ".join(one.name for one in columns)


def _records(columns: Sequence[TargetColumn]) -> str:
    typed = ", ".join(f"{one.name} {one.type}" for one in columns)
    return f"jsonb_to_recordset(%s::jsonb) AS row({typed})"


_ORIGIN: Final = TargetColumn("author"), TargetColumn("region")
_OF_KEY: Final = (
    TargetColumn("contested", "boolean"),
    *_ORIGIN,
    _time("written_at"),
    _time("expires_at"),
)

VALUES: Final = TargetTable(
    "crdtmem_values",
    (TargetColumn("space"), TargetColumn("key"), TargetColumn("type")),
    (TargetColumn("value", "jsonb"), *_OF_KEY),
)
FACTS: Final = TargetTable(
    "crdtmem_facts",
    (TargetColumn("space"), TargetColumn("id")),
    (
        *map(TargetColumn, ("text", "subject", "predicate")), TargetColumn("object", "jsonb"),
        *map(TargetColumn, ("user_id", "agent_id", "session_id", "run_id")),
        _texts("tags"), TargetColumn("metadata", "jsonb"), _texts("about"),
        TargetColumn("confidence", "double precision"),
        *map(_time, ("valid_from", "valid_until", "created_at")), *_OF_KEY,
    ),
)  # fmt: skip
EVENTS: Final = TargetTable(
    "crdtmem_events",
    (
        TargetColumn("space"), TargetColumn("stream"),
        TargetColumn("replica", "numeric"), TargetColumn("sequence", "bigint"),
    ),
    (
        *map(TargetColumn, ("dot", "kind", "key", "answers")), TargetColumn("value", "jsonb"),
        TargetColumn("headers", "jsonb"), *_ORIGIN, _texts("about"), _time("published_at"),
        TargetColumn("rank", "bigint"),
    ),
    has_rounds=False,
)  # fmt: skip

_FIELDS_OF_FACT: Final = {
    "user_id": "user", "agent_id": "agent", "session_id": "session", "run_id": "run",
    "valid_from": "valid_at_us", "valid_until": "invalid_at_us", "created_at": "created_at_us",
    "written_at": "recorded_at_us", "expires_at": "expires_at_us",
}  # fmt: skip
"""The field of a fact for each column that has another name."""


class TargetRow(NamedTuple):
    """The table row for one key or event.

    ``key`` is its primary key. ``text`` is the row as JSON, or ``None`` if it is to be deleted.
    """

    place: TypedKey
    dot: str
    key: Key
    text: str | None


def stream_key(space: SpaceName, stream: str) -> tuple[str, str]:
    """Return the values of the columns ``space`` and ``stream`` that identify a stream."""
    return name_of(space_text(space)), name_of(stream)


def _key_of(place: TypedKey) -> tuple[TargetTable, Key]:
    """Return the table and primary key for a key; for a stream, the prefix of its events' keys."""
    space, datatype, name = place
    names = stream_key(space, name)
    if datatype in ("fact", "stream"):
        return FACTS if datatype == "fact" else EVENTS, names
    return VALUES, (*names, datatype)


def digest_name(place: TypedKey) -> str:
    """Return the name that identifies a key or stream in an ``ItemDigest``.

    It consists of the table and the key as JSON, such as ``crdtmem_facts ["team", "f1"]``.
    """
    table, key = _key_of(place)
    return _name(table, key)


def _name(table: TargetTable, key: Key) -> str:
    return f"{table.name} {json.dumps(key, ensure_ascii=False)}"


def digest_name_and_dot(table: TargetTable, key: Key) -> tuple[str, str]:
    """Return the ``name`` and ``dot`` of the ``ItemDigest`` for the row with a primary key."""
    if table.name != EVENTS.name:
        return _name(table, key), ""
    return _name(table, key[:2]), f"{int(key[2]):016x}:{key[3]}"


def key_of_digest(name: str, dot: str) -> tuple[str, Key]:
    """Return the table name and primary key of a digest; the inverse of ``digest_name_and_dot``."""
    table, _, key = name.partition(" ")
    return table, (*json.loads(key), *(split_dot(dot) if dot else ()))


def rows_of(part: TargetPart, vectors: Mapping[TypedKey, str]) -> dict[str, list[TargetRow]]:
    """Return the rows of a part by table. Of two rows with the same key, the later one counts."""
    found: dict[str, dict[Key, TargetRow]] = {}
    for place, dot, fields in _fields_of(part, vectors):
        table, key = _key_of(place)
        key += split_dot(dot) if dot else ()
        named = {one.name: value for one, value in zip(table.keys, key, strict=True)}
        text = None if fields is None else json_of(fields | named)
        found.setdefault(table.name, {})[key] = TargetRow(place, dot, key, text)
    return {name: list(rows.values()) for name, rows in found.items()}


def _fields_of(
    part: TargetPart, vectors: Mapping[TypedKey, str]
) -> Iterator[tuple[TypedKey, str, dict[str, Any] | None]]:
    """Yield the place, dot and content of each key and event."""
    for held in part.keys:
        place = held.space, held.datatype, held.key
        if held.reading is None:
            yield place, "", None
        elif held.datatype == "fact":
            fact = {"tags": [], "metadata": {}, "about": [], **held.reading.value}
            fact.setdefault("expires_at_us", _latest_write_columns(held)["expires_at"])
            names = [one.name for one in FACTS.content]
            fields = {name: fact.get(_FIELDS_OF_FACT.get(name, name)) for name in names}
            yield place, "", fields | {"embedding": vectors.get(place)}
        else:
            fields = {"value": held.reading.value, "contested": held.reading.contested}
            yield place, "", fields | _latest_write_columns(held)
    for stream in part.events:
        place = stream.space, "stream", stream.stream
        for event in stream.events:
            yield place, event.dot, {
                "dot": event.dot, "kind": event.kind, "key": event.key, "answers": event.answers,
                "value": event.value, "headers": event.headers, "author": event.author,
                "region": event.region, "about": event.about, "published_at": event.at_us,
                "rank": event.order,
            }  # fmt: skip


def _latest_write_columns(held: KeyReading) -> dict[str, Any]:
    """Return author, region and times of the latest write of a key."""
    assert held.reading is not None
    latest = max(held.reading.siblings, key=lambda one: one.order, default=None)
    if latest is None:
        return {"author": "", "region": "", "written_at": None, "expires_at": None}
    return {
        "author": latest.author, "region": latest.region,
        "written_at": latest.physical_us, "expires_at": latest.expires_at_us,
    }  # fmt: skip
