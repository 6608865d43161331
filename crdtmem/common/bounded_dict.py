"""A dictionary that drops its oldest key beyond a number of keys.

Caches that are bounded in bytes, or that act on what they drop, keep their own accounts.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


class BoundedDict(OrderedDict[K, V]):
    """The ``most`` keys that were last ``put``, oldest first. Reading does not renew a key.

    Only ``put`` keeps the bound, so that all other methods have the speed of a ``dict``.
    """

    def __init__(self, most: int) -> None:
        super().__init__()
        self._most = most

    def put(self, key: K, value: V) -> None:
        """Set a key and make it the newest; drop the oldest if there are then too many."""
        self[key] = value
        self.move_to_end(key)
        if len(self) > self._most:
            self.popitem(last=False)
