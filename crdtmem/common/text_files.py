"""Decodes the text files that users supply: rules, receipts, settings, keys and imports.

They are UTF-8, or the UTF-16 or UTF-32 that ``json.detect_encoding`` recognises. The locale of the
process never counts.
"""

from __future__ import annotations

import json
import re
import unicodedata
from typing import Any, Final

from crdtmem.errors import InvalidValue

_MARKED: Final = ("utf-8-sig", "utf-16", "utf-32")
"""The encodings that ``json.detect_encoding`` returns for a byte-order mark."""

_FENCE: Final = re.compile(r"^[ \t]*(```|~~~)", re.MULTILINE)
_LOOKALIKES: Final = frozenset({"Zs", "Zl", "Zp", "Cf", "Pi", "Pf"})
"""The Unicode categories of spaces, invisible marks and typographic quotes."""


def encoding_of(start: bytes, named: str | None = None) -> str:
    """Return the encoding of a file by its first bytes; a byte-order mark overrules ``named``."""
    found = json.detect_encoding(start)
    return named if named and found not in _MARKED else found


def text_of(content: bytes, name: object) -> str:
    """Return the text of a file with line feeds. Raises ``InvalidValue``, which names the line."""
    encoding = encoding_of(content)
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise InvalidValue(
            f"{name} is not {encoding.removesuffix('-sig').upper()} in line {line}",
            hint="save it as UTF-8",
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def toml_of(text: str, name: object = "the file") -> dict[str, Any]:
    """Return the table in a text of TOML. Raises ``InvalidValue``, which names the place."""
    import tomllib  # Imported late: clients that read only keys or JSON start faster.

    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        words = f"{name} is not TOML: {error}{pasted_cause(error.doc, error.pos)}"
        raise InvalidValue(words, hint="correct it by hand; see https://toml.io") from error


def pasted_cause(text: str, position: int) -> str:
    """Return a suffix for the message of a syntax error in JSON or TOML at a position.

    It names what a text from a chat or a web page often has there, and is empty for other errors.
    """
    sign = text[position : position + 1]
    if not sign.isascii() and unicodedata.category(sign) in _LOOKALIKES:
        name = unicodedata.name(sign, "character").lower()
        return f"; replace or remove the {name} (U+{ord(sign):04X}) there"
    return "; remove the Markdown code fence (```)" if _FENCE.search(text) else ""
