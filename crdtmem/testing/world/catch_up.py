"""``CatchUp``: when nodes came to hold all that any node held at one moment, such as a healing.

It does not wait for equal vectors, which may never occur while clients go on writing.
"""

from __future__ import annotations

from collections.abc import Mapping

from crdtmem.crdt.version_vector import VersionVector


class CatchUp:
    """Follows the nodes of ``vectors`` from ``began_us`` on. Times are microseconds."""

    def __init__(self, vectors: Mapping[str, Mapping[int, int]], began_us: int) -> None:
        self.began_us = began_us
        self.target = VersionVector()
        for vector in vectors.values():
            self.target.join(vector)
        self.behind = dict.fromkeys(vectors)
        """The nodes that still lack some of it."""
        self.took_us: dict[str, int] = {}
        """The time that each other node has needed."""
        for node, vector in vectors.items():
            self.note(node, vector, began_us)

    def note(self, node: str, vector: Mapping[int, int], now_us: int) -> None:
        """Note what a node holds now."""
        if node in self.behind and all(vector.get(one, 0) >= n for one, n in self.target.items()):
            del self.behind[node]
            self.took_us[node] = now_us - self.began_us

    @property
    def total_us(self) -> int | None:
        """The time that the slowest node has needed; ``None`` while any node is behind."""
        return None if self.behind else max(self.took_us.values(), default=0)
