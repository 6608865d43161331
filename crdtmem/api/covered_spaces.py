"""Names the spaces that a call about one whole space covers: itself, and its groups."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from crdtmem.api.shards.one_store import refuse_in_one_shard
from crdtmem.api.shards.tenants import concerning
from crdtmem.crdt.batch import SpaceName, SpaceTest
from crdtmem.crdt.facts.user_groups import group_labels, groups_of
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import InvalidValue

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend
    from crdtmem.crdt.placement import Placement
    from crdtmem.replica.replica import Replica

IS_DIVIDED: Final = "is_divided"
"""The detail of the refusal for a space whose groups lie on several shards."""

_MOST_LABELS: Final = 8


@lru_cache(maxsize=256)
def possible_groups(space: SpaceName) -> tuple[SpaceName, ...]:
    """Return the groups of a space; none if it is crdtmem's own, or has no room for a label."""
    can_spread = len(space) < _MOST_LABELS and space not in HIDDEN_SPACES
    return tuple(groups_of(space)) if can_spread else ()


def covered_spaces(space: SpaceName | None) -> tuple[SpaceName, ...]:
    """Return a space and its possible groups; nothing for ``None``, as ``concerning`` wants it."""
    return (space, *possible_groups(space)) if space else ()


async def require_whole(backend: InternalBackend, space: SpaceName | None, what: str) -> None:
    """Refuse a call about a space and its groups, or all spaces, in a store that lacks a part.

    Raises ``ConditionFailed``, or ``WrongShard`` for the space of another shard.
    """
    if not (fields := await backend._one_shard()):
        return
    if space is not None:
        try:
            # Only the store knows the placement, and its feeds check that.
            await (await backend.changes(space)).close()
            return
        except InvalidValue as error:
            if not error.details.get(IS_DIVIDED):
                raise
        what = f"{what} {space_text(space)!r:.100}, whose users may lie on several shards"
    refuse_in_one_shard(what, fields, or_else="name a space that only this shard has")


async def with_held_groups(backend: InternalBackend, space: SpaceName) -> list[SpaceName]:
    """Return a space and those of its groups that hold anything, on any shard, in order."""
    await require_whole(backend, space, "to cover")
    groups = possible_groups(space)
    with concerning(groups):
        return [space, *sorted(await backend._held_spaces(groups) if groups else ())]


def shards_of(placement: Placement | None, space: SpaceName) -> dict[int, list[SpaceName]]:
    """Return a space and its possible groups, by the shard that owns them."""
    owned: dict[int, list[SpaceName]] = {}
    for name in covered_spaces(space):
        owned.setdefault(0 if placement is None else placement.owner(name), []).append(name)
    return owned


def require_one_shard(placement: Placement | None, space: SpaceName) -> None:
    """Raise ``InvalidValue`` if a space and its groups lie on several shards."""
    if placement is not None and len(shards_of(placement, space)) > 1:
        raise InvalidValue(
            f"the users of {space_text(space)} may lie on several shards",
            hint="leave the space out to cover all shards, or name one of its subspaces",
            is_divided=True,
        )


def with_groups(replica: Replica, space: SpaceName) -> list[SpaceName]:
    """Return the stored names of a space and of all groups that it may have, in order.

    Raises ``InvalidValue`` if they lie on several shards, since one shard would answer only a part.
    """
    if space in HIDDEN_SPACES:
        return [space]
    if replica.shard is not None:
        require_one_shard(replica.shard.map.placement, space)
    return sorted(map(replica.names.space, covered_spaces(space)))


def covering(
    replica: Replica, space: SpaceName | None, among: SpaceTest | None
) -> SpaceTest | None:
    """Return ``among``, narrowed to a space and its groups unless the space is ``None``."""
    if space is None:
        return among
    covered = frozenset(with_groups(replica, space))
    return lambda name: name in covered and (among is None or among(name))


def without_group(space: SpaceName) -> SpaceName:
    """Return the spread space of a group, and any other space as it is."""
    return space[:-1] if len(space) > 1 and space[-1] in group_labels() else space
