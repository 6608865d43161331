"""Notes which API key reads which space, once a day, for the audit log.

A record per read would turn every read into a write. So each node notes a space when a key first
reads it there on a day (UTC). After ``_MOST_SPACES`` of them it notes ``further spaces`` once.

``Grant.read`` caches the spaces that were noted today, so only the first read of a space reaches
``note``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.units import DAY_US
from crdtmem.node.access.grant import Grant
from crdtmem.node.access.key_records import MOST_KEYS

_MOST_SPACES: Final = 100


class DailyReads:
    """Tracks which spaces each API key has read today, to audit only the first read of each.

    ``write`` is called with the grant and the text of each audit record.
    """

    def __init__(self, write: Callable[[Grant, str], None]) -> None:
        self._write = write
        self._day = 0
        self._noted: dict[str, set[Any]] = {}

    def begins_day(self, now_us: int) -> bool:
        """Return whether a new day (UTC) has begun since the last call.

        If so, the caller has to clear ``Grant.read`` of every grant in use.
        """
        day = now_us // DAY_US
        if day == self._day:
            return False
        self._day = day
        self._noted.clear()
        return True

    def note(self, grant: Grant, space: Any) -> None:
        """Note a read that was allowed; ``space`` is a name, a prefix, or empty for all spaces."""
        if space and grant.has_seen(space):
            grant.add_read(space)
        if space == SYSTEM_SPACE:
            # Clients read policies there.
            return
        noted = self._noted.get(grant.key_id)
        if noted is None:
            if len(self._noted) >= MOST_KEYS:
                self._noted.clear()
            noted = self._noted[grant.key_id] = set()
        place = space or ()
        if place in noted or len(noted) > _MOST_SPACES:
            return
        noted.add(place)
        if len(noted) > _MOST_SPACES:
            self._write(grant, "further spaces")
        else:
            self._write(grant, f"space {space_text(place)}" if place else "all spaces of the key")
