"""Walks over the conflicts of a replica that need a decision, and judges the same siblings once."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import cache, partial
from typing import NamedTuple

from crdtmem.api.conflicts import forked_thread, open_conflicts
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.reader import ContestedPlace
from crdtmem.replica.sibling_memo import SiblingMemo


class OpenPlace(NamedTuple):
    """A conflict that is built on request; it ``stands_alone`` unless it is of a fork or a file."""

    conflict: Callable[[], Conflict]
    stands_alone: bool


def open_places(
    memo: SiblingMemo, places: Iterable[ContestedPlace | None]
) -> Iterator[OpenPlace | None]:
    """Yield the places that ``open_conflicts`` keeps, and ``None`` where the caller can pause."""
    for place in places:
        if place is None:
            yield None
            continue
        conflict = cache(partial(_conflict_of, place))
        judge = partial(_judged, conflict)
        is_open, stands_alone = judge() if place.name is None else memo.get(place.name, judge)
        yield OpenPlace(conflict, stands_alone) if is_open else None


def conflicts_at(
    memo: SiblingMemo, places: Iterable[ContestedPlace | None], *, merged: bool
) -> Generator[None, None, list[Conflict]]:
    """Return the open conflicts among places, or with ``merged`` all of them, in slices."""
    conflicts: list[Conflict] = []
    for conflict in each_conflict(memo, places, merged=merged):
        conflicts += [] if conflict is None else [conflict]
        yield
    return conflicts


def each_conflict(
    memo: SiblingMemo, places: Iterable[ContestedPlace | None], *, merged: bool
) -> Iterator[Conflict | None]:
    """Yield what ``conflicts_at`` returns, and ``None`` where the caller can pause."""
    if merged:
        return (None if place is None else _conflict_of(place) for place in places)
    return (None if place is None else place.conflict() for place in open_places(memo, places))


def _conflict_of(place: ContestedPlace) -> Conflict:
    return Conflict(*place.row())


def _judged(build: Callable[[], Conflict]) -> tuple[bool, bool]:
    conflict = build()
    stands_alone = forked_thread(conflict) is None and not is_file_key(conflict.key)
    return any(True for _ in open_conflicts([conflict])), stands_alone
