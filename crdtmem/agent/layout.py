"""``KnownLayout``: what an agent knows of its space: the places of the users, and the learners.

A turn needs no request for it. Its first step names what the agent has assumed, and the node does
nothing if that is out of date: the agent then looks, and takes the step again. What no step can
confirm, such as the groups on other shards, is looked up again after a minute.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from crdtmem.api.facts.layout import (
    KEPT_US,
    KnownPlaces,
    Layout,
    is_divided,
    is_recent,
    unless_away,
)
from crdtmem.api.facts.turn_step import Assumed
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.user_groups import group_of, groups_of
from crdtmem.learning.presence import has_learner


class Look(Enum):
    """How a call makes sure of its user's place."""

    BY_STEP = "The call begins with a step that checks the assumptions."
    KEPT = "The call goes on with a turn."
    FRESH = "The call stands alone, so it asks the space."


class Placed(NamedTuple):
    """The space of a user, whether its turns get tasks, and what a step has to check for that."""

    space: SpaceName
    learns: bool
    assumed: Assumed | None = None
    other: SpaceName | None = None
    """A second space with facts of the user, which gets no new ones."""


class _Sign(NamedTuple):
    has_learner: bool
    is_own: bool
    """Whether the answer is that of the user's space, and not of the space above a group."""
    at_us: int


class KnownLayout(KnownPlaces):
    """The knowledge of one ``AgentMemory``. With ``learns``, every turn gets a task."""

    def __init__(self, space: SpaceName, *, spread: bool, learns: bool) -> None:
        super().__init__(space, spread=spread)
        self._learns = learns
        self._signs: dict[SpaceName, _Sign] = {}

    @property
    def spaces(self) -> list[SpaceName]:
        """The spaces that may have turns."""
        layout = self._layout
        if not (self._spread or layout.is_spread is not False):
            return [self._space]
        return groups_of(self._space) + [self._space] * bool(layout.has_own)

    def likely(self, user: str) -> Placed:
        """Return the place of a user as far as it is known, without a request."""
        usual = group_of(self._space, user) if self._spread else self._space
        space, *others = self._known_spaces(user) or [usual]
        sign = self._signs.get(space)
        return Placed(space, self._learns or (sign is not None and sign.has_learner), None, *others)

    def former(self, user: str, place: SpaceName, *, is_thorough: bool) -> SpaceName | None:
        """Return the other space that may have had facts of a user, if the layout is mixed.

        ``is_thorough`` also considers a spread space that has lost the last of its own facts.
        """
        if place == self._space:
            return group_of(place, user) if self._layout.has_groups else None
        return self._space if is_thorough or self._layout.has_own else None

    async def place(self, session: Session, user: str, look: Look) -> Placed:
        """Return the place of a user, with as few requests as ``look`` allows."""
        backend, layout = session._backend, self._layout
        now_us = backend.now_us()
        is_plain = not (self._spread or layout.has_groups)
        if look is Look.BY_STEP and is_plain and not await is_divided(backend, self._space):
            guessed = self.likely(user)
            learner = None if self._learns else guessed.learns
            return guessed._replace(assumed=Assumed(True, learner))
        kept_us = 0 if look is Look.FRESH and not layout.has_groups else KEPT_US
        space, *others = await self.places(session.space(self._space)._facts(), user, kept_us)
        if self._learns:
            return Placed(space, True, None, *others)
        sign = self._signs.get(space)
        is_doubted = sign is not None and look is Look.FRESH and not sign.has_learner
        if sign is None or is_doubted or not is_recent(sign.at_us, now_us):
            sign = self._signs[space] = await self._sign(session, space)
        assumed = Assumed(False, sign.has_learner) if sign.is_own else None
        return Placed(space, sign.has_learner, assumed, *others)

    async def learns_in(self, session: Session, space: SpaceName) -> bool:
        """Ask whether a space has a learner now."""
        return (await self._sign(session, space)).has_learner

    async def _sign(self, session: Session, space: SpaceName) -> _Sign:
        backend, now_us = session._backend, session._backend.now_us()
        if await has_learner(backend, space):
            return _Sign(True, True, now_us)
        # The learner of a space comes to the groups only once these have turns.
        is_coming = (
            space != self._space
            and not await is_divided(backend, self._space)
            and bool(await unless_away(has_learner(backend, self._space)))
        )
        return _Sign(is_coming, not is_coming, now_us)

    def confirm(self, placed: Placed, now_us: int) -> None:
        """Note that a node has found the assumptions of a step true."""
        if placed.assumed is not None and placed.assumed.is_plain:
            self._layout, self._looked_us = Layout(), now_us
            self._signs[placed.space] = _Sign(placed.learns, True, now_us)

    def forget(self) -> None:
        """Let the next call look, since an assumption was out of date."""
        self._looked_us = None
        self._signs.clear()
