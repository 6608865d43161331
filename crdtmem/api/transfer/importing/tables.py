"""Reads facts from the rows of a table and from JSON objects, by one rule.

The members of an object are its columns. Dates and numbers are read as spreadsheets save them, as
long as they are unambiguous. Invariant: no field is dropped. One that cannot be read is refused,
and so is a name that looks like a misspelling of a known one, which would silently become metadata.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Container, Mapping
from dataclasses import fields
from difflib import get_close_matches
from typing import Any, Final, NoReturn

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.messages import time_us
from crdtmem.api.transfer.importing.conversations import Body
from crdtmem.api.transfer.importing.events import ImportEvent, refuse
from crdtmem.api.transfer.importing.reading import column_name
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.errors import InvalidValue

COLUMNS: Final = {
    "text": "text", "fact": "text", "memory": "text", "content": "text",
    "subject": "subject", "predicate": "predicate", "relation": "predicate",
    "object": "object", "value": "object",
    "valid_at": "valid_at", "since": "valid_at", "valid_at_us": "valid_at", "since_us": "valid_at",
    "invalid_at": "invalid_at", "until": "invalid_at",
    "invalid_at_us": "invalid_at", "until_us": "invalid_at",
    "user": "user", "user_id": "user", "agent": "agent", "agent_id": "agent",
    "session": "session", "session_id": "session",
    "run": "run", "source": "source", "confidence": "confidence",
    "tags": "tags", "author": "author", "key": "key", "id": "key",
}  # fmt: skip
"""The fields of a fact by column name; other columns are metadata."""

_METADATA: Final = "metadata"
_TYPED: Final = frozenset({"valid_at", "invalid_at", "confidence"})
_ABSENT: Final = frozenset({"-", "n/a", "#n/a", "na", "nan", "nat", "none", "null"})
"""Marks of an absent time or number."""

_OF_A_READ: Final = frozenset(
    {*(one.name for one in fields(Fact)), "observed", "kind"} - {*COLUMNS, _METADATA}
)
"""The members of ``Fact.as_value`` that describe how the fact was stored."""

_EXACT_FLOATS: Final = 2**53
_MOST_NAMES: Final = 10_000
_UNIX_TIME: Final = re.compile(r"\d{9,19}(\.\d+)?")
_NUMBER: Final = re.compile(r"-?(?!\d{8}$)\d+(\.\d+)?")
"""Any number but a date such as 20240331."""

_MISSPELLING_RATIO: Final = 0.82
"""The similarity from which a name counts as a misspelling, such as ``objekt`` of ``object``."""

_LIKELY: Final = {"validfrom": "valid_at", "validto": "invalid_at", "validuntil": "invalid_at"}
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
    """Maps the names of columns and of JSON members to the fields of a fact.

    ``given`` holds the user's mappings, which extend or override the built-in ``COLUMNS``.
    """

    def __init__(self, given: Mapping[str, str]) -> None:
        # Without its underscore, a name also matches ``userId``.
        self._meanings = {name.replace("_", ""): meant for name, meant in COLUMNS.items()} | COLUMNS
        for name, meant in given.items():
            meaning = COLUMNS.get(column_name(meant), _METADATA)
            if meaning == _METADATA and column_name(meant) != _METADATA:
                raise InvalidValue(
                    f"the column {name!r} cannot mean {meant!r}",
                    hint=f"name one of {', '.join(dict.fromkeys(COLUMNS.values()))}, metadata",
                )
            self._meanings[column_name(name)] = meaning
        self._given = frozenset(map(column_name, given))
        self._checked: set[str] = set()

    @property
    def statement_columns(self) -> frozenset[str]:
        """The names of the columns that hold a fact's text or object; a table needs one of them."""
        return frozenset(n for n, meant in self._meanings.items() if meant in ("text", "object"))

    def fact_in(self, event: ImportEvent) -> Body:
        """Return the fact in a row or an object. Raises ``InvalidValue`` with its line."""
        self._check(event)
        said = self.fields_in(event)
        if "text" not in said and not {"subject", "predicate", "object"} <= said.keys():
            refuse(event, "states no fact", "give it a text, or subject, predicate and object")
        key, author = said.pop("key", None), said.pop("author", "")
        return {"said": said, "key": key, "at": None, "author": author}

    def fact_of_object(self, event: ImportEvent) -> Body | None:
        """Return the fact in an object of no known format; ``None`` if it states none.

        ``mapped`` has the user's mappings that apply to it.
        """
        stated = {
            meaning
            for name, value in event.body.items()
            if not _is_absent(meaning := self.meaning(name), value)
            and (meaning != "text" or type(value) is str)
        }
        if "text" not in stated and not {"subject", "predicate", "object"} <= stated:
            return None
        mapped = sorted(self._given.intersection(map(column_name, event.body)))
        return {**self.fact_in(event), "mapped": {name: self._meanings[name] for name in mapped}}

    def fields_in(self, event: ImportEvent, only: Container[str] | None = None) -> Body:
        """Return the fields of a row or an object: all, or ``only`` those with some meanings.

        Of two columns with one meaning, the second is metadata.
        """
        said: Body = {}
        metadata: Body = {}
        left_out = _bookkeeping_of(event.body)
        named = [(name, self.meaning(name), value) for name, value in event.body.items()]
        # A column with the usual name of its meaning is the first.
        for name, meaning, value in sorted(named, key=lambda one: column_name(one[0]) != one[1]):
            is_wanted = only is None or meaning in only
            if not is_wanted or name in left_out or _is_absent(meaning, value):
                continue
            if name == meaning == _METADATA and type(value) is dict:
                metadata |= {key: one for key, one in value.items() if one is not None}
            elif meaning == _METADATA or meaning in said:
                metadata[name] = value
            else:
                cell = value.strip() if type(value) is str else value
                read: _Reader = _READERS.get(meaning, _text)
                said[meaning] = read(event, name, cell)
        if metadata and only is None:
            said[_METADATA] = metadata
        return said

    def meaning(self, name: str) -> str:
        """Return the field of a fact that a column or member stands for."""
        return self._meanings.get(name) or self._meanings.get(column_name(name), _METADATA)

    def _check(self, event: ImportEvent) -> None:
        """Refuse a column that may be a misspelling of a known one."""
        unchecked = event.body.keys() - self._checked - _bookkeeping_of(event.body)
        for given in sorted(unchecked):
            name = column_name(given)
            if name in self._meanings or name in _DISTINCT:
                continue
            likely = [near for near in [_LIKELY.get(name.replace("_", ""))] if near]
            for near in likely or get_close_matches(name, COLUMNS, 1, _MISSPELLING_RATIO):
                refuse(
                    event,
                    f"has the column {given!r}: is it {near!r}?",
                    f"say so with --column {name}={near}, or --column {name}=metadata",
                )
        if len(self._checked) < _MOST_NAMES:
            self._checked |= unchecked


