"""Exports the live entries of a memory, each as the operation that would write it again.

A record names the dot of its entry, so that an import recognises entries that it has written
before. A counter is one record with its value, because its entries are running totals, which are
meaningless in another cluster; its ``parts`` say how much each cluster has counted. A space's
policy is a record too. Digests of place and content show an import which records were edited.
Stranded rights of a bounded counter are minted and then stranded again, since they may be spent.

Deleted content stays out, also where live entries still hold it: see ``leftovers`` and
``yjs_removed``. Only the export of a person's history has it.

In JSON, bytes are ``{"$bytes": base64}``, NaN and the infinities ``{"$float": "nan"}``, and a dict
that has one of these names as a key is ``{"$dict": …}``.

An import into an empty memory gives equal values, siblings included. Times, dots and regions are
exported for information only, because every replica stamps its own writes. Only the records of
events, and of one person's data, carry the time of writing in their metadata, which an import
keeps. ``runtime.export`` reads the events, which the state does not hold.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
from collections.abc import Generator, Iterable, Iterator, Mapping
from copy import copy
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.api.transfer.import_notes import NOTE_OF_STREAM, origin_of
from crdtmem.crdt.batch import SpaceKey, SpaceName, SpaceTest
from crdtmem.crdt.codec import freeze, pack, thaw
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE, MAP_TYPE, DataType
from crdtmem.crdt.datatypes.base import live_entries, most_trusted
from crdtmem.crdt.datatypes.bounded import NOBODY
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT, LOG, REGISTER
from crdtmem.crdt.datatypes.document import visible
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import Path, member_field
from crdtmem.crdt.datatypes.running_totals import RunningTotals
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.datatypes.yjs_removed import without_removed
from crdtmem.crdt.edits import (
    MARKS,
    are_merged,
    exported_marks,
    folded,
    is_stub,
    marks_in,
)
from crdtmem.crdt.entries import (
    OPERATION_ID,
    ORIGIN,
    RESCUED,
    SUBJECTS,
    WRITTEN,
    Entry,
    Field,
    FieldSlots,
    Siblings,
    Slot,
    as_siblings,
    pack_dot,
)
from crdtmem.crdt.facts.findings import for_copy
from crdtmem.crdt.facts.moves import as_if_unmoved, has_copies, without_pending
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.crdt.name_changes import CHANGES, exported_changes
from crdtmem.crdt.own_records import is_unlisted
from crdtmem.crdt.policy import HIDDEN_SPACES, IMPORTS_SPACE, SYSTEM_SPACE, policy_key, policy_space
from crdtmem.crdt.policy_choices import value_of
from crdtmem.crdt.resolvers import EDITS, MERGE
from crdtmem.crdt.slices import sliced, sorted_in_slices
from crdtmem.crdt.streams.event import EventRow, event_of, operation_of
from crdtmem.crdt.streams.fields import ATTRIBUTE, GROUP, STREAM, greatest_value, joined_position
from crdtmem.crdt.subjects import CHANGED_AT_SOURCE, persons_of, with_persons
from crdtmem.crdt.succession import overtaken
from crdtmem.errors import InvalidValue
from crdtmem.replica.facts.users import united
from crdtmem.replica.read_results import SpaceReader, describe
from crdtmem.replica.transaction import (
    OVERWRITTEN,
    Options,
)

if TYPE_CHECKING:
    from crdtmem.crdt.table import Table
    from crdtmem.replica.frozen_views import FrozenViews
    from crdtmem.replica.replica import Replica
    from crdtmem.replica.subjects.erased import Chosen

Record = dict[str, Any]
_ExportedOperation = tuple[str, tuple[Any, ...], Entry, bool]
"""An operation, its arguments, the entry that it writes again, and whether that has siblings."""

PARTS: Final = "parts"
"""The name in a counter's metadata of the amount that each cluster has counted, and its time."""

_DIGESTS: Final = OPERATION_ID
"""The name in a record's metadata of the digests of its place and of its content.

Entries hold their operation id under it, which an import drops.
"""

_COUNTED: Final = {
    "increment": "count", "decrement": "count", "mint": "mint", "consume": "consume",
    "transfer": "strand",
}  # fmt: skip
"""Which part of a counter an exported operation restores."""

