"""Finds the space with a user's facts: the named one, or a group (``crdt.facts.user_groups``).

Nothing records that a space is spread but its groups, so every store, export and backup shows it.
Invariant: a user who has facts stays where they are. A new user gets a group if the space is
spread, or if the caller asks for that. A user can still get facts in both places, for example on
the two sides of a partition. Readers then ask both: see ``two_places``.

Where a placement divides a space among shards, a user who has facts needs only their own shard.
While the other shard is away, any facts that they also have there are not read.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Final, NamedTuple

from crdtmem.api.backend import InternalBackend
from crdtmem.api.covered_spaces import possible_groups
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.facts import Facts
from crdtmem.api.shards.tenants import placement_of, tenant_of
from crdtmem.common.shared_cache import SharedCache
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.errors import CrdtmemError, Forbidden

_SAMPLED_GROUPS: Final = 3
_OTHER_SHARD_S: Final = 0.5
_USERS_KEPT: Final = 10_000

KEPT_US: Final = 60_000_000
"""How long a client or an agent relies on what it knows of a space."""

_log = logging.getLogger("crdtmem.facts")


class Layout(NamedTuple):
    """The places in which a space keeps its users; ``None`` if a shard has not answered."""

    has_groups: bool = False
    """Whether a space with the name of a group may hold anything."""
    is_spread: bool | None = False
    has_own: bool | None = True
    """Whether the space itself may hold facts."""


async def is_divided(backend: InternalBackend, space: SpaceName) -> bool:
    """Return whether a placement may put the groups of a space on other shards than the space."""
    if backend._placement is None:
        await placement_of(backend, space)
    return tenant_of(backend, space) != tenant_of(backend, group_of(space, None))


async def unless_away[T](call: Awaitable[T]) -> T | None:
    """Return the answer of another shard; ``None`` if it is away, or closed to the caller."""
    try:
        async with asyncio.timeout(_OTHER_SHARD_S):
            return await call
    except (CrdtmemError, TimeoutError) as error:
        _log.debug("a shard has not told the layout of a space: %r", error)
        return None


async def find_layout(facts: Facts, *, spread: bool = False) -> Layout:
    """Return the layout of the space of some facts, for a caller that may want to ``spread`` it."""
    backend, space = facts._backend, facts._space

    async def of_groups() -> tuple[bool, bool]:
        groups = await backend._held_spaces(possible_groups(space))
        return bool(groups), await _are_groups(facts, groups)

    async def has_own() -> bool:
        return bool(await backend._held_spaces([space]) and await _newest(facts, space))

    if await is_divided(backend, space):
        found, own = await asyncio.gather(unless_away(of_groups()), unless_away(has_own()))
        return Layout(True, None, own) if found is None else Layout(*found, own)
    has_groups, is_spread = await of_groups()
    return Layout(has_groups, is_spread, await has_own() if is_spread or spread else True)


async def _newest(facts: Facts, space: SpaceName) -> Sequence[Fact]:
    return (await facts._with(space, scopes={}).get_all(limit=1, everybody=True)).facts


async def _are_groups(facts: Facts, held: list[SpaceName]) -> bool:
    """Tell groups from a program's own spaces with such names, by the users of their facts."""
    matches = 0
    for group in held:
        for fact in await _newest(facts, group):
            if group_of(facts._space, fact.user) != group:
                return False
            matches += 1
        if matches == _SAMPLED_GROUPS:
            break
    return matches > 0


def common_place(
    space: SpaceName, user: str | None, layout: Layout, *, spread: bool
) -> SpaceName | None:
    """Return the space of a user if the layout alone tells it."""
    if not spread and layout.is_spread is False:
        return space
    is_all_spread = layout.has_own is False and (spread or layout.is_spread)
    return group_of(space, user) if is_all_spread else None


async def places_of_user(
    facts: Facts, user: str | None, *, spread: bool = False, layout: Layout | None = None
) -> list[SpaceName]:
    """Return the spaces with a user's facts, or those without a user; new ones go to the first.

    ``facts`` are those of the named space. ``spread`` gives a new user a group in any case. For a
    user with facts in both places, the group is first with ``spread`` or among shards, and else the
    place with more of them. A given ``layout`` is one that tells no ``common_place``.
    """
    backend, space = facts._backend, facts._space
    group, is_apart = group_of(space, user), await is_divided(backend, space)

    count = partial(count_in, facts, user)
    in_group = None
    if spread or is_apart:
        in_group = await (count(group) if spread else unless_away(count(group)))
    if in_group:
        if layout is not None and layout.has_own is None:
            return [group]  # The shard of the space has just failed to answer.
        has_own = await (unless_away(count(space)) if is_apart else count(space))
        return [group, space] if has_own else [group]
    layout = layout or await find_layout(facts, spread=spread)
    if place := common_place(space, user, layout, spread=spread):
        return [place]
    if spread and layout.has_own is None:
        return [group]
    in_own = await count(space)
    if in_group is None and not (is_apart and in_own):
        in_group = await count(group)
    if in_own and in_group:
        return [space, group] if in_own > in_group else [group, space]
    return [group if not in_own and (in_group or spread or layout.is_spread) else space]


async def count_in(facts: Facts, user: str | None, space: SpaceName) -> int:
    """Return the number of a user's facts in exactly one space."""
    facts = facts._with(space, scopes={})
    try:
        if user is None:
            return await facts.count(where={"user": None}, everybody=True)
        return await facts.of(user=user).count()
    except Forbidden:
        return 0  # The API key covers only the other place.


def is_recent(at_us: int | None, now_us: int, kept_us: int = KEPT_US) -> bool:
    """Return whether something that was looked up at a time may still be relied on."""
    return at_us is not None and abs(now_us - at_us) < kept_us


class KnownPlaces:
    """The layout of a space and the places of its last users, as a client or agent keeps them."""

    def __init__(self, space: SpaceName, *, spread: bool, kept_us: int = KEPT_US) -> None:
        self._space, self._spread, self._kept_us = space, spread, kept_us
        self._layout = Layout(has_own=not spread)
        self._looked_us: int | None = None
        # By a hash, so that no user's name stays here after an erasure.
        self._places = SharedCache[int, list[SpaceName]](_USERS_KEPT)

    def _known_spaces(self, user: str) -> list[SpaceName] | None:
        if space := common_place(self._space, user, self._layout, spread=self._spread):
            return [space]
        return self._places.get(hash((user,)))

    async def places(self, facts: Facts, user: str, kept_us: int = KEPT_US) -> list[SpaceName]:
        """Return the result of ``places_of_user``, as known within the last ``kept_us``."""
        if not is_recent(self._looked_us, facts._backend.now_us(), min(kept_us, self._kept_us)):
            await self.look(facts)
        if (places := self._known_spaces(user)) is None:
            places = await places_of_user(facts, user, spread=self._spread, layout=self._layout)
            self._places[hash((user,))] = places
        return places

    async def look(self, facts: Facts) -> None:
        """Ask the space of some facts for its layout."""
        layout = await find_layout(facts, spread=self._spread)
        # Any user may have got facts in the other place since the last look.
        self._places = SharedCache[int, list[SpaceName]](_USERS_KEPT)
        self._layout, self._looked_us = layout, facts._backend.now_us()


async def is_foreign(facts: Facts, space: SpaceName) -> bool:
    """Return whether a space is a program's own, and only has the name of a group."""
    newest = () if space == facts._space else await _newest(facts, space)
    return any(group_of(facts._space, fact.user) != space for fact in newest)
