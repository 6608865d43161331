"""Cleans the paths of files: relative, without ``.`` and ``..``, and never above the root.

Agents type paths as they like: ``/notes/a.md``, ``./notes//a.md`` and ``notes/b/../a.md`` all mean
``notes/a.md``. A path that leads above the root is refused. Letters are kept in Unicode's
composed form (NFC), because some file systems return the decomposed one.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from crdtmem.errors import InvalidValue

_CONFLICT: Final = re.compile(r" \(conflict [0-9a-f]{6}\)")

_REFUSED: Final = frozenset({"Cc", "Cs"})
"""Categories of Unicode: control characters, and halves of letters."""

_HINT: Final = 'name it as in "notes/today.md"'


def clean_path(path: str) -> str:
    """Return a path in its one form; the root is ``""``. Raises ``InvalidValue``."""
    if not isinstance(path, str):
        raise InvalidValue(f"a path must be a str, not {path!r:.60}", hint=_HINT)
    # Nearly all paths are printable, which is found out much faster.
    if not path.isprintable() and any(unicodedata.category(one) in _REFUSED for one in path):
        raise InvalidValue(f"the path {path!r:.80} holds control characters", hint=_HINT)
    names: list[str] = []
    for name in unicodedata.normalize("NFC", path).split("/"):
        if name == "..":
            if not names:
                raise InvalidValue(f"the path {path!r:.80} leads above the root", hint=_HINT)
            names.pop()
        elif name not in ("", "."):
            names.append(name)
    return "/".join(names)


def file_path(path: str) -> str:
    """Return the path of a file in its one form. Raises ``InvalidValue``, also for the root."""
    cleaned = clean_path(path)
    if not cleaned:
        raise InvalidValue(f"the path {path!r:.80} names no file", hint=_HINT)
    return cleaned


def conflict_path(path: str, hashed: str) -> str:
    """Return the path of the conflict copy of a content: ``NAME (conflict HASH).EXT``."""
    folder, slash, name = original_path(path).rpartition("/")
    stem, point, ending = name.rpartition(".")
    if not stem:
        stem, point, ending = name, "", ""
    return f"{folder}{slash}{stem} (conflict {hashed[:6]}){point}{ending}"


def original_path(path: str) -> str:
    """Return the path of the file of which ``path`` names a conflict copy."""
    return _CONFLICT.sub("", path)


def is_conflict_path(path: str) -> bool:
    """Return whether a path is that of a conflict copy."""
    return _CONFLICT.search(path.rpartition("/")[2]) is not None


def is_below(path: str, folder: str) -> bool:
    """Return whether a clean path lies in a clean folder, at any depth."""
    return not folder or path.startswith(f"{folder}/")


def parents_of(path: str) -> list[str]:
    """Return the folders that a clean path lies in, without the root."""
    return [path[:end] for end, letter in enumerate(path) if letter == "/"]
