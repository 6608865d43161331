"""Recognises the registers in which crdtmem keeps its own records, such as tasks and leases.

The fields of such a record belong together: a task that had the state of one version and the worker
of another would be handed out twice. So their writes get no marks (see ``crdt.edits``), and
concurrent versions stay whole. A record that is written only once needs no rule here, because a
first write has no marks anyway.

A rule for merging names the key or the shape of the value too, so that a program's own space called
``tasks`` or ``threads`` still merges.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import FEED_LEASE, LEARNER_SIGN, LEARNING
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.streams.summary import is_summary
from crdtmem.crdt.table_index import JOBS_LABEL, REQUEST_PREFIX, TASK_PREFIX, TASKS_LABEL

BLOB: Final = "$blob"
"""The only name of the dict that describes a blob."""

BRIDGES: Final = "bridges"
"""The label of the space, below that of the data, in which bridges keep their own records."""

FAILED_TURN, PAUSED_TURN = "failed:", "paused "
"""The prefixes of the keys of turns that a learner has set aside, and of turns that wait."""

COMPARING: Final = "comparing"
"""The subspace with the cursors of learners, and with the tasks of comparisons."""

FINDER_CURSOR: Final = "cursor"
"""The prefix of the keys of those cursors."""

RETRY_RECORD_PREFIX: Final = "idempotency/"
"""The prefix of the keys, beside the tasks, by which a node recognises a retried request."""

JUDGE_LEASE: Final = "judge:lease"
"""The key of a judge's lease; with a scope, a hash of the scope follows."""

LEASES_LABEL: Final = "settling-leases"
"""The last label of the space that holds the leases of the settlers of the space above it."""

THREADS, CHANNELS = "threads", "channels"
"""The second of the four labels of the spaces of a LangGraph thread."""

LEAVES: Final = "/leaves"
"""The key, among a thread's channels, of the register that names its newest checkpoints."""

GENERATION: Final = "generation"
"""In a record or leaf: how often the thread had been deleted when the run read it; absent for 0."""

REQUIRE_RUN: Final = "require_run"
"""The operation on the leaves that refuses an outdated run: see ``replica.staging.thread_runs``."""

NOTES_KEY: Final = re.compile(r"[a-z ]+ [a-z2-7]{26}")
"""The key of a set of ``Notes`` beside facts."""

_OF_BRIDGES: Final = frozenset({(BRIDGES, "parts"), (BRIDGES, "scopes")})
_PREFIXES_BY_LABEL: Final = {
    TASKS_LABEL: (TASK_PREFIX, REQUEST_PREFIX, RETRY_RECORD_PREFIX),
    LEARNING: (FEED_LEASE, LEARNER_SIGN, FAILED_TURN, PAUSED_TURN),
    COMPARING: (FINDER_CURSOR,),
}
_THREAD_LABELS: Final = 4


class OwnRecords:
    """Tells crdtmem's records from a program's values in one space."""

    __slots__ = ("_is_of_bridge", "_is_of_thread", "_prefixes", "fill_space")

    def __init__(self, space: SpaceName) -> None:
        self.fill_space = (
            space in HIDDEN_SPACES or space[-1] == JOBS_LABEL or space[-2:] in _OF_BRIDGES
        )
        """Whether all registers of the space are such records."""
        below = _PREFIXES_BY_LABEL.get(space[-1], ()) if len(space) > 1 else ()
        self._prefixes = JUDGE_LEASE, *below
        self._is_of_bridge = BRIDGES in space[1:][-2:]
        self._is_of_thread = len(space) == _THREAD_LABELS and space[1] in (THREADS, CHANNELS)

    def may_lie_under(self, key: str) -> bool:
        """Return whether the name of a key alone shows a task, lease, cursor or checkpoint."""
        is_whole = self.fill_space or self._is_of_bridge or self._is_of_thread
        return is_whole or key.startswith(self._prefixes)

    def include(self, key: str, value: Any) -> bool:
        """Return whether a frozen value, in a register or a map with this key, is a record."""
        if self.fill_space or key.startswith(self._prefixes):
            return True
        if "/" in key and (file_of(key) is not None or is_summary(value)):
            return True
        if type(value) is dict and BLOB in value:
            return True
        return self._is_of_thread and (key == LEAVES or _is_of_checkpoint(value))


own_records: Final = lru_cache(maxsize=4_096)(OwnRecords)
"""Returns the ``OwnRecords`` of a space, from a cache."""


def is_unlisted(space: SpaceName) -> bool:
    """Return whether exports, and feeds and selections of many spaces, leave a space out."""
    return space in HIDDEN_SPACES or space[-1:] == (LEASES_LABEL,)


def _is_of_checkpoint(value: Any) -> bool:
    """Return whether a value is the record of a checkpoint, a head, or a pending write."""
    match value:
        case {"token": str(), "tips": dict()} | {"token": str(), "id": str()}:
            return True
        case (str(), str(), bytes() | None):
            return True
    return False
