"""Reads facts from the rows of a table, and from objects whose members are named like its columns.

Dates and numbers are read as spreadsheets save them, as long as they are unambiguous. A column
whose name looks like a misspelling of a known one is refused, because its cells would silently
become metadata.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from contextlib import suppress
from difflib import get_close_matches
from typing import Final

from crdtmem.api.importing.conversations import Body, time_us
from crdtmem.api.importing.events import ImportEvent, refuse
from crdtmem.api.importing.reading import column_name
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.errors import InvalidValue

COLUMNS: Final = {
    "text": "text", "fact": "text", "memory": "text", "content": "text",
    "subject": "subject", "predicate": "predicate", "relation": "predicate",
    "object": "object", "value": "object",
    "valid_at": "valid_at", "since": "valid_at",
    "invalid_at": "invalid_at", "until": "invalid_at",
    "user": "user", "user_id": "user", "agent": "agent", "agent_id": "agent",
    "session": "session", "run": "run", "source": "source", "confidence": "confidence",
    "tags": "tags", "author": "author", "key": "key", "id": "key",
}  # fmt: skip
"""The fields of a fact by column name; other columns are metadata."""

_TEXTUAL: Final = frozenset(COLUMNS.values()) - {
    "valid_at", "invalid_at", "confidence", "tags", "author", "key",
}  # fmt: skip

_METADATA: Final = "metadata"
_TAGS: Final = 64
_TYPED: Final = frozenset({"valid_at", "invalid_at", "confidence"})
_ABSENT: Final = frozenset({"-", "n/a", "#n/a", "na", "nan", "nat", "none", "null"})
"""Marks of an absent time or number."""

_MISSPELLING_RATIO: Final = 0.82
"""The similarity from which a name counts as a misspelling, such as ``objekt`` of ``object``."""

_LIKELY: Final = {"valid_from": "valid_at", "valid_to": "invalid_at", "valid_until": "invalid_at"}
_DISTINCT: Final = frozenset({"context", "resource", "content_id"})
"""Names that are like a known one, and mean something else."""

_DATES: Final = (
    re.compile(r"(?P<y>\d{4}) ?[-/.年] ?(?P<m>\d\d?) ?[-/.月] ?(?P<d>\d\d?)[日.]?"),
    re.compile(r"(?P<d>\d\d?)\. ?(?P<m>\d\d?)\. ?(?P<y>\d{4})"),
    re.compile(r"(?P<d>\d\d?)(?:st|nd|rd|th)?\.?[ -](?P<m>[A-Za-z]{3,9})\.?,?[ -](?P<y>\d{4})"),
    re.compile(r"(?P<m>[A-Za-z]{3,9})\.? (?P<d>\d\d?)(?:st|nd|rd|th)?,? (?P<y>\d{4})"),
)
"""Dates with the year first, with dots, and with the name of the month."""

_CLOCK: Final = re.compile(
    r"[ ,T]*(\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?) ?([AP]M)? ?(Z|UTC|GMT|[+-]\d\d:?\d\d)?",
    re.IGNORECASE,
)
_MONTHS: Final = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september",
    "october", "november", "december",
)  # fmt: skip


class Columns:
    """Maps the column names of a table to the fields of a fact.

    ``given`` holds the user's mappings, which extend or override the built-in ``COLUMNS``.
    """

    def __init__(self, given: Mapping[str, str]) -> None:
        self._meanings: dict[str, str] = dict(COLUMNS)
        for name, meant in given.items():
            meaning = COLUMNS.get(column_name(meant), _METADATA)
            if meaning == _METADATA and column_name(meant) != _METADATA:
                raise InvalidValue(
                    f"the column {name!r} cannot mean {meant!r}",
                    hint=f"name one of {', '.join(dict.fromkeys(COLUMNS.values()))}, metadata",
                )
            self._meanings[column_name(name)] = meaning
        self._checked = {*self._meanings, *_DISTINCT}

    @property
    def statement_columns(self) -> frozenset[str]:
        """The names of the columns that hold a fact's text or object; a table needs one of them."""
        return frozenset(n for n, meant in self._meanings.items() if meant in ("text", "object"))

    def fact_in(self, event: ImportEvent) -> Body:
        """Return the fact in a row. Of two columns with one meaning, the second is metadata."""
        if not event.body.keys() <= self._checked:
            self._check(event)
        said: Body = {}
        metadata: Body = {}
        # A column with the usual name of its meaning is the first.
        for name, cell in sorted(
            event.body.items(), key=lambda item: COLUMNS.get(item[0]) != item[0]
        ):
            meaning = self._meanings.get(name, _METADATA)
            if not cell or (meaning in _TYPED and cell.lower() in _ABSENT):
                continue
            if meaning == _METADATA or meaning in said:
                metadata[name] = cell
            elif meaning in ("valid_at", "invalid_at"):
                said[meaning] = _moment(event, name, cell)
            elif meaning == "confidence":
                said[meaning] = _confidence(event, cell)
            elif meaning == "tags":
                said[meaning] = [tag.strip() for tag in cell.split(",") if tag.strip()]
            else:
                said[meaning] = cell
        if metadata:
            said["metadata"] = metadata
        if not _states(said):
            refuse(event, "states no fact", "give it a text, or subject, predicate and object")
        key, author = said.pop("key", None), said.pop("author", "")
        return {"said": said, "key": key, "at": None, "author": author}

    def _check(self, event: ImportEvent) -> None:
        """Refuse a table with a column that may be a misspelling of a known one."""
        for name in sorted(event.body.keys() - self._checked):
            likely = [_LIKELY[name]] if name in _LIKELY else []
            for near in likely or get_close_matches(name, COLUMNS, 1, _MISSPELLING_RATIO):
                raise InvalidValue(
                    f"{event.path} has the column {name!r}: is it {near!r}?",
                    hint=f"say so with --column {name}={near}, or --column {name}=metadata",
                    path=event.path,
                )
        self._checked |= event.body.keys()


