"""``SharedCache``: a ``FIFOCache`` behind a lock, for the threads of a program that may fork."""

from __future__ import annotations

from threading import RLock
from typing import overload

from cachetools import FIFOCache

from crdtmem.common.ownership import in_children


class SharedCache[K, V]:
    """The ``most`` keys that were set last. Reading does not renew a key."""

    def __init__(self, most: int) -> None:
        self._cache = FIFOCache[K, V](most)
        self._lock = RLock()
        in_children(self)

    def after_fork(self) -> None:
        """Begin anew in a child if a thread of the parent was in the middle of a call."""
        if not self._lock.acquire(blocking=False):
            self._cache.clear()
        self._lock = RLock()

    def __len__(self) -> int:
        return len(self._cache)

    def __contains__(self, key: K) -> bool:
        return key in self._cache

    def __setitem__(self, key: K, value: V) -> None:
        with self._lock:
            self._cache[key] = value

    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get[T](self, key: K, default: T) -> V | T: ...
    def get[T](self, key: K, default: T | None = None) -> V | T | None:
        """Return the value of a key, or else ``default``."""
        with self._lock:
            return self._cache.get(key, default)

    def pop[T](self, key: K, default: T) -> V | T:
        """Remove a key and return its value, or else ``default``."""
        with self._lock:
            return self._cache.pop(key, default)
