"""Holds the open indexes of a memory, and chooses the one to close when they take too much.

Small and large indexes have separate allowances, so that a thousand users do not evict an index
that takes seconds to open, nor the reverse. Within each, the index that was used longest ago is
closed first. An index that is only *visited*, by a question to everybody or by an erasure, counts
as the oldest: it stays while there is room, and never displaces another.

The allowances are shares of the memory limit, or less by a setting. While the process is near that
limit they shrink, so that indexes, which can be built again, give way before writes are refused.
Memory and time are inputs here. A small index is also closed once it and its table are idle.

A small index has under 20,000 facts and ten million characters, and is held in RAM. Beside an
SQLite store it is saved when it is closed, if it has 64 texts or more. Small indexes may take a
quarter of a node's memory limit, or 256 MiB in an embedded memory.

A large index is kept in files beside an SQLite store, and in RAM with any other store. Large
indexes may take half of the memory limit, and 64 may be open (fewer with a low ``ulimit -n``).

Writes do not open an index. A node closes indexes above 80% of its memory limit, and reopens the
eight most recent at startup.

Invariant: an index that a question holds is not chosen, unless ``_HELD_FACTOR`` times the allowed
number of large indexes are open.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final
from weakref import WeakSet

from crdtmem.crdt.batch import SpaceName
from crdtmem.recall.index_state import FollowedIndex
from crdtmem.system.open_files import open_files_limit

LARGE_INDEXES: Final = 64
"""At most so many large indexes stay open; fewer if the process may open few files."""

_FILES_PER_INDEX: Final = 5
_FILES_SHARE: Final = 3
"""Large indexes may take one part in so many of the limit of open files."""
_SHARING_FILES: Final[WeakSet[OpenIndexes]] = WeakSet()
"""The holders of large indexes in this process, one per memory, which divide that part."""

_HELD_FACTOR: Final = 2
_SMALL_BYTES: Final = 256 << 20
"""The allowance of small indexes in a process without a known limit; large ones then have none."""
_SMALL_SHARE: Final = 4
_LARGE_SHARE: Final = 2
_LEAST_SHARE: Final = 32
"""One part in so many of the limit is left to each kind of index, whatever else takes memory."""
_SCARCE: Final = 0.8
"""The share of the limit at which indexes give way; writes are refused a little above it."""
_SHRINK_US: Final = 1_000_000
"""The pause between two shrinkings, in which the measurement begins to show the freed memory."""


class _Pool(OrderedDict[SpaceName, FollowedIndex]):
    """The open indexes of one kind, the oldest first."""

    def __init__(self, allowance_bytes: int | None) -> None:
        super().__init__()
        self.allowance_bytes = allowance_bytes
        self.size_bytes = 0

    def excess(self, held: Counter[SpaceName], most: int | None) -> FollowedIndex | None:
        """Return the next index to close, if the pool has too many bytes or over ``most``."""
        over_bytes = 0 if self.allowance_bytes is None else self.size_bytes - self.allowance_bytes
        over = 0 if most is None else len(self) - most
        spares_held = most is None or len(self) < _HELD_FACTOR * most
        newest = next(reversed(self), None)
        for space, index in self.items():
            if over_bytes <= 0 and over <= 0:
                break
            if held[space] and spares_held:
                if index.is_visited:
                    over_bytes, over = over_bytes - index.size_bytes, over - 1
            elif space != newest or index.is_visited:
                # The newest stays whatever its size, or each question would build it again.
                return index
        return None


class OpenIndexes:
    """The open indexes by space. Belongs to the event loop."""

    def __init__(self) -> None:
        self._small, self._large = _Pool(_SMALL_BYTES), _Pool(None)
        self.held: Counter[SpaceName] = Counter()
        """The number of questions that are using a space's index."""
        self._shrinks_at_us = 0
        # The spaces whose indexes are to be closed, unless they are held after a time.
        self._idle: list[SpaceName] = []
        self._idle_before_us = 0
        self._most_bytes: int | None = None

    def limit(self, most_bytes: int) -> None:
        """Set a bound for each of the two allowances."""
        self._most_bytes = self._small.allowance_bytes = self._large.allowance_bytes = most_bytes

    def __len__(self) -> int:
        return len(self._small) + len(self._large)

    def __contains__(self, space: SpaceName) -> bool:
        return space in self._small or space in self._large

    def __getitem__(self, space: SpaceName) -> FollowedIndex:
        return self._pool_of(space)[space]

    def get(self, space: SpaceName) -> FollowedIndex | None:
        """Return the index of a space if it is open; this does not count as a use."""
        return self._small.get(space) or self._large.get(space)

    def all(self) -> list[FollowedIndex]:
        """Return the small indexes and then the large ones, the oldest of each kind first."""
        return [*self._small.values(), *self._large.values()]

    @property
    def size_bytes(self) -> int:
        """The estimated memory of all."""
        return self._small.size_bytes + self._large.size_bytes

    def add(self, index: FollowedIndex) -> None:
        """Add an index in place of any other of its space."""
        self.remove(index.space)
        pool = self._small if index.keeper.is_small else self._large
        index.size_bytes = index.keeper.size_bytes
        pool[index.space] = index
        pool.size_bytes += index.size_bytes
        pool.move_to_end(index.space, last=not index.is_visited)
        if pool is self._large:
            _SHARING_FILES.add(self)

    def remove(self, space: SpaceName) -> None:
        """Remove the index of a space, if it is open."""
        pool = self._pool_of(space)
        if space in pool:
            pool.size_bytes -= pool.pop(space).size_bytes
            if not self._large:
                _SHARING_FILES.discard(self)

    def note_use(self, index: FollowedIndex) -> None:
        """Make an open index the newest."""
        index.is_visited = False
        self._pool_of(index.space).move_to_end(index.space)

    def note_size(self, index: FollowedIndex) -> None:
        """Count an index anew after a change, which may also have made it a large one."""
        pool = self._pool_of(index.space)
        if pool.get(index.space) is not index:
            return
        if index.keeper.is_small is (pool is self._small):
            before, index.size_bytes = index.size_bytes, index.keeper.size_bytes
            pool.size_bytes += index.size_bytes - before
        else:
            self.add(index)

    def excess(self) -> FollowedIndex | None:
        """Return the next index to close, ``None`` if all may stay."""
        while self._idle:
            index = self._small.get(self._idle[-1])
            if index and index.held_at_us <= self._idle_before_us and not self.held[index.space]:
                return index
            self._idle.pop()
        return self._small.excess(self.held, None) or self._large_excess()

    def _large_excess(self) -> FollowedIndex | None:
        if not self._large:
            return None
        files = open_files_limit() // (_FILES_SHARE * len(_SHARING_FILES))
        return self._large.excess(self.held, min(LARGE_INDEXES, files // _FILES_PER_INDEX or 1))

    def note_idle(self, before_us: int, may_close: Callable[[FollowedIndex], bool]) -> None:
        """Choose the small indexes that may be closed, and that were not held since a time."""
        unused = [index for index in self._small.values() if index.held_at_us <= before_us]
        self._idle = [index.space for index in unused if may_close(index)]
        self._idle_before_us = before_us

    def note_memory(self, used_bytes: int, limit_bytes: int, now_us: int) -> None:
        """Set the allowances by the memory of the process and its limit."""
        free_bytes = int(_SCARCE * limit_bytes) - used_bytes
        if free_bytes < 0:
            if now_us < self._shrinks_at_us:
                return
            self._shrinks_at_us = now_us + _SHRINK_US
        least_bytes = limit_bytes // _LEAST_SHARE
        # Small indexes give way first, because they are built again within milliseconds.
        for pool, share in ((self._small, _SMALL_SHARE), (self._large, _LARGE_SHARE)):
            wanted_bytes = max(pool.size_bytes + free_bytes, least_bytes)
            if self._most_bytes is not None:
                wanted_bytes = min(wanted_bytes, self._most_bytes)
            pool.allowance_bytes = min(wanted_bytes, limit_bytes // share)
            free_bytes += max(pool.size_bytes - pool.allowance_bytes, 0)

    def _pool_of(self, space: SpaceName) -> _Pool:
        return self._small if space in self._small else self._large