def _moment(event: ImportEvent, name: str, cell: str) -> int:
    """Return the time in a cell."""
    text = unicodedata.normalize("NFKC", cell).strip()
    if date := next((found for pattern in _DATES if (found := pattern.match(text))), None):
        named = date["m"].lower()
        months = [at for at, month in enumerate(_MONTHS, 1) if month.startswith(named)]
        month = months[0] if months else named
        text = f"{date['y']}-{month:0>2}-{date['d']:0>2}{_iso_time_of_day(text[date.end() :])}"
    try:
        return microseconds(text)
    except InvalidValue:
        refuse(event, f"has the {name} {cell!r:.60}", "write dates with the year first: 2024-03-31")


def _iso_time_of_day(text: str) -> str:
    """Convert the time of day that follows a date to ISO 8601; return other text unchanged.

    The result begins with ``T``, uses the 24-hour clock, and has ``+00:00`` for UTC.
    """
    found = _CLOCK.fullmatch(text.rstrip())
    if found is None:
        return text
    hour, half, zone = int(found[1]), (found[3] or "").upper(), (found[4] or "").upper()
    if half and 1 <= hour <= 12:
        hour = hour % 12 + (12 if half == "PM" else 0)
    return f"T{hour:0>2}{found[2]}{'+00:00' if zone in ('UTC', 'GMT', 'Z') else zone}"


def _confidence(event: ImportEvent, cell: str) -> float:
    """Return the number from 0 to 1 in a cell, also in percent or with a decimal comma."""
    text = unicodedata.normalize("NFKC", cell).replace(",", ".")
    try:
        number = float(text.removesuffix("%"))
    except ValueError:
        refuse(event, f"has the confidence {cell!r:.40}", "write it from 0 to 1")
    return number / 100 if text.endswith("%") else number


def fact_stated_by(body: Body) -> Body:
    """Extract the fields of a fact from a JSON object of no known format.

    Members are recognised by the same names as the columns of a table, and ignored if their value
    has the wrong type. Returns an empty dict if the object states no fact.
    """
    said: Body = {}
    for name, value in body.items():
        meaning = COLUMNS.get(name.removesuffix("_us"))
        if meaning in ("valid_at", "invalid_at"):
            if type(value) in (str, int, float):
                with suppress(InvalidValue):  # Free text, such as "last week", is no time.
                    at_us = value if name.endswith("_us") else time_us(value)
                    if at_us is not None:
                        said.setdefault(meaning, microseconds(at_us))
        elif type(value) is str and value.strip():
            if meaning in _TEXTUAL:
                said.setdefault(meaning, value)
        elif meaning == "confidence" and type(value) in (int, float) and 0 <= value <= 1:
            said[meaning] = value
        elif meaning == "object" and type(value) in (int, float, bool):
            said.setdefault(meaning, value)
        elif meaning == "tags" and type(value) is list and 0 < len(value) <= _TAGS:
            if all(type(tag) is str and tag.strip() for tag in value):
                said[meaning] = value
    return said if _states(said) else {}


def _states(said: Body) -> bool:
    """Return whether there is a text, or a subject with its predicate and object."""
    return "text" in said or {"subject", "predicate", "object"} <= said.keys()
