"""Tells the insertions that a program made in a text from its replacements of values.

A comparison of two texts takes letters that were added to a word for a new word. Written as such a
replacement, two concurrent additions would repeat the word, which in Chinese is a whole clause. The
update of the program shows what it has really deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pycrdt

from crdtmem.api.texts.words import Edit, apply_edits, edits
from crdtmem.crdt.datatypes.yjs_updates import absorb, materialise


def edits_made(held: list[bytes], changes: bytes, roots: Iterable[str]) -> dict[str, list[Edit]]:
    """Return the deletions and insertions that an update makes in some plain texts, by root."""
    document = materialise(held)
    texts = {root: document.get(root, type=pycrdt.Text) for root in roots}
    before = {root: str(text).encode() for root, text in texts.items()}
    deltas: dict[str, list[dict[str, Any]]] = {root: [] for root in texts}
    for root, text in texts.items():
        _observe(text, deltas[root])
    absorb(document, changes)
    return {root: _edits_of(before[root], delta) for root, delta in deltas.items()}


def _observe(text: pycrdt.Text, delta: list[dict[str, Any]]) -> None:
    text.observe(lambda event: delta.extend(event.delta))  # type: ignore[attr-defined]


def _edits_of(old: bytes, delta: list[dict[str, Any]]) -> list[Edit]:
    """Return the steps of a delta, which count bytes, as edits of characters."""
    found: list[Edit] = []
    offset = start = 0
    for step in delta:
        size = step.get("retain", 0) + step.get("delete", 0)
        end = start + len(old[offset : offset + size].decode(errors="replace"))
        if "retain" not in step:
            found.append(Edit(start, end, str(step.get("insert", ""))))
        offset, start = offset + size, end
    return found


def replacing(old: str, made: list[Edit]) -> list[Edit]:
    """Return the edits that change what was there: deletions, and digits added to a number."""
    return [
        edit
        for edit in made
        if edit.start < edit.end
        or (edit.text.isdigit() and any(map(str.isdigit, _neighbours(old, edit.start))))
    ]


def _neighbours(text: str, position: int) -> str:
    return text[max(position - 1, 0) : position + 1]


def edits_of_values(made: list[Edit], old: str, new: str) -> list[Edit]:
    """Return edits from ``old`` to ``new`` that replace whole values, and insert as was made."""
    whole, changing = edits(old, new), replacing(old, made)
    kept = [edit for edit in whole if _touches(edit, changing)]
    added = [edit for edit in made if not _touches(edit, [*kept, *changing])]
    found = sorted(kept + added)
    # The comparison may have aligned equal passages otherwise than the program did.
    return found if apply_edits(old, found) == new else whole


def _touches(edit: Edit, others: list[Edit]) -> bool:
    return any(edit.start <= other.end and other.start <= edit.end for other in others)
