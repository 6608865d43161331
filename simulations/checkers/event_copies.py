"""Finds, in the ground truth, the copies that retries at other nodes have left of events."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import zip_longest

from crdtmem.crdt.codec import pack
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.store.streams.copies import RETRY_US
from simulations.checkers.operations import Delta


def copies_of(events: Iterable[Delta]) -> dict[int, list[int]]:
    """Return the dots of all copies of each event that has any: its own too, in canonical order."""
    alike: dict[bytes, dict[int, list[tuple[int, int, int]]]] = {}
    for event in events:
        stamp = event.stamp
        if "i" in stamp.metadata:
            content = pack((stamp.metadata["i"], event.value, stamp.metadata.get(SUBJECTS)))
            own = alike.setdefault(content, {}).setdefault(stamp.replica, [])
            own.append((stamp.order, event.dot, stamp.physical_us))
    copies: dict[int, list[int]] = {}
    for by_replica in alike.values():
        for ranks in zip_longest(*map(sorted, by_replica.values())):
            found = sorted(filter(None, ranks))
            for _, dot, at_us in found:
                dots = [one for _, one, its_us in found if abs(its_us - at_us) <= RETRY_US]
                if len(dots) > 1:
                    copies[dot] = dots
    return copies
