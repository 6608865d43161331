"""The lexical index of a small space: plain objects in memory, without a database.

An index in SQLite takes some hundred kilobytes and several descriptors, however few texts it has.
Here the terms of all texts are one string of bytes, in the order of their slots, and a search reads
all of it: some microseconds per word and hundred texts. Once the searches of a long string have
cost as much as listing the slots of every term, such lists take over, until the next removal.

Invariants: scores equal those of ``LexicalIndex`` with the same documents. A removed text is gone
at once.

A small index is not saved, and is rebuilt when it is next needed. With the embedding model
``static`` or ``hashed``, an index of up to 300 texts is searched on the event loop, because
switching threads would cost more than the search.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, repeat
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.crdt.text.look_alikes import searchable
from crdtmem.crdt.text.scripts import as_indexed
from crdtmem.recall.documents import SearchDocument, Slots
from crdtmem.recall.index_folders import SMALL_FACTS
from crdtmem.recall.lexical import Texts, length_of, summed_at_once
from crdtmem.recall.terms import spaced_terms, terms_of_words

_MOST_CHARACTERS: Final = 1_000_000
"""With more text, reading all of it for each word would take longer than asking SQLite."""

_TINY_TEXTS: Final = 300
_TINY_CHARACTERS: Final = 50_000
_ALWAYS_SCANNED_BYTES: Final = 20_000
_SCANS_PER_LISTING: Final = 60
_BYTES_PER_LIST: Final = 170
_BETWEEN: Final = b"|"
"""Separates the terms of two slots. No term contains it."""


class SmallTexts(Texts):
    """The texts of one small space. Any thread may use it, one at a time."""

    def __init__(self) -> None:
        super().__init__()
        self._documents: dict[int, SearchDocument] = {}
        self._terms = b""
        self._last_slot = 0
        self._lists: dict[bytes, array[int]] = {}
        self._scans = 0
        self._characters = 0

    @property
    def size_bytes(self) -> int:
        """The memory that the texts and their terms take, roughly."""
        lists = _BYTES_PER_LIST * len(self._lists) + self._characters // 2 if self._lists else 0
        return 2 * self._characters + 550 * len(self) + lists

    @property
    def is_tiny(self) -> bool:
        """Whether the texts are so few and short that any search takes only milliseconds."""
        return len(self) <= _TINY_TEXTS and self._characters <= _TINY_CHARACTERS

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

    def add(self, documents: Iterable[tuple[int, SearchDocument]], *, digest: bytes = b"") -> None:
        """See ``Texts``."""
        new = dict(documents)
        terms = spaced_terms([as_indexed(document.text) for document in new.values()])
        self._set_terms(dict(zip(new, terms, strict=True)))
        if self._lists:
            self._list(zip(new, terms, strict=True))
        self._documents.update(new)
        self._characters += sum([len(document.text) for document in new.values()])
        self._add_lengths([(slot, length_of(document.text)) for slot, document in new.items()])
        self._digest = digest

    def remove(self, slots: Iterable[int], *, digest: bytes = b"") -> None:
        """See ``Texts``."""
        removed = [slot for slot in dict.fromkeys(slots) if slot in self._documents]
        for slot in removed:
            self._characters -= len(self._documents.pop(slot).text)
        self._set_terms(dict.fromkeys(removed, b""))
        self._lists, self._scans = {}, 0
        self._remove_lengths(removed)
        self._digest = digest

    def _set_terms(self, terms: Mapping[int, bytes]) -> None:
        if not terms:
            return
        last = max(self._last_slot, *terms)
        by_slot = self._terms.rsplit(_BETWEEN, max(self._last_slot + 1 - min(terms), 0))
        by_slot += [b""] * (last - self._last_slot)
        for slot, held in terms.items():
            by_slot[slot - last - 1] = held
        self._terms, self._last_slot = _BETWEEN.join(by_slot), last

    def _list(self, texts: Iterable[tuple[int, bytes]]) -> None:
        lists = self._lists
        for slot, terms in texts:
            for term in set(terms.split(b" ")):
                (lists.get(term) or lists.setdefault(term, array("I"))).append(slot)

    def _holders_of(self, asked: Sequence[str]) -> list[array[int]]:
        if not self._lists and len(self._terms) > _ALWAYS_SCANNED_BYTES:
            self._scans += len(asked)
            if self._scans > _SCANS_PER_LISTING:
                self._list(enumerate(self._terms.split(_BETWEEN)))
        return [*map(self._holders, terms_of_words([*map(searchable, asked)]))]

    def _holders(self, terms: Sequence[bytes]) -> array[int]:
        if self._lists and len(terms) == 1:
            return self._lists.get(terms[0]) or array("I")
        # A word of several terms is a phrase, as in FTS5; a word without terms matches no text.
        before = self._terms.split(b" %b " % b" ".join(terms))[:-1] if terms else ()
        # The slot of an occurrence is the number of separators before it.
        return array("I", set(accumulate(map(bytes.count, before, repeat(_BETWEEN)))))

    def _summed(
        self, holders: Sequence[array[int]], weights: Sequence[int], allowed: NDArray[np.bool_]
    ) -> tuple[Slots, NDArray[Any]]:
        return summed_at_once(np.frombuffer(b"".join(holders), np.uintc), holders, weights, allowed)