STRANDED_WITH: Final = f"{NOBODY:016x}"
"""The target of the transfer by which an import strands the rights that were stranded."""

_SPACES_PER_SLICE: Final = 20
_DIGESTED: Final = json.JSONEncoder(sort_keys=True, ensure_ascii=False, check_circular=False)
_AS_IS: Final = frozenset({str, int, bool, type(None)})
"""The types whose values are their own JSON form."""
_TAGS: Final = ("$bytes", "$dict", "$float")
_OPENING: Final = ("[", "{", '"')
"""The characters with which JSON begins that is no single number or word."""

_COUNTERS: Final = frozenset({"counter", "g_counter", "bounded_counter"})
_FIELDS: Final = frozenset({
    "author", "dot", "expires_at_us", "metadata", "region", "sibling", "time_us", "trust",
    "arguments", "key", "operation", "space", "type",
})  # fmt: skip


class PersonFilter(NamedTuple):
    """The entries and events of one person, to which an export is limited."""

    entries: dict[SpaceName, dict[tuple[int, SpaceName], dict[str, Chosen]]]
    """The dots of the entries: by main space, by datatype and stored space, and by key."""
    events: dict[SpaceKey, dict[int, None]]
    """The dots of the events of each stream, in the order in which they were found."""
    with_deleted: bool
    """Whether to keep the deleted files, text and events that are still held."""


def export_records(
    replica: Replica,
    views: FrozenViews,
    now_us: int,
    spaces: list[SpaceName] | None = None,
    among: SpaceTest | None = None,
    person: PersonFilter | None = None,
) -> Iterator[Record | None]:
    """Yield a record per entry of the views, sorted by space, type and key, but none of an event.

    The facts of a space with users' spaces come user by user. ``None`` is a pause, in which other
    work may be done. ``spaces``, by default all, are filtered by ``among``.
    """
    if person is not None:
        spaces = list(person.entries)
    elif spaces is None:
        held = set(_spaces_with_policy(views))
        for some in sliced(list(replica.state.in_space)):
            held.update([main_space_of(name) for name in some if name not in HIDDEN_SPACES])
            yield None
        spaces = list(held)
    cluster = _cluster_of(replica)
    for number, name in enumerate((yield from sorted_in_slices(spaces)), 1):
        if number % _SPACES_PER_SLICE == 0:
            yield None
        if among is not None and not among(name):
            continue
        # A policy comes last, because on import its quota could refuse the records after it.
        # Without a quota, ``facts_per_user`` comes first, so that it places the imported facts.
        policy = views.policy(name)
        policies = [] if person else [*_policy_records(views, name, now_us)]
        is_policy_first = policy.facts_per_user and not policy.has_quota
        yield from policies if is_policy_first else ()
        reader = SpaceReader(now_us, policy, outsiders=replica.state.outsiders)
        for record in _space_records(replica, views, name, reader, person):
            if record is not None and counted_by(record) is not None:
                _add_parts(record, views, cluster)
            yield record and with_digests(record, keeps_time=person is not None)
        yield from () if is_policy_first else policies


def _space_records(
    replica: Replica,
    views: FrozenViews,
    name: SpaceName,
    reader: SpaceReader,
    person: PersonFilter | None,
) -> Iterator[Record | None]:
    """Yield the records of one space, without their digests."""
    # Imported here, since it loads the library of documents, and every command needs this module.
    from crdtmem.api.leftovers import Leftovers

    leftovers, users = Leftovers(views, name, reader), replica.facts.users
    with_deleted = person is not None and person.with_deleted
    chosen = person.entries[name] if person else {}
    tables: Iterable[tuple[int, SpaceName]] = sorted(chosen)
    if person is None and not is_unlisted(name):
        spaces = yield from sorted_in_slices(list(users.of(name)))
        codes = sorted({*replica.state.in_space.get(name, ()), FACT})
        tables = ((code, space) for code in codes for space in [name, *spaces * (code == FACT)])
    for number, (code, space) in enumerate(tables, 1):
        if number % _SPACES_PER_SLICE == 0:
            yield None
        if (table := replica.state.find(space, code)) is None:
            continue
        yield from views.load(table)
        dots = chosen.get((code, space), {})
        for key in (yield from sorted_in_slices(list(dots) or views.keys(table))):
            if code == FACT:
                yield from users.catch_up(name)
                holders = views.spaces_of_fact(space, key)
                # A fact that lies in several tables is exported with the first.
                is_listed = person is not None or holders[:1] == [space]
                place = united([views.slot(holder, code, key) for holder in holders * is_listed])
            else:
                place = views.slot(space, code, key)
            if place is not None and not with_deleted:
                place = leftovers.removed_from(code, key, place)
            hit = name, code, key, dots.get(key)
            begun_us = None
            for record in key_records(replica, hit, place, reader, with_deleted=with_deleted):
                if record and SUBJECTS in record.get("metadata", ()):
                    # With one time, an import after an erasure skips all parts or none.
                    begun_us = begun_us or leftovers.begun_us(code, key, place)
                    if begun_us and begun_us < record["time_us"]:
                        record["metadata"][CHANGED_AT_SOURCE] = begun_us
                yield record


