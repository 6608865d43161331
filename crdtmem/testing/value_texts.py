"""Shows the arguments and results of methods in a few characters.

A value is rendered when the call sees it, since the application may change it later. So the cost
must not grow with its size, and no text may hold an address, which differs between two runs. An
object of a framework is shown by the fields that say what it is about, so no adapter needs a table.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, timedelta
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from typing import Any, Final

from crdtmem.crdt.version_vector import Context

SHOWN_CHARACTERS: Final = 60

_LITERALS: Final = (int, float, type(None))
_NAMED_BY_TEXT: Final = (date, timedelta, PurePath, Enum, Context)
_TELLING_FIELDS: Final[tuple[str, ...]] = (
    "command", "namespace", "namespace_prefix", "path", "old_path", "new_path", "key", "query",
    "value", "text", "file_text", "old_str", "new_str", "insert_text", "content", "reading",
)  # fmt: skip
"""A record that has some of these fields is shown by them alone."""

_CONTENTS: Final = (
    "checkpoint", "prompt", "findings", "facts", "hits", "fact", "items", "events", "versions",
)  # fmt: skip
"""A result with such fields, as a page of a search, is shown as their values."""

_OF_RESULTS: Final = ("crdtmem.", "langgraph.")
_CHECKPOINT: Final = frozenset({"channel_values", "channel_versions"})


def cut(text: str, characters: int = SHOWN_CHARACTERS) -> str:
    """Return the beginning of a text."""
    return text if len(text) <= characters else f"{text[:characters]}…"


def value_text(value: object, characters: int = SHOWN_CHARACTERS) -> str:
    """Return the beginning of a value; a list that does not fit also gets its length."""
    text = ""
    for piece in _pieces(value, characters):
        text += piece
        if len(text) > characters:
            length = f" ({len(value)} items)" if isinstance(value, list) and len(value) > 1 else ""
            return cut(text, characters) + length
    return text


def thread_of(value: object) -> str | None:
    """Return the id of the thread, if a value is the config of a LangGraph run."""
    configurable = value.get("configurable") if isinstance(value, dict) else None
    thread = configurable.get("thread_id") if isinstance(configurable, dict) else None
    return None if thread is None else str(thread)


def _pieces(value: Any, characters: int) -> Iterator[str]:
    """Yield the text of a value. Each level yields before it descends, so a cycle is cut too."""
    if isinstance(value, str | bytes):
        yield repr(value[: characters + 1])
    elif isinstance(value, _NAMED_BY_TEXT):
        yield str(value)
    elif isinstance(value, _LITERALS):
        yield repr(value)
    elif isinstance(value, Mapping):
        yield from _mapping_pieces(value, characters)
    elif isinstance(value, list | deque):
        yield from _joined("[", (("", one) for one in value), "]", characters)
    elif isinstance(value, tuple) and not hasattr(value, "_fields"):
        end = ",)" if len(value) == 1 else ")"
        yield from _joined("(", (("", one) for one in value), end, characters)
    elif isinstance(value, set | frozenset):
        # The order of a set differs between two runs.
        is_small = len(value) <= characters
        texts = sorted(value_text(one, characters) for one in value) if is_small else ["…"]
        yield f"{{{', '.join(texts)}}}"
    elif type(value).__name__ == "Task" and hasattr(value, "value"):
        yield "task "
        yield from _pieces(value.value, characters)
    elif callable(value):
        yield getattr(value, "__name__", "…")
    else:
        yield from _record_pieces(value, characters)


def _record_pieces(record: Any, characters: int) -> Iterator[str]:
    kind: Any = type(record)
    names = _CONTENTS if kind.__module__.startswith(_OF_RESULTS) else ()
    held = (getattr(record, name, None) for name in names)
    if contents := [("", one) for one in held if one is not None and not callable(one)]:
        filled = [(label, one) for label, one in contents if value_text(one, 2) != "[]"]
        yield from _joined("", filled or contents[:1], "", characters)
    elif (declared := _declared_fields(kind)) is None:
        yield f"<{kind.__name__}>"
    else:
        found = ((label, getattr(record, name, usual), usual) for name, label, usual in declared)
        shown = ((label, value) for label, value, usual in found if not is_usual(value, usual))
        yield from _joined(f"{kind.__name__}(", shown, ")", characters)


def _mapping_pieces(value: Mapping[Any, Any], characters: int) -> Iterator[str]:
    if (thread := thread_of(value)) is not None:
        yield f"thread {thread!r}"
        return
    # Of a checkpoint, only the state of the graph is the application's.
    shown = value["channel_values"] if value.keys() >= _CHECKPOINT else value
    members = ((f"{value_text(key, characters)}: ", one) for key, one in shown.items())
    yield from _joined("{", members, "}", characters)


def _joined(
    opening: str, members: Iterable[tuple[str, Any]], closing: str, characters: int
) -> Iterator[str]:
    yield opening
    for number, (label, value) in enumerate(members):
        yield f", {label}" if number else label
        yield from _pieces(value, characters)
    yield closing


def is_usual(value: object, default: object) -> bool:
    """Return whether a value is a default. It calls no ``==`` of the application's classes."""
    is_plain = type(value) is type(default) and isinstance(value, str | int | float | tuple)
    return value is default or (is_plain and value == default)


@lru_cache(maxsize=1_000)
def _declared_fields(kind: Any) -> list[tuple[str, str, object]] | None:
    """Return the name, the label and the default of each field to show; ``None`` without fields."""
    defaults: dict[str, object]
    if is_dataclass(kind):
        defaults = {one.name: one.default for one in fields(kind) if one.repr}
    elif hasattr(kind, "_field_defaults"):
        defaults = {name: kind._field_defaults.get(name, MISSING) for name in kind._fields}
    elif hasattr(kind, "model_fields"):
        defaults = {name: one.default for name, one in kind.model_fields.items()}
    else:
        slots = {name for base in kind.__mro__ for name in vars(base).get("__slots__", ())}
        defaults = {name: MISSING for name in _TELLING_FIELDS if name in slots}
    if telling := [(name, "", defaults[name]) for name in _TELLING_FIELDS if name in defaults]:
        return telling
    return [(name, f"{name}=", one) for name, one in defaults.items() if name[0] != "_"] or None
