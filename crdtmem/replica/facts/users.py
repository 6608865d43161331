"""Finds the facts of a main space in its users' spaces: see ``crdt.facts.user_spaces``.

A fact is the union, field by field, of its entries in the main space and in users' spaces. It lies
in two tables while it is moved, and after a region that had not heard of the policy wrote it too.
Entries in two tables are siblings, just as concurrent writes to one table are. Nothing here reads
the policy, so no fact is hidden when the policy changes.

A claim lies in the main space or in the space of its own user. So a query that names a user reads
just these two tables, and one without a user only the first. Any other lookup asks the ``Locator``.
That is filled by ``catch_up``, after a start and after a snapshot was installed: from the checksums
that the checkpoint has of a table's ids, or else from its keys, without unpacking it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from sortedcontainers import SortedList

from crdtmem.crdt.batch import Batch, Segment, SpaceName
from crdtmem.crdt.chunks import keys_of
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import Slot, as_siblings, as_slot
from crdtmem.crdt.facts.moves import MOVING
from crdtmem.crdt.facts.user_groups import group_labels
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of, user_space
from crdtmem.crdt.scopes import lacks_user
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.text.spelling import composed
from crdtmem.replica.facts.locator import Locator, checksums_of
from crdtmem.replica.filters import named_users

Place = dict[Any, Slot]
"""The fields of a fact."""

Finder = Callable[[str], Place | None]
"""Returns the fields of the fact with an id. Valid until the next write; do not change them."""

_NOTHING: Final[dict[str, Place]] = {}
_FEW_SPACES: Final = 100
"""The ids of more spaces are added to the locator in bulk."""

_SPACES_PER_SLICE: Final = 500
_KEYS_PER_SLICE: Final = 2_000
_KEYS_PER_TABLE: Final = 50
"""Opening a packed table takes as long as adding so many keys to the locator."""


def united(places: Iterable[Place | None]) -> Place | None:
    """Return the union of a fact's fields in several tables; ``None`` if none has any."""
    held = [place for place in places if place]
    if len(held) < 2:
        return held[0] if held else None
    fields = dict(held[0])
    for place in held[1:]:
        for field, slot in place.items():
            fields[field] = as_slot([*as_siblings(fields.get(field)), *as_siblings(slot)])
    return fields


def keys_in(table: Table) -> list[str]:
    """Return the keys of a table without unpacking it."""
    if table.packed is None:
        return list(table.view().slots)
    return keys_of(table.packed.chunks())


def lasting_facts(table: Table) -> list[str] | None:
    """Return the ids of a packed table if each is certainly a live fact; decodes no value."""
    packed = table.packed
    if packed is None or packed.expires_us is not None or packed.collectible:
        return None
    parts = list(packed.columns())
    if any(MOVING in (part.fields or ()) for part in parts):
        return None
    return list(dict.fromkeys([key for part in parts for key in part.keys]))