def key_records(
    replica: Replica,
    hit: tuple[SpaceName, int, str, Chosen | None],
    place: Any,
    reader: SpaceReader,
    *,
    with_deleted: bool,
) -> Iterator[Record | None]:
    """Yield the records of the chosen entries of a key, by default of all, without their digests.

    ``with_deleted`` keeps the content of these entries that others have deleted.
    """
    name, code, key, chosen = hit
    kind, part, operations = DATATYPES_BY_CODE[code], place, []
    if place is not None:
        reader = reader.of_key(place).of_value(code, key)
        part = place if chosen is None else _part_of(kind, place, chosen)
        if kind.exists(place, reader) or with_deleted:
            operations = list(_operations(kind, part, reader))
    if operations and not with_deleted:
        whole = operations if chosen is None else list(_operations(kind, place, reader))
        operations = yield from _still_shown(kind, operations, whole)
    if not operations:
        yield None
    notes = replica.state.find(IMPORTS_SPACE, REGISTER)
    for made in operations:
        yield _record_of_entry(name, kind, key, made, reader, notes)


def _part_of(kind: DataType, place: Any, chosen: Chosen) -> Any:
    """Return a place with only the chosen entries."""
    place = without_pending(place) if kind.code == FACT else place
    fields = place if kind.nested else {None: place}
    kept = {
        field: Siblings([entry for entry in as_siblings(fields.get(field)) if entry[0] in dots])
        for field, dots in chosen.items()
    }
    return {field: slot for field, slot in kept.items() if slot} if kind.nested else kept[None]


def _still_shown(
    kind: DataType, operations: list[_ExportedOperation], whole: list[_ExportedOperation]
) -> Generator[None, None, list[_ExportedOperation]]:
    """Return some of a key's operations without the content that any of the ``whole`` hides."""
    if kind.code == DOCUMENT:
        updates = yield from without_removed([arguments[0] for _, arguments, _, _ in whole])
        own = {entry[0] for _, _, entry, _ in operations}
        pairs = zip(whole, updates, strict=True)
        return [(made[0], (update,), *made[2:]) for made, update in pairs if made[2][0] in own]
    if operations is whole:
        return operations
    shown = {pack(made[1]) for made in whole if _may_lose_to_removal(made)}
    return [made for made in operations if not _may_lose_to_removal(made) or pack(made[1]) in shown]


def _may_lose_to_removal(made: _ExportedOperation) -> bool:
    """Return whether an operation adds to a set, or to a remove-wins set within a map."""
    return made[0] == "add" or (made[0] == "apply" and made[1][1] == "set_remove_wins")


def _record_of_entry(
    name: SpaceName,
    kind: DataType,
    key: str,
    made: _ExportedOperation,
    reader: SpaceReader,
    notes: Table | None,
) -> Record:
    """Return the export record for one entry.

    Its metadata also gets the dot from which the entry was imported, if any, and for a value that
    is merged, which write last changed each part.
    """
    record = _record(name, kind.name, key, made)
    if kind.conflicting and (marks := marks_in(made[2][2].metadata)):
        if MARKS in marks or made[3]:
            marks[MARKS] = exported_marks(made[2])
        record["metadata"] = {**record.get("metadata", {}), **thaw(marks)}
    if _records_changes(made[2], reader):
        changes = thaw(exported_changes(made[2]))
        record["metadata"] = {**record.get("metadata", {}), CHANGES: changes}
    if origin := origin_of(notes, made[2][0], made[2][2].metadata.get(OPERATION_ID)):
        record.setdefault("metadata", {}).setdefault(ORIGIN, origin)
    return record


