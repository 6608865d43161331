"""Reads a text as people would, so that a search finds a name in any form in which it is written.

The result of a tool is often JSON within a text, a page is HTML, and an address is percent-encoded:
``Jörg Müller`` is also ``J\\u00f6rg\\nM\\u00fcller``, ``J&ouml;rg&nbsp;M&uuml;ller`` and
``J%C3%B6rg+M%C3%BCller``.
"""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from typing import Final

from crdtmem.crdt.text.spelling import composed

_ESCAPE: Final = re.compile(r"(?<!\\)\\+(?:u([0-9a-fA-F]{4})|x([0-9a-fA-F]{2})|([nrt])|([/\"']))")
"""JSON's and Python's escapes. JSON within JSON doubles the backslashes."""

_PERCENT: Final = re.compile(r"(?:%[0-9a-fA-F]{2})+")
_LONG_NUMBER: Final = re.compile(r"&#[0-9]{20,}")
"""A numeric HTML entity that is no character, and may have more digits than ``int`` accepts."""

_SPACING: Final = re.compile(r"\s{2,}|[^\S ]")
_INVISIBLE: Final = re.compile("[\u00ad\u200b\u2060\ufeff]")
"""The soft hyphen, and the spaces without width."""


def folded(text: str) -> str:
    """Normalise a text for searching: fold case, drop invisible characters, collapse whitespace."""
    if not text.isascii():
        text = composed(_INVISIBLE.sub("", text))
    is_plain = text.isprintable() and "  " not in text
    return (text if is_plain else _SPACING.sub(" ", text)).casefold()


def unescaped_forms(text: str) -> Iterator[str]:
    """Yield a text, and again after resolving its backslash, HTML and URL escapes in turn."""
    yield text
    if "\\" in text:
        # The two halves of a surrogate pair become one letter.
        halves = _ESCAPE.sub(_unescaped, text).encode("utf-16", "surrogatepass")
        yield (text := halves.decode("utf-16", "replace"))
    if "&" in text:
        yield (text := html.unescape(_LONG_NUMBER.sub(" ", text)))
    if "%" in text or "+" in text:
        yield _PERCENT.sub(_decode_percent_escapes, text.replace("+", " "))


def _unescaped(found: re.Match[str]) -> str:
    code = found[1] or found[2]
    return chr(int(code, 16)) if code else found[4] or " "


def _decode_percent_escapes(found: re.Match[str]) -> str:
    return bytes.fromhex(found[0].replace("%", "")).decode("utf-8", "replace")
