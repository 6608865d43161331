"""Reads the ids of users from the arguments and objects of a framework's run."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from typing import Any
from uuid import UUID

from crdtmem.api.facts.messages import field_of
from crdtmem.errors import InvalidValue

UserId = str | int | UUID
"""A user's id as a program has it. crdtmem stores it as text, so 17 and ``"17"`` are one user."""


def user_text(given: object) -> str:
    """Return an id as text. ``None``, a boolean and a function name no user, but 0 does."""
    if given is None or isinstance(given, bool) or callable(given):
        return ""
    return str(given.value if isinstance(given, Enum) else given)


def users_in(*holders: Any, name: str = "user_id") -> frozenset[str]:
    """Return the users that some objects name, such as the metadata and the context of a run."""
    return frozenset([user for one in holders if (user := user_text(field_of(one, name)))])


def only_user(users: Collection[str]) -> str:
    """Return a run's user, or an empty text. Raises ``InvalidValue`` if it names several."""
    if len(users) > 1:
        raise InvalidValue(
            f"this run names {len(users)} users, so its memories could reach the wrong one",
            hint="give user_id the same value in the run's configuration, metadata and context",
        )
    return next(iter(users), "")
