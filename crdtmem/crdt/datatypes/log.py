"""Logs: lists to which agents in every region append, in the same order everywhere.

Each appended value is an entry with a field of its own, named by its dot, so appends never
conflict. A reading sorts the entries canonically, by (order, replica, sequence). This order extends
causality, so an answer never precedes its question. An append that a client retried through another
node has the same operation id; only the first transaction with that id, in canonical order, is
shown.

Replicas with the same entries show the same list. An entry's value never changes. A late entry is
inserted at its place in the order, so a consumer that must not miss it keeps a version vector as
its cursor, not a position.

The order is Lamport's, with the hybrid clock of Kulkarni et al. 2014.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping
from itertools import zip_longest
from typing import Any, ClassVar, Final

from crdtmem.crdt.codec import freeze, pack, thaw
from crdtmem.crdt.datatypes.base import (
    OWN_DOT,
    Call,
    ChangeView,
    Places,
    Reader,
    SlicedType,
    WriteView,
    live_entries,
)
from crdtmem.crdt.entries import (
    OPERATION_ID,
    SEQUENCE_BITS,
    SEQUENCE_MASK,
    Entry,
    Field,
    FirstTransactions,
    dot_text,
    note_transactions,
    originals,
    parse_dot,
    unpack_dot,
)
from crdtmem.crdt.slices import sliced, sorted_in_slices
from crdtmem.errors import ConditionFailed, InvalidValue

MOST_OFFERED: Final = 1_000
"""The most entries of one ``offer``."""


def canonical_order(entry: Entry) -> tuple[int, int]:
    """Return the sort key of the canonical order: order, then replica, then sequence."""
    return entry[2].order, entry[0]


class LogType(SlicedType):
    """An append-only list, in canonical order."""

    name = "log"
    code = 11
    operations: ClassVar[Mapping[str, str]] = {
        "append": "append",
        "extend": "extend",
        "remove": "remove",
        "pop": "pop",
        "offer": "offer",
        "prolong": "prolong",
        "delete": "delete",
    }

    def append(self, view: WriteView, value: Any) -> int:
        """Append one value; returns its dot."""
        return view.put(freeze(value), (), OWN_DOT)

    def restate(self, field: Any, value: Any) -> Call:
        """Return an append of the value."""
        return "append", value

    def retract(self, field: Any, dots: Iterable[int]) -> Call:
        """Return the removal of the entries."""
        return "remove", [list(unpack_dot(dot)) for dot in sorted(dots)]

    def extend(self, view: WriteView, values: Any) -> list[int]:
        """Append several values in the given order; returns their dots."""
        if not isinstance(values, (list, tuple)):
            raise InvalidValue(
                f"the values must be a list, not a {type(values).__name__}",
                hint="pass a list of values",
            )
        frozen = [freeze(value) for value in values]
        return [view.put(value, (), OWN_DOT) for value in frozen]

    def remove(self, view: WriteView, dots: Any) -> int:
        """Remove the named entries, and hidden copies of them that retries wrote.

        ``dots`` are integers, or ``[replica, sequence]`` pairs. Returns how many of the named
        entries were held, without those that a higher trust protects. Raises ``InvalidValue`` for
        anything that is not a dot.
        """
        if not isinstance(dots, (list, tuple)):
            raise InvalidValue(
                f"the dots must be a list, not a {type(dots).__name__}", hint="pass a list of dots"
            )
        fields = dict.fromkeys(_as_dot(dot) for dot in dots)
        named = [entry for field in fields for entry in view.slot(field)]
        copies = _copies_of(named, view)
        for entry in named:
            view.remove(view.supersede((entry,)), entry[0])
        for field, entry in copies:
            view.remove(view.supersede((entry,)), field)
        return len(view.supersede_all(named))

    def offer(self, view: ChangeView, count: Any = 1, apart: Any = False) -> list[list[Any]]:
        """Return dot and value of the last entries, the last one first, for ``pop`` to name.

        It writes nothing. With ``apart``, entries that were just offered to others come last.
        """
        if type(count) is not int or not 1 <= count <= MOST_OFFERED:
            raise InvalidValue(
                f"an offer cannot have {count!r:.40} entries", hint=f"pass 1 to {MOST_OFFERED}"
            )
        chosen = view.offer(view.from_end(), count, apart=bool(apart))
        return [[dot_text(dot), thaw(value)] for dot, value, _ in chosen]

    def pop(self, view: ChangeView, entry: Any = None) -> list[Any]:
        """Remove the last entry; returns its value as the only item of a list, or an empty list.

        ``entry`` is the dot of an offer, which is removed instead, so that all copies of a request
        remove the same. An empty text stands for an empty offer, and removes nothing.

        Raises ``ConditionFailed`` for an entry of higher trust, which the author cannot remove, and
        with ``is_gone`` if the log no longer has the named entry.
        """
        last = view.last() if entry is None else _named(view, entry)
        if last is None:
            return []
        if not view.supersede_all((last,)):
            raise ConditionFailed(
                f"the last entry of {view.key!r:.80} has a trust of {last[2].trust}",
                hint="pop it as an author with at least that trust",
            )
        self.remove(view, [last[0]])
        return [thaw(last[1])]

    def delete(self, view: WriteView) -> None:
        """Remove every entry that was observed."""
        view.remove_each(list(view.fields()))

    def value_in_slices(
        self, place: Places, reader: Reader, also: list[str]
    ) -> Generator[None, None, list[Any]]:
        """Return all values, in canonical order and in slices."""
        values: list[Any] = []
        for part in sliced((yield from _shown(place, reader))):
            values += [thaw(value) for _, value, _ in part]
            yield
        return values


def _shown(place: Places, reader: Reader) -> Generator[None, None, list[Entry]]:
    """Return the live entries in canonical order, without copies that retries wrote."""
    live: list[Entry] = []
    first: FirstTransactions = {}
    for part in sliced(place):
        found = live_entries([slot for _, slot in part], reader)
        note_transactions(first, found)
        live += found
        yield
    ordered = yield from sorted_in_slices(live, canonical_order)
    if not first:
        return ordered
    shown: list[Entry] = []
    for entries in sliced(ordered):
        shown += originals(first, entries)
        yield
    return shown


def _copies_of(named: list[Entry], view: WriteView) -> list[tuple[Field, Entry]]:
    """Return the copies of some entries that retries wrote, with their fields.

    An operation may have appended a value several times. Then the first of these entries is a copy
    of the first, and so on.
    """
    identities = {
        entry[2].metadata[OPERATION_ID] for entry in named if OPERATION_ID in entry[2].metadata
    }
    if not identities:
        return []
    # By operation id and value: the entries of each transaction, which its order and replica name.
    written: dict[tuple[bytes, bytes], dict[tuple[int, int], list[tuple[int, Field, Entry]]]] = {}
    for field, entries in view.retried(identities):
        for entry in entries:
            dot, value, stamp = entry
            identity = stamp.metadata.get(OPERATION_ID)
            if identity is not None and identity in identities:
                transactions = written.setdefault((identity, pack(value)), {})
                alike = transactions.setdefault((stamp.order, stamp.replica), [])
                alike.append((dot, field, entry))
    dots, copies = {entry[0] for entry in named}, dict[int, tuple[Field, Entry]]()
    for transactions in written.values():
        for alike in transactions.values():
            alike.sort()
        for place in zip_longest(*transactions.values()):
            held = [one for one in place if one is not None]
            if any(dot in dots for dot, _, _ in held):
                copies.update({dot: (field, entry) for dot, field, entry in held})
    return [copy for dot, copy in copies.items() if dot not in dots]


def _named(view: ChangeView, text: Any) -> Entry | None:
    """Return the entry that a pop names."""
    if text == "":
        return None
    if (dot := parse_dot(text)) is None:
        raise InvalidValue(f"expected a dot, got {text!r:.60}", hint="pass the dot of an offer")
    for entry in view.live(dot):
        return entry
    raise ConditionFailed(
        f"the log {view.key!r:.80} no longer has the entry {text}",
        hint="ask for another offer",
        is_gone=True,
    )


def _as_dot(dot: object) -> int:
    if type(dot) is int and dot > SEQUENCE_MASK:
        return dot
    if isinstance(dot, (list, tuple)) and len(dot) == 2:
        replica, sequence = dot
        if type(replica) is int and type(sequence) is int and 0 < sequence <= SEQUENCE_MASK:
            return replica << SEQUENCE_BITS | sequence
    raise InvalidValue(
        f"expected a dot, got {dot!r:.60}",
        hint="pass dots as [replica, sequence], as a reading shows them",
    )
