"""Unifies characters that look alike, so that a search finds words however they were typed.

A phone writes ’ for ', a word processor ‑ for -, a Japanese keyboard Ａ for A, and a copied name
may hold a Cyrillic о among Latin letters. Only searches compare texts in this form: stored texts
and names keep the characters in which they were written (see ``spelling``).

All functions are pure, and give the same on every node. The lexical index stores unified texts, so
a change here needs a new format of it: see ``recall.lexical``.

Sources: Unicode Standard Annex #15 (form NFKC), Technical Standard #39 (confusable characters).
"""

from __future__ import annotations

import re
from typing import Final
from unicodedata import normalize

_SPLIT_BY_NFKC: Final = str.maketrans({"´": "'", "″": '"', "™": "", "℠": ""})
"""Characters that form NFKC would replace by letters, by spaces or by several marks."""

_MARKS: Final = str.maketrans(
    {
        **dict.fromkeys("‘’‚‛′‵‹›ʹʻʼʽˈ׳", "'"),
        **dict.fromkeys("“”„‟«»〝〞״", '"'),
        **dict.fromkeys("‐‑‒–—―−⁃", "-"),
        **dict.fromkeys("⁄∕", "/"),
        # Invisible: soft hyphen, joiner of words, marks of direction, selectors of variants.
        **dict.fromkeys("\u00ad\u034f\u061c\u200e\u200f\u2060\ufeff\ufe0e\ufe0f"),
        **dict.fromkeys("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"),
    }
)

_LATIN_OF_CYRILLIC: Final = dict(
    zip("АВЕЅІЈКМНОРСТУХаеѕіјорсух", "ABESIJKMHOPCTYXaesijopcyx", strict=True)
)
_LATIN_OF_GREEK: Final = dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΥΧο", "ABEZHIKMNOPTYXo", strict=True))
_SCRIPTS: Final = (
    str.maketrans({**_LATIN_OF_CYRILLIC, **_LATIN_OF_GREEK}),
    str.maketrans({latin: letter for letter, latin in _LATIN_OF_CYRILLIC.items()}),
    str.maketrans({latin: letter for letter, latin in _LATIN_OF_GREEK.items()}),
)
"""Each writes the letters that look alike in one script: Latin, Cyrillic or Greek."""

_MIXED: Final = re.compile("[A-Za-z][\u0370-\u052f]|[\u0370-\u052f][A-Za-z]")
_WORD: Final = re.compile(r"\w+")


def unified(text: str) -> str:
    """Replace look-alike characters by one standard form, such as ``’`` by ``'``.

    Case and accents are preserved.
    """
    if text.isascii():
        return text
    found = normalize("NFKC", text.translate(_SPLIT_BY_NFKC)).translate(_MARKS)
    # A text of invisible characters stays, since every text contains the empty one.
    return _WORD.sub(_unify_script, found) if _MIXED.search(found) else found or text


def searchable(text: str) -> str:
    """Return the form in which a search compares texts: unified, and without case."""
    if text.isascii():
        return text.lower()
    folded = normalize("NFKC", unified(text).casefold())
    # A capital I has a dot in Turkish or none, which its small letter then keeps.
    return folded.replace("i\u0307", "i").replace("ı", "i")


def typed_forms(texts: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Return other forms in which the same texts may have been typed: unified, and with ’ for '."""
    plain = tuple(map(unified, texts))
    curly = tuple([text.replace("'", "’") for text in plain])
    return [form for form in dict.fromkeys((plain, curly)) if form != texts]


def _unify_script(word: re.Match[str]) -> str:
    """Rewrite a word that mixes scripts in a single script, if look-alike letters allow that.

    For example, a Cyrillic letter in a Latin word becomes the Latin letter of the same shape.
    """
    written = word[0]
    if _MIXED.search(written):
        for script in _SCRIPTS:
            if not _MIXED.search(changed := written.translate(script)):
                return changed
    return written
