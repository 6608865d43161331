"""Names the spaces over which the users of a *spread* space are divided.

A space lies on one shard. So a program that asks for it keeps each user's facts in one of 64
*groups*: ordinary spaces below the named one, which every version stores, places and splits as any
other. A hash of the user's name chooses the group; no name of a space stands for one person.

Stored data depends on ``group_labels`` and ``group_of``, so neither may ever change.
"""

from __future__ import annotations

from functools import cache, lru_cache
from hashlib import blake2b
from itertools import count
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.placement import SLOTS, slot_of
from crdtmem.crdt.text.spelling import composed, other_forms

GROUPS: Final = 64


@cache
def group_labels() -> tuple[str, ...]:
    """Return the labels of the groups, such as ``users-17``, in the order of their slots.

    Each is the first such label in its 64th of the slots, so shards get even shares of the groups.
    """
    found: dict[int, str] = {}
    labels = (f"users-{number}" for number in count())
    while len(found) < GROUPS:
        label = next(labels)
        found.setdefault(slot_of(label) * GROUPS // SLOTS, label)
    return tuple([found[group] for group in range(GROUPS)])


def groups_of(space: SpaceName) -> list[SpaceName]:
    """Return all groups of a spread space."""
    return [(*space, label) for label in group_labels()]


@lru_cache(maxsize=256)
def names_with_groups(space: SpaceName) -> frozenset[SpaceName]:
    """Return the names of a space and of all its groups, in every Unicode form."""
    forms = (space, *other_forms(space))
    return frozenset([name for form in forms for name in (form, *groups_of(form))])


def group_of(space: SpaceName, user: str | None) -> SpaceName:
    """Return the group with a user's facts, for any Unicode form of the name.

    The facts without a user share the group of ``None``.
    """
    name = composed(user or "").encode("utf-8", "surrogatepass")
    digest = blake2b(name, digest_size=8, person=b"user group").digest()
    return (*space, group_labels()[digest[0] % GROUPS])
