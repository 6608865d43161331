"""Resolvers that choose one of the siblings.

Each takes the maximum of a total order that ends in the dot, so that siblings never tie. ``latest``
compares physical times first, which is what users mean by it. A clock that was ahead then wins
wrongly, but nothing is lost: the siblings are kept until the next write supersedes them all.
"""

from __future__ import annotations

import math
from typing import Any

from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import CONFIDENCE, Entry
from crdtmem.crdt.resolvers.base import recency
from crdtmem.crdt.resolvers.order import order_key


def latest(entries: tuple[Entry, ...]) -> Any:
    """Return the value written last, by physical stamp, then order, then dot."""
    return (entries[0] if len(entries) == 1 else max(entries, key=recency))[1]


def maximum(entries: tuple[Entry, ...]) -> Any:
    """Return the greatest value in the total order of values."""
    return max((entry[1] for entry in entries), key=order_key)


def minimum(entries: tuple[Entry, ...]) -> Any:
    """Return the least value in the total order of values."""
    return min((entry[1] for entry in entries), key=order_key)


def most_trusted(entries: tuple[Entry, ...]) -> Any:
    """Return the value of the most trusted author; among equals the latest."""
    return max(entries, key=lambda entry: (entry[2].trust, recency(entry)))[1]


def most_confident(entries: tuple[Entry, ...]) -> Any:
    """Return the value with the highest confidence; among equals the latest.

    An entry without a confidence ranks below all others.
    """
    return max(entries, key=lambda entry: (_confidence(entry), recency(entry)))[1]


def _confidence(entry: Entry) -> float:
    """Return the confidence of an entry, minus infinity if it has none."""
    given = entry[2].metadata.get(CONFIDENCE)
    if (type(given) is int or type(given) is float) and not math.isnan(given):
        return float(given)
    return -math.inf


def majority(entries: tuple[Entry, ...]) -> Any:
    """Return the value with the most authors; among equals the one with the latest vote.

    An author has one vote per value, also when writing from several regions. Entries without an
    author count by replica.
    """
    voters: dict[bytes, set[str | int]] = {}
    newest: dict[bytes, Entry] = {}
    for entry in entries:
        _, value, stamp = entry
        ballot = pack(value)
        voters.setdefault(ballot, set()).add(stamp.author or stamp.replica)
        if ballot not in newest or recency(entry) > recency(newest[ballot]):
            newest[ballot] = entry
    winner = max(newest, key=lambda ballot: (len(voters[ballot]), recency(newest[ballot])))
    return newest[winner][1]


def manual(entries: tuple[Entry, ...]) -> Any:
    """Return the value if all siblings agree on it, else ``None``.

    The reading is marked contested and holds the siblings; a write that observed them decides the
    question.
    """
    first = entries[0][1]
    if len(entries) > 1:
        encoded = pack(first)
        if any(pack(value) != encoded for _, value, _ in entries[1:]):
            return None
    return first
