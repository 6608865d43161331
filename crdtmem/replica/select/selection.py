"""Selects the items of all spaces below a prefix: by filter, in order, page by page.

An item is a key of one datatype, with its space and its reading. Pages come in the order of space
and key, or newest first (``select.newest``). A page holds up to ``limit`` items and about
``PART_BYTES``, of which at least one item; its cursor names the last item, so writes between two
pages move nothing. The cost of a page is that of the keys between its first and its last item.

Equal state, time and query give equal pages. Work is done in slices, between which writes go on:
an item that is written or deleted while its page is read may or may not be on it.

The facts of a space with users' spaces come user by user: see ``replica.fact_walks``. A filter that
names users reads only their tables, and in a large table of many users only their facts.

A first page of a few spaces is a use of them, and unpacks their tables. Every other selection is a
walk (``crdt.table_walks``), and unpacks nothing.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice, starmap, takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName, SpaceTest
from crdtmem.crdt.codec import freeze, make_fields_plain
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.datatypes.fact import CLAIM, CLAIM_NAMES
from crdtmem.crdt.entries import MOVED, Siblings
from crdtmem.crdt.facts.moves import MOVING
from crdtmem.crdt.facts.user_spaces import is_user_space, main_space_of
from crdtmem.crdt.own_records import is_unlisted
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import resolver_text
from crdtmem.crdt.resolvers import require_resolver
from crdtmem.crdt.slices import SLICE, sliced
from crdtmem.crdt.table import Table
from crdtmem.crdt.table_walks import ParsedChunk, passes
from crdtmem.crdt.text.spelling import composed, other_forms
from crdtmem.errors import InvalidValue
from crdtmem.replica.fact_walks import listed_slot, shares_facts, tables_of, tables_of_users
from crdtmem.replica.filters import named_users
from crdtmem.replica.followed_filters import FollowedFilter, is_lasting
from crdtmem.replica.lazy_order import FEW, smallest_items_after
from crdtmem.replica.paging import PART_BYTES, weigh
from crdtmem.replica.read_results import Reading, SpaceReader
from crdtmem.replica.select.cursor import KeyPosition, key_position, key_text
from crdtmem.replica.select.filter import (
    ValueFilter,
    compile_value_filter,
    first_names,
    plain_filter,
    required_texts,
)

if TYPE_CHECKING:
    from crdtmem.replica.reader import ReadSide

ITEMS_AT_MOST: Final = 1_000
"""Most items of one page."""

METRICS: Final = ("cosine", "dot", "l2")
"""The measures of nearness. Scores are cosines, products, or distances below zero."""

Item = tuple[SpaceName, str, Reading, float | None]
"""A key with its space, its reading, and its score among the nearest items."""

Page = tuple[list[Item], str | None]
"""Items, and the cursor of the next page; ``None`` on the last."""

_READINGS_PER_SLICE: Final = 200
_SPACES_AT_ONCE: Final = 100
_FEW_SPACES: Final = 1_000
_SPACES_OF_USE: Final = 8
"""A selection of more spaces unpacks none of them."""
_LISTING: Final = "keep_all"  # Shows a single value as a list, too.
_DIMENSIONS_AT_MOST: Final = 16_384


class Question(NamedTuple):
    """The ``near`` of a store's search by meaning, as a text."""

    text: str


