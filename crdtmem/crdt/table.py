"""Holds a replica's state in tables of slots, and changes it through overlays.

A change must stay invisible until it is durable, while the next transaction already builds on it.
So every change is staged in an ``Overlay``: small dictionaries of the slots that differ, which
lookups of later staging read first. Once the batches are durable, ``publish`` updates each table;
after a failed commit the overlay is dropped. Joins cannot be refused, so their segments are only
queued until they are published or their table is read.

A table holds one datatype of one space. *Flat* datatypes map a key to a slot; *nested* ones map a
key to a dictionary from field to slot.

A table that is not used may be *packed*: it then holds chunks instead of slots (see ``packing``).
Its class changes to one whose ``slots`` is a property, which unpacks it and changes the class back.
So a table in use pays nothing for packing, and code that knows nothing of it stays right.

A delta removes exactly the dots that it lists and adds at most its own. Under causal delivery, an
entry is present if and only if its delta was joined and no joined delta listed its dot. Joining a
delta twice changes nothing, so a log may be replayed over a newer checkpoint.

This is the decomposed OR-set of bigsets (Brown et al., 2016) with a version vector in place of
tombstones.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from itertools import islice, repeat
from sys import getrefcount, getsizeof
from typing import Any, Final
from weakref import ref

from crdtmem.crdt.batch import Segment, SpaceName, superseded_dots
from crdtmem.crdt.chunks import Shape, decode_chunk
from crdtmem.crdt.columns import Distances
from crdtmem.crdt.digest import DotDigest, SpaceDigests
from crdtmem.crdt.entries import EMPTY, Entry, Field, Siblings, Slot, as_siblings
from crdtmem.crdt.field_order import FieldOrder, are_any_paths, begins_with
from crdtmem.crdt.folds import Folds
from crdtmem.crdt.join import join_bulk, join_column, join_slot
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.packing import Packing
from crdtmem.crdt.table_index import TableIndex
from crdtmem.crdt.version_vector import VersionVector

_ABSENT: Final[dict[Any, Slot]] = {}
_LEAST_ROOM: Final = 1 << 20
_ROOM_PER_KEY: Final = 200
"""A dictionary without removals takes 30 to 100 bytes per key."""
_TABLE_ENTRIES: Final = 10
_DECODED_ENTRIES: Final = 20
"""A table, and an entry that has to be decoded, take as long as hashing so many entries."""
_FEW_FIELDS: Final = 64
"""Keys with fewer fields are scanned without a ``FieldOrder``."""
_ONE_OWNER: Final = 2
"""What ``getrefcount`` returns for an object with one owner: its argument counts too."""


def _no_packing() -> None:
    return None


class Table:
    """All keys of one datatype in one space.

    Reading ``slots`` unpacks the table and counts as a use. ``size`` and ``view`` do neither.
    """

    __slots__ = (
        "_packing",
        "conflicting",
        "contested",
        "datatype",
        "nested",
        "orders",
        "packed",
        "slots",
        "space",
    )

    def __init__(self, space: SpaceName, datatype: int, shape: Shape) -> None:
        self.space = space
        self.datatype = datatype
        self.nested = shape.nested
        self.conflicting = shape.conflicting
        self.slots: dict[str, Any] = {}
        # Places that hold or held siblings; ``contested_keys`` drops the outdated ones.
        self.contested: dict[tuple[str, Field | None], None] = {}
        # The sorted fields of large keys, made at the first search by prefix.
        self.orders: dict[str, FieldOrder] = {}
        self.packed: Packed | None = None
        # Weak, so that a state is freed without the garbage collector.
        self._packing: Callable[[], Packing[Table] | None] = _no_packing

    @property
    def packing(self) -> Packing[Table] | None:
        """The ``Packing`` of the table's state, if it belongs to one."""
        return self._packing()

    @property
    def size(self) -> int:
        """The number of keys."""
        return len(_SLOTS.__get__(self)) if self.packed is None else self.packed.keys

    def view(self) -> Table:
        """Return the content for reading: live if the table is unpacked, else a private copy."""
        shape = Shape(nested=self.nested, conflicting=self.conflicting)
        view = Table(self.space, self.datatype, shape)
        view.contested = self.contested
        if self.packed is None:
            view.slots, view.orders = _SLOTS.__get__(self), self.orders
            return view
        for data in self.packed.chunks():
            decode_chunk({self.datatype: shape}, data).put_into(view.slots)
        if (packing := self.packing) is not None:
            packing.decodings += 1
        return view

    def unpack(self) -> dict[str, Any]:
        """Use the table, so that it is unpacked; return its slots."""
        return self.slots

    def shrink(self) -> None:
        """Give the unpacked slots their least size; in place, as readers refer to it."""
        slots = _SLOTS.__get__(self)
        held = dict(slots.items())
        slots.clear()
        slots.update(held)

    def watch(self) -> None:
        """Report the next use of ``slots`` to the ``Packing``."""
        self.__class__ = _WatchedTable

    def is_referred_to(self, *, fields: bool) -> bool:
        """Return whether other code holds the unpacked slots, or with ``fields`` those of a key.

        Such code, for example a reader between two slices, expects to see later writes there.
        """
        if getrefcount(_SLOTS.__get__(self)) > _ONE_OWNER:
            return True
        held = _SLOTS.__get__(self).values() if fields and self.nested else ()
        return max(map(getrefcount, held), default=0) > _ONE_OWNER

    def adopt(self, packed: Packed) -> None:
        """Replace the content by packed content. The caller updates digests and ``contested``."""
        packing = self.packing
        if packing is not None:
            packing.remove(self)
        if self.packed is None:
            _SLOTS.__delete__(self)
            self.orders.clear()
        self.packed = packed
        self.watch()
        if packing is not None:
            packing.add(self)

    def take_over(self, other: Table) -> None:
        """Replace the content by that of another state's table, which is not used afterwards."""
        self.contested = other.contested
        if other.packed is not None:
            self.adopt(other.packed)
            return
        self.slots = other.view().slots
        self.orders.clear()
        mine, theirs = self.packing, other.packing
        if mine is not None and theirs is not None:
            mine.exempt(self, 0)
            mine.grow(self, theirs.bytes_of(other))

    def fields_below(self, key: str, prefixes: tuple[bytes, ...]) -> Iterator[Field]:
        """Return the fields of a key that begin with one of the prefixes.

        Read them before the next change. Arrays of one element may be left out: callers look these
        up directly.
        """
        held = self.slots.get(key, _ABSENT)
        if len(held) < _FEW_FIELDS:
            return iter([field for field in held if begins_with(field, prefixes)])
        return self._order_of(key, held).below(prefixes)

    def holds_paths(self, key: str) -> bool:
        """Return whether a map may hold nested or typed members, at a cost that does not grow."""
        held = self.slots.get(key, _ABSENT)
        if len(held) < _FEW_FIELDS:
            return are_any_paths(held)
        return self._order_of(key, held).holds_paths

    def _order_of(self, key: str, held: dict[Any, Slot]) -> FieldOrder:
        order = self.orders.get(key)
        if order is None or order.held is not held:
            order = self.orders[key] = FieldOrder(held)
        return order

    def slot(self, key: str, field: Field | None = None) -> Slot | None:
        """Return the slot of one place, or ``None``."""
        if not self.nested:
            return self.slots.get(key)
        fields = self.slots.get(key)
        return None if fields is None else fields.get(field)

    def places(self) -> Iterator[tuple[str, Field | None, Slot]]:
        """Yield every place with its slot."""
        if not self.nested:
            for key, slot in self.slots.items():
                yield key, None, slot
            return
        for key, fields in self.slots.items():
            for field, slot in fields.items():
                yield key, field, slot

    def contested_keys(self) -> list[str]:
        """Return the keys with a place that holds siblings now."""
        keys: dict[str, None] = {}
        for key, field in list(self.contested):
            if type(self.slot(key, field)) is Siblings:
                keys[key] = None
            else:
                del self.contested[key, field]
        return list(keys)