def overwritten_records(
    name: SpaceName, code: int, key: str, field: Field | None, entry: Entry
) -> Iterator[Record]:
    """Yield the records of an overwritten entry, which an import writes into the history only."""
    kind = DATATYPES_BY_CODE[code]
    place = {field: entry} if kind.nested else entry
    for operation, arguments, _, _ in _operations(kind, place, SpaceReader(0)):
        made = OVERWRITTEN, (operation, *arguments), entry, False
        yield with_digests(_record(main_space_of(name), kind.name, key, made), keeps_time=True)


def event_record(row: EventRow, notes: Table | None) -> Record:
    """Return the record that publishes an event again; ``notes`` are those of imports."""
    event, dot = event_of(row), pack_dot(row.replica, row.sequence)
    origin = notes and origin_of(notes, dot, operation_of(row.data), NOTE_OF_STREAM)
    arguments = [event.value, event.kind, event.key, event.headers or None, event.answers]
    while len(arguments) > 1 and not arguments[-1]:
        arguments.pop()
    record: Record = {
        "space": list(row.space),
        "type": StreamType.name,
        "key": row.stream,
        "operation": "publish",
        "arguments": arguments,
        "author": event.author,
        "region": event.region,
        "time_us": event.at_us,
        "dot": event.dot,
        "metadata": thaw(with_persons({ORIGIN: origin} if origin else {}, event.about)),
    }
    return with_digests(record, keeps_time=True)


def _records_changes(entry: Entry, reader: SpaceReader) -> bool:
    """Return whether a record says which write changed each name of a dict last."""
    return CHANGES in entry[2].metadata or (
        reader.policy.resolver == MERGE and type(entry[1]) is dict
    )


def _spaces_with_policy(views: FrozenViews) -> Iterable[SpaceName]:
    system = views.state.find(SYSTEM_SPACE, REGISTER)
    return filter(None, map(policy_space, () if system is None else views.keys(system)))


def _policy_records(views: FrozenViews, space: SpaceName, now_us: int) -> Iterator[Record]:
    """Yield the record of a space's policy, if one is set."""
    key = policy_key(space)
    live = SpaceReader(now_us).live(views.slot(SYSTEM_SPACE, REGISTER, key))
    if live:
        latest = max(live, key=_write_order)
        made = "set", (value_of(live),), latest, False
        yield with_digests(_record(SYSTEM_SPACE, "register", key, made))


def admission_key(replica_id: int) -> str:
    """Return the key, in the system space, of the admission of a replica."""
    return f"member:{replica_id:016x}"


def _cluster_of(replica: Replica) -> str:
    """Return the id of the replica's cluster: its founder's id, from the replica's admission."""
    own, key = f"{replica.identity.replica:016x}", admission_key(replica.identity.replica)
    system = replica.state.find(SYSTEM_SPACE, REGISTER)
    for _, admission, _ in as_siblings(None if system is None else system.slots.get(key)):
        cluster = admission.get("cluster_id") if type(admission) is dict else None
        if isinstance(cluster, str):
            return cluster
    return own


def digest_of(*parts: Any) -> str:
    """Return a digest of JSON values as 16 hexadecimal digits; 1 and 1.0 are equal."""
    return _digest_of_plain(_plain(parts))


def _digest_of_plain(parts: Any) -> str:
    text = _DIGESTED.encode(parts)
    return hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()


def _plain(value: Any) -> Any:
    if type(value) is dict:
        return {name: one if type(one) in _AS_IS else _plain(one) for name, one in value.items()}
    if type(value) in (list, tuple):
        return [item if type(item) in _AS_IS else _plain(item) for item in value]
    return int(value) if type(value) is float and value.is_integer() else value