@dataclass(slots=True, unsafe_hash=True)
class Query:
    """Which items are wanted: see ``MemoryProtocol.select``."""

    prefix: SpaceName = ()
    datatype: int = 1
    where: Mapping[str, Any] = field(default_factory=dict)
    after: str | None = None
    limit: int = 100
    newest: bool = False
    near: bytes | str | None = None
    """A vector of little-endian 32-bit floats, or the text of a ``Question``."""

    metric: str = "cosine"
    resolver: str = ""
    """Resolves concurrent values instead of the resolver of each space."""

    def __post_init__(self) -> None:
        make_fields_plain(self, "prefix", "after", "limit", "newest", "metric", "resolver")
        if not all(type(label) is str and label for label in self.prefix):
            raise InvalidValue(
                f"expected a prefix of space names, got {self.prefix!r:.60}",
                hint='pass the first labels, such as ("team",), or () for all spaces',
            )
        if type(self.limit) is not int or not 0 < self.limit <= ITEMS_AT_MOST:
            raise InvalidValue(
                f"a page of {self.limit!r:.20} items is not possible: "
                f"the limit must be from 1 to {ITEMS_AT_MOST}",
                hint=f"ask for 1 to {ITEMS_AT_MOST}",
            )
        if type(self.newest) is not bool:
            raise InvalidValue(
                f"newest must be True or False, not {self.newest!r:.40}", hint="pass True or False"
            )
        if (self.newest or self.near is not None) and DATATYPES_BY_CODE[self.datatype].nested:
            raise InvalidValue(
                f"a {DATATYPES_BY_CODE[self.datatype].name} is not ordered by time or nearness",
                hint="that is for registers, flags and counters; leave newest and near out",
            )
        if self.resolver:
            require_resolver(self.resolver, 1)
        if self.near is not None:
            self._check_near(self.near)

    def _check_near(self, near: bytes | str) -> None:
        if self.newest:
            raise InvalidValue(
                "items cannot be ordered both by nearness and by time",
                hint="pass near or newest, not both",
            )
        if self.metric not in METRICS:
            raise InvalidValue(
                f"no metric is called {self.metric!r:.40}", hint=f"use {', '.join(METRICS)}"
            )
        if type(near) is str:
            freeze(near)  # Refuses a lone surrogate.
        elif vector_bytes(near) != near:
            raise InvalidValue("near must be a packed vector", hint="pass a list of floats")


def vector_bytes(near: Any) -> bytes:
    """Return a vector as little-endian 32-bit floats.

    Takes a list or an array of numbers, or the bytes themselves; raises ``InvalidValue``.
    """
    try:
        numbers = struct.unpack(f"<{len(near) // 4}f", near) if type(near) is bytes else tuple(near)
        packed = struct.pack(f"<{len(numbers)}f", *numbers)
    except (struct.error, TypeError, OverflowError) as error:
        raise InvalidValue(
            f"near must be a vector: {error}", hint="pass a list of floats"
        ) from error
    if not 0 < len(numbers) <= _DIMENSIONS_AT_MOST or not all(map(math.isfinite, numbers)):
        raise InvalidValue(
            f"the vector of {len(numbers)} numbers is empty, too long or not finite",
            hint=f"pass 1 to {_DIMENSIONS_AT_MOST} finite numbers",
        )
    return packed


