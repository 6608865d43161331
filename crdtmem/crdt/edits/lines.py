"""Splits texts into the lines that merge, and joins those lines again in a text's style.

A byte-order mark, the kind of line ends, and the commas that end the lines of JSON are *style*.
Changing them edits no line, so two writers can each append to one JSON array.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import chain, compress, count, pairwise, repeat
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import MAX_DEPTH, pack
from crdtmem.errors import InvalidValue

_BYTE_ORDER_MARK: Final = "\ufeff"
_MOST_DIGITS: Final = 18


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(record := dict(pairs)) < len(pairs):
        raise ValueError("a name is repeated")
    return record


def _integer(digits: str) -> int | bytes:
    # How many digits an integer may have is a setting of Python, which replicas need not share.
    return int(digits) if len(digits) <= _MOST_DIGITS else digits.encode()


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_without_repeats, parse_int=_integer)


def unstyled(text: str) -> str:
    """Return a text with Unix line ends and without a byte-order mark."""
    return text.removeprefix(_BYTE_ORDER_MARK).replace("\r\n", "\n")


def parsed(text: str) -> Any:
    """Return the JSON object or array in a text.

    Returns ``None`` if it has none, repeats a name, or nests more deeply than a value may.
    """
    text = text.removeprefix(_BYTE_ORDER_MARK)
    if not text.lstrip().startswith(("{", "[")):
        return None
    try:
        value = _DECODER.decode(text)
        if "\\ud" in text or "\\uD" in text:
            # Half of a surrogate pair cannot be encoded.
            pack(value)
    except ValueError, RecursionError, InvalidValue:
        return None
    level = [value] if text.count("[") + text.count("{") > MAX_DEPTH else []
    for _ in range(MAX_DEPTH if level else 0):
        parts = chain(*[part.values() if type(part) is dict else part for part in level])
        level = [part for part in parts if type(part) is dict or type(part) is list]
    return None if level else value


def arrays_in(texts: Sequence[str]) -> list[list[list[Any]]]:
    """Return the versions of each array that some JSON texts all have under the same names."""
    arrays, waiting = [], [[*map(parsed, texts)]]
    while waiting:
        kinds = {*map(type, versions := waiting.pop())}
        if kinds == {list}:
            arrays.append(versions)
        elif kinds == {dict}:
            names = set(versions[0]).intersection(*versions)
            waiting += [[record[name] for record in versions] for name in names]
    return arrays


class Style(NamedTuple):
    """How some versions of a text are split, and how the first of them, ``model``, is written."""

    model: str
    is_json: bool

    @classmethod
    def of(cls, *versions: str) -> Style:
        """Return the style of the first version; commas are style only if all are JSON."""
        return cls(versions[0], all(parsed(text) is not None for text in versions))

    def lines(self, text: str) -> list[str]:
        """Return the lines of a text without their style."""
        lines = unstyled(text).split("\n")
        return [*map(str.removesuffix, lines, repeat(","))] if self.is_json else lines

    def text(self, lines: Sequence[str]) -> str:
        """Return lines as one text in this style."""
        model, text = self.model, "\n".join(_with_commas(lines) if self.is_json else lines)
        if 0 < (windows_ends := model.count("\r\n")) == model.count("\n"):
            text = text.replace("\n", "\r\n")
        elif windows_ends:
            ended = {line[:-1] for line in model.split("\n") if line.endswith("\r")}
            *above, last = text.split("\n")
            text = "\n".join([*[line + "\r" * (line in ended) for line in above], last])
        return _BYTE_ORDER_MARK * model.startswith(_BYTE_ORDER_MARK) + text


def _with_commas(lines: Sequence[str]) -> list[str]:
    """Return lines of JSON with a comma wherever one value ends and another begins."""
    stripped, joined = [*map(str.strip, lines)], [*lines]
    for above, below in pairwise(compress(count(), stripped)):
        if stripped[above][-1] not in "{[:," and stripped[below][0] not in "}]:,":
            joined[above] += ","
    return joined