_SLOTS: Final[Any] = vars(Table)["slots"]
"""Reaches the slots of a table past the property of ``_WatchedTable``."""


class _WatchedTable(Table):
    """A table that is packed, or soon will be. The next use of ``slots`` makes it a plain one."""

    __slots__ = ()

    @property
    def slots(self) -> dict[str, Any]:
        """The slots. If the chunks cannot be read, it raises, and the table stays packed."""
        was_packed = self.packed is not None
        self.slots = slots = self.view().slots
        if (packing := self.packing) is not None:
            packing.note_use(was_packed=was_packed)
        return slots

    @slots.setter
    def slots(self, slots: dict[str, Any]) -> None:
        packing, packed = self.packing, self.packed
        if packing is not None and packed is not None:
            packing.remove(self)
        self.__class__, self.packed = Table, None  # type: ignore[assignment]
        _SLOTS.__set__(self, slots)
        if packing is not None:
            packing.wake(self, packed)


class State:
    """A replica's joined state: tables, digests per space, and the version vector."""

    __slots__ = (
        "digests",
        "evicted",
        "outsiders",
        "expiring",
        "folds",
        "in_space",
        "index",
        "is_upgraded",
        "packing",
        "prolonged",
        "shapes",
        "tables",
        "vector",
    )

    def __init__(self, shapes: dict[int, Shape]) -> None:
        self.shapes = shapes
        # Whether any entry ever had an expiry; if not, fast reads skip the check.
        self.expiring = False
        # Whether any entry ever prolonged others: see ``crdt.prolonging``.
        self.prolonged = False
        self.tables: dict[tuple[SpaceName, int], Table] = {}
        # The same tables by space, for reads of one space.
        self.in_space: dict[SpaceName, dict[int, Table]] = {}
        self.index = TableIndex(self.tables)
        self.digests = SpaceDigests()
        self.vector = VersionVector()
        # The replicas whose eviction is final, as the membership knows them.
        self.evicted: Container[int] = frozenset()
        # These, and the ids that were never admitted.
        self.outsiders: Container[int] = frozenset()
        # Whether the cluster is upgraded, as the membership knows it: see ``crdt.features``.
        self.is_upgraded: Callable[[], bool] = lambda: False
        self.folds = Folds()
        self.packing: Packing[Table] = Packing()

    def beside(self) -> State:
        """Return an empty state with the same shelf and allowance, such as for a snapshot."""
        other = State(self.shapes)
        other.packing.follow(self.packing)
        return other

    def table(self, space: SpaceName, datatype: int) -> Table:
        """Return the table, created if missing; raises ``KeyError`` for an unknown datatype."""
        table = self.tables.get((space, datatype))
        if table is None:
            table = Table(space, datatype, self.shapes[datatype])
            self.keep(space, datatype, table)
        return table

    def keep(self, space: SpaceName, datatype: int, table: Table) -> None:
        """Add a table, which may come from another state, in place of one with this name."""
        if (replaced := self.tables.get((space, datatype))) is not None:
            self.packing.remove(replaced)
            replaced._packing = _no_packing
        former, table._packing = table.packing, ref(self.packing)
        self.packing.add(table)
        if former is not None and former is not self.packing and table.packed is None:
            self.packing.grow(table, former.bytes_of(table))
        self.tables[space, datatype] = table
        self.in_space.setdefault(space, {})[datatype] = table

    def shrink(self) -> None:
        """Free the memory of removed keys, which a dictionary otherwise keeps until it grows."""
        for table in self.packing.unpacked():
            slots = _SLOTS.__get__(table)
            if getsizeof(slots) > _LEAST_ROOM + _ROOM_PER_KEY * len(slots):
                table.shrink()

    def find(self, space: SpaceName, datatype: int) -> Table | None:
        """Return the table if it exists."""
        return self.tables.get((space, datatype))

    def digest_of(self, space: SpaceName) -> DotDigest:
        """Return the running digest of one space."""
        return self.digests.of(space)

    def digest(self) -> tuple[int, int]:
        """Return the digest of all live dots, as two lanes of 64 bits."""
        return self.digests.total()

    def entries(self) -> Iterator[tuple[Table, str, Field | None, Entry]]:
        """Yield every live entry with its place."""
        for table in self.tables.values():
            for key, field, slot in table.view().places():
                for entry in as_siblings(slot):
                    yield table, key, field, entry

    def rebuild_derived(self) -> None:
        """Recompute digests and conflict lists from the entries, after a recovery."""
        for _ in self.derive_in_slices(1 << 62):
            pass

    def derive_in_slices(self, entries: int) -> Iterator[None]:
        """Like ``rebuild_derived``, in slices of about ``entries``, without changes in between."""
        self.digests = SpaceDigests()
        done = 0
        for table in self.tables.values():
            if done >= entries:
                done = 0
                yield
            digest, dots = self.digest_of(table.space), list[int]()
            packed, done = table.packed, done + _TABLE_ENTRIES
            # The contested places of a packed table are complete if it has any.
            if packed and (table.contested or not (packed.has_siblings and table.conflicting)):
                digest.add_hashed(packed.entries, packed.digest)
                continue
            table.contested = {}
            for key, field, slot in table.view().places():
                if type(slot) is Siblings:
                    dots += [entry[0] for entry in slot]
                    if table.conflicting:
                        table.contested[key, field] = None
                else:
                    dots.append(slot[0])  # type: ignore[arg-type]
                if len(dots) >= entries:
                    digest.add(dots)
                    dots = []
                    yield
            digest.add(dots)
            done += len(dots) if packed is None else _DECODED_ENTRIES * packed.entries


