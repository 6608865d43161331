"""Holds the texts of a user or of another small space in memory, with their terms as two columns.

A *posting* is the code of a term and the slot of a text that has it. All postings lie in two arrays
that are sorted by code, so one binary search finds the texts for all words of a question, and the
arrays are saved and loaded as they are (see ``column_files``). A code is a hash of 64 bits.

Invariants: scores equal those of ``LexicalIndex`` with the same documents. A removed text is gone
at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from itertools import chain
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.crdt.text.look_alikes import searchable
from crdtmem.crdt.text.scripts import as_indexed
from crdtmem.recall.documents import SearchDocument, Slots
from crdtmem.recall.index_folders import SMALL_FACTS
from crdtmem.recall.lexical import Statistics, Texts, length_of, summed_at_once
from crdtmem.recall.terms import spaced_terms, terms_of_words

_MOST_CHARACTERS: Final = 10_000_000
"""With more text, the postings would take too long to move for each new text."""

_QUICK_TEXTS: Final = 3_000
_QUICK_CHARACTERS: Final = 1_000_000
_BYTES_PER_TEXT: Final = 550
_CODE: Final = np.dtype("<u8")
_SIDES: Final = ("left", "right")


def _codes(terms: Iterable[bytes]) -> NDArray[np.uint64]:
    hashed = b"".join([blake2b(term, digest_size=_CODE.itemsize).digest() for term in terms])
    return np.frombuffer(hashed, _CODE)


def _spaced(texts: Iterable[str]) -> list[bytes]:
    return spaced_terms([*map(as_indexed, texts)])


def _phrase(terms: Sequence[bytes]) -> bytes:
    """Return what ``spaced_terms`` have if their text has a word; several terms are a phrase."""
    return b" %b " % b" ".join(terms)


def add_statistics(statistics: Statistics, texts: Sequence[str], asked: Sequence[str]) -> None:
    """Do as ``Texts.add_to`` for texts that have no index."""
    spaced = _spaced(texts)
    statistics.texts += len(texts)
    statistics.words += sum(map(length_of, texts))
    for word, terms in zip(asked, terms_of_words([*map(searchable, asked)]), strict=True):
        phrase = _phrase(terms)
        statistics.holding[word] += len([one for one in spaced if phrase in one]) if terms else 0


class TextColumns(Texts):
    """The texts of one small space. Any thread may use it, one at a time."""

    def __init__(self) -> None:
        super().__init__()
        self._documents: dict[int, SearchDocument] = {}
        self._codes: NDArray[np.uint64] = np.zeros(0, _CODE)
        self._slots: NDArray[np.int32] = np.zeros(0, np.int32)
        self._characters = 0

    @classmethod
    def of_arrays(
        cls, documents: dict[int, SearchDocument], arrays: Sequence[NDArray[Any]], digest: bytes
    ) -> TextColumns:
        """Return the columns of some documents by slot, with the ``arrays`` that they had."""
        texts = cls()
        texts._documents, texts._digest = documents, digest
        texts._codes, texts._slots, texts._lengths = arrays
        texts._count, texts._words = len(documents), int(texts._lengths.sum())
        texts._characters = sum([len(document.text) for document in documents.values()])
        return texts

    def arrays(self) -> tuple[NDArray[Any], ...]:
        """Return the arrays that a file of the columns holds."""
        return self._codes, self._slots, self._lengths

    @property
    def size_bytes(self) -> int:
        """The memory that the texts and their postings take, roughly."""
        postings = self._codes.nbytes + self._slots.nbytes
        return self._characters + _BYTES_PER_TEXT * len(self) + postings

    @property
    def is_quick(self) -> bool:
        """Whether the texts are so few and short that any search takes only milliseconds."""
        return len(self) <= _QUICK_TEXTS and self._characters <= _QUICK_CHARACTERS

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

    def texts(self, slots: Sequence[int]) -> list[str]:
        """See ``Texts``."""
        held = self._documents
        return [held[slot].text if slot in held else "" for slot in slots]

    def add(self, documents: Iterable[tuple[int, SearchDocument]], *, digest: bytes = b"") -> None:
        """See ``Texts``."""
        if new := dict(documents):
            texts = [document.text for document in new.values()]
            self._post([*new], [{*spaced.split()} for spaced in _spaced(texts)])
            self._documents.update(new)
            self._characters += sum(map(len, texts))
            self._add_lengths([*zip(new, map(length_of, texts), strict=True)])
        self._digest = digest

    def _post(self, slots: list[int], terms: list[set[bytes]]) -> None:
        """Insert the postings of some texts at their places."""
        posted = [*chain.from_iterable(terms)]
        numbers = {term: number for number, term in enumerate(dict.fromkeys(posted))}
        codes = _codes(numbers).take([*map(numbers.__getitem__, posted)])
        order = codes.argsort()
        codes, holders = codes[order], np.repeat(slots, [*map(len, terms)])[order]
        places = self._codes.searchsorted(codes) + np.arange(len(codes))
        is_old = np.ones(len(self._codes) + len(codes), np.bool_)
        is_old[places] = False
        merged = np.empty(len(is_old), _CODE), np.empty(len(is_old), np.int32)
        merged[0][places], merged[0][is_old] = codes, self._codes
        merged[1][places], merged[1][is_old] = holders, self._slots
        self._codes, self._slots = merged

    def remove(self, slots: Iterable[int], *, digest: bytes = b"") -> None:
        """See ``Texts``."""
        removed = [slot for slot in dict.fromkeys(slots) if slot in self._documents]
        for slot in removed:
            self._characters -= len(self._documents.pop(slot).text)
        self._remove_lengths(removed)
        is_kept = self._lengths.take(self._slots) > 0
        self._codes, self._slots = self._codes[is_kept], self._slots[is_kept]
        self._digest = digest

    def relabel(self, documents: Mapping[int, SearchDocument]) -> None:
        """See ``Texts``."""
        for slot, new in documents.items():
            old = self._documents[slot]
            self._documents[slot] = replace(old, marks=new.marks, expires_us=new.expires_us)
        self._digest = b""

    def _holders_of(self, asked: Sequence[str]) -> list[NDArray[np.int32]]:
        by_word = terms_of_words([*map(searchable, asked)])
        # No text has the empty term, so a word without terms matches no text.
        codes = _codes([terms[0] if terms else b"" for terms in by_word])
        firsts = self._codes.searchsorted(codes).tolist()
        ends = self._codes.searchsorted(codes, "right").tolist()
        return [
            self._slots[first:end] if len(terms) < 2 else self._with_phrase(terms)
            for terms, first, end in zip(by_word, firsts, ends, strict=True)
        ]

    def _with_phrase(self, terms: Sequence[bytes]) -> NDArray[np.int32]:
        codes = _codes(terms)
        spans = zip(*[self._codes.searchsorted(codes, at) for at in _SIDES], strict=True)
        slots = [*set.intersection(*[{*self._slots[first:end].tolist()} for first, end in spans])]
        phrase, pairs = _phrase(terms), zip(slots, _spaced(self.texts(slots)), strict=True)
        return np.array([slot for slot, spaced in pairs if phrase in spaced], np.int32)

    def _summed(
        self, holders: Sequence[Any], weights: Sequence[int], allowed: NDArray[np.bool_]
    ) -> tuple[Slots, NDArray[Any]]:
        held = np.concatenate(holders) if holders else self._slots[:0]
        return summed_at_once(held, holders, weights, allowed)