def _bookkeeping_of(body: Body) -> frozenset[str]:
    """Return the members to leave out if an object is a fact as a read has returned it."""
    return _OF_A_READ if body.keys() >= {"observed", "contested", "dot"} else frozenset()


def _is_absent(meaning: str, value: Any) -> bool:
    """Return whether a cell is empty, or marks a time or number as absent."""
    if type(value) is not str:
        return value is None or (meaning == "tags" and value == [])
    return not value.strip() or (meaning in _TYPED and value.strip().lower() in _ABSENT)


def _refuse_cell(event: ImportEvent, name: str, cell: Any, hint: str) -> NoReturn:
    kept = f"or keep it with --column {column_name(name)}=metadata"
    refuse(event, f"has the {name} {cell!r:.60}", f"{hint}; {kept}")


def _text(event: ImportEvent, name: str, cell: Any) -> str:
    """Return a text, or a number as its digits. A column with gaps has 42 as ``42.0``."""
    if type(cell) is float and abs(cell) < _EXACT_FLOATS:
        return str(int(cell) if cell.is_integer() else cell)
    if type(cell) not in (str, int):
        _refuse_cell(event, name, cell, "write it as a text or a whole number")
    return str(cell)


def _id(event: ImportEvent, name: str, cell: Any) -> str:
    """Return an id. A fraction is refused, since the users 1.1 and 1.10 would become one."""
    if type(cell) is float and not cell.is_integer():
        _refuse_cell(event, name, cell, "write it as a text or a whole number")
    return _text(event, name, cell)


def _tags(event: ImportEvent, name: str, cell: Any) -> list[str]:
    """Return the tags in a list, or in a text with commas."""
    listed = cell if type(cell) is list else _text(event, name, cell).split(",")
    tags = [_text(event, name, tag).strip() for tag in listed if tag is not None]
    return [*filter(None, tags)]


def _moment(event: ImportEvent, name: str, cell: Any) -> int:
    """Return the time in a cell: a date, or a Unix time in any unit."""
    hint = "write dates with the year first: 2024-03-31"
    if type(cell) not in (str, int, float):
        _refuse_cell(event, name, cell, hint)
    text = unicodedata.normalize("NFKC", _text(event, name, cell)).strip()
    is_exact = column_name(name).endswith("_us") and re.fullmatch(r"-?\d{1,19}", text)
    if not is_exact and _NUMBER.fullmatch(text):
        # A smaller number may be a year, or the serial number of a day in a spreadsheet.
        at_us = time_us(text) if _UNIX_TIME.fullmatch(text) else None
        return at_us or _refuse_cell(event, name, cell, hint)
    if date := next((found for pattern in _DATES if (found := pattern.match(text))), None):
        named = date["m"].lower()
        months = [at for at, month in enumerate(_MONTHS, 1) if month.startswith(named)]
        month = months[0] if months else named
        text = f"{date['y']}-{month:0>2}-{date['d']:0>2}{_iso_time_of_day(text[date.end() :])}"
    try:
        return microseconds(int(text) if is_exact else text)
    except InvalidValue:
        _refuse_cell(event, name, cell, hint)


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


def _confidence(event: ImportEvent, name: str, cell: Any) -> float:
    """Return the number from 0 to 1 in a cell, also in percent or with a decimal comma."""
    text = unicodedata.normalize("NFKC", str(cell)).replace(",", ".")
    try:
        number = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    except ValueError:
        _refuse_cell(event, name, cell, "write it from 0 to 1")
    return number if 0 <= number <= 1 else _refuse_cell(event, name, cell, "write it from 0 to 1")


_Reader = Callable[[ImportEvent, str, Any], Any]
_READERS: Final[Mapping[str, _Reader]] = {
    "user": _id,
    "valid_at": _moment,
    "invalid_at": _moment,
    "confidence": _confidence,
    "tags": _tags,
    "object": lambda _event, _name, cell: cell,
}
"""How the cells of each meaning are read; all others are texts."""
