"""Defines an event of an imported file, and adds its position to errors.

A file is read into values (``reading``), values into events (``formats``), events into operations
(``planning``). The shape of an event determines which members it has: see ``planning``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

from crdtmem.errors import CrdtmemError, InvalidValue


@dataclass(slots=True, unsafe_hash=True)
class ImportEvent:
    """One item read from an imported file, such as a message, a fact or an exported record.

    ``shape`` says which kind of item ``body`` is, and ``source`` names its conversation or file.
    ``line`` is a line's number, or with ``in_document`` the number of an item in a JSON document.
    ``part`` is appended to the position in error messages, such as ``", message 3"``.
    ``fact`` is the fact that an ``object`` states, in the form of the shape ``fact``. ``user`` is
    the person whom an ``object``, a ``turn``, a ``message`` or its ``details`` name as the owner.
    """

    shape: str
    source: str
    path: str
    line: int
    body: dict[str, Any]
    in_document: bool = False
    part: str = ""
    in_table: bool = False
    fact: dict[str, Any] | None = None
    user: str | None = None

    @property
    def is_foreign(self) -> bool:
        """Whether another product wrote the event; if it is malformed, the import continues."""
        return self.shape in ("chat", "fact", "item") and not self.in_table

    @property
    def place(self) -> str:
        """The position of the event, for messages; an item of a bridge has no file."""
        before = ", item " if self.in_document else ":"
        return f"{self.path}{before}{self.line}{self.part}" if self.path else "the item"


def refuse(
    event: ImportEvent, reason: str, hint: str = "correct it, and import the file again"
) -> NoReturn:
    """Raise ``InvalidValue`` for an event, with its position."""
    raise InvalidValue(f"{event.place} {reason}", hint=hint, path=event.path, line=event.line)


def label(event: ImportEvent, name: str, default: str | None = None) -> str:
    """Return a member that becomes part of a key: text, or a whole number as its digits.

    Raises ``InvalidValue`` for another type. Tables write whole numbers as ``1.0`` if a column has
    gaps, and ``null`` in the gaps.
    """
    value = event.body.get(name)
    if value is None and default is not None:
        return default
    if type(value) is float and value.is_integer():
        value = int(value)
    if type(value) not in (str, int) or value == "":
        refuse(event, f"has the {name} {value!r:.40}, no string or whole number")
    return str(value)


@contextmanager
def locating_errors(event: ImportEvent) -> Iterator[None]:
    """Add the event's position in its file to any ``CrdtmemError`` raised in the block."""
    try:
        yield
    except CrdtmemError as error:
        raise located_error(event, error) from error


def located_error(event: ImportEvent, error: CrdtmemError) -> CrdtmemError:
    """Return a copy of an error whose message and details name the event's position."""
    if error.message.startswith(event.place):
        return error
    where = {**error.details, "path": event.path, "line": event.line}
    return type(error)(f"{event.place}: {error.message}", hint=error.hint, **where)
