"""Decides which clusters may use an archive, from the object ``owners`` in it.

A memory founds a new cluster when it is restored, moved or split, so a cluster inherits the archive
from the one that it descends from. A copy that knows that it is one has no such descent.

A copy on another machine looks like a restore, and only its original can tell: a cluster that still
runs bars those that have inherited its place. So an heir deletes nothing for ``PROBATION_US``,
unless its original is known to be gone.

Members may replace the object at the same time. Each adds again what was lost at its next check.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Set
from typing import Final, NamedTuple

from crdtmem.crdt.entries import shard_of_replica
from crdtmem.errors import ConfigError, StoreCorrupt

OWNERS: Final = "owners"
"""The name of the object."""

CHECK_US: Final = 60_000_000
"""How often a running member reads the object."""

PROBATION_US: Final = 150_000_000

_MOST_CLUSTERS: Final = 500


class Claimant(NamedTuple):
    """A member that wants to use an archive.

    ``lineage`` is its cluster, and those that it descends from. ``writers`` are their replicas.
    """

    lineage: tuple[int, ...]
    writers: Set[int]
    now_us: int
    may_write: bool = True
    is_shard: bool = False
    is_copy: bool = False
    is_original_gone: bool = False
    has_marked: bool = False
    """Whether its memory has recorded that an archive lists it."""


class Owner(NamedTuple):
    """A cluster, the first one of its memory, and the end of its probation."""

    cluster: int
    memory: int
    trusted_us: int = 0

    def has_place_of(self, other: Owner) -> bool:
        """Return whether two clusters are the same shard of the same memory."""
        is_same_shard = shard_of_replica(self.cluster) == shard_of_replica(other.cluster)
        return is_same_shard and self.memory == other.memory


class Owners(NamedTuple):
    """The clusters that have used an archive, in the order of their arrival, and those barred."""

    listed: tuple[Owner, ...] = ()
    barred: tuple[int, ...] = ()

    def encode(self) -> bytes:
        """Return the object, with the first cluster of each memory and the latest others."""
        old, new = self.listed[:-_MOST_CLUSTERS], self.listed[-_MOST_CLUSTERS:]
        kept = [*[one for one in old if one.cluster == one.memory], *new]
        listed = [[f"{one.cluster:016x}", f"{one.memory:016x}", one.trusted_us] for one in kept]
        barred = [f"{one:016x}" for one in self.barred[-_MOST_CLUSTERS:]]
        return json.dumps({"listed": listed, "barred": barred}).encode()

    @classmethod
    def decode(cls, data: bytes) -> Owners:
        """Read the object. Raises ``StoreCorrupt``."""
        try:
            value = json.loads(data)
            listed = [Owner(int(a, 16), int(b, 16), int(us)) for a, b, us in value["listed"]]
            return cls(tuple(listed), tuple(int(one, 16) for one in value["barred"]))
        except ValueError, TypeError, KeyError:
            words = f"the object {OWNERS!r} of the archive is damaged"
            raise StoreCorrupt(words, hint="restore it from a copy, or delete it") from None

    def find(self, cluster: int) -> Owner | None:
        """Return the entry of a cluster."""
        return next((one for one in self.listed if one.cluster == cluster), None)

    def after_check(self, who: Claimant, writers: Callable[[], Set[int]]) -> Owners:
        """Return the owners once a member uses the archive. Raises ``ConfigError`` if it must not.

        ``writers`` lists the archive, and returns the writers of its slices.
        """
        own = Owner(who.lineage[0], who.lineage[-1])
        for cluster in who.lineage:
            if cluster in self.barred:
                raise _refusal("the archive is in use by another copy of this memory", who)
            if (found := self.find(cluster)) is not None:
                if cluster != own.cluster:
                    return self._with_heir(own, who)
                later = self.listed[self.listed.index(found) + 1 :]
                return self._without([one for one in later if one.has_place_of(own)])
        self._require_room(who, writers())
        # An ancestor that has not claimed the archive yet finds its place later.
        ancestors = [Owner(one, own.memory) for one in reversed(who.lineage[1:])]
        adopted = self._replace(listed=(*self.listed, *ancestors))
        return adopted._with_heir(own, who if writers() else who._replace(is_original_gone=True))

    def taken_over(self, who: Claimant) -> Owners:
        """Return the owners after a cluster has taken the place of all others of its shard."""
        own = Owner(who.lineage[0], who.lineage[-1])
        shard = shard_of_replica(own.cluster)
        left = self._without([one for one in self.listed if shard_of_replica(one.cluster) == shard])
        barred = tuple(one for one in left.barred if one != own.cluster)
        return Owners((*left.listed, own), barred)

    def _require_room(self, who: Claimant, writers: Set[int]) -> None:
        """Refuse a memory that is not listed, unless it has slices here or the place is free."""
        if not writers.isdisjoint(who.writers):
            return
        shards = {shard_of_replica(one.cluster) for one in self.listed}
        # Shards that began empty descend from no common cluster.
        is_further = who.is_shard and shards and shard_of_replica(who.lineage[0]) not in shards
        if (writers or shards) and (who.is_copy or not is_further):
            raise _refusal("the archive belongs to another memory", who)
        if who.has_marked and not shards:
            raise _refusal("the archive is empty or not mounted, and this memory has another", who)

    def _with_heir(self, own: Owner, who: Claimant) -> Owners:
        if not who.is_original_gone and any(one.has_place_of(own) for one in self.listed):
            own = own._replace(trusted_us=who.now_us + PROBATION_US)
        return self._replace(listed=(*self.listed, own))

    def _without(self, others: list[Owner]) -> Owners:
        listed = tuple(one for one in self.listed if one not in others)
        return Owners(listed, (*self.barred, *[one.cluster for one in others]))


def _refusal(cause: str, who: Claimant) -> ConfigError:
    return ConfigError(
        cause,
        hint="give this memory its own archive; to take that one from all others, end its URL "
        f"with #take-over={who.lineage[0]:016x}",
        settings=("archive",),
    )
