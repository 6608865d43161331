"""Turns the value of a store's item into the passages that a search by meaning embeds.

Only the words of its strings count: names, numbers, times, ids and encoded data would make all
items alike. A long text is cut into passages, because the average of many sentences is near none.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, islice
from typing import Any, Final

TEXT_CHARACTERS: Final = 4 * 1024 * 1024
"""Only so many characters of an item are searched."""

LONGEST_PASSAGE: Final = 1_000
_SHORTEST_PASSAGE: Final = 160
_PASSAGES: Final = 256
"""Passages grow with a text that would have more, until they are ``LONGEST_PASSAGE`` long."""

_PATHS, _FIELDS = 100, 4_096
"""Most paths of an item that are searched, and most values at them."""

_VALUES_PER_SLICE: Final = 500
_LABELS: Final = ("kind", "encoding")
"""Beside ``content``, they hold the name of its class (langmem) or encoding (deepagents)."""

_BASE64: Final = re.compile(r"(?:data:[\w/;+.=-]+,)?[A-Za-z0-9+/=]{100,}")
_TIME: Final = r"\d{4}-\d\d-\d\d[T ][\d:.,+\-Z]+"
_ID: Final = r"[\da-fA-F-]{24,}"
_NO_WORDS: Final = re.compile(rf"{_BASE64.pattern}|{_TIME}|{_ID}|[\W\d_]*")
_JUDGED_CHARACTERS: Final = 256
_ENDS: Final = ("\n", ". ", " ")


def passages_of(value: dict[str, Any], paths: Any = None) -> Iterator[str | None]:
    """Yield the passages of a frozen dict, and ``None`` at each pause.

    ``paths`` is the metadata ``SEARCHED``. The words of two paths never share a passage.
    """
    if "content" in value and value.get("encoding") == "base64":
        value = {**value, "content": None}
    if type(paths) is tuple:
        found = (_at(value, path) for path in paths[:_PATHS] if type(path) is tuple)
        fields: Iterable[Any] = chain.from_iterable(found)
    elif "content" in value:
        fields = [tuple([one for name, one in value.items() if name not in _LABELS])]
    else:
        fields = [value]
    left, visited = TEXT_CHARACTERS, count(1)
    for field in islice(fields, _FIELDS):
        texts: list[str] = []
        for one in _members(field):
            if type(one) is str and _has_words(one):
                texts.append(one[:left])
                left -= len(texts[-1])
            if not left:
                break
            if next(visited) % _VALUES_PER_SLICE == 0:
                yield None
        yield from _cut("\n".join(texts))


def _has_words(text: str) -> bool:
    if len(text) > _JUDGED_CHARACTERS:
        return not _BASE64.fullmatch(text, 0, _JUDGED_CHARACTERS)
    return not _NO_WORDS.fullmatch(text)


def _at(value: Any, path: Sequence[Any]) -> list[Any]:
    """Return the values at a path."""
    found = [value]
    for step in path:
        found = [inner for one in found for inner in _below(one, step)]
    return found


def _below(value: Any, step: Any) -> Sequence[Any]:
    if type(value) is dict:
        if step is None:
            return [*value.values()]
        return [value[step]] if type(step) is str and step in value else ()
    if type(value) is not tuple:
        return ()
    if step is None:
        return value
    return [value[step]] if type(step) is int and -len(value) <= step < len(value) else ()


def _members(value: Any) -> Iterator[Any]:
    """Yield a value and all that it holds, at any depth."""
    yield value
    if type(value) in (dict, tuple):
        for inner in value.values() if type(value) is dict else value:
            yield from _members(inner)


def _cut(text: str) -> Iterator[str]:
    """Yield the passages of a text; each ends with a line, a sentence or a word if it can."""
    size = min(max(_SHORTEST_PASSAGE, len(text) // _PASSAGES), LONGEST_PASSAGE)
    start = 0
    while len(text) - start > size:
        ends = (text.rfind(end, start + size // 4, start + size) + 1 for end in _ENDS)
        end = next(filter(None, ends), start + size)
        yield text[start:end]
        start = end
    if start < len(text):
        yield text[start:]
