"""Decides whether an unmarked item of a LangGraph store belongs to a person, by its path.

A store marks an item within a run of its user, or with the ``owner_of`` its *path*: the namespace,
followed by its key. Other items, stored ones among them, have no mark.

A match is *evident* if a whole part of the path is the person's id, and the id cannot be that of
something else. An erasure removes only those items. Any other match is *doubtful*: the item stays,
and the erasure is not complete until an operator has decided.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import lru_cache
from typing import Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import SUBJECTS, Entry
from crdtmem.crdt.facts.turns import LEARNING
from crdtmem.crdt.subjects import Erasure
from crdtmem.crdt.table_index import REQUEST_LABELS
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.user_names import names_user, names_writer

ROOT: Final = "store"
"""The default root of a store. Registers below another root are never evidently items."""

DOUBTFUL_ITEMS: Final = "items:"
"""The prefix of the search for a person's doubtful items: ``items:42``, ``items:42 in store/a``."""

_MEMORIES: Final = frozenset({"memory", "memories"})
_USERS: Final = frozenset({"user", "users", "user_id"})
_PERSONS: Final = _USERS | {"customer", "customers", "person", "persons", "people"}
_PERSONAL: Final = _MEMORIES | {
    "data", "episodic", "facts", "files", "filesystem", "history", "notes", "preferences", "prefs",
    "procedural", "profile", "profiles", "semantic", "settings", "todo", "todos",
}  # fmt: skip
"""Labels that programs divide by user, as in ``("preferences", id)``."""

_CATEGORIES: Final = _PERSONAL | _PERSONS | {
    "admin", "agent", "agents", "all", "anonymous", "app", "assistant", "cache", "common", "config",
    "default", "documents", "general", "global", "index", "instructions", "org", "orgs", "public",
    "shared", "store", "system", "team", "teams",
}  # fmt: skip
"""Words that programs use as labels of everybody's items, so they never identify a person."""

_UNIQUE_ID: Final = re.compile(r"[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}|[^@]+@[^@]+")
_MOST_CACHED: Final = 10_000


class Match(Enum):
    """How surely a path names a person."""

    NONE = 0
    DOUBTFUL = 1
    EVIDENT = 2


class Person(NamedTuple):
    """The subject of a search. ``name`` is empty if only the keyed hash of the id is known."""

    name: str
    has_id: Callable[[str], bool]

    @classmethod
    def called(cls, name: str) -> Person:
        """Return the person with an id, in any Unicode form."""
        sought = composed(name)
        return cls(name, lambda text: composed(text) == sought)

    @classmethod
    def erased_by(cls, erasure: Erasure) -> Person:
        """Return the subject of an erasure. Only a whole label or key can match that id."""
        return cls("", lru_cache(_MOST_CACHED)(erasure.names))

    def spaces_to_test(self, spaces: Iterable[SpaceName]) -> list[SpaceName]:
        """Return the spaces that may hold the person's items, by a quick first test."""
        if not self.name:
            return list(spaces)
        # A label in ASCII has no other Unicode form.
        name = composed(self.name)
        return [one for one in spaces if ROOT in one or name in one or not "".join(one).isascii()]

    def keys_to_test(self, space: SpaceName, keys: Iterable[str]) -> list[str]:
        """Return the keys of a space whose path may name the person; quicker than ``match_of``."""
        if not (self.name and self.name.isascii()):
            return list(keys)
        part = self.name.partition(".")[0]
        return list(keys) if part in "/".join(space) else [key for key in keys if part in key]

    def is_named_in(self, text: str) -> bool:
        """Return whether a label or key is the id, or has it as a delimited part."""
        if not self.name:
            return self.has_id(text)
        text, name = composed(text), composed(self.name)
        return name.partition(".")[0] in text and (text == name or names_writer(text, name))

    def may_be_called(self, label: str) -> bool:
        """Return whether a label that has the id may be the person's own, not another user's.

        LangGraph allows no period in a label, so programs replace those of an address.
        """
        return names_user(label, self.name) or len(composed(label)) == len(composed(self.name))


def is_unmarked_item(entry: Entry) -> bool:
    """Return whether an entry of a register has the form of a store's item, and no subject."""
    return type(entry[1]) is dict and not entry[2].metadata.get(SUBJECTS)


