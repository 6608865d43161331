"""Defects of shared consumer groups."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.streams.consumer import Consumer
from tests.simulations.planted.vocabulary import Patches


def buckets_pass_events_unread(patches: Patches) -> None:
    """A consumer commits a whole page at once, also the events that it has not handed out."""
    hand_out = Consumer.hand_out

    def hasty(self: Consumer, most: int) -> Any:
        handed = hand_out(self, most)
        self.skip(self._page_end.vector)
        return handed

    patches.replace(Consumer, "hand_out", hasty)


def events_overtake_their_key(patches: Patches) -> None:
    """A consumer hands out the events of a batch from last to first."""
    hand_out = Consumer.hand_out

    def backwards(self: Consumer, most: int) -> Any:
        events, exhausted = hand_out(self, most)
        return events[::-1], exhausted

    patches.replace(Consumer, "hand_out", backwards)


def transactions_leave_the_position(patches: Patches) -> None:
    """A transaction that counts events is accepted without moving their buckets."""
    commit_step = Consumer.commit_step

    def without_position(self: Consumer) -> Any:
        commit_step(self)
        return self.empty_step()

    patches.replace(Consumer, "commit_step", without_position)
