"""Refuses a write whose data was read before an erasure that concerns it.

A write may name the context that it was *made from*. An erasure that this context lacks applies to
the write as if the write had come first. There are two cases:

* The writing replica has joined the erasure, and refuses the write here.
* It has not, for example during a partition. The write then precedes the replica's seen record, so
  every member erases it when the two meet: see ``crdt.subjects``.

The context is therefore neither stored nor replicated.
"""

from __future__ import annotations

import copy

from crdtmem.crdt.entries import NO_METADATA
from crdtmem.crdt.facts.findings import with_finder
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.folds import Folds
from crdtmem.crdt.subjects import MADE_FROM
from crdtmem.errors import ConditionFailed
from crdtmem.replica.dependencies import add_folded
from crdtmem.replica.group_commit import Pending
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.transaction import read_at


def detach_context(pending: Pending, folds: Folds) -> None:
    """Move ``MADE_FROM`` from a transaction's metadata to ``pending``, so that no entry stores it.

    The caller's transaction keeps the context, since the caller may commit it again.
    """
    pending.transaction = transaction = copy.copy(pending.transaction)
    metadata = dict(transaction.metadata)
    pending.made_from = read = read_at(metadata.pop(MADE_FROM)).vector.copy()
    if marks_in(read):
        # The fold has not arrived here, but it includes the earlier ones.
        add_folded(read, folds)
    transaction.metadata = metadata or NO_METADATA


def check_context(pending: Pending, erased: ErasedSubjects) -> ConditionFailed | None:
    """Return the refusal of a write whose context lacks an erasure of its data, or ``None``.

    If such an erasure has only replaced the name of the author, the write gets the pseudonym.
    """
    transaction, context = pending.transaction, pending.made_from
    if context is None or not erased.erasures:
        return None
    if missed := [one for one in erased.concerning(transaction) if erased.lacks(context, one)]:
        return ConditionFailed(
            "this write was made from data that has been erased since it was read",
            hint="drop it; work that begins after the erasure is stored",
            is_erased=True,
            erased_us=max(one.first_us or one.at_us for one in missed),
        )

    def name_now(name: str, _: int = 0) -> str:
        is_erased = any(erased.lacks(context, one) for one in erased.of_author(name))
        return (erased.pseudonym(name) or name) if is_erased else name

    if erased.has_authors:
        transaction.author = name_now(transaction.author)
        transaction.metadata = with_finder(transaction.metadata, name_now, 0)
    return None
