"""The catalogue of one space: gives every document a slot, and holds its attributes in arrays.

A slot is a small integer that the lexical and the vector index share. A filter is then an array of
booleans and a score an array of integers, and no step needs a dictionary look-up per document. The
arrays ``before`` and ``after`` link the documents of a thread, so one step along the threads is one
look-up for all candidates.

Invariants: slots depend on the order of arrival, so neither scores nor the order of hits may depend
on slots; ties are ordered by dot. The slot of a removed document is reused, and no array shows
anything of the removed one. The last element of every array stands for ``NONE`` (slot -1) and is
never live.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, repeat
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, SPEAKERS
from crdtmem.crdt.text.spelling import composed
from crdtmem.recall.query_terms import name_words, speaker_before

ONE: Final = 1_000_000
"""The number 1 in scores and shares, which are integers in millionths."""

NONE: Final = -1
"""The slot of no document."""

Slots = NDArray[np.int64]

_ZEROED_ARRAYS: Final = (
    "live", "dots", "recorded_us", "since_us", "expires_us", "marks", "cues", "trust", "confidence",
)  # fmt: skip
_FIRST_CAPACITY: Final = 16
_RESTORE_BATCH: Final = 10_000
_SORTED_AT_ONCE: Final = 128
"""Sorting up to so many scores is quicker than selecting the best of them first."""


@dataclass(slots=True, unsafe_hash=True)
class SearchDocument:
    """A searchable text, named by the dot of the delta that wrote it.

    ``thread`` names the conversation or run that it belongs to, empty for none, and ``position``
    its place there. Without a ``speaker``, a name at the beginning of the text counts as one.
    ``recorded_us`` is the physical time and ``trust`` the trust of the entry's stamp;
    ``confidence`` is between 0 and 1. What the text says holds from ``since_us`` on. ``marks`` are
    its ``labels``; the index adds the ``cues`` that the text shows. ``owners`` are the scopes of
    the text, such as ``("user", "alice")``. ``expires_us`` is 0 for a text that never expires.
    ``vector`` is what the writer sent along (see ``vectors.packed``), not yet validated.
    """

    key: str
    dot: int
    text: str
    speaker: str = ""
    thread: str = ""
    position: int = 0
    recorded_us: int = 0
    trust: int = 0
    confidence: float = 0.0
    since_us: int = 0
    marks: int = 0
    owners: tuple[tuple[str, str], ...] = ()
    expires_us: int = 0
    vector: Any = None

    def as_indexed(self, marks: int, owners: tuple[tuple[str, str], ...]) -> SearchDocument:
        """Return the document as an index holds it: with further marks, and without its vector.

        ``owners`` equal the document's own, and are shared with other documents to save memory.
        """
        return SearchDocument(
            self.key, self.dot, self.text, self.speaker, self.thread, self.position,
            self.recorded_us, self.trust, self.confidence, self.since_us, self.marks | marks,
            owners, self.expires_us,
        )  # fmt: skip

    @property
    def said_by(self) -> str:
        """The speaker: as given, or the name that the text begins with; may be empty."""
        return self.speaker or speaker_before(self.text)


def room_for(needed: int, capacity: int) -> int:
    """Return the next capacity of arrays: a quarter more, since a node may hold thousands."""
    return max(needed, capacity + capacity // 4, _FIRST_CAPACITY)


def grown(array: NDArray[Any], capacity: int, fill: int = 0) -> NDArray[Any]:
    """Return a copy with room for ``capacity`` slots; new slots, and ``NONE``, hold ``fill``."""
    wider = np.full((capacity + 1, *array.shape[1:]), fill, array.dtype)
    wider[: len(array) - 1] = array[:-1]
    return wider


def dot_rows(dots: Sequence[int]) -> NDArray[np.uint64]:
    """Return dots as rows of (replica, sequence), which sort as the dots do."""
    halves = [(dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK) for dot in dots]
    return np.array(halves, np.uint64).reshape(-1, 2)


def ranked(slots: Slots, scores: NDArray[Any], dots: NDArray[np.uint64], count: int) -> Slots:
    """Return the indices of the ``count`` highest scores, the highest first, ties by dot.

    ``scores`` belong to ``slots``; ``dots`` are indexed by slot.
    """
    if len(scores) <= max(count, _SORTED_AT_ONCE):
        order = scores.argsort()[: -count - 2 : -1]
        if len({*scores.take(order).tolist()}) == len(order):
            return order[:count]  # No tie needs the dots.
        return _in_order(slots, scores, dots)[:count]
    found = highest(slots, scores, dots, count)
    return found[_in_order(slots[found], scores[found], dots)]


def highest(slots: Slots, scores: NDArray[Any], dots: NDArray[np.uint64], count: int) -> Slots:
    """Return the indices of ``ranked`` in any order."""
    if len(scores) <= count:
        return np.arange(len(scores))
    ordered = scores.copy()
    ordered.partition(-count)
    found: Slots = (scores >= ordered[-count]).nonzero()[0]
    if len(found) == count:
        return found
    return found[_in_order(slots[found], scores[found], dots)[:count]]


def _in_order(slots: Slots, scores: NDArray[Any], dots: NDArray[np.uint64]) -> Slots:
    tied = dots.take(slots, 0)
    order: Slots = np.lexsort((tied[:, 1], tied[:, 0], -scores))
    return order


def latest(
    slots: Slots, catalogue: Catalogue, count: int, first: NDArray[Any] | None = None
) -> Slots:
    """Return the ``count`` slots that were written last, newest first.

    With ``first``, a column by slot, its highest values come before all others.
    """
    if len(slots) < 2:
        return slots[:count]
    times_us = catalogue.recorded_us[slots]
    if first is None and len(slots) > max(count, _SORTED_AT_ONCE):
        is_kept = times_us >= np.partition(times_us, -count)[-count]
        slots, times_us = slots[is_kept], times_us[is_kept]
    dots = catalogue.dots.take(slots, 0)
    keys = dots[:, 1], dots[:, 0], times_us, *([] if first is None else [first[slots]])
    return slots[np.lexsort(keys)[: -count - 1 : -1]]


class Catalogue:
    """The documents of one space by slot, without their texts: about 500 bytes each."""

    def __init__(self) -> None:
        self.live: NDArray[np.bool_] = np.zeros(1, np.bool_)
        self.dots: NDArray[np.uint64] = np.zeros((1, 2), np.uint64)
        self.before: NDArray[np.int32] = np.full(1, NONE, np.int32)
        self.after: NDArray[np.int32] = np.full(1, NONE, np.int32)
        self.speaker: NDArray[np.int32] = np.full(1, NONE, np.int32)
        self.recorded_us: NDArray[np.int64] = np.zeros(1, np.int64)
        self.since_us: NDArray[np.int64] = np.zeros(1, np.int64)
        self.marks: NDArray[np.uint16] = np.zeros(1, np.uint16)
        self.trust: NDArray[np.int32] = np.zeros(1, np.int32)
        self.confidence: NDArray[np.int32] = np.zeros(1, np.int32)
        self.expires_us: NDArray[np.int64] = np.zeros(1, np.int64)
        self.cues: NDArray[np.uint8] = np.zeros(1, np.uint8)
        """The flags that ``prompt_ranking`` computes when it first needs them; 0 until then."""
        self.has_trusts = False
        """Whether any document has had a trust other than 0."""
        self.has_lone_replies = False
        """Whether the assistant has said any document outside a thread."""
        self.owners = Owners()
        self._documents: list[tuple[str, int, str, str, int] | None] = []
        self._slots: dict[int, int] = {}
        self._free: list[int] = []
        self._threads: dict[str, list[tuple[int, int, int]]] = {}
        self._speakers: dict[str, int] = {}
        self._by_name: dict[str, set[int]] = {}
        self._text_counts: list[int] = []  # how many texts, by speaker's number
        self._free_speakers: list[int] = []  # numbers without a speaker

    def __len__(self) -> int:
        return len(self._slots)

    def __contains__(self, dot: int) -> bool:
        return dot in self._slots

    @property
    def capacity(self) -> int:
        """How many slots there are, in use or not."""
        return len(self.live) - 1

    def __iter__(self) -> Iterator[int]:
        """Iterate over the dots of all documents, in no particular order."""
        return iter(self._slots)

    def slot(self, dot: int) -> int:
        """Return the slot of a document, or ``NONE``."""
        return self._slots.get(dot, NONE)

    def name(self, slot: int) -> tuple[str, int]:
        """Return key and dot of the document in a slot; raise ``KeyError`` if it is free."""
        document = self._documents[slot] if 0 <= slot < len(self._documents) else None
        if document is None:
            raise KeyError(slot)
        return document[0], document[1]

    def names_in(self, slots: Iterable[int]) -> tuple[list[str], list[int]]:
        """Return the keys and the dots of the documents in slots that are in use."""
        documents: list[Any] = [self._documents[slot] for slot in slots]
        return [each[0] for each in documents], [each[1] for each in documents]

    def keys_in(self, slots: Iterable[int]) -> list[str]:
        """Return the keys of the documents in slots that are in use."""
        documents: list[Any] = self._documents
        return [documents[slot][0] for slot in slots]

    def positions_of(self, slots: Iterable[int]) -> NDArray[np.int64]:
        """Return the ``position`` of the documents in slots that are in use."""
        documents: list[Any] = self._documents
        return np.array([documents[slot][4] for slot in slots], np.int64)

    def speaker_of(self, dot: int) -> str:
        """Return the speaker of a document, empty if there is none."""
        found = self._documents[self._slots[dot]] if dot in self._slots else None
        return "" if found is None else found[3]

    @property
    def speakers(self) -> Iterable[str]:
        """The names of all speakers."""
        return self._speakers.keys()

    @property
    def names(self) -> Collection[str]:
        """The words that name speakers."""
        return self._by_name.keys()

    @property
    def has_threads(self) -> bool:
        """Whether any document may have a neighbour."""
        return bool(self._threads)

    def named(self, question: Iterable[str]) -> dict[str, set[int]]:
        """Return the words that name speakers, each with the numbers of those speakers."""
        return {word: self._by_name[word] for word in question if word in self._by_name}

    def named_speakers(self, question: Iterable[str]) -> set[int]:
        """Return the numbers of the speakers that some words name."""
        words = self._by_name.keys() & question if self._by_name else ()
        return {number for word in words for number in self._by_name[word]}

    def only(self, dots: Iterable[int]) -> NDArray[np.bool_]:
        """Return the filter that admits only the documents with these dots."""
        allowed = np.zeros(len(self.live), np.bool_)
        allowed[np.fromiter(map(self._slots.get, dots, repeat(NONE)), np.int64)] = True
        allowed[NONE] = False
        return allowed

    def unexpired(self, now_us: int) -> NDArray[np.bool_]:
        """Return the filter that admits the documents which have not expired."""
        allowed: NDArray[np.bool_] = (self.expires_us == 0) | (self.expires_us > now_us)
        return allowed

    def said_by(self, speaker: str) -> NDArray[np.bool_]:
        """Return the filter that admits the documents of a speaker."""
        is_said: NDArray[np.bool_] = self.speaker == self._speakers.get(speaker, NONE - 1)
        return is_said

    def add_all(self, documents: Iterable[SearchDocument]) -> None:
        """Add documents; one that is present already keeps its slot."""
        new = [*{each.dot: each for each in documents if each.dot not in self._slots}.values()]
        if new:
            freed = [self._free.pop() for _ in range(min(len(new), len(self._free)))]
            first = len(self._documents)
            slots = [*sorted(freed), *range(first, first + len(new) - len(freed))]
            self._put([*zip(slots, new, strict=True)])

    def restore(self, documents: Iterable[tuple[int, SearchDocument]]) -> None:
        """Fill an empty catalogue with (slot, document) pairs in ascending order of slots."""
        given = iter(documents)
        while some := list(islice(given, _RESTORE_BATCH)):
            first = len(self._documents)
            self._free.extend({*range(first, some[-1][0])}.difference(slot for slot, _ in some))
            self._put(some)

    def remove(self, dot: int) -> int:
        """Remove a document and return its former slot, or ``NONE``.

        The slot is not reused before ``free``, because an index may still hold something there.
        """
        slot = self._slots.pop(dot, NONE)
        if slot == NONE:
            return NONE
        found = self._documents[slot]
        assert found is not None, "a slot in use holds a document"
        _, _, thread, speaker, position = found
        self._documents[slot] = None
        self.live[slot] = False
        if speaker:
            self._remove_text_of(speaker)
        self.speaker[slot] = NONE
        if thread:
            self._unlink(thread, (position, dot, slot))
        return slot

    def free(self, slots: Iterable[int]) -> None:
        """Make the slots of removed documents available again."""
        self._free.extend(slots)

    def _put(self, documents: Sequence[tuple[int, SearchDocument]]) -> None:
        """Write documents into free slots, given in ascending order."""
        last = documents[-1][0]
        if last >= self.capacity:
            self._grow(room_for(last + 1, self.capacity))
        self._documents.extend([None] * (last + 1 - len(self._documents)))
        speakers = [document.said_by for _, document in documents]
        for (slot, document), speaker in zip(documents, speakers, strict=True):
            self._documents[slot] = (
                document.key, document.dot, document.thread, speaker, document.position,
            )  # fmt: skip
            self._slots[document.dot] = slot
        at = np.array([slot for slot, _ in documents])
        self.owners.note(at, [document.owners for _, document in documents], self.capacity)
        self.live[at] = True
        self.dots[at] = dot_rows([document.dot for _, document in documents])
        self.speaker[at] = [self._add_text_of(speaker) for speaker in speakers]
        self.recorded_us[at] = [document.recorded_us for _, document in documents]
        self.since_us[at] = [document.since_us for _, document in documents]
        self.marks[at] = [document.marks for _, document in documents]
        self.expires_us[at] = [document.expires_us for _, document in documents]
        self.cues[at] = 0
        self.trust[at] = trusts = [document.trust for _, document in documents]
        self.has_trusts |= any(trusts)
        self.confidence[at] = [
            round(min(max(document.confidence, 0.0), 1.0) * ONE) for _, document in documents
        ]
        for slot, document in documents:
            if document.thread:
                self._link(document.thread, (document.position, document.dot, slot))
            elif document.speaker == SPEAKERS[ASSISTANT_TURN]:
                self.has_lone_replies = True

    def _grow(self, capacity: int) -> None:
        for name in _ZEROED_ARRAYS:
            setattr(self, name, grown(getattr(self, name), capacity))
        for name in ("before", "after", "speaker"):
            setattr(self, name, grown(getattr(self, name), capacity, NONE))

    def _add_text_of(self, speaker: str) -> int:
        """Count one more text of a speaker; return the speaker's number, or ``NONE``."""
        if not speaker:
            return NONE
        number = self._speakers.get(speaker)
        if number is None:
            number = self._free_speakers.pop() if self._free_speakers else len(self._text_counts)
            if number == len(self._text_counts):
                self._text_counts.append(0)
            self._speakers[speaker] = number
            for word in name_words(speaker):
                self._by_name.setdefault(word, set()).add(number)
        self._text_counts[number] += 1
        return number

    def _remove_text_of(self, speaker: str) -> None:
        """Count one text less of a speaker, and free the number after the last one."""
        number = self._speakers[speaker]
        self._text_counts[number] -= 1
        if not self._text_counts[number]:
            del self._speakers[speaker]
            for word in set(name_words(speaker)):
                self._by_name[word].discard(number)
                if not self._by_name[word]:
                    del self._by_name[word]
            self._free_speakers.append(number)

    def _link(self, thread: str, place: tuple[int, int, int]) -> None:
        said = self._threads.setdefault(thread, [])
        insort(said, place)
        at = bisect_left(said, place)
        self._join(said[at - 1][2] if at else NONE, place[2])
        self._join(place[2], said[at + 1][2] if at + 1 < len(said) else NONE)

    def _unlink(self, thread: str, place: tuple[int, int, int]) -> None:
        said = self._threads[thread]
        del said[bisect_left(said, place)]
        if not said:
            del self._threads[thread]
        slot = place[2]
        self._join(int(self.before[slot]), int(self.after[slot]))
        self.before[slot] = self.after[slot] = NONE

    def _join(self, earlier: int, later: int) -> None:
        """Link two slots as neighbours; either may be ``NONE``."""
        if earlier != NONE:
            self.after[earlier] = later
        if later != NONE:
            self.before[later] = earlier


