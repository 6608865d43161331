"""Reads JSON with comments, and changes single members of it without touching other characters.

Settings files of editors are written by people: they have comments, trailing commas and an
indentation of their own, which a parser and a writer of JSON would lose. ``with_member`` and
``without_member`` therefore change the text only where the member stands.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from crdtmem.common.text_files import pasted_cause, text_of
from crdtmem.errors import InvalidValue

_TOKEN: Final = re.compile(
    r"""(?P<space>[ \t\r\n\ufeff]+ | //[^\n]* | /\*.*?\*/)
    | (?P<string>"(?:[^"\\\n]|\\.)*")
    | (?P<mark>[{}\[\],:])
    | (?P<word>[^\s{}\[\],:"/]+)""",
    re.VERBOSE | re.DOTALL,
)


@dataclass(slots=True)
class _Span:
    """The place of a value in the text; ``members`` are those of an object."""

    start: int
    end: int = 0
    members: dict[str, _Member] = field(default_factory=dict)
    trailing: bool = False
    """Whether a comma follows the last member."""


@dataclass(slots=True)
class _Member:
    """The places of a member's name, its value, and the comma behind it."""

    start: int
    value: _Span
    comma: int | None = None


class _Reader:
    """Finds the places of all values."""

    def __init__(self, text: str) -> None:
        self._tokens: list[tuple[str, int, int]] = []
        self._text, self._next, at = text, 0, 0
        while at < len(text):
            found = _TOKEN.match(text, at)
            if found is None:
                raise _invalid(text, at)
            if found.lastgroup != "space":
                self._tokens.append((found[0], found.start(), found.end()))
            at = found.end()

    def whole(self) -> _Span:
        """Return the place of the one value of the text."""
        span = self._value()
        if self._next < len(self._tokens):
            raise _invalid(self._text, self._tokens[self._next][1])
        return span

    def _take(self) -> tuple[str, int, int]:
        if self._next == len(self._tokens):
            raise _invalid(self._text, len(self._text))
        self._next += 1
        return self._tokens[self._next - 1]

    def _peek(self) -> str:
        return self._tokens[self._next][0] if self._next < len(self._tokens) else ""

    def _value(self) -> _Span:
        part, start, end = self._take()
        span = _Span(start, end)
        if part not in ("{", "["):
            if part in ("}", "]", ",", ":"):
                raise _invalid(self._text, start)
            return span
        closing = "}" if part == "{" else "]"
        while self._peek() != closing:
            span.trailing = False
            if part == "{":
                name, at, _ = self._take()
                if not name.startswith('"') or self._take()[0] != ":":
                    raise _invalid(self._text, at)
                member = span.members[json.loads(name)] = _Member(at, self._value())
            else:
                member = _Member(0, self._value())
            if self._peek() != ",":
                break
            span.trailing, member.comma = True, self._take()[1]
        part, at, span.end = self._take()
        if part != closing:
            raise _invalid(self._text, at)
        return span


def _invalid(text: str, at: int) -> InvalidValue:
    line = text.count("\n", 0, at) + 1
    column = at - text.rfind("\n", 0, at)
    words = f"line {line} is not JSON at column {column}{pasted_cause(text, at)}"
    return InvalidValue(words, hint="correct the file by hand first")


def parse(text: str) -> Any:
    """Return the value of JSON with comments and trailing commas; raises ``InvalidValue``."""
    if not text.strip():
        return {}
    _Reader(text).whole()
    return _loaded(text, "the file")


def read_json(content: bytes, name: str) -> Any:
    """Return the value in a file of JSON, which may have comments and trailing commas.

    Raises ``InvalidValue``, also for a name that an object has twice: one value would be lost.
    """

    def unique(members: list[tuple[str, Any]]) -> dict[str, Any]:
        found = dict(members)
        if len(found) < len(members):
            ((twice, _),) = Counter(key for key, _ in members).most_common(1)
            raise InvalidValue(f"{name} has {twice!r:.80} twice in one object", hint="keep one")
        return found

    text = text_of(content, name)
    if not text.strip():
        raise InvalidValue(f"{name} is empty", hint="name a file with one JSON document")
    return _loaded(text, name, object_pairs_hook=unique)


def _loaded(text: str, name: str, **options: Any) -> Any:
    """Parse a text with blanks for its comments and trailing commas, so that positions stay."""
    letters, last, comma = [*text], "[", None
    for found in _TOKEN.finditer(text):
        if found.lastgroup == "space":
            letters[found.start() : found.end()] = re.sub("[^\n]", " ", found[0])
            continue
        if comma is not None and found[0] in ("}", "]"):
            letters[comma] = " "
        comma = found.start() if found[0] == "," and last not in ("[", "{") else None
        last = found[0]
    try:
        return json.loads("".join(letters), **options)
    except json.JSONDecodeError as error:
        place = f"in line {error.lineno}, column {error.colno}"
        cause = f"{error.msg.removesuffix(' at')} {place}{pasted_cause(error.doc, error.pos)}"
        raise InvalidValue(f"{name} is not JSON: {cause}", hint="correct it by hand") from error
    except (ValueError, RecursionError) as error:
        raise InvalidValue(f"{name} is not JSON: {error}", hint="correct it by hand") from error


def with_member(text: str, path: Sequence[str], value: Any) -> str:
    """Return the text with a member at a path of names, added or replaced.

    Objects on the way are added if they are missing. Raises ``InvalidValue`` for a text that is no
    JSON, or has another value on the way.
    """
    if not text.strip():
        text = "{}\n"
    span, depth = _Reader(text).whole(), 0
    while True:
        _require_object(text, span, path[:depth])
        member = span.members.get(path[depth])
        if member is None:
            for name in reversed(path[depth + 1 :]):
                value = {name: value}
            return _inserted(text, span, path[depth], value)
        depth += 1
        if depth == len(path):
            indent = _indent_at(text, member.start)
            written = _written(value, indent, _unit(text))
            return text[: member.value.start] + written + text[member.value.end :]
        span = member.value


def without_member(text: str, path: Sequence[str]) -> str:
    """Return the text without the member at a path of names, or as it is if there is none."""
    if not text.strip():
        return text
    span = _Reader(text).whole()
    for depth, name in enumerate(path):
        _require_object(text, span, path[:depth])
        if name not in span.members:
            return text
        owner, member = span, span.members[name]
        span = member.value
    before = [one for one in owner.members.values() if one.start < member.start]
    start, end = member.start, member.value.end
    if member.comma is not None:
        end = member.comma + 1
    elif before and (comma := before[-1].comma) is not None:
        # The last member: the comma before it goes, and comments between them stay.
        text = text[:comma] + text[comma + 1 :]
        start, end = start - 1, end - 1
    rest = text[:start].rstrip(" \t")
    if rest.endswith("\n") and (line := re.match(r"[ \t]*\r?\n", text[end:])):
        return rest + text[end + line.end() :]
    return text[:start] + text[end:]


def _require_object(text: str, span: _Span, path: Sequence[str]) -> None:
    if text[span.start] != "{":
        raise InvalidValue(
            f"{'.'.join(path) or 'the file'} is not a JSON object",
            hint="correct the file by hand first",
        )


def _inserted(text: str, span: _Span, name: str, value: Any) -> str:
    """Return the text with a new last member in an object."""
    unit = _unit(text)
    outer = _indent_at(text, span.start)
    if not span.members:
        member = f"{json.dumps(name)}: {_written(value, outer + unit, unit)}"
        # Comments in the empty object stay before the member.
        inside = text[: span.end - 1].rstrip()
        return f"{inside}\n{outer}{unit}{member}\n{outer}{text[span.end - 1 :]}"
    last = [*span.members.values()][-1]
    indent = _indent_at(text, last.start)
    member = f"{json.dumps(name)}: {_written(value, indent, unit)}"
    if span.trailing:
        assert last.comma is not None
        at, comma = last.comma + 1, ","
    else:
        at, comma = last.value.end, ""
        text = f"{text[:at]},{text[at:]}"
        at += 1
    # A comment behind the last member stays in its line.
    line = re.match(r"[ \t]*//[^\n]*", text[at:])
    at += line.end() if line else 0
    separator = f"\n{indent}" if "\n" in text[span.start : last.start] else " "
    return f"{text[:at]}{separator}{member}{comma}{text[at:]}"


def _written(value: Any, indent: str, unit: str) -> str:
    text = json.dumps(value, indent=unit, ensure_ascii=False)
    return text.replace("\n", f"\n{indent}")


def _indent_at(text: str, at: int) -> str:
    """Return the white space at the beginning of a line."""
    found = re.match(r"[ \t]*", text[text.rfind("\n", 0, at) + 1 :])
    return found[0] if found else ""


def _unit(text: str) -> str:
    """Return the indentation of one level: that of the first indented line."""
    found = re.search(r"^([ \t]+)\S", text, re.MULTILINE)
    return found[1] if found else "  "
