"""Remembers what listings have learned by merging siblings, such as that they do not clash.

Siblings that merge stay stored until their key is written again, and a monitor counts conflicts all
the time. Entries never change, so an answer about some of them holds for as long as they are there.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Final

from crdtmem.crdt.entries import Entry
from crdtmem.crdt.table import Table

SPARE_ANSWERS: Final = 1_024
_ANSWERS_PER_PLACE: Final = 2


def name_of_siblings(entries: Iterable[Entry]) -> tuple[int, ...]:
    """Return what tells some entries from all others, without any of their data."""
    return tuple([number for dot, _, stamp in entries for number in (dot, stamp.order)])


class SiblingMemo:
    """Answers by the names of siblings: at most four for each contested place, and some spare."""

    def __init__(self, contested: Callable[[], Iterable[Table]]) -> None:
        self._contested = contested
        self._answers = OrderedDict[Hashable, Any]()
        self._most = SPARE_ANSWERS

    def __len__(self) -> int:
        return len(self._answers)

    def get[T](self, name: Hashable, find_out: Callable[[], T]) -> T:
        """Return the answer under a name, for which ``find_out`` is called only the first time."""
        if name in self._answers:
            self._answers.move_to_end(name)
            known: T = self._answers[name]
            return known
        answer = self._answers[name] = find_out()
        if len(self._answers) > self._most:
            self._drop_unused()
        return answer

    def _drop_unused(self) -> None:
        """Drop the answers that were used longest ago, as those about superseded siblings were."""
        needed = _ANSWERS_PER_PLACE * sum([len(table.contested) for table in self._contested()])
        while len(self._answers) > needed + SPARE_ANSWERS // 2:
            self._answers.popitem(last=False)
        self._most = 2 * needed + SPARE_ANSWERS

    def forget(self) -> None:
        """Drop all answers."""
        self._answers.clear()