class UserSpaces:
    """The users' spaces of one replica, by their main spaces."""

    def __init__(self, state: State) -> None:
        self._state = state
        # The number of the state's spaces that were examined: it only ever adds spaces.
        self._examined = 0
        self._main_spaces: dict[SpaceName, list[SpaceName]] = {}
        self._spaces: list[SpaceName] = []
        self._spread: set[SpaceName] = set()
        self._numbers: dict[SpaceName, int] = {}
        # The names that callers see, in order; made by ``order_spaces`` or the first listing.
        self._shown: Any = None
        # The spaces that it still lacks, the oldest last.
        self._unordered: list[SpaceName] = []
        self._locator = Locator()
        # By main space: the spaces whose ids the locator may lack, and whether it has some of them.
        self._behind: dict[SpaceName, dict[SpaceName, bool]] = {}
        # From the checkpoint: the digest that a table had, and the checksums of its ids then.
        self._stored: dict[SpaceName, tuple[tuple[int, int], bytes]] = {}
        # By main space: its own ids that are not compared with queued ones yet; ``None`` stands for
        # all.
        self._uncompared: dict[SpaceName, list[str] | None] = {}
        # Whether each key of the batches that are being published was held before.
        self._was_held: dict[tuple[SpaceName, str], bool] = {}
        # By main space: the ids that lie in several tables, or did so.
        self._shared: dict[SpaceName, dict[str, None]] = {}
        self._staged: dict[tuple[SpaceName, str], list[SpaceName]] = {}

    # ------------------------------------------------------------------ spaces

    def of(self, main_space: SpaceName) -> Sequence[SpaceName]:
        """Return a main space's users' spaces, also empty ones. The list only grows, at its end."""
        if self._examined != len(self._state.in_space):
            self._discover()
        return self._main_spaces.get(main_space, ())

    def include(self, space: SpaceName) -> bool:
        """Return whether a space is a user's, or has such. All others take the shortest paths."""
        if self._examined != len(self._state.in_space):
            self._discover()
        return space in self._main_spaces or space in self._numbers

    def has_groups(self, space: SpaceName) -> bool:
        """Return whether a space has ever had a subspace with the name of a group."""
        if self._examined != len(self._state.in_space):
            self._discover()
        return bool(self._spread) and composed(space) in self._spread

    def main_spaces(self) -> list[SpaceName]:
        """Return the spaces that have users' spaces."""
        self._discover()
        return list(self._main_spaces)

    def _discover(self) -> None:
        in_space = self._state.in_space
        new = list(islice(reversed(in_space), len(in_space) - self._examined))
        self._examined = len(in_space)
        named = map(main_space_of, new)
        self._spread.update(
            [composed(name[:-1]) for name in named if name and name[-1] in group_labels()]
        )
        for space in filter(is_user_space, reversed(new)):
            main_space = main_space_of(space)
            self._numbers[space] = len(self._spaces)
            self._spaces.append(space)
            self._main_spaces.setdefault(main_space, []).append(space)
            self._behind.setdefault(main_space, {})[space] = False
        if self._shown is not None and len(new) <= _SPACES_PER_SLICE:
            self._order(new)
        elif self._shown is not None:
            self._unordered += new

    def _order(self, spaces: Iterable[SpaceName]) -> None:
        """Add discovered spaces to the names that callers see; only a main space can come twice."""
        names = dict.fromkeys(map(main_space_of, spaces))
        self._shown.update([n for n in names if n not in self._main_spaces or n not in self._shown])

    def is_ordered(self) -> bool:
        """Return whether ``shown`` has no spaces to sort first."""
        self._discover()
        if self._shown is None:
            self._shown, self._unordered = SortedList(), list(reversed(self._state.in_space))
        return not self._unordered

    def order_spaces(self) -> Generator[None]:
        """Sort the spaces for ``shown``, a slice at a time. Several callers share the work."""
        while not self.is_ordered():
            self._order(self._unordered[-_SPACES_PER_SLICE:])
            del self._unordered[-_SPACES_PER_SLICE:]
            yield

    def spaces_for(
        self, main_space: SpaceName, scopes: Mapping[str, str] | None, where: Any = None
    ) -> list[SpaceName]:
        """Return the spaces with the claims of some scopes and a filter, the main space first.

        A later call returns the same list, with the spaces that were added meanwhile at its end.
        """
        spaces = self.of(main_space)
        users = named_users(where) if scopes is None else [scopes.get("user")]
        if not spaces or users is None:
            return [main_space, *spaces]
        named = {user_space(main_space, user) for user in users if user is not None}
        held = filter(self._numbers.__contains__, named)
        return [main_space, *sorted(held, key=self._numbers.__getitem__)]

    def with_other_holders(self, main_space: SpaceName, spaces: list[SpaceName]) -> list[SpaceName]:
        """Return some users' spaces, and then the others that may share an id with one of them.

        A walk lists such a fact with the first of its tables. Call ``catch_up`` before.
        """
        shared = self.shared(main_space)
        if not shared or len(spaces) == len(self.of(main_space)):
            return spaces
        named, found = set(spaces), dict.fromkeys(spaces)
        for key in shared:
            if not named.isdisjoint(holders := self.candidates(main_space, key)):
                found.update(dict.fromkeys(holders))
        return list(found)

    def hold_facts(self, main_space: SpaceName) -> bool:
        """Return whether any user's space of a main space holds anything."""
        tables = (self._state.find(space, FACT) for space in self.of(main_space))
        return any(table is not None and table.size for table in tables)

    def shown(
        self, after: SpaceName = (), *, hidden: Collection[SpaceName] = ()
    ) -> Iterator[SpaceName]:
        """Yield the spaces after ``after`` that hold anything, in order, as callers see them.

        A main space stands for its users' spaces. Valid until the next write.
        """
        if not self.is_ordered():
            self._order(self._unordered)
            self._unordered = []
        in_space = self._state.in_space
        for name in self._shown.irange(after, inclusive=(False, True)):
            tables = in_space.get(name, {}).values()
            if name not in hidden and (any(one.size for one in tables) or self.hold_facts(name)):
                yield name

    # ------------------------------------------------------------------ the locator

    def is_ready(self, main_space: SpaceName) -> bool:
        """Return whether the locator has all ids of a main space."""
        return not self.of(main_space) or not (
            main_space in self._behind or self._locator.has_queued or main_space in self._uncompared
        )

    def note_stored(self, space: SpaceName, digest: tuple[int, int], checksums: bytes) -> None:
        """Take the ``checksums_of`` a table's ids, which count while the table has this digest."""
        self._stored[space] = digest, checksums

    def tries_catching_up(self, main_space: SpaceName) -> bool:
        """Do one slice of ``catch_up``, and return whether that was enough."""
        next(self.catch_up(main_space), None)
        return self.is_ready(main_space)

    def catch_up(self, main_space: SpaceName) -> Generator[None]:
        """Add the missing ids of a main space to the locator, a slice at a time."""
        work = 0
        while not self.is_ready(main_space):
            if work >= _KEYS_PER_SLICE:
                work = 0
                yield
            elif main_space in self._behind:
                work += self._locate_next(main_space)
            elif self._locator.has_queued:
                work += self._add_queued()
            else:
                work += self._compare_main(main_space)

    def _locate_next(self, main_space: SpaceName) -> int:
        """Give the locator the ids of one space; return the work that it took, in keys."""
        behind, locator = self._behind[main_space], self._locator
        space, has_some = behind.popitem()
        if not behind:
            del self._behind[main_space]
        number, stored = self._numbers[space], self._take_stored(space)
        is_bulk = len(behind) >= _FEW_SPACES and not has_some
        keys = [] if is_bulk and stored else self._keys(space)
        if is_bulk:
            locator.queue(stored or checksums_of(main_space, keys), number)
            self._uncompared[main_space] = None
        else:
            known = (locator.complete if has_some else locator.add)(main_space, keys, number)
            # Queued ids may be the same, too: that is checked once they are added.
            elsewhere = keys if locator.has_queued else known
            self._note_shared(main_space, {*elsewhere, *self._slots(main_space).keys() & keys})
        return _KEYS_PER_TABLE + len(keys)

    def _take_stored(self, space: SpaceName) -> bytes:
        """Return the checkpoint's checksums of a space; nothing if its table may have changed."""
        digest, checksums = self._stored.pop(space, (None, b""))
        table = self._state.find(space, FACT)
        packed = None if table is None else table.packed
        return checksums if packed is not None and packed.digest == digest else b""

    def _compare_main(self, main_space: SpaceName) -> int:
        """Look up a part of the main space's own ids in the locator; return the work, in keys."""
        keys = self._uncompared.pop(main_space) or self._keys(main_space)
        part = keys[-_KEYS_PER_TABLE:]
        del keys[-_KEYS_PER_TABLE:]
        if keys:
            self._uncompared[main_space] = keys
        self._note_shared(main_space, self._located(main_space, part))
        return len(part)

    def _add_queued(self) -> int:
        """Let the locator add a part of its queued ids; return the work that it took, in keys."""
        for pair in self._locator.add_queued():
            one, other = map(self._spaces.__getitem__, pair)
            if one != other and main_space_of(one) == main_space_of(other):
                self._note_shared(
                    main_space_of(one), {*self._keys(one)}.intersection(self._keys(other))
                )
        if not self._locator.has_queued:
            for main_space, keys in self._shared.items():
                self._note_shared(main_space, keys)
        return _KEYS_PER_SLICE

    def _keys(self, space: SpaceName) -> list[str]:
        table = self._state.find(space, FACT)
        return [] if table is None else keys_in(table)

    def warm_up(self) -> Iterator[None]:
        """Complete the locator for all main spaces, in slices, before a read has to wait."""
        for main_space in self.main_spaces():
            yield from self.catch_up(main_space)

    def before_publishing(self, segment: Segment) -> None:
        """Note which keys of a segment its space holds, so that ``note`` finds the changes."""
        self._staged.clear()
        space = segment.space
        if space in self._numbers and not self._is_behind(space):
            held = self._slots(space)
            self._was_held.update({(space, key): key in held for key in segment.distinct_keys})

    def note(self, segment: Segment) -> None:
        """Update the locator after a segment of facts was published."""
        space = segment.space
        if space not in self._numbers:
            # A user's space that is not discovered yet is read as a whole by ``catch_up``.
            if space in self._main_spaces:
                self._note_shared(space, self._located(space, segment.distinct_keys))
            return
        main_space, held = main_space_of(space), self._slots(space)
        for key in segment.distinct_keys:
            was_held = self._was_held.pop((space, key), None)
            if was_held and key not in held:
                self._locator.remove(main_space, key, self._numbers[space])
            elif was_held is False and key in held:
                self._locator.add(main_space, (key,), self._numbers[space])
                self._note_shared(main_space, (key,))
            if key in self._shared.get(main_space, ()):
                self._drop_unless_shared(main_space, key)

    def note_installed(self, state: State, batches: Iterable[Batch]) -> None:
        """Note the spaces to which an installation may have added facts."""
        self._discover()
        written = [segment.space for batch in batches for segment in batch.segments]
        for space in dict.fromkeys([*state.in_space, *written]):
            if space in self._numbers:
                self._behind.setdefault(main_space_of(space), {}).setdefault(space, True)
            elif space in self._main_spaces:
                self._note_shared(space, self._located(space, self._keys(space)))

    def _located(self, main_space: SpaceName, keys: Iterable[str]) -> list[str]:
        """Return the ids that a user's space may hold, or held while they were shared."""
        shared, locator = self._shared.get(main_space, ()), self._locator
        return [
            key
            for key in keys
            if key in shared or locator.has_queued or locator.find(main_space, key)
        ]

    def _note_shared(self, main_space: SpaceName, keys: Iterable[str]) -> None:
        for key in sorted(keys):
            self._shared.setdefault(main_space, {})[key] = None
            self._drop_unless_shared(main_space, key)

    def _drop_unless_shared(self, main_space: SpaceName, key: str) -> None:
        """Drop an id from the shared ones if one table holds it, once the locator can tell."""
        if self._locator.has_queued:
            return
        spaces = self.candidates(main_space, key)
        if key in self._slots(main_space):
            spaces.append(main_space)
        if len(spaces) < 2 or sum([self._holds(space, key) for space in spaces]) < 2:
            del self._shared[main_space][key]

    def _holds(self, space: SpaceName, key: str) -> bool:
        """Return whether the table of a space has a key, without unpacking it."""
        table = self._state.table(space, FACT)
        return key in (table.view().slots if table.packed is None else keys_in(table))

    def shared(self, main_space: SpaceName) -> Collection[str]:
        """Return the ids that may lie in several tables; all of them only if ``is_ready``."""
        return self._shared.get(main_space, ())

    def note_staged(self, space: SpaceName, key: str) -> None:
        """Note that the flight writes an id in a user's space, for its later operations."""
        staged = self._staged.setdefault((main_space_of(space), key), [])
        if space not in staged:
            staged.append(space)

    def _is_behind(self, space: SpaceName) -> bool:
        return space in self._behind.get(main_space_of(space), ())

    def candidates(self, main_space: SpaceName, key: str) -> list[SpaceName]:
        """Return the users' spaces that may hold an id; all of them only if ``is_ready``."""
        spaces = map(self._spaces.__getitem__, self._locator.find(main_space, key))
        return sorted({space for space in spaces if main_space_of(space) == main_space})

    def may_hold(self, main_space: SpaceName, key: str) -> bool:
        """Return whether any user's space may hold an id; ``False`` is certain."""
        return not self.tries_catching_up(main_space) or bool(self.candidates(main_space, key))

    def staged(self, main_space: SpaceName, key: str) -> Sequence[SpaceName]:
        """Return the users' spaces in which the flight writes an id."""
        return self._staged.get((main_space, key), ())

    # ------------------------------------------------------------------ facts

    def _slots(self, space: SpaceName) -> dict[str, Place]:
        table = self._state.find(space, FACT)
        return _NOTHING if table is None else table.slots

    def holders(self, main_space: SpaceName, key: str) -> list[SpaceName]:
        """Return the spaces with entries of a fact, the main space first; unpacks their tables.

        It completes the locator at once if ``catch_up`` has not done so.
        """
        for _ in self.catch_up(main_space):
            pass
        spaces = (
            [main_space, *self.candidates(main_space, key)] if self.of(main_space) else [main_space]
        )
        return [space for space in spaces if key in self._slots(space)]

    def place(self, space: SpaceName, key: str) -> Place | None:
        """Return the fields of a fact, from the tables of all its ``holders``."""
        if not self.of(space):
            return self.finder(space)(key)
        return united([self._slots(holder)[key] for holder in self.holders(space, key)])

    def is_first_holder(self, space: SpaceName, key: str) -> bool:
        """Return whether no earlier user's space holds an id that a user's space holds."""
        earlier = [other for other in self.candidates(main_space_of(space), key) if other < space]
        return not any(key in self._slots(other) for other in earlier)

    def is_claimed_elsewhere(self, space: SpaceName, key: str) -> bool:
        """Return whether another table than that of a space may have a claim of a fact."""
        main_space = main_space_of(space)
        if not self.tries_catching_up(main_space):
            return True
        if key not in self.shared(main_space):
            return False
        others = [one for one in (main_space, *self.candidates(main_space, key)) if one != space]
        tables = [table for one in others if (table := self._state.find(one, FACT)) is not None]
        return any(CLAIM in table.view().slots.get(key, ()) for table in tables)

    def finder_of_writes(self, space: SpaceName) -> Finder:
        """Return a ``finder`` for the ids that are written in a space; it never waits."""
        if not self.include(space):
            return self._slots(space).get
        if space in self._main_spaces:
            return self.finder(space)
        in_main, own = self._slots(main_space_of(space)), self._slots(space)
        return lambda key: united((in_main.get(key), own.get(key)))

    def finder(
        self, space: SpaceName, scopes: Mapping[str, str] | None = None, within: Table | None = None
    ) -> Finder:
        """Return the function that looks up the facts of a space, or those of some scopes.

        For the facts of everybody, call ``catch_up`` first. The facts of a user's space are
        united with their entries in the main space. ``within`` is a view of one of the tables,
        which is then not unpacked.
        """
        main_space = main_space_of(space)

        def slots(holder: SpaceName) -> dict[str, Place]:
            is_given = within is not None and holder == within.space
            return within.slots if within is not None and is_given else self._slots(holder)

        if not self.of(main_space):
            return slots(space).get
        in_main = slots(main_space)
        if space != main_space:
            own = slots(space)
            return lambda key: united((in_main.get(key), own[key])) if key in own else None
        if lacks_user(scopes):
            return in_main.get
        if scopes is not None:
            own = slots(user_space(main_space, scopes["user"]))
            if not in_main:
                return own.get
            return lambda key: united((in_main.get(key), own.get(key)))
        return lambda key: united(
            [in_main.get(key), *[slots(one).get(key) for one in self.candidates(main_space, key)]]
        )
