"""The wire form of folds, which a node sends to a client once: see ``crdt.fold_index``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from crdtmem.api.wire.values import checked
from crdtmem.crdt.fold_index import KNOWN_FOLDS, LinkedFold
from crdtmem.crdt.version_vector import VersionVector

FOLLOW_FOLDS: Final = "follow_folds"
"""The request for all folds but a number of first ones, and for each later one."""


def offer_folds(folds: Sequence[LinkedFold]) -> list[Any]:
    """Return the number of folds for a greeting, then the mark of each writer's last one."""
    return [len(folds), *{fold.writer: fold.mark for fold in folds}.values()]


@checked
def known_of_offer(offer: Any) -> tuple[int, int]:
    """Return how many of the offered folds need not be sent, and how many there are."""
    count, *marks = offer
    return count if all(KNOWN_FOLDS.find(*mark) for mark in marks) else 0, count


def encode_fold(fold: LinkedFold) -> tuple[Any, ...]:
    """Return a fold as plain values."""
    return fold.writer, fold.sequence, VersionVector(fold.cuts).flat(), fold.base and fold.base.mark


@checked
def learn_fold(body: Any) -> None:
    """Add an encoded fold to those of this process, if its base is among them."""
    writer, sequence, cuts, mark = body
    base = None if mark is None else KNOWN_FOLDS.find(*mark)
    if base or mark is None:
        KNOWN_FOLDS.add(LinkedFold(writer, sequence, VersionVector.from_flat(cuts), base))
