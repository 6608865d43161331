"""Finds in the log the entries that crdtmem has derived from some keys, such as a task's results.

An erasure finds most copies by their subjects. It needs this search if the original named no
subject itself, and was found by a search for words.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from crdtmem.crdt.batch import KeyPlace, Segment, SpaceName, decode_batch
from crdtmem.crdt.datatypes import NESTED
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Field
from crdtmem.crdt.table_index import TASK_PREFIX
from crdtmem.replica.tasks import latest_request


class Copy(NamedTuple):
    """The place of a copy of a subject's data.

    ``field`` is ``None`` for a whole key, and the event's dot for an event of a stream.
    """

    space: SpaceName
    datatype: int
    key: str
    field: Field | None = None


class CopySearch:
    """A search for the states and results of the tasks at ``keys``, whatever persons they name.

    Pass all batches in log order to ``note_copies``. The result is in ``found``.
    """

    def __init__(self, keys: Iterable[KeyPlace] = ()) -> None:
        self.keys = set(keys)
        self.found: dict[Copy, None] = {}
        self._named: re.Pattern[bytes] | None = None

    def note_copies(self, data: bytes) -> None:
        """Note the copies in a batch."""
        if self._named is None:
            self._named = re.compile(b"|".join(re.escape(key.encode()) for *_, key in self.keys))
        if self._named.search(data):
            for segment in decode_batch(data, known_fields=NESTED, from_log=True).segments:
                if segment.values is not None:
                    self.found.update(dict.fromkeys(self._copies_in(segment)))

    def _copies_in(self, segment: Segment) -> Iterator[Copy]:
        if segment.datatype == REGISTER:
            for _, key, _, value, _ in segment.deltas():
                if self._is_of_sought_task(segment.space, key, value):
                    yield Copy(segment.space, REGISTER, key)

    def _is_of_sought_task(self, space: SpaceName, key: str, value: Any) -> bool:
        """Return whether a register holds one of the tasks, or a request with its result."""
        request = latest_request([value])
        if request is not None and (request["result"] is not None or request["error"]):
            key = request["task"]
        return key.startswith(TASK_PREFIX) and (space, REGISTER, key) in self.keys
