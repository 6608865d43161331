"""The lexical index of a small space: plain objects in memory, without a database.

An index in SQLite takes some hundred kilobytes and several descriptors, however few texts it has.
Here the terms of a text are one string of bytes, and a search reads all of them: some microseconds
per word and hundred texts.

Invariants: scores equal those of ``LexicalIndex`` with the same documents. A removed text is gone
at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import numpy as np

from crdtmem.crdt.look_alikes import searchable
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.index_folders import SMALL_FACTS
from crdtmem.recall.lexical import Texts, length_of
from crdtmem.recall.postings import Holders
from crdtmem.recall.terms import terms_of, terms_of_word

_MOST_CHARACTERS: Final = 1_000_000
"""With more text, reading all of it for each word would take longer than asking SQLite."""


class SmallTexts(Texts):
    """The texts of one small space. Any thread may use it, one at a time."""

    def __init__(self) -> None:
        super().__init__()
        self._documents: dict[int, SearchDocument] = {}
        self._terms: dict[int, bytes] = {}
        self._characters = 0

    @property
    def size_bytes(self) -> int:
        """The memory that the texts and their terms take, roughly."""
        return 2 * self._characters + 550 * len(self)

    def has_room_for(self, documents: Sequence[SearchDocument]) -> bool:
        """Return whether the index is still small with these documents."""
        characters = self._characters + sum([len(document.text) for document in documents])
        return len(self) + len(documents) < SMALL_FACTS and characters <= _MOST_CHARACTERS

    def documents(self) -> Iterator[tuple[int, SearchDocument]]:
        """See ``Texts``."""
        return iter(sorted(self._documents.items()))

    def document(self, slot: int) -> SearchDocument:
        """See ``Texts``."""
        return self._documents[slot]

    def text(self, slot: int) -> str:
        """See ``Texts``."""
        return self._documents[slot].text if slot in self._documents else ""

    def add(self, documents: Iterable[tuple[int, SearchDocument]], *, stamp: bytes = b"") -> None:
        """See ``Texts``."""
        new = dict(documents)
        terms = terms_of([searchable(document.text) for document in new.values()])
        self._terms.update(zip(new, map(_joined, terms), strict=True))
        self._documents.update(new)
        self._characters += sum([len(document.text) for document in new.values()])
        self._add_lengths([(slot, length_of(document.text)) for slot, document in new.items()])
        self._stamp = stamp

    def remove(self, slots: Iterable[int], *, stamp: bytes = b"") -> None:
        """See ``Texts``."""
        removed = [slot for slot in dict.fromkeys(slots) if slot in self._documents]
        for slot in removed:
            self._characters -= len(self._documents.pop(slot).text)
            del self._terms[slot]
        self._remove_lengths(removed)
        self._stamp = stamp

    def _holders_of(self, asked: Sequence[str]) -> Iterator[Holders]:
        # A word of several terms is a phrase, as in FTS5; a word without terms matches no text.
        everything = b"|".join(self._terms.values())
        for word in asked:
            terms = terms_of_word(searchable(word))
            phrase = _joined(terms)
            # Most words are in no text, which one search shows.
            texts = self._terms.items() if terms and phrase in everything else ()
            yield np.array([slot for slot, held in texts if phrase in held], np.int32)


def _joined(terms: Iterable[bytes]) -> bytes:
    return b" %b " % b" ".join(terms)