def _is_plain_json(items: Iterable[Any]) -> bool:
    """Return whether ``to_json`` and ``_plain`` would only copy some values."""
    for item in items:
        kind = type(item)
        if kind in _AS_IS:
            continue
        if kind is dict:
            if is_tagged(item) or not _is_plain_json(item.values()):
                return False
        elif kind is not list or not _is_plain_json(item):
            return False
    return True


def _digests_of(record: Record) -> list[str]:
    """Return the digests of a record's place and of its content."""
    place = [record["space"], record["type"], record["key"]]
    content = [*map(record.get, ("operation", "arguments", "author", "trust", "expires_at_us"))]
    # The copies would take a sixth of the time of an export.
    if _is_plain_json(place) and _is_plain_json(content):
        return [_digest_of_plain(place), _digest_of_plain([content])]
    return [digest_of(*place), digest_of(to_json(content))]


def with_digests(record: Record, *, keeps_time: bool = False) -> Record:
    """Add the digests of a record's location and content to its metadata; return the record.

    An import uses them to detect that the exported file was edited. ``keeps_time`` also adds the
    original time of writing, which an import keeps.
    """
    written = {WRITTEN: record["time_us"]} if keeps_time else {}
    record["metadata"] = {**written, **record.get("metadata", {}), _DIGESTS: _digests_of(record)}
    return record


def detect_record_edits(record: Record) -> tuple[bool, bool] | None:
    """Return whether a record's location, and whether its content, was edited after the export.

    Both are compared with the digests in its metadata. Returns ``None`` if it has none.
    """
    exported = record.get("metadata", {}).get(_DIGESTS)
    if type(exported) is not list or len(exported) != 2:
        return None
    place, content = _digests_of(record)
    return exported[0] != place, exported[1] != content


def kind_of(record: Mapping[str, Any]) -> str:
    """Return the name of the datatype that a record writes.

    For an operation on a member of a map, this is the datatype of that member.
    """
    named: list[Any] = record["arguments"]
    is_member = record["type"] == "map" and record["operation"] == "apply" and len(named) > 1
    kind = named[1] if is_member else record["type"]
    return kind if type(kind) is str else ""


def counted_by(record: Mapping[str, Any]) -> tuple[list[str] | None, str, str] | None:
    """Return path, datatype and operation of a counter's record; ``None`` for any other."""
    arguments, path = counter_arguments(record), None
    kind, operation = kind_of(record), record["operation"]
    if record["type"] == "map" and operation == "apply" and len(arguments) == 4:
        path, operation = list(arguments[0]), arguments[2]
    if kind not in _COUNTERS or operation not in _COUNTED or not arguments:
        return None
    if operation == "transfer" and record["arguments"][-1] != STRANDED_WITH:
        return None
    return (path, kind, operation) if type(arguments[-1]) is int else None


def counter_arguments(record: Mapping[str, Any]) -> list[Any]:
    """Return the arguments of a counter's record without a trailing ``STRANDED_WITH``.

    The amount is then the last argument.
    """
    arguments: list[Any] = record["arguments"]
    return arguments[:-1] if STRANDED_WITH in arguments[-1:] else arguments


def counter_key(space: Iterable[str], record: Mapping[str, Any]) -> str:
    """Return the key, in the space of imports, that holds the imported amounts of a counter."""
    found = counted_by(record)
    path, kind, operation = found or (None, "", "")
    named = json.dumps([[*space], record["type"], record["key"], path, kind, _COUNTED[operation]])
    return "counter:" + hashlib.blake2b(named.encode(), digest_size=16).hexdigest()


def _add_parts(record: Record, views: FrozenViews, cluster: str) -> None:
    """Add to a counter's record how much each cluster has counted: this one, and imported ones."""
    slot = views.slot(IMPORTS_SPACE, MapType.code, counter_key(record["space"], record))
    parts: dict[str, Any] = {}
    if slot is not None:
        parts = MAP_TYPE.value(slot, SpaceReader(0))
    own = amount_of(record) - sum(part[0] for source, part in parts.items() if source != cluster)
    metadata = {name: item for name, item in record.get("metadata", {}).items() if name != ORIGIN}
    parts[cluster] = [own, record["time_us"]]
    record["metadata"] = {**metadata, PARTS: parts}


def amount_of(record: Record) -> int:
    """Return the amount in a counter's record, negative for a decrement."""
    amount: int = counter_arguments(record)[-1]
    return -amount if "decrement" in operation_names(record) else amount


