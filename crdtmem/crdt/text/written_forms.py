"""Reads a text as people would, so that a search finds a name in any form in which it is written.

The result of a tool is often JSON within a text, a page is HTML, and an address is percent-encoded:
``Jörg Müller`` is also ``J\\u00f6rg\\nM\\u00fcller``, ``J&ouml;rg&nbsp;M&uuml;ller`` and
``J%C3%B6rg+M%C3%BCller``.

Reading a megabyte of binary data in all these forms takes a second, so a long text is rewritten in
slices (``crdt.slices``).
"""

from __future__ import annotations

import html
import re
from collections.abc import Callable, Generator, Iterator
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

_SLICE_CHARACTERS: Final = 8_192
_FOLDING_CUT: Final = re.compile(
    r"[!-~\x00\ufffd\U0001f000-\U0001faff]|[^\W\u1100-\u11ff\U00010000-\U0010ffff]"
)
"""Common characters that folding never drops, nor merges with the preceding one."""

_ESCAPE_CUT: Final = re.compile(r" |\\(?<!\\\\)")
_ENTITY_CUT: Final = re.compile("[ &]")
_PERCENT_CUT: Final = re.compile("[ +]|%(?![89abAB])")
"""``%80`` to ``%BF`` continue a character of UTF-8."""


def rewritten_in_slices(
    text: str, rewrite: Callable[[str], str], cut: re.Pattern[str]
) -> Generator[None, None, str]:
    """Return ``rewrite(text)``. ``cut`` matches where splitting the text changes no result."""
    if len(text) <= _SLICE_CHARACTERS:
        return rewrite(text)
    parts, start = list[str](), 0
    while found := cut.search(text, start + _SLICE_CHARACTERS):
        parts.append(rewrite(text[start : found.start()]))
        start = found.start()
        yield
    return "".join([*parts, rewrite(text[start:])])


def folded(text: str) -> str:
    """Normalise a text for searching: fold case, drop invisible characters, collapse whitespace."""
    if not text.isascii():
        text = composed(_INVISIBLE.sub("", text))
    is_plain = text.isprintable() and "  " not in text
    return (text if is_plain else _SPACING.sub(" ", text)).casefold()


def folded_in_slices(text: str) -> Generator[None, None, str]:
    """Return the same as ``folded``."""
    return rewritten_in_slices(text, folded, _FOLDING_CUT)


def unescaped_forms(text: str) -> Iterator[str | None]:
    """Yield a text, and again after resolving its backslash, HTML and URL escapes in turn.

    ``None`` is a pause between two slices of a long text.
    """
    yield text
    if "\\" in text:
        text = yield from rewritten_in_slices(text, _without_backslashes, _ESCAPE_CUT)
        # The two halves of a surrogate pair become one letter.
        yield (text := text.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))
    if "&" in text:
        text = yield from rewritten_in_slices(text, _without_entities, _ENTITY_CUT)
        yield text
    if "%" in text or "+" in text:
        text = yield from rewritten_in_slices(text, _without_url_escapes, _PERCENT_CUT)
        yield text


def _without_backslashes(text: str) -> str:
    return _ESCAPE.sub(_unescaped, text)


def _without_entities(text: str) -> str:
    return html.unescape(_LONG_NUMBER.sub(" ", text))


def _without_url_escapes(text: str) -> str:
    return _PERCENT.sub(_decode_percent_escapes, text.replace("+", " "))


def _unescaped(found: re.Match[str]) -> str:
    code = found[1] or found[2]
    return chr(int(code, 16)) if code else found[4] or " "


def _decode_percent_escapes(found: re.Match[str]) -> str:
    return bytes.fromhex(found[0].replace("%", "")).decode("utf-8", "replace")
