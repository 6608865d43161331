"""Compares answers in every field and type, and notes which fields of answers were ever filled."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator
from typing import Any

from crdtmem.replica.read_results import Reading
from tests.product_model.calls import CLASS, plain


def differences(expected: Any, found: Any, path: str = "answer") -> Iterator[str]:
    """Yield where two plain answers differ; ``1``, ``1.0`` and ``True`` do."""
    if type(expected) is dict and type(found) is dict:
        for name in sorted(expected.keys() | found.keys(), key=str):
            if name in expected and name in found:
                yield from differences(expected[name], found[name], f"{path}.{name}")
            else:
                yield f"{path}.{name} is {'missing' if name in expected else 'unexpected'}"
    elif type(expected) in (list, tuple) and (type(found), len(expected)) == _sized(found):
        if type(expected) is not type(found):
            yield f"{path} is a {type(found).__name__}, not a {type(expected).__name__}"
        for at, pair in enumerate(zip(expected, found, strict=True)):
            yield from differences(*pair, f"{path}[{at}]")
    elif type(expected) is not type(found) or expected != found:
        yield f"{path} is {found!r:.600}, not {expected!r:.600}"


def _sized(value: Any) -> tuple[type, int] | None:
    return (type(value), len(value)) if type(value) in (list, tuple) else None


def as_json(answer: Any) -> Any:
    """Return what a door that speaks JSON shows of an answer."""
    if isinstance(answer, Reading):
        return as_json(answer.as_value(siblings=True))
    value = answer.as_value() if hasattr(answer, "as_value") else answer
    if isinstance(value, list | tuple):
        return [as_json(item) for item in value]
    value = value if type(value) is dict else plain(value)
    if type(value) is dict:
        return {name: as_json(item) for name, item in value.items() if name != CLASS}
    return value


def check_plain_data(answer: Any) -> None:
    """Make sure that a web framework can write the results in an answer as JSON.

    FastAPI passes them to ``asdict``. Bytes are accepted, since programs store those themselves.
    """
    if dataclasses.is_dataclass(answer):
        json.dumps(dataclasses.asdict(answer), default=bytes.hex)
    elif isinstance(answer, list | tuple):
        for item in answer:
            check_plain_data(item)


def types_in(value: Any, path: str = "") -> set[tuple[str, str]]:
    """Return the lists and tuples in an answer, each as its path without positions and its type."""
    if type(value) is dict:
        return {one for name, item in value.items() for one in types_in(item, f"{path}.{name}")}
    if type(value) in (list, tuple):
        inner = {one for item in value for one in types_in(item, f"{path}[]")}
        return inner | {(path, type(value).__name__)}
    return set()


def outline(value: Any) -> Any:
    """Return the names and types at the top of an answer whose figures change all the time."""
    if type(value) is dict:
        return sorted(value)
    if type(value) in (list, tuple):
        return sorted({name for item in value if type(item) is dict for name in item})
    return type(value).__name__


class Fields:
    """The fields of all classes of answers, each with whether it ever held anything."""

    def __init__(self) -> None:
        self._filled: dict[str, bool] = {}

    def note(self, answer: Any) -> None:
        """Note the fields of a plain answer, at any depth."""
        if type(answer) is dict:
            for name, value in answer.items():
                if CLASS in answer and name != CLASS:
                    field = f"{answer[CLASS]}.{name}"
                    self._filled[field] = self._filled.get(field, False) or bool(value)
                self.note(value)
        elif type(answer) in (list, tuple):
            for item in answer:
                self.note(item)

    def filled(self) -> list[str]:
        return sorted(field for field, is_filled in self._filled.items() if is_filled)

    def never_filled(self) -> list[str]:
        return sorted(self._filled.keys() - self.filled())