class Scan:
    """One run of a query: tests keys, and collects readings until the page is full."""

    def __init__(
        self,
        replica: ReadSide,
        query: Query,
        now_us: int,
        among: SpaceTest | None,
    ) -> None:
        self.replica = replica
        self.query = query
        self.now_us = now_us
        self.test: ValueFilter | None = compile_value_filter(query.where)
        self.kind = DATATYPES_BY_CODE[query.datatype]
        self._shows_unlisted = is_unlisted(query.prefix)
        self.items: list[Item] = []
        self.last: KeyPosition = (), ""
        """The key of the last item, and the space in which it is stored."""
        self._among = among
        self._composed = composed(query.prefix)
        self._resolves = query.resolver != "" and not self.kind.nested
        # The policy that was used last, and its copy with the query's resolver.
        self._resolving: tuple[object, Any] = None, None
        self._testers: dict[SpaceName, Callable[[str, Any], bool]] = {}
        self._bytes = 0
        self._taken_from: SpaceName | None = None
        # The packed content that was read last, and its slots that may be wanted.
        self._decoded: tuple[Packed | None, Mapping[str, Any]] = None, {}
        where = plain_filter(query.where)
        self._text = repr(where)
        self._texts = required_texts(where) if query.datatype in (REGISTER, FACT) else []
        self._tests_claims = query.datatype == FACT and first_names(where) <= CLAIM_NAMES
        self.users = named_users(where) if query.datatype == FACT else None
        """The users to whose facts the filter is limited, if it is."""

    # ------------------------------------------------------------------ spaces

    def is_below(self, space: SpaceName) -> bool:
        """Return whether the query covers a space, and the caller may see it."""
        start = space[: len(self._composed)]
        return (
            (start == self._composed or composed(start) == self._composed)
            and (self._shows_unlisted or not is_unlisted(space))
            and (self._among is None or self._among(space))
        )

    def tables(self, first: SpaceName = ()) -> Iterator[Table | None]:
        """Yield the tables of the spaces from ``first`` on, in order, and ``None`` at each pause.

        The state may change while the iterator waits.
        """
        state, begin = self.replica.state, main_space_of(first)
        names: Iterable[SpaceName | None] = spaces_below(self.replica, self.query.prefix, begin)
        if not self.query.prefix and len(state.in_space) > _FEW_SPACES:
            # The few budgets or streams among many spaces are found without a walk through all.
            having = state.index.spaces(self.query.datatype)
            if len(having) <= _FEW_SPACES:
                names = [name for name in sorted(set(map(main_space_of, having))) if name >= begin]
        for name in names:
            if name is None:
                yield None
            elif not self.is_below(name):
                continue
            elif self.users is None:
                yield from tables_of(self.replica, name, self.query.datatype, first)
            else:
                yield from tables_of_users(self.replica, name, {"user": {"in": self.users}}, first)

    def use_few_spaces(self) -> Iterator[None]:
        """Unpack the tables for the first page of a few spaces, such as those of one user."""
        if self.query.after is not None or not self.replica.state.packing.packed_tables:
            return
        few: list[Table] = []
        for table in self.tables():
            if table is None or len(few) == _SPACES_OF_USE:
                return
            few.append(table)
        for table in few:
            # Reading the slots is the use.
            if table.slots:
                yield

    def keys_of_users(self, table: Table) -> Generator[None, None, list[str] | None]:
        """Return the keys of a large table that may be facts of the named users, if it is known."""
        is_indexed = table.packed is None and table.size > FEW and not is_user_space(table.space)
        if self.users is None or not is_indexed:
            return None
        return (yield from self.replica.facts.ids_of_users(table.space, self.users))

    def is_shared(self, table: Table) -> bool:
        """Return whether the slots of a table may be only parts of facts, which tell nothing."""
        return shares_facts(self.replica.facts.users, table)

    def may_want(self, table: Table) -> Generator[None, None, bool]:
        """Return false for a packed table that lacks a text which the filter asks for."""
        if not self._texts or table.packed is None or self.is_shared(table):
            return True
        return (yield from passes(table, self._sieve))

    def slots_of(self, table: Table) -> Generator[None, None, Mapping[str, Any]]:
        """Return the slots of a table, until the next pause; unwanted ones may be left out."""
        views = self.replica.views
        if table.packed is not None:
            if not (yield from self.may_want(table)):
                return {}
            yield
            if (sifted := self.sifted(table)) is not None:
                chunk, keys = sifted
                self._decoded = table.packed, chunk.slots(keys)
                return self._decoded[1]
            yield from views.load(table)
        slots = views.of(table).slots
        if table.packed is not None:
            self._decoded = table.packed, slots
        return slots

    def sifted(self, table: Table) -> tuple[ParsedChunk, list[str]] | None:
        """Return the only chunk of a packed table and its wanted keys, if its values show them."""
        packed = table.packed
        if packed is None or self.test is None or len(packed.blobs) > 1:
            return None
        if packed.has_siblings or packed.expires_us is not None or self.is_shared(table):
            return None
        if not (self._tests_claims or (table.datatype == REGISTER and self._is_plain(table))):
            return None
        chunk = ParsedChunk(packed.blobs[0].read())
        return None if chunk.has_field(MOVING) else (chunk, chunk.keys_where(CLAIM, self.test))

    def _sieve(self, _: Table, packed: Packed) -> Iterator[bool]:
        """Yield whether a packed table holds the texts that the filter asks for."""
        # A resolver may make a new text of siblings.
        missing = [] if packed.has_siblings else self._texts
        # The fields of a key may lie in two chunks.
        for chunk in packed.chunks() if missing else ():
            missing = [text for text in missing if text not in chunk]
            yield not missing
        if not missing:
            yield True

    # ------------------------------------------------------------------ keys

    def tester(self, table: Table) -> Callable[[str, Any], bool]:
        """Return a function that tells of a key with its slot whether it is wanted.

        Of a datatype with fields it may only tell whether the key exists: its value is tested when
        it is read.
        """
        kind, test, is_plain = self.kind, self.test, self._is_plain(table)
        readers: list[SpaceReader] = []

        def is_wanted(key: str, slot: Any) -> bool:
            if is_plain and type(slot) is not Siblings and slot[2].expires_at_us is None:
                if self.query.datatype == 1:
                    return test is None or test(slot[1])
            if self._tests_claims and MOVING not in slot:
                claim = slot.get(CLAIM)
                if type(claim) is tuple and claim[2].expires_at_us is None:
                    return test is None or test(claim[1])
            if not readers:
                readers.append(self._reader(table.space))
            # A prolongation of a whole key counts for all of its fields.
            if not kind.exists(slot, readers[0].of_key(slot) if kind.nested else readers[0]):
                return False
            if test is None or kind.nested:
                return True
            return test(kind.value(slot, readers[0].of_value(kind.code, key)))

        return is_wanted

    def _is_plain(self, table: Table) -> bool:
        """Return whether a single entry of a table reads as its value."""
        if self.kind.nested:
            return False
        if self._resolves:
            return self.query.resolver != _LISTING
        return table.space not in self.replica.policies.as_lists

    def is_followed(self, table: Table) -> bool:
        """Return whether this table's matches are cached: see ``followed_filters``."""
        return self.query.datatype == 1 and table.packed is None and table.size > FEW

    def _name(self, table: Table) -> str:
        """Return the name of the filter in a table; what siblings read as depends on the policy."""
        return f"{self._text} {self._reader(table.space).policy}"

    def followed(self, table: Table) -> Generator[None, None, FollowedFilter]:
        """Return the filter's keys in a table, a slice at a time.

        Without a filter only the keys that may have expired are kept.
        """
        test, is_plain, is_wanted = self.test, self._is_plain(table), self.tester(table)

        def sieve(keys: Iterable[str]) -> tuple[list[str], list[str]]:
            find, selected, unsettled = table.slots.get, list[str](), list[str]()
            for key in keys:
                slot = find(key)
                if slot is None:
                    continue
                if is_plain and type(slot) is not Siblings:
                    if slot[2].expires_at_us is not None:
                        unsettled.append(key)
                    elif test is not None and test(slot[1]):
                        selected.append(key)
                elif not is_lasting(slot):
                    unsettled.append(key)
                elif test is not None and is_wanted(key, slot):
                    selected.append(key)
            return selected, unsettled

        place = table.space, table.datatype
        filters = self.replica.key_orders.filters
        return (yield from filters.ready(place, self._name(table), lambda: table.slots, sieve))

    def _reader(self, space: SpaceName) -> SpaceReader:
        """Return the reader of a space, with the resolver of the query if it names one."""
        policy = self.replica.policy(space)
        if self._resolves:
            if policy is not self._resolving[0]:
                version = 2 if policy.trust_ordered else 1
                own = replace(policy, resolver=self.query.resolver, resolver_version=version)
                self._resolving = policy, own
            policy = self._resolving[1]
        team = None if self._resolves else self.replica.team_rule(space)
        return SpaceReader(self.now_us, policy, outsiders=self.replica.state.outsiders, team=team)

    def slot(self, space: SpaceName, key: str) -> Any:
        """Return the slot of a key, ``None`` if it holds nothing."""
        return self.replica.views.slot(space, self.query.datatype, key)

    def wants(self, space: SpaceName, key: str) -> bool:
        """Return whether the query selects a key that a table holds."""
        slots, is_wanted = self.space_tester(space)
        return bool(is_wanted(key, slots[key]))

    def space_tester(
        self, space: SpaceName
    ) -> tuple[Mapping[str, Any], Callable[[str, Any], bool]]:
        """Return the slots of a space, until the next pause, and what tells which are wanted."""
        table = self.replica.state.tables.get((space, self.query.datatype))
        if table is None:
            return {}, _wants_none
        is_wanted = self._testers.get(space)
        if is_wanted is None:
            is_wanted = self.tester(table) if self.is_below(space) else _wants_none
            self._testers[space] = is_wanted
        return self.replica.views.of(table).slots, is_wanted

    def keys(self, table: Table, after: str, count: int) -> Generator[None, None, list[str]]:
        """Return the first ``count`` wanted keys of a table after one, a slice at a time."""
        named = yield from self.keys_of_users(table)
        slots = yield from self.slots_of(table)
        if not slots:
            return []
        is_wanted = _wants_all if self.is_shared(table) else self.tester(table)
        if len(slots) <= FEW:
            found = [key for key, slot in slots.items() if key > after and is_wanted(key, slot)]
            found.sort()
            return found[:count]

        def is_shown(key: str) -> bool:
            slot = slots.get(key)
            return slot is not None and is_wanted(key, slot)

        if named is not None or table.packed is not None:
            keys = list(slots) if named is None else named
            return (yield from smallest_items_after(keys, after, count, is_shown))
        orders = self.replica.key_orders
        if self.test is None or not self.is_followed(table):
            return (yield from orders.page(table, after, count, is_shown))
        if not orders.filters.holds((table.space, table.datatype), self._name(table)):
            part = yield from orders.page(table, after, SLICE, slots.__contains__)
            found = list(islice(filter(is_shown, part), count))
            if len(found) == count or len(part) < SLICE:
                return found
        return (yield from (yield from self.followed(table)).page(after, count, is_shown))

    # ------------------------------------------------------------------ readings

    def take(
        self, space: SpaceName, key: str, score: float | None = None
    ) -> Generator[None, None, bool]:
        """Read an item, and add it if it is still wanted; return false if the page is full."""
        replica, query = self.replica, self.query
        table, main_space = replica.state.table(space, query.datatype), main_space_of(space)
        packed, decoded = self._decoded
        slot = decoded.get(key) if table.packed is packed else None
        if slot is None or (
            query.datatype == FACT and key in replica.facts.users.shared(main_space)
        ):
            if space != self._taken_from and table.packed is not None:
                yield
                yield from replica.views.load(table)
            self._taken_from = space
            slot = listed_slot(replica.views, replica.facts.users, table, key)
        if slot is None:
            return True
        reading = yield from replica.read_viewed(main_space, query.datatype, key, slot, self.now_us)
        if self._resolves and reading.exists:
            reader = self._reader(space).of_value(query.datatype, key)
            reading.value, reading.frozen = self.kind.value(slot, reader), None
            reading.resolver = resolver_text(reader.policy.resolver, reader.policy.resolver_version)
        if not reading.exists or (self.test is not None and not self.test(reading.value)):
            return True
        if len(self.items) >= query.limit or self._bytes >= PART_BYTES:
            return False
        self._bytes += weigh(reading.value)
        for entry in () if self.kind.nested else reading.entries:
            self._bytes += weigh(entry[2].metadata)
        self.items.append((main_space, key, reading, score))
        self.last = space, key
        if len(self.items) % _READINGS_PER_SLICE == 0:
            yield
        return True


