"""``UserFacts``, the class of ``space.facts``: passes each call to the place of its user.

``layout`` finds the place. One place is a plain ``Facts``, and two are ``TwoPlaces``. Code that
belongs to one space, such as a learner's commit, begins with ``Space._facts`` instead.

A client keeps what it knows of a space, so most calls need no further request. It makes sure of the
places before a deletion, and before it reports that there is nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, Final

from crdtmem.api.facts.facts import Facts, Remembered
from crdtmem.api.facts.layout import (
    KEPT_US,
    KnownPlaces,
    count_in,
    is_foreign,
    places_of_user,
    unless_away,
)
from crdtmem.api.facts.two_places import facts_in
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.errors import UnknownName

_SPACES_KEPT: Final = 1_000
_ADDING_US: Final = 1_000_000
"""How long an addition relies on a kept place: a wrong one would give its user a second place."""

_ADDING: Final = ("add", "set")
_DELETING: Final = ("delete", "delete_all")
_FOLLOWING: Final = ("settle", "judge", "keep_judging", "disagreements")
_OF_PAST: Final = ("history", "as_of")
_ASKING: Final = (
    "get", "get_all", "count", "recall", "verdict", "_nearest", "_prompt", "update", "_resolve",
    "relate", *_OF_PAST,
)  # fmt: skip


class UserFacts(Facts):
    """The facts of a space, which include those of a group once the scope names its user."""

    async def _found(self, kept_us: int = KEPT_US, *, is_sure: bool = False) -> Facts:
        """Return these facts in the user's places, as known within the last ``kept_us``."""
        backend, space, user = self._backend, self._space, self.scopes.get("user")
        if user is None or backend._lacks_groups(space):
            return self._with(space)
        if (kept := backend._known_places) is None:
            return facts_in(self, await places_of_user(self, user))
        if len(kept) > _SPACES_KEPT:
            kept.clear()
        if space not in kept:
            kept[space] = KnownPlaces(space, spread=False)
        known: KnownPlaces = kept[space]
        places = await known.places(self, user, kept_us)
        if is_sure and (other := _space_besides(self, places)):
            if await unless_away(count_in(self, user, other)):
                places = await known.places(self, user, 0)
        return facts_in(self, places)

    async def _propose(self, statement: Any, *more: Any, **options: Any) -> Remembered:
        """Write a statement that names a user at that user's place, whatever the scope."""
        found = await self._with(scopes=statement.scopes)._found(_ADDING_US)
        return await facts_in(self, found._spaces)._propose(statement, *more, **options)


def _space_besides(facts: Facts, places: Sequence[SpaceName]) -> SpaceName | None:
    """Return the space that could be a further place of the user of some facts."""
    both = facts._space, group_of(facts._space, facts.scopes["user"])
    return next((space for space in both if space not in places), None)


async def with_former_place(facts: Facts, places: Sequence[SpaceName]) -> list[SpaceName]:
    """Return a user's places, and the one that has no facts of the user but may have had some."""
    other = not facts._backend._lacks_groups(facts._space) and _space_besides(facts, places)
    if other and await unless_away(is_foreign(facts, other)) is False:
        return [*places, other]
    return [*places]


async def with_other_place(facts: Facts) -> Facts:
    """Return the facts of a user in one space together with those of a second place, if any."""
    space, user = facts._space, facts.scopes.get("user")
    is_group = len(space) > 1 and space == group_of(space[:-1], user)
    found = await facts._with(space[:-1] if is_group else space, UserFacts)._found()
    return found if len(found._spaces) > 1 else facts


async def with_owners_places(facts: Facts, fact_id: str) -> Facts:
    """Return the facts through which to change a fact that is named by its space and id alone."""
    fact = await facts._without_verdicts(fact_id)
    if fact is None or fact.user is None:
        return facts
    owned = await with_other_place(facts.of(user=fact.user))
    return owned if len(owned._spaces) > 1 else facts


def _passed_on(name: str) -> Callable[..., Any]:
    """Return the method of ``UserFacts`` that calls the method of this name at the user's place."""
    method = getattr(Facts, name)
    kept_us, is_sure = _ADDING_US if name in _ADDING else KEPT_US, name in _DELETING

    @wraps(method)
    async def call(self: UserFacts, /, *arguments: Any, **options: Any) -> Any:
        if "user" not in self.scopes:
            return await method(self, *arguments, **options)
        found, answer, unknown = await self._found(kept_us, is_sure=is_sure), None, None
        is_past = name in _OF_PAST or options.get("as_of")
        # One fact of the past that is found needs no other place, but a list may be incomplete.
        if is_past and name not in ("get", "history"):
            found = facts_in(self, await with_former_place(self, found._spaces))
        try:
            # By its class, since a transaction has already registered this call.
            answer = await getattr(type(found), name)(found, *arguments, **options)
            if name not in _ASKING or (answer.text if name == "_prompt" else answer):
                return answer
        except UnknownName as error:
            if name not in _ASKING:
                raise
            unknown = error
        if is_past:
            again = facts_in(self, await with_former_place(self, found._spaces))
        else:
            again = await self._found(is_sure=True)
        if not {*again._spaces} <= {*found._spaces}:
            return await getattr(type(again), name)(again, *arguments, **options)
        if unknown is not None:
            raise unknown
        return answer

    return call


for _name in (*_ADDING, *_DELETING, *_FOLLOWING, *_ASKING):
    setattr(UserFacts, _name, _passed_on(_name))
