"""Filters the values of a selection: ``{"kind": "trip", "days": {"$gte": 3}}``.

Names of nested dicts are joined by dots; a name that itself contains the dot comes first. Beside
the operators of all filters (see ``replica.filters``) there is ``exists``. Unlike in filters of
facts, each name is known, a list is equal as a whole only, and operands may be infinite or beyond
64 bits, although no stored value is. A name that a value lacks is equal to ``None``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from operator import eq, ge, gt, le, lt
from typing import Any, Final

from crdtmem.crdt.codec import plain
from crdtmem.crdt.text.spelling import composed
from crdtmem.errors import InvalidValue, LimitExceeded
from crdtmem.replica.filters import OPERATORS, FilterCompiler

ValueFilter = Callable[[Any], bool]
"""Returns whether a frozen or thawed value is wanted."""

_DEEPEST_OPERAND: Final = 32
_EXACT_BITS: Final = 120
_ITEMS_AT_MOST: Final = 10_000
_MISSING: Final[Any] = object()
_EXISTS: Final = "exists"
_ALSO_COMPOSED: Final = re.compile("[K;`]")
"""The ASCII characters that are the form NFC of another one, such as of the Kelvin sign."""
_QUICK: Final = frozenset({str, bool})
"""Types of operands that ``==`` compares as ``eq`` does; the numbers 1 and ``True`` are equal to
``==`` only."""
_NUMBERS: Final = frozenset({int, float})
_OF_NUMBERS: Final = {"eq": eq, "gt": gt, "gte": ge, "lt": lt, "lte": le}


def compile_value_filter(where: Mapping[str, Any]) -> ValueFilter | None:
    """Return a compiled filter, ``None`` for one without conditions.

    Raises ``InvalidValue`` for a malformed filter, ``LimitExceeded`` for a large one.
    """
    copied = plain_filter(where)
    return FilterCompiler(_compare, (*OPERATORS, _EXISTS)).all_of(copied) if copied else None


def required_texts(where: Mapping[str, Any]) -> list[bytes]:
    """Return ASCII texts that every encoded value contains if a valid filter selects it."""
    texts: list[bytes] = []
    for name, wanted in where.items():
        if name == "AND":
            texts += [text for one in wanted for text in required_texts(one)]
        operand = wanted.get("$eq", wanted.get("eq")) if type(wanted) is dict else wanted
        if name != "NOT" and type(operand) is str and operand.isascii():
            texts.append(max(_ALSO_COMPOSED.split(operand), key=len).encode())
    return texts


def first_names(where: Mapping[str, Any]) -> set[str]:
    """Return the names that a valid filter looks up, each as far as its first dot."""
    names: set[str] = set()
    for name, wanted in where.items():
        if name in ("AND", "OR", "NOT"):
            names.update(*map(first_names, [wanted] if type(wanted) is dict else wanted))
        else:
            names.add(name.partition(".")[0])
    return names


def _compare(name: Any, operator: str, operand: Any) -> ValueFilter:
    """Return the test of the part of a value that has a name."""
    if not name or name.startswith("$"):
        raise InvalidValue(
            f"{name!r:.60} names no part of a value", hint='write {"name": {"$gte": 3}}'
        )
    name = composed(name)
    look = _lookup(name)
    if operator == _EXISTS:
        if type(operand) is not bool:
            raise InvalidValue(f"exists: {operand!r:.40}", hint="pass True or False")
        return lambda value: (look(value) is not _MISSING) is operand
    known = composed(operand)
    if name.isascii() and "." not in name:
        if operator == "eq" and type(operand) in _QUICK:
            return _equal(name, known)
        if operator in _OF_NUMBERS and type(operand) in _NUMBERS:
            return _with_number(name, _OF_NUMBERS[operator], operand)
    test = OPERATORS[operator]

    def fits(value: Any) -> bool:
        held = look(value)
        return test(None if held is _MISSING else composed(held), known)

    return fits


def plain_filter(where: Any) -> dict[str, Any]:
    """Return a private copy of a filter of plain values that can be sent to a node.

    Raises ``InvalidValue`` or ``LimitExceeded``.
    """
    if not isinstance(where, Mapping):
        raise InvalidValue(f"a filter is a dict, not {where!r:.60}", hint='write {"kind": "trip"}')
    copied: dict[str, Any] = _plain(where, [_ITEMS_AT_MOST], 0)
    return copied


def _plain(value: Any, left: list[int], depth: int) -> Any:
    left[0] -= 1
    if left[0] < 0 or depth > _DEEPEST_OPERAND:
        raise LimitExceeded(
            f"a filter of over {_ITEMS_AT_MOST} items, or nested over {_DEEPEST_OPERAND} deep",
            hint="ask in parts",
        )
    value = plain(value)
    kind = type(value)
    if value is None or kind in (bool, float, str, bytes):
        return value
    if kind is int:
        return value if value.bit_length() <= _EXACT_BITS else _nearest(value)
    if kind in (list, tuple):
        return tuple([_plain(item, left, depth + 1) for item in value])
    if kind is dict and all(isinstance(name, str) for name in value):
        return {plain(name): _plain(item, left, depth + 1) for name, item in value.items()}
    raise InvalidValue(
        f"no value is compared with a {kind.__name__}",
        hint="values are None, bool, int, float, str, bytes, lists and dicts with text keys",
    )


def _nearest(number: int) -> float:
    """Return the float next to an integer that is far beyond all stored ones."""
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf


def _equal(name: str, known: Any) -> ValueFilter:
    """Return the comparison of one name with a text or a bool, by far the most frequent filter."""
    kind = type(known)

    def fits(value: Any) -> bool:
        held = value.get(name, _MISSING) if type(value) is dict else _MISSING
        if type(held) is not kind:
            return False
        return held == known or (kind is str and not held.isascii() and composed(held) == known)

    return fits


def _with_number(name: str, compare: Callable[[Any, Any], bool], number: float) -> ValueFilter:
    """Return the comparison of one name with a number, without the calls of the general one."""

    def fits(value: Any) -> bool:
        held = value.get(name) if type(value) is dict else None
        return type(held) in _NUMBERS and compare(held, number)

    return fits


def _lookup(name: str) -> Callable[[Any], Any]:
    """Return a function that finds a name in a value, ``_MISSING`` where there is none."""
    parts = name.split(".")
    if len(parts) == 1 and name.isascii():
        return lambda value: value.get(name, _MISSING) if type(value) is dict else _MISSING
    return lambda value: _within(value, parts)


def _within(value: Any, parts: list[str]) -> Any:
    """Return the part of nested dicts that names lead to; names with dots in them come first."""
    if type(value) is not dict:
        return _MISSING
    for count in range(len(parts), 0, -1):
        name = ".".join(parts[:count])
        held = value.get(name, _MISSING)
        if held is _MISSING and not name.isascii():
            held = composed(value).get(name, _MISSING)
        if held is not _MISSING and count < len(parts):
            held = _within(held, parts[count:])
        if held is not _MISSING:
            return held
    return _MISSING