class Overlay:
    """Staged changes above a state: visible to later staging, invisible to readers."""

    __slots__ = (
        "_contested",
        "_flat",
        "_joined",
        "_joined_keys",
        "_joins",
        "_nested",
        "_orders",
        "_removed",
        "_replaced",
        "added",
        "emptied",
        "logs",
        "removed",
        "replaced",
        "state",
    )

    def __init__(self, state: State) -> None:
        self.state = state
        self._flat: dict[Table, dict[str, Slot]] = {}
        self._nested: dict[Table, dict[str, dict[Any, Slot]]] = {}
        # Segments with keys that staging has not read, to be joined by ``publish``, and these keys.
        self._joins: dict[Table, list[Segment]] = {}
        self._joined_keys: dict[Table, set[str]] = {}
        self._contested: dict[Table, dict[tuple[str, Field | None], None]] = {}
        # The sorted staged fields of a key, and the number of fields that they include.
        self._orders: dict[tuple[Table, str], tuple[FieldOrder, int]] = {}
        # Changes by joins, kept apart from those of transactions, which may be rolled back.
        self._joined: list[tuple[SpaceName, int, int]] = []
        self._removed: dict[SpaceName, list[int]] = {}
        self._replaced: list[tuple[SpaceName, int, Distances[int]]] = []
        self.added: list[tuple[SpaceName, int, int]] = []
        self.removed: dict[SpaceName, list[int]] = {}
        # Further removed dots, as distances before consecutive deltas from a first one on.
        self.replaced: list[tuple[SpaceName, int, Distances[int]]] = []
        # Logs as the flight's transactions find them, by table and key: see ``staging.log``.
        self.logs: dict[tuple[Table, str], Any] = {}
        # Whether a staged slot may be empty, so that ``publish`` has to check them.
        self.emptied = False

    def flat(self, table: Table, keys: Iterable[str] | None = None) -> dict[str, Slot]:
        """Return the staged slots of a flat table; the caller may read and change these keys."""
        if self._joins:
            self._stage_joins(table, keys)
        over = self._flat.get(table)
        if over is None:
            over = self._flat[table] = {}
        return over

    def fields(self, table: Table, key: str) -> tuple[dict[Any, Slot], dict[Any, Slot]]:
        """Return the staged and the published fields of one key of a nested table."""
        if self._joins:
            self._stage_joins(table, (key,))
        keys = self._nested.get(table)
        if keys is None:
            keys = self._nested[table] = {}
        over = keys.get(key)
        if over is None:
            over = keys[key] = {}
        return over, table.slots.get(key, _ABSENT)

    def fields_below(self, table: Table, key: str, prefixes: tuple[bytes, ...]) -> list[Field]:
        """Return the fields of a key that begin with one of the prefixes, staged ones included.

        The slots of some may be empty. Arrays of one element may be left out.
        """
        over, base = self.fields(table, key)
        published = list(table.fields_below(key, prefixes))
        if len(over) < _FEW_FIELDS:
            staged = [field for field in over if begins_with(field, prefixes)]
        else:
            staged = list(self._staged_order(table, key, over).below(prefixes))
        return published + [field for field in staged if field not in base]

    def holds_paths(self, table: Table, key: str) -> bool:
        """Return whether a map may hold nested or typed members, staged ones included."""
        over, base = self.fields(table, key)
        if are_any_paths(base) if len(base) < _FEW_FIELDS else table.holds_paths(key):
            return True
        if len(over) < _FEW_FIELDS:
            return bool(over) and are_any_paths(over)
        return self._staged_order(table, key, over).holds_paths

    def _staged_order(self, table: Table, key: str, over: dict[Any, Slot]) -> FieldOrder:
        order, taken = self._orders.get((table, key)) or (FieldOrder(_ABSENT), 0)
        if taken < len(over):
            # Staged fields are only ever added, at the end: see ``forget_orders``.
            order.add(list(islice(reversed(over), len(over) - taken)))
            self._orders[table, key] = order, len(over)
        return order

    def forget_orders(self) -> None:
        """Drop what was derived from the staged fields, since a rollback removed some."""
        self._orders.clear()
        self.logs.clear()

    def names(self, table: Table, key: str) -> tuple[dict[Any, Slot], dict[Any, Slot]]:
        """Return the staged and the published dictionary with this key's slots, flat or nested."""
        if table.nested:
            return self.fields(table, key)
        return self.flat(table, (key,)), table.slots

    def slot(self, table: Table, key: str, field: Field | None = None) -> Slot | None:
        """Return the slot of a place, staged changes included."""
        over, base = self.names(table, key)
        name = field if table.nested else key
        slot = over.get(name)
        if slot is None:
            return base.get(name)
        return None if slot is EMPTY or not slot else slot

    def removed_of(self, space: SpaceName) -> list[int]:
        """Return the list of dots that transactions removed from a space."""
        removed = self.removed.get(space)
        if removed is None:
            removed = self.removed[space] = []
        return removed

    def note_contested(self, table: Table, key: str, field: Field | None) -> None:
        """Note a place with siblings, if they are a conflict in its datatype."""
        if table.conflicting:
            self._contested.setdefault(table, {})[key, field] = None

    def contested(
        self, table: Table, keys: Iterable[str] | None = None
    ) -> Sequence[Collection[tuple[str, Field | None]]]:
        """Return the places of a table that may have siblings: published ones, and staged ones.

        With ``keys``, places of other keys may be missing.
        """
        if self._joins:
            self._stage_joins(table, keys)
        if not (table.contested or self._contested):
            return ()
        return [places for places in (table.contested, self._contested.get(table)) if places]

    def join(self, segment: Segment) -> None:
        """Join a segment's deltas. Refuses nothing, and does not interpret values."""
        table = self.state.table(segment.space, segment.datatype)
        if segment.values is not None:
            self._joined.append((segment.space, segment.first, segment.count))
        if table in self._flat or table in self._nested:
            self._stage_joins(table)
            self._join_staged(table, segment)
        else:
            self._joins.setdefault(table, []).append(segment)
            self._joined_keys.pop(table, None)

    def _stage_joins(self, table: Table, keys: Iterable[str] | None = None) -> None:
        """Stage the queued joins of a table before a read of these keys, or of any.

        They stay in the queue if none of them changes these keys, since a staged slot costs as much
        again when it is published.
        """
        segments = self._joins.get(table)
        if segments is None:
            return
        if keys is not None:
            joined = self._joined_keys.get(table)
            if joined is None:
                columns = [(one.keys,) if type(one.keys) is str else one.keys for one in segments]
                joined = self._joined_keys[table] = set().union(*columns)
            if joined.isdisjoint(keys):
                return
        del self._joins[table]
        self._joined_keys.pop(table, None)
        for segment in segments:
            self._join_staged(table, segment)

    def _join_published(self, table: Table, segment: Segment) -> bool:
        """Join a plain segment directly into the published slots; returns whether it was plain."""
        slots, names = table.slots, segment.keys
        if table.nested:
            if type(names) is not str:
                return False
            slots, names = slots.get(names, _ABSENT), _absolute_fields(segment)
            if not slots:
                return False
        elif type(names) is str:
            return False
        if not join_bulk(slots, slots, names, segment):
            return False
        if segment.superseded is None and table.orders and type(segment.keys) is str:
            if (order := table.orders.get(segment.keys)) is not None:
                order.add(names)
        if segment.superseded is not None:
            self._replaced.append((segment.space, segment.first, segment.superseded))
        return True

    def _join_staged(self, table: Table, segment: Segment) -> None:
        """Join a segment into the staged slots."""
        if segment.values is None:
            self.emptied = True
        if not table.nested:
            keys = segment.keys
            names = repeat(keys, segment.count) if type(keys) is str else keys
            for key in self._join_column(self.flat(table), table.slots, names, segment):
                self.note_contested(table, key, None)
            return
        fields = _absolute_fields(segment)
        if type(segment.keys) is str:
            over, base = self.fields(table, segment.keys)
            for field in self._join_column(over, base, fields, segment):
                self.note_contested(table, segment.keys, field)
            return
        self._join_scattered(table, segment, fields, self._removed.setdefault(segment.space, []))

    def _join_column(
        self, over: dict[Any, Slot], base: dict[Any, Slot], names: Any, segment: Segment
    ) -> list[Any]:
        """Join a column of deltas into staged slots; returns the names that now have siblings."""
        if type(names) in (list, tuple) and join_bulk(over, base, names, segment):
            if segment.superseded is not None:
                self._replaced.append((segment.space, segment.first, segment.superseded))
            return []
        removed = self._removed.setdefault(segment.space, [])
        return join_column(over, base, names, segment, removed)

    def _join_scattered(
        self, table: Table, segment: Segment, fields: Iterable[Any], removed: list[int]
    ) -> None:
        """Join deltas of a nested table that have different keys."""
        dot = segment.first
        values = repeat(None) if segment.values is None else segment.values
        column = repeat(0) if segment.superseded is None else segment.superseded
        for key, field, value, superseded in zip(
            segment.keys, fields, values, column, strict=False
        ):
            over, base = self.fields(table, key)
            current = over.get(field)
            if current is None:
                current = base.get(field)
            entry = None if segment.values is None else (dot, value, segment.stamp)
            slot = join_slot(current, entry, superseded_dots(superseded, dot), removed)
            over[field] = slot
            if type(slot) is Siblings and slot:
                self.note_contested(table, key, field)
            dot += 1

    def publish(self, *, digests: bool = True) -> None:
        """Make all staged changes visible; ``digests`` also notes them in the digests."""
        joins, self._joins = self._joins, {}
        for table, segments in joins.items():
            plain = True
            for segment in segments:
                plain = plain and self._join_published(table, segment)
                if not plain:
                    self._join_staged(table, segment)
        for table, over in self._flat.items():
            _publish(table.slots, over, self.emptied)
        for table, keys in self._nested.items():
            slots = table.slots
            for key, over in keys.items():
                base = slots.get(key)
                if base is None:
                    base = slots[key] = {}
                if table.orders and (order := table.orders.get(key)) is not None:
                    order.note(over)
                _publish(base, over, self.emptied)
                if not base:
                    del slots[key]
                    table.orders.pop(key, None)
        for table, places in self._contested.items():
            table.contested.update(places)
        if digests:
            self._note_digests()

    def _note_digests(self) -> None:
        digest_of = self.state.digests.of
        for space, first, length in self._joined + self.added:
            digest_of(space).add_range(first, length)
        for space, first, distances in self._replaced + self.replaced:
            digest_of(space).remove_before(first, distances)
        for gone in (self._removed, self.removed):
            for space, removed in gone.items():
                if removed:
                    digest_of(space).remove(removed)


def _publish(slots: dict[Any, Slot], over: dict[Any, Slot], emptied: bool) -> None:
    if not emptied:
        slots.update(over)
        return
    for name, slot in over.items():
        if slot:
            slots[name] = slot
        else:
            slots.pop(name, None)


def _absolute_fields(segment: Segment) -> Any:
    fields, first = segment.fields, segment.first
    if type(fields) is tuple and fields and type(fields[0]) is not int:
        return fields
    return [
        first + index if field == 0 and type(field) is int else field
        for index, field in enumerate(fields)
    ]