def operation_names(record: Record) -> tuple[Any, ...]:
    """Return the name of a record's operation, and that of the one applied to a map's member."""
    return (record["operation"], *record["arguments"][2:3])


def _record(space: SpaceName, datatype: str, key: str, made: _ExportedOperation) -> Record:
    """Return the record of one operation, with the metadata of its entry."""
    operation, arguments, entry, sibling = made
    # The value is among the arguments, so it is not copied here.
    view = describe((entry[0], None, entry[2]))
    record: Record = {
        "space": list(space),
        "type": datatype,
        "key": key,
        "operation": operation,
        "arguments": [thaw(argument) for argument in arguments],
        "author": view.author,
        "region": view.region,
        "time_us": view.physical_us,
        "dot": view.dot,
    }
    if sibling:
        record["sibling"] = True
    if view.trust:
        record["trust"] = view.trust
    if view.expires_at_us is not None:
        record["expires_at_us"] = view.expires_at_us
    metadata = for_copy(dict(view.metadata), entry[2].recorded_us, view.region)
    # Imported siblings all get new times, and compete by the order of their records.
    metadata.pop(RESCUED, None)
    if metadata:
        record["metadata"] = metadata
    return record


def _operations(kind: DataType, place: Any, reader: SpaceReader) -> Iterator[_ExportedOperation]:
    """Yield the operations that would write this place again."""
    if not (kind.code == FACT or kind.exists(place, reader)):
        return
    if isinstance(kind, MapType):
        yield from _map_operations(place, reader)
    elif isinstance(kind, RunningTotals):
        yield from _counter_operations(kind, place, reader)
    else:
        for field, entries, are_siblings in _restated(kind, place, reader):
            for entry in entries:
                operation, *arguments = kind.restate(field, entry[1])
                yield operation, (*arguments,), entry, are_siblings and len(entries) > 1


def _restated(
    kind: DataType, place: Any, reader: SpaceReader
) -> Iterator[tuple[Any, list[Entry], bool]]:
    """Yield fields, the entries to write there, and whether these stand beside each other."""
    if kind.code == FACT:
        yield from _fact_entries(place, reader)
    elif kind.conflicting:
        live = sorted(reader.live(place), key=_write_order)
        merges = kind.code == REGISTER and reader.policy.resolver == EDITS
        if merges and are_merged(live, reader.schemas):
            live = _as_merged(live, reader)
        yield None, live, True
    elif not kind.nested:
        yield None, _by_persons(reader.live(place), reader), False
    elif kind.code == DOCUMENT:
        # An import refuses an update that follows one of higher trust.
        shown = visible(live_entries([*place.values()], reader))
        yield None, sorted(shown, key=lambda entry: _rank(entry, reader)), False
    elif kind.code == LOG:
        yield None, sorted(live_entries([*place.values()], reader), key=canonical_order), False
    elif kind.code == STREAM:
        # Concurrent entries of an attribute, or of a group's position, count as one value.
        for field in sorted(place):
            dot, _, stamp = max(entries := reader.live(place[field]))
            if field.startswith(ATTRIBUTE):
                yield field, [(dot, greatest_value(entries), stamp)], False
            elif field.startswith(GROUP):
                yield field, [(dot, joined_position(entries).flat(), stamp)], False
    else:
        for field in sorted(place, key=str):
            if kind.exists({field: place[field]}, reader):
                yield field, _by_persons(reader.live(place[field]), reader), False


def _as_merged(live: list[Entry], reader: SpaceReader) -> list[Entry]:
    """Return a register's siblings with the merged ones as one, about the persons of them all."""
    shown = most_trusted(tuple(live)) if reader.trust_ordered else tuple(live)
    if len([entry for entry in shown if not is_stub(entry)]) < 2:
        return live
    found = [entry for entry in live if entry not in shown]
    ends_us = [stamp.expires_at_us or 0 for _, _, stamp in shown]
    for (dot, _, held), value, marks in folded(shown, reader.schemas):
        stamp = copy(held)
        stamp.metadata = with_persons({**held.metadata, **marks}, persons_of(shown))
        stamp.expires_at_us = max(ends_us) if all(ends_us) else None
        found.append((dot, value, stamp))
    return found