def _wants_all(_key: str, slot: Any) -> bool:
    return bool(slot)


def _wants_none(_key: str, _slot: Any) -> bool:
    return False


def spaces_below(
    replica: ReadSide, prefix: SpaceName, first: SpaceName = ()
) -> Iterator[SpaceName | None]:
    """Yield the spaces below a prefix that hold anything, in order, and ``None`` at each pause.

    They begin with ``first``; a main space stands for its users' spaces. The state may change while
    the iterator waits.
    """
    tables, users = replica.state.in_space, replica.facts.users
    for form in sorted({prefix, *other_forms(prefix)}):
        name, asked = max(form, first), _SPACES_AT_ONCE
        if name[: len(form)] != form:
            continue
        is_held = any(table.size for table in tables.get(name, {}).values())
        if (is_held and not is_user_space(name)) or users.hold_facts(name):
            yield name
        while True:
            below = _leading_below(form, islice(users.shown(name), asked))
            yield from below
            if len(below) < asked:
                break
            name, asked = below[-1], min(2 * asked, SLICE)
            yield None


def _leading_below(prefix: SpaceName, names: Iterable[SpaceName]) -> list[SpaceName]:
    return list(takewhile(lambda name: name[: len(prefix)] == prefix, names))


def select_by_key(scan: Scan) -> Generator[None, None, Page]:
    """Return a page in the order of space and key, a slice at a time."""
    begin: KeyPosition = ((), "") if scan.query.after is None else key_position(scan.query.after)
    yield from scan.use_few_spaces()
    for table in scan.tables(begin[0]):
        if table is None:
            yield
            continue
        after = begin[1] if table.space == begin[0] else ""
        while True:
            # One more than fits shows whether another page follows.
            count = scan.query.limit + 1 - len(scan.items)
            keys = yield from scan.keys(table, after, count)
            for key in keys:
                if not (yield from scan.take(table.space, key)):
                    return scan.items, key_text(*scan.last)
            if len(keys) < count:
                break
            after = keys[-1]
    return scan.items, None