class Owners:
    """The owners of documents (user, agent, session, run), which filter before any scoring.

    Owners are numbered, so that a filter compares one array of integers per kind; 0 means none.
    """

    def __init__(self) -> None:
        self._numbers: dict[tuple[str, str], int] = {}
        self._columns: dict[str, NDArray[np.int32]] = {}

    def note(
        self, slots: Slots, owners: Sequence[tuple[tuple[str, str], ...]], capacity: int
    ) -> None:
        """Set the owners of the documents in slots; ``capacity`` is the number of all slots."""
        numbers = {
            each: {kind: self._number(kind, name) for kind, name in each}
            for each in dict.fromkeys(owners)
        }
        by_slot = [numbers[each] for each in owners]
        for kind in set(self._columns).union(*numbers.values()):
            column = self._columns.get(kind, _NO_COLUMN)
            if len(column) <= capacity:
                column = self._columns[kind] = grown(column, capacity)
            column[slots] = [each.get(kind, 0) for each in by_slot]

    def _number(self, kind: str, name: str) -> int:
        return self._numbers.setdefault((kind, composed(name)), len(self._numbers) + 1)

    def of(self, slots: Slots) -> NDArray[Any]:
        """Return for some slots a number that is equal if they have the same user and agent."""
        users, agents = self._columns.get("user"), self._columns.get("agent")
        found = np.zeros(len(slots), np.int32) if users is None else users[slots]
        return found if agents is None else found.astype(np.int64) << 32 | agents[slots]

    def lacking(self, size: int, kind: str) -> NDArray[np.bool_]:
        """Return by slot whether the document has no owner of a kind; ``size`` is of ``live``."""
        return self._columns[kind] == 0 if kind in self._columns else np.ones(size, np.bool_)

    def mask(self, size: int, owners: Mapping[str, str]) -> NDArray[np.bool_]:
        """Return by slot whether the document has all of these owners; ``size`` is of ``live``."""
        mask = None
        for kind, name in owners.items():
            number = self._numbers.get((kind, composed(name)))
            if number is None:
                return np.zeros(size, np.bool_)
            is_owned: NDArray[np.bool_] = self._columns[kind] == number
            mask = is_owned if mask is None else mask & is_owned
        return np.ones(size, np.bool_) if mask is None else mask


_NO_COLUMN: Final = np.zeros(1, np.int32)
