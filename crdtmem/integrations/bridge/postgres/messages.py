"""Reads the messages of the plugin ``test_decoding``, and keeps those about one table.

A change is a line such as ``table public.t: UPDATE: id[integer]:1 name[text]:'it''s'``, with the
names that table, columns and types had at its time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

_QUOTED: Final = r'"[^"]*+"'
_FIELD: Final = re.compile(
    rf" ((?:{_QUOTED}|\w++)++)\[((?:{_QUOTED}|[^\"])+?)\]:(?:B?((?:'[^']*+')++)|(\S++))"
)
_TRUNCATION: Final = re.compile(rf"table ((?:{_QUOTED}|[^\":])++): TRUNCATE:[^:]*".encode())
_TABLE: Final = re.compile(rf"(?:{_QUOTED}|[^\", ])++".encode())
_TRUNCATION_ENDS: Final = (b"(no-flags)", b"restart_seqs", b"cascade")
_UNCHANGED: Final = "unchanged-toast-datum"


class RowChange(NamedTuple):
    """An insert, update or delete of one row; a truncation of the table has no ``kind``.

    ``old`` and ``new`` have the values as text, by column; ``old`` may have only the key, and lacks
    NULLs. ``unchanged`` names the long values that the WAL omits because an update left them alone.
    """

    xid: int
    kind: str = ""
    types: tuple[tuple[str, str], ...] = ()
    """Each column with the name of its type."""
    old: dict[str, str | None] | None = None
    new: dict[str, str | None] | None = None
    unchanged: Sequence[str] = ()


class Commit(NamedTuple):
    """The end of a transaction: its time as text, and the position in the WAL after it."""

    xid: int
    time: str
    lsn: int


class MessageParser:
    """Parses the messages of a slot, in their order, for the tables that hold a table's rows."""

    def __init__(self, tables: Sequence[str]) -> None:
        self._tables = {name.encode() for name in tables}
        self._starts = tuple(b"table %s: " % name for name in self._tables)
        self._xid = 0

    def read(self, lsn: int, message: bytes) -> RowChange | Commit | None:
        """Return what a message says; ``None`` if it concerns other tables or begins something."""
        if message.endswith(_TRUNCATION_ENDS) and (found := _TRUNCATION.fullmatch(message)):
            # The fingerprint notices if only some partitions were emptied.
            return RowChange(self._xid) if self._tables <= {*_TABLE.findall(found[1])} else None
        if message.startswith(self._starts):
            start = next(filter(message.startswith, self._starts))
            return self._change(message[len(start) :].decode())
        if message.startswith(b"BEGIN "):
            self._xid = int(message[6:])
        elif message.startswith(b"COMMIT "):
            return Commit(self._xid, message.partition(b"(at ")[2][:-1].decode(), lsn)
        return None

    def _change(self, text: str) -> RowChange:
        kind, at = text[:6].lower(), len("INSERT:")
        types: dict[str, str] = {}
        if kind == "delete":
            old, _, _ = _row(text, at, types)
            return RowChange(self._xid, kind, tuple(types.items()), old)
        before = None
        if text.startswith(" old-key:", at):
            before, _, at = _row(text, at + len(" old-key:"), {})
            at += len(" new-tuple:")
        new, absent, _ = _row(text, at, types)
        new |= {name: (before or {}).get(name) for name in absent}
        if kind == "update" and before is None:
            before = new
        unchanged = [name for name in absent if new[name] is None]
        return RowChange(self._xid, kind, tuple(types.items()), before, new, unchanged)


def _row(text: str, at: int, types: dict[str, str]) -> tuple[dict[str, str | None], list[str], int]:
    """Return the values from a place on, the omitted columns, and the end; fill in ``types``."""
    values: dict[str, str | None] = {}
    absent = []
    while field := _FIELD.match(text, at):
        name, kind, quoted, bare = field.groups()
        name = name[1:-1].replace('""', '"') if name[0] == '"' else name
        types[name], at = kind, field.end()
        if quoted:
            values[name] = quoted[1:-1].replace("''", "'")
        elif bare == _UNCHANGED:
            absent.append(name)
        else:
            values[name] = None if bare == "null" else bare
    return values, absent, at
