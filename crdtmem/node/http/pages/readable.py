"""Words any stored value for people: a saver's bytes are decoded, and other data only measured.

Any writer may have made the value, so depth and length are bounded, and no stored code runs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from crdtmem.api.blob import blob_descriptor
from crdtmem.api.langgraph.plain_data import (
    CLASS,
    Allowance,
    TranscriptPointer,
    Unreadable,
    plain_data,
)
from crdtmem.crdt.text.counted import size_text
from crdtmem.node.http.pages.parts import cut

_LETTERS: Final = 300
_DEPTH: Final = 12
_DECODED_BYTES: Final = 4 << 20
_OF_SAVER: Final = re.compile(rb"(?:msgpack|json|pickle|bytes|bytearray|null)(?:\+\w{1,20})?\n")
_BINARY: Final = re.compile("[\0-\x08\x0e-\x1f\ufffd]")
_BASE64: Final = re.compile(r"(?<=;base64,)[A-Za-z0-9+/=]+|[A-Za-z0-9+/_-]{120,}=*")
_KINDS_OF_LETTERS: Final = tuple(map(re.compile, ("[a-z]", "[A-Z]", "[0-9]")))
_SEARCHED_LETTERS: Final = 1 << 20


def readable(value: Any) -> str:
    """Return the beginning of a value in words."""
    text = ""
    for piece in _pieces(value, Allowance(_DECODED_BYTES), 0):
        if len(text := text + piece) > _LETTERS:
            break
    return cut(text, _LETTERS)


def is_binary(decoded: str) -> bool:
    """Return whether some bytes, decoded with replacement characters, were no text."""
    return _BINARY.search(decoded) is not None


def _pieces(value: Any, allowance: Allowance, depth: int) -> Iterator[str]:
    match value:
        case _ if depth > _DEPTH:
            yield "…"
        case bytes() if _OF_SAVER.match(value):
            yield from _pieces(plain_data(value, allowance), allowance, depth + 1)
        case bytes():
            text = value[:_SEARCHED_LETTERS].decode(errors="replace")
            # A cut may have split the last letter.
            is_text = not is_binary(text[:-1] if len(value) > _LETTERS else text)
            yield _without_base64(text) if is_text else f"({size_text(len(value))} of binary data)"
        case str():
            yield _without_base64(value[:_SEARCHED_LETTERS])
        case Unreadable():
            yield f"(not shown: {value.reason})"
        case TranscriptPointer():
            yield f"(the first {value.head:,} messages of the thread)"
        case dict() if blob := blob_descriptor(value):
            yield from _pieces(blob.get("data", f"({blob['size']} bytes)"), allowance, depth + 1)
        case {"role": str(role), "content": said} | {"type": str(role), "content": said} if said:
            yield f"{role}: "
            yield from _pieces(said, allowance, depth + 1)
        case dict():
            named = ((name, one) for name, one in value.items() if name != CLASS)
            for at, (name, item) in enumerate(one for one in named if one[1] not in (None, [], {})):
                yield f"{', ' if at else ''}{name}: "
                yield from _nested(item, allowance, depth + 1)
        case list() | tuple():
            for at, item in enumerate(value):
                yield "; " if at else ""
                yield from _pieces(item, allowance, depth + 1)
        case bool():
            yield "true" if value else "false"
        case _:
            yield "" if value is None else str(value)


def _nested(value: Any, allowance: Allowance, depth: int) -> Iterator[str]:
    has_parts = isinstance(value, dict | list | tuple)
    yield "(" * has_parts
    yield from _pieces(value, allowance, depth)
    yield ")" * has_parts


def _without_base64(text: str) -> str:
    def measured(found: re.Match[str]) -> str:
        is_named = text.endswith(";base64,", 0, found.start())
        is_data = is_named or all(kind.search(found[0]) for kind in _KINDS_OF_LETTERS)
        return f"({size_text(len(found[0]) * 3 // 4)} of encoded data)" if is_data else found[0]

    return _BASE64.sub(measured, text)
