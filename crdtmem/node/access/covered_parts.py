"""Filters a change feed of all spaces for an API key that covers only some of them.

A part without any covered change only moves the cursor. One such part per ``_QUIET_US`` is sent, so
that a reader that reconnects continues from a recent cursor. The part that reaches the context at
which the feed was opened is always sent: an undo reads up to there, and would wait for ever.
"""

from __future__ import annotations

from typing import Final

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.batch import SpaceTest
from crdtmem.crdt.version_vector import Context
from crdtmem.runtime.shared_changes import FeedPiece, SharedPart

_QUIET_US: Final = 5_000_000


class CoveredParts:
    """Filters the parts of one feed: keeps the changes of spaces for which ``sees`` is true."""

    def __init__(self, sees: SpaceTest, opened_at: Context) -> None:
        self._sees = sees
        self._unreached: Context | None = opened_at
        self._sent_us = elapsed_us()

    def of(self, part: SharedPart) -> SharedPart | None:
        """Return a part with its covered changes; ``None`` if the part need not be sent."""
        changes = [
            change for piece in part.pieces for change in piece.changes if self._sees(change.space)
        ]
        now_us = elapsed_us()
        if (
            self._unreached is not None
            and part.cursor is not None
            and self._unreached <= part.cursor
        ):
            self._unreached = None
        elif not changes and now_us - self._sent_us < _QUIET_US:
            return None
        self._sent_us = now_us
        return SharedPart(part.cursor, [FeedPiece(changes)] if changes else [])
