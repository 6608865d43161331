"""Converts the spaces, datatypes, times and lists that callers pass, or raises a clear error.

Without it, a text in place of a tuple of labels would name an empty space, and a text in place of a
list would be split into letters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, overload

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import plain
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.text.timestamps import Moment, microseconds
from crdtmem.errors import InvalidValue, UnknownName

AnySpace = str | SpaceName | list[str]
"""The name of a space in any accepted form: its only label, or its labels."""

AnyDatatype = int | str
"""A datatype by its name, or by its code."""

_BEYOND_ALL: Final = 1 << 62


@overload
def space_name(space: AnySpace) -> SpaceName: ...


@overload
def space_name(space: AnySpace | None) -> SpaceName | None: ...


def space_name(space: Any) -> SpaceName | None:
    """Return a space's name as a tuple. A text is its only label; ``None`` means all spaces.

    Raises ``InvalidValue`` for a text with a slash.
    """
    if space is None or type(space) is tuple:
        return space
    if isinstance(space, str):
        if "/" in space:
            raise InvalidValue(
                f"{space!r:.80} may mean one label with a slash, or several as in commands",
                hint=f"pass the labels, {tuple(space.split('/'))!r:.100}; for a space whose one "
                f"label has the slash, pass a tuple: {(space,)!r:.100}",
            )
        return (space,)
    if isinstance(space, list):
        return tuple(space)
    raise InvalidValue(
        f"expected a space's name, got {space!r:.60}",
        hint='pass its labels, such as ("team", "notes")',
    )


def name_of_labels(labels: tuple[Any, ...]) -> SpaceName:
    """Return the name that the arguments of ``space`` give: its labels, or one whole name."""
    if len(labels) == 1 and isinstance(labels[0], str | tuple | list):
        return space_name(labels[0])
    return labels


def code_of(datatype: int | str) -> int:
    """Return the code of a datatype, given by code or name. Raises ``UnknownName``."""
    if type(datatype) is int:
        return datatype
    kind = DATATYPES.get(datatype) if isinstance(datatype, str) else None
    if kind is None:
        raise UnknownName(
            f"no datatype is called {datatype!r:.60}", hint=f"there are {', '.join(DATATYPES)}"
        )
    return kind.code


def moment_us(at_us: Moment | None) -> int | None:
    """Return a moment in microseconds. Integers from ``_BEYOND_ALL`` on mean the newest state."""
    if at_us is None or (type(at_us) is int and at_us >= _BEYOND_ALL):
        return at_us
    return microseconds(at_us, "moment")


def page_size(limit: int | None, what: str) -> int | None:
    """Return the limit unchanged. Raises ``InvalidValue`` unless it is a positive integer."""
    if limit is not None and (type(limit) is not int or limit <= 0):
        raise InvalidValue(
            f"a page of {limit!r:.40} {what} is not possible: "
            "the limit must be a whole number above 0",
            hint="pass a whole number above 0",
        )
    return limit


def require_query(query: object, kind: type, method: str, instead: str) -> None:
    """Raise ``InvalidValue`` if a program has called ``method`` in place of that of ``Facts``."""
    if not isinstance(query, kind):
        raise InvalidValue(
            f"memory.{method} is internal and takes a {kind.__name__}, not {query!r:.60}",
            hint=f'use space.facts: memory.space("team").facts.of(user="alice").{instead}',
        )


def key_text(key: object, what: str = "a key") -> str:
    """Return the text that a read selects by. Raises ``InvalidValue`` for any other type.

    An empty text may select everything, so ``None`` from a missing id must not pass for it.
    """
    text = plain(key)
    if type(text) is not str:
        raise InvalidValue(f"{what} must be text, not {key!r:.60}", hint="name it by a text")
    return text


def key_texts(keys: Iterable[object]) -> list[str]:
    """Return some keys as a list of ``key_text``."""
    given = listed(keys, "keys")
    return given if {*map(type, given)} <= {str} else [*map(key_text, given)]


def listed(values: Iterable[Any], what: str) -> list[Any]:
    """Return several values as a list. Raises ``InvalidValue`` for a text, bytes or a mapping."""
    if isinstance(values, str | bytes | Mapping) or not isinstance(values, Iterable):
        raise InvalidValue(
            f"the {what} are a {type(values).__name__}: {values!r:.40}",
            hint=f"pass a list of {what}, also of one",
        )
    return list(values)