def count_items(scan: Scan) -> Generator[None, None, int]:
    """Return the number of items that a query selects on all its pages, a slice at a time."""
    count = 0
    for table in scan.tables():
        if table is None:
            yield
        elif not (yield from scan.may_want(table)):
            continue
        elif (sifted := scan.sifted(table)) is not None:
            count += len(sifted[1])
            yield
        elif scan.is_shared(table) or (scan.kind.nested and scan.test is not None):
            named = yield from scan.keys_of_users(table)
            for key in list((yield from scan.slots_of(table))) if named is None else named:
                count += yield from _is_counted(scan, table.space, key)
        elif scan.test is None and _has_only_items(scan, table):
            count += table.size
            if table.packed is not None and MOVED in table.packed.metadata_names:
                yield
        elif scan.is_followed(table):
            count += yield from _count_from_filter_cache(scan, table)
        else:
            slots = list((yield from scan.slots_of(table)).items())
            for part in sliced(slots):
                count += sum(starmap(scan.tester(table), part))
                if len(part) == SLICE:
                    yield
    return count


def _has_only_items(scan: Scan, table: Table) -> bool:
    """Return whether each key of a table is known to exist, without a look at its entries."""
    packed = table.packed
    if packed is None:
        return table.datatype == REGISTER and not scan.replica.state.expiring
    if packed.expires_us is not None or table.datatype != FACT:
        return packed.expires_us is None and table.datatype == REGISTER
    moved = packed.columns() if MOVED in packed.metadata_names else ()
    return not (packed.collectible or any(MOVING in (one.fields or ()) for one in moved))


def _count_from_filter_cache(scan: Scan, table: Table) -> Generator[None, None, int]:
    """Count the matching keys of a large table of registers, using the filter's cached matches."""
    held, slots, is_wanted = (yield from scan.followed(table)), table.slots, scan.tester(table)
    always = 0 if scan.test is not None else len(slots) - held.open_count
    return always + (yield from held.count(lambda key: key in slots and is_wanted(key, slots[key])))


def _is_counted(scan: Scan, space: SpaceName, key: str) -> Generator[None, None, bool]:
    """Return whether a key with fields is wanted; other work is done after each key."""
    scan.items.clear()
    yield from scan.take(space, key)
    yield
    return bool(scan.items)