def may_hold_items_of(person: Person, space: SpaceName) -> bool:
    """Return whether ``match_of`` may find the person at some key of a space."""
    if len(space) < 2 or space[-1] in REQUEST_LABELS:
        return False
    if space[0] == ROOT:
        return True
    owner = owner_of((*space[1:], ""))
    return owner is not None and space[-1] != LEARNING and person.has_id(owner)


def match_of(person: Person, space: SpaceName, key: str) -> Match:
    """Return how surely an unmarked item is a person's; its space ``may_hold_items_of`` them."""
    if space[0] != ROOT:
        return Match.DOUBTFUL
    path = (*space[1:], key)
    named = [part for part in path if person.is_named_in(part)]
    if not named:
        return Match.NONE
    if any(map(person.has_id, evident_owners(space, key))):
        return Match.EVIDENT
    # The namespace of the user "ada-2" is no reason to doubt the erasure of "ada".
    is_other_id = named == [owner_of(path)] and not person.may_be_called(named[0])
    return Match.NONE if is_other_id else Match.DOUBTFUL


def evident_owners(space: SpaceName, key: str) -> list[str]:
    """Return the ids of the persons to whom an unmarked item evidently belongs."""
    if len(space) < 2 or space[0] != ROOT or space[-1] in REQUEST_LABELS:
        return []
    path = (*space[1:], key)
    if (owner := owner_of(path)) is not None:
        return [owner]
    # Under another label, such a key may be an entry in another person's list of contacts.
    parts = path if _CATEGORIES.issuperset(path[:-1]) else path[:-1]
    first = [part for part in path if part not in _PERSONAL][:1]
    return [*filter(_UNIQUE_ID.fullmatch, parts), *filter(is_distinctive, first)]


def is_distinctive(name: str) -> bool:
    """Return whether an id could not as well be the number of a thing, or a common label."""
    return not name.isdecimal() and name.lower() not in _CATEGORIES


def is_writers(path: Sequence[str], user: str) -> bool:
    """Return whether an item is a user's, given that a run of that user has written it.

    That allows more than an evident match, such as the key ``user_ada``. It does not allow the
    product 42 for the user 42, the key ``max_retries`` for Max, or another user's namespace.
    """
    person = Person.called(user)
    if (owner := _in_place_of_user(path)) is not None:
        return person.is_named_in(owner) and person.may_be_called(owner)
    for at, part in enumerate(path):
        if not person.is_named_in(part):
            continue
        if _UNIQUE_ID.fullmatch(user) and "@" not in user:
            return True
        is_placed = at == 0 or _PERSONAL.issuperset(path[:at])
        has_user_word = user.isdecimal() and not part.strip("/").isdecimal()
        if person.may_be_called(part) and (is_distinctive(user) or is_placed or has_user_word):
            return user.lower() not in _CATEGORIES
    return False


def owner_of(path: Sequence[str]) -> str | None:
    """Return the part of a path that can only be a user's id.

    A number beside ``memories`` is none, since it could as well be a team's.
    """
    owner = _in_place_of_user(path)
    if owner is None or owner.lower() in _CATEGORIES:
        return None
    return None if owner.isdecimal() and owner == _beside_memories(path) else owner


def _in_place_of_user(path: Sequence[str]) -> str | None:
    """Return the part of a path that stands beside ``memories``, or after a label like ``users``.

    Below an unknown label, which may be a user's id, ``people`` may be that user's contacts.
    """
    for at, part in enumerate(path[:-1]):
        if part.lower() in (_PERSONS if _CATEGORIES.issuperset(path[:at]) else _USERS):
            return (_beside_memories(path) if at > 1 else None) or path[at + 1] or None
    return _beside_memories(path)


def _beside_memories(path: Sequence[str]) -> str | None:
    """Return the id in LangGraph's usual ``(id, "memories")`` or ``("memories", id)``."""
    first, second = path[:2] if len(path) > 2 else ("", "")
    owner = second if first in _MEMORIES else first if second in _MEMORIES else None
    return None if owner is None or owner.lower() in _CATEGORIES else owner
