"""Lets the texts of a document count positions in characters, as Python's ``str`` does.

pycrdt counts bytes of UTF-8, and has no setting for that. It also builds its own ``Text`` objects,
wherever a program reaches one, so a subclass would miss some. But all their methods call the native
text through the property ``integrated``. This module replaces that property. For the documents that
it was asked to count, it translates positions; every other document gets the native text itself.

An embedded object takes one position. ``str`` of a ``Text`` shows ``EMBEDDED`` in its place, so
that positions in that string are positions in the text.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakSet

import pycrdt

from crdtmem.errors import InvalidValue

EMBEDDED: Final = "\ufffc"
"""Unicode's object replacement character."""

_counted: Final = WeakSet[pycrdt.Doc[Any]]()


def count_characters(document: pycrdt.Doc[Any]) -> pycrdt.Doc[Any]:
    """Make all texts of a document count characters from now on; return the document."""
    _counted.add(document)
    return document


@contextmanager
def counting_characters(document: pycrdt.Doc[Any]) -> Iterator[None]:
    """Make all texts of a document count characters within a block."""
    count_characters(document)
    try:
        yield
    finally:
        _counted.discard(document)


def byte_offset(parts: list[Any], index: int) -> int:
    """Return pycrdt's position for a position among texts and embedded objects; at most the end."""
    if index < 0:
        raise InvalidValue(
            f"a text has no position {index}", hint="count from its start, as in len(text) - 1"
        )
    offset = 0
    for part in parts:
        letters = part[:index] if isinstance(part, str) else "."[:index]
        offset, index = offset + len(letters.encode()), index - len(letters)
        if not index:
            break
    return offset


class _CountedXml:
    """A native text whose methods take positions in characters, after a native transaction."""

    __slots__ = ("_native",)

    def __init__(self, native: Any) -> None:
        self._native = native

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._native, name)
        if not name.startswith("insert") or name == "insert_attribute":
            return found
        return lambda within, index, *rest: found(within, self.offset(within, index), *rest)

    def __eq__(self, other: object) -> bool:
        return bool(self._native == getattr(other, "_native", other))

    def __hash__(self) -> int:
        return hash(self._native)

    def _parts(self, within: Any) -> list[Any]:
        return [part for part, _ in self._native.diff(within)]

    def offset(self, within: Any, index: int) -> int:
        """Return the native position of a character."""
        return byte_offset(self._parts(within), index)

    def _range(self, within: Any, start: int, length: int) -> tuple[int, int]:
        parts = self._parts(within)
        first = byte_offset(parts, start)
        return first, byte_offset(parts, start + length) - first

    def len(self, within: Any) -> int:
        """Return the number of characters and embedded objects."""
        return sum([len(part) if isinstance(part, str) else 1 for part in self._parts(within)])

    def remove_range(self, within: Any, start: int, length: int) -> None:
        """Remove characters."""
        self._native.remove_range(within, *self._range(within, start, length))

    def format(self, within: Any, start: int, length: int, attributes: Any) -> None:
        """Give characters some attributes."""
        self._native.format(within, *self._range(within, start, length), attributes)

    def sticky_index(self, within: Any, index: int, side: Any) -> Any:
        """Return a sticky index; raise ``InvalidValue`` unless characters and bytes count alike."""
        if self.len(within) != self._native.len(within):
            raise InvalidValue(
                "a sticky index counts bytes, and this text is not ASCII",
                hint="keep the words around the place, and find them again with str(text).index",
            )
        return self._native.sticky_index(within, index, side)


class _Counted(_CountedXml):
    """The same for a ``Text``, whose string has no markup."""

    __slots__ = ()

    def get_string(self, within: Any) -> str:
        """Return the text, with a character for each embedded object."""
        return "".join([one if isinstance(one, str) else EMBEDDED for one in self._parts(within)])


def _integrated(kind: Any, counted: type[_CountedXml]) -> property:
    native_of = kind.integrated.fget

    def integrated(text: Any) -> Any:
        native = native_of(text)
        return counted(native) if text.doc in _counted else native

    return property(integrated)


def _embedding(embed: Callable[..., None]) -> Callable[..., None]:
    """Return ``Text.insert_embed`` for shared types too, which it inserts past ``integrated``."""

    def insert_embed(text: Any, index: int, value: Any, attrs: Any = None) -> None:
        if hasattr(value, "is_integrated") and isinstance(counted := text.integrated, _Counted):
            with text.doc.transaction() as transaction:
                index = counted.offset(transaction._txn, index)
        embed(text, index, value, attrs)

    return insert_embed


def _install(text: Any, xml_text: Any) -> None:
    text.integrated = _integrated(text, _Counted)
    text.insert_embed = _embedding(text.insert_embed)
    xml_text.integrated = _integrated(xml_text, _CountedXml)


_install(pycrdt.Text, pycrdt.XmlText)