def _rank(entry: Entry, reader: SpaceReader) -> int:
    """Return the trust of an entry if its space orders trust, else 0."""
    return entry[2].trust if reader.trust_ordered else 0


def _write_order(entry: Entry) -> tuple[int, ...]:
    """Return the canonical order, except that a rescued entry sorts by its first time."""
    stamp = entry[2]
    return stamp.recorded_us if RESCUED in stamp.metadata else stamp.order, *canonical_order(entry)


def _by_persons(added: Iterable[Entry], reader: SpaceReader) -> list[Entry]:
    """Return of the additions of one element the leading one about each group of persons."""
    ranked = sorted(added, key=lambda entry: (_rank(entry, reader), canonical_order(entry)))
    return [*{persons_of([entry]): entry for entry in ranked}.values()]


def _representative(entries: Iterable[Entry], reader: SpaceReader) -> Entry:
    """Return the entry whose author and trust a record gets that stands for several."""
    return max(entries, key=lambda entry: (_rank(entry, reader), canonical_order(entry)))


def _counter_operations(
    kind: DataType, slot: Slot, reader: SpaceReader
) -> Iterator[_ExportedOperation]:
    latest = _representative(as_siblings(slot), reader)
    value = kind.value(slot, reader)
    if kind.name == "bounded_counter":
        stranded = sum(value.get("stranded", {}).values())
        yield "mint", (value["available"] + value["consumed"] + stranded,), latest, False
        if value["consumed"]:
            yield "consume", (value["consumed"],), latest, False
        if stranded:
            yield "transfer", (stranded, STRANDED_WITH), latest, False
    else:
        yield ("decrement" if value < 0 else "increment"), (abs(value),), latest, False


def _fact_entries(
    place: FieldSlots, reader: SpaceReader
) -> Iterator[tuple[Any, list[Entry], bool]]:
    """Yield the claims first, because labels can only be written to an existing fact."""
    place = as_if_unmoved(place) if has_copies(place) else place
    for field in sorted(place, key=lambda field: (field != CLAIM, str(field))):
        live = sorted(reader.live(place[field]), key=_write_order)
        if field == CLAIM:
            # With the time of an import, a claim that is over would compete again.
            over = overtaken(live, reader.now_us)
            live = [one for one in live if one not in over]
        else:
            # The label or verdict that rules is the last.
            live.sort(key=lambda entry: entry[2].trust)
        if other_of(field):
            # The two siblings of a conflict are one write.
            live = list({(pack(one[1]), one[2].order): one for one in live}.values())
        yield field, live if field == CLAIM or other_of(field) else live[-1:], field == CLAIM


def _map_operations(place: FieldSlots, reader: SpaceReader) -> Iterator[_ExportedOperation]:
    """Yield the operations of every member, according to its datatype."""
    members = MAP_TYPE.places(place)

    def rank(member: tuple[Path, int]) -> Any:
        slots = members[member].values() if type(members[member]) is dict else [members[member]]
        return max([_rank(entry, reader) for slot in slots for entry in as_siblings(slot)]), member

    # An import refuses a member that hides one of higher trust, so that one follows it.
    for path, code in sorted(members, key=rank if reader.trust_ordered else None):
        kind, inner = DATATYPES_BY_CODE[code], members[path, code]
        own = reader.of_member(member_field(path, code)) if code == REGISTER else reader
        for operation, arguments, entry, sibling in _operations(kind, inner, own):
            if kind.name == "register":
                yield "set", (path, *arguments), entry, sibling
            else:
                yield "apply", (path, kind.name, operation, *arguments), entry, sibling


# ------------------------------------------------------------------ import


def record_options(record: Record) -> Options:
    """Return the options of a record's operation: its origin, expiry and other metadata."""
    metadata = {n: v for n, v in record.get("metadata", {}).items() if n not in (_DIGESTS, PARTS)}
    if "dot" in record:
        metadata.setdefault(ORIGIN, record["dot"])
    return Options(
        observed=frozenset() if record.get("sibling") else None,
        expires_at_us=record.get("expires_at_us"),
        metadata=metadata,
    )


