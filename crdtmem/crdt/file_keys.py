"""Recognises the keys that belong to a file: ``api.files.records`` describes what they hold."""

from __future__ import annotations

import re
from typing import Final

HASH_LETTERS: Final = 32
ID_LETTERS: Final = 12
TEXT_ROOT: Final = "text"
"""The name of the root that holds the text in a file's document."""

_FILE_KEY: Final = re.compile(rf"[^/].*//[0-9a-f]{{{ID_LETTERS}}}", re.DOTALL)
_BLOB_KEY: Final = re.compile(rf"//.+//[0-9a-f]{{{HASH_LETTERS}}}", re.DOTALL)


def is_file_key(key: str) -> bool:
    """Return whether a key has the form of a file's id, or of a link to one."""
    return _FILE_KEY.fullmatch(key) is not None


def is_blob_key(key: str) -> bool:
    """Return whether a key has the form of a file's blob."""
    return _BLOB_KEY.fullmatch(key) is not None


def file_of(key: str) -> str | None:
    """Return the id of the file whose record or content a key may hold, by its form."""
    if is_blob_key(key):
        return key[2:].rpartition("//")[0]
    return key if is_file_key(key) else None
