"""Turns a new text into an update of a file's document.

The update holds the smallest edits by values. The client id of each insertion follows from its text
and place (``insertions``), so a change that two machines make, such as by a ``git pull`` in both of
their folders, counts once, whatever else each of them changed.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

import pycrdt

from crdtmem.api.texts.insertions import PLACEHOLDER, assign_client_ids
from crdtmem.api.texts.words import Edit, edits
from crdtmem.crdt.datatypes.yjs_format import client_id_in
from crdtmem.crdt.datatypes.yjs_updates import clients_of, materialise
from crdtmem.crdt.file_keys import TEXT_ROOT

_BLANK: Final = re.compile(r"\s")

_EMPTY_DOCUMENT: Final = b"\0\0"
"""The update of a document without content."""


def text_of(updates: Iterable[bytes]) -> str:
    """Return the text in a file's document."""
    return text_in(materialise(updates))


def text_in(document: pycrdt.Doc[Any], root: str = TEXT_ROOT) -> str:
    """Return the text in an open document."""
    return str(document.get(root, type=pycrdt.Text))


def text_update(
    updates: Iterable[bytes],
    new: str,
    root: str = TEXT_ROOT,
    compare: Callable[[str, str], list[Edit]] = edits,
) -> bytes | None:
    """Return the update that makes the text ``new``; ``None`` if it is that already."""
    held = list(updates)
    document = materialise(held, PLACEHOLDER if held else _creator_id(new))
    # Opened before the transaction, in which pycrdt 0.12 would wait for the root for ever.
    text = document.get(root, type=pycrdt.Text)
    old = str(text)
    changes = _widen_edits(old, compare(old, new))
    if not changes:
        return None
    taken = clients_of(document)
    written: list[bytes] = []
    document.observe(lambda event: written.append(event.update))
    with document.transaction():
        _apply(text, old, changes)
    (update,) = written
    return assign_client_ids(update, taken) if held else update


def _creator_id(text: str) -> int:
    """Return the client id that creates a text, so that equal texts give equal updates."""
    named = hashlib.blake2b(_EMPTY_DOCUMENT, digest_size=8, person=b"crdtmem-files")
    named.update(repr([(0, 0, text)]).encode())
    return client_id_in(named.digest()) or 1


def _widen_edits(old: str, changes: Iterable[Edit]) -> list[Edit]:
    """Return the edits, widened so that concurrent replacements of a value do not run together.

    A value at the start of a line has no blank before it. So its edit also replaces the text up to
    the next blank, or else the end of the line before.
    """
    found: list[Edit] = []
    following = [*changes]
    for number, edit in enumerate(following):
        free = following[number + 1].start if number + 1 < len(following) else len(old)
        start, end, text = edit
        if text and start < end and not text[0].isspace() and not text[-1].isspace():
            blank = _BLANK.search(old, end, free)
            if blank is not None:
                edit = Edit(start, blank.end(), text + old[end : blank.end()])
            elif start > (found[-1].end if found else 0) and old[start - 1].isspace():
                edit = Edit(start - 1, end, old[start - 1] + text)
        if found and found[-1].text and edit.text and found[-1].place == edit.place:
            last = found.pop()
            edit = Edit(last.start, edit.end, last.text + edit.text)
        found.append(edit)
    return found


def _apply(text: pycrdt.Text, old: str, changes: Sequence[Edit]) -> None:
    """Make edits of an open text, from its end, so that earlier places stay valid.

    All insertions come first: beside a letter that is deleted they would have another neighbour.
    """
    sizes = _byte_offsets(old, [at for one in changes for at in (one.start, one.place, one.end)])
    added = 0
    for edit in reversed(changes):
        if edit.text:
            text.insert(sizes[edit.place], edit.text)
            added += len(edit.text.encode())
    for edit in reversed(changes):
        if edit.place < edit.end:
            del text[sizes[edit.place] + added : sizes[edit.end] + added]
        added -= len(edit.text.encode())
        if edit.start < edit.place:
            del text[sizes[edit.start] + added : sizes[edit.place] + added]


def _byte_offsets(text: str, places: Sequence[int]) -> dict[int, int]:
    """Return where some places of a text lie in its UTF-8, in which the library counts."""
    ordered = sorted({0, *places})
    sizes = [len(text[start:end].encode()) for start, end in pairwise(ordered)]
    return dict(zip(ordered, accumulate(sizes, initial=0), strict=True))
