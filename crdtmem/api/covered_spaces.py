"""Names the spaces that an export or a search of one space covers: itself, and its groups."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.user_groups import group_labels, groups_of
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import InvalidValue

if TYPE_CHECKING:
    from crdtmem.replica.replica import Replica

IS_DIVIDED: Final = "is_divided"
"""The detail of the refusal for a space whose groups lie on several shards."""


def with_groups(replica: Replica, space: SpaceName) -> list[SpaceName]:
    """Return the stored names of a space and of all groups that it may have, in order.

    Raises ``InvalidValue`` if they lie on several shards, since one shard would answer only a part.
    """
    if space in HIDDEN_SPACES:
        return [space]
    names, shard = [space, *groups_of(space)], replica.shard
    if shard is not None and len({*map(shard.map.placement.owner, names)}) > 1:
        raise InvalidValue(
            f"the users of {space_text(space)} may lie on several shards",
            hint="leave the space out to cover all shards, or name one of its subspaces",
            is_divided=True,
        )
    return sorted(map(replica.names.space, names))


def covering(
    replica: Replica, space: SpaceName | None, among: Callable[[SpaceName], bool] | None
) -> Callable[[SpaceName], bool] | None:
    """Return ``among``, narrowed to a space and its groups unless the space is ``None``."""
    if space is None:
        return among
    covered = frozenset(with_groups(replica, space))
    return lambda name: name in covered and (among is None or among(name))


def without_group(space: SpaceName) -> SpaceName:
    """Return the spread space of a group, and any other space as it is."""
    return space[:-1] if len(space) > 1 and space[-1] in group_labels() else space