def check_record(record: Any) -> Record:
    """Return the record. Raises ``InvalidValue`` for a malformed one."""
    fine = (
        type(record) is dict
        and record.keys() <= _FIELDS
        and type(record.get("space")) is list
        and record.get("type") in DATATYPES
        and type(record.get("key")) is str
        and type(record.get("operation")) is str
        and not record["operation"].startswith("_")
        and type(record.get("arguments")) is list
        and type(record.get("author", "")) is str
        and type(record.get("trust", 0)) is int
        and type(record.get("dot", "")) is str
        and type(record.get("metadata", {})) is dict
        and type(record.get("expires_at_us", 0)) is int
    )
    if not fine:
        raise InvalidValue(
            f"expected an exported record, got {record!r:.120}",
            hint="a record has space, type, key, operation and arguments, as export writes them",
        )
    return record  # type: ignore[no-any-return]


def to_json(value: Any) -> Any:
    """Return a value in the JSON form that the module describes."""
    kind = type(value)
    if kind is bytes:
        return {"$bytes": base64.b64encode(value).decode("ascii")}
    if kind is float and not math.isfinite(value):
        return {"$float": str(value)}
    if kind is list or kind is tuple:
        return [item if type(item) in _AS_IS else to_json(item) for item in value]
    if kind is dict:
        body = {name: one if type(one) in _AS_IS else to_json(one) for name, one in value.items()}
        return {"$dict": body} if is_tagged(value) else body
    return value


def is_tagged(value: dict[str, Any]) -> bool:
    """Return whether a dict could be mistaken for the JSON form of another value."""
    return not value.keys().isdisjoint(_TAGS)


def from_text(text: str) -> Any:
    """Parse a typed value: as JSON if the text is valid JSON, otherwise as the text itself.

    A number is text too unless it is stored and printed as it was typed: ``3.10``, ``12E4``,
    ``NaN`` and one of 30 digits are texts. Raises ``InvalidValue`` for a list or dict that cannot
    be stored.
    """
    try:
        value = value_of_json(json.loads(text))
        if type(value) in (int, float) and str(value) != text.strip():
            return text
        return value if type(value) in (list, dict) else freeze(value)
    except json.JSONDecodeError:
        return text
    except (ValueError, RecursionError, InvalidValue) as error:
        if text.lstrip()[0] not in _OPENING:
            return text
        raise InvalidValue(
            f"{text!r:.60} cannot be stored: {error}", hint="write it as text: in double quotes"
        ) from error


def member_from_text(datatype: str, text: str) -> Any:
    """Parse a typed member.

    For a map it is a name, or a path as a JSON array; for a set, an element as in ``from_text``.
    """
    member = from_text(text)
    return text if datatype == "map" and type(member) is not list else member


def from_json(value: Any) -> Any:
    """Return the value whose JSON form ``to_json`` made. Raises ``InvalidValue``."""
    kind = type(value)
    if kind is list:
        return [from_json(item) for item in value]
    if kind is not dict:
        return value
    if len(value) == 1:
        ((tag, body),) = value.items()
        try:
            if tag == "$bytes":
                return base64.b64decode(body, validate=True)
            if tag == "$float" and body in ("nan", "inf", "-inf"):
                return float(body)
            if tag == "$dict":
                return {name: from_json(item) for name, item in body.items()}
        except (TypeError, ValueError, AttributeError) as error:
            encoding = "write bytes in base64 with padding, and " if tag == "$bytes" else ""
            raise InvalidValue(
                f"expected a valid {tag}, got {value!r:.80}: {error}",
                hint=encoding + 'write a dict with this key as {"$dict": …}',
            ) from error
    return {name: from_json(item) for name, item in value.items()}


def value_of_json(value: Any) -> Any:
    """Return the value that JSON stands for; raises ``InvalidValue``."""
    _require_finite(value)
    return from_json(value)


def _require_finite(value: Any) -> None:
    kind = type(value)
    if kind is float:
        # From 1e999, or from NaN and Infinity, which are not JSON but are accepted by the parser.
        if not math.isfinite(value):
            raise InvalidValue(
                "a number is not finite", hint='for infinity, write {"$float": "inf"}'
            )
    elif kind is list:
        for item in value:
            _require_finite(item)
    elif kind is dict:
        for item in value.values():
            _require_finite(item)
