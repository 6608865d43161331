"""Turns the mentions that an erasure is given into the places that it removes.

A mention names one entry. What has no meaning without that entry goes with it: the rest of a fact
or document, all parts of a blob, and the record and contents of a file.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import Any, Final

from crdtmem.api.blob import blob_descriptor
from crdtmem.api.files.records import blob_key, is_record
from crdtmem.api.places import code_of
from crdtmem.crdt.batch import KeyPlace, SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.document import DocumentType
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import as_siblings, parse_dot
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.streams.fields import CUTS, EVENT
from crdtmem.crdt.table_walks import TableViews
from crdtmem.replica.fact_walks import fact_parts
from crdtmem.replica.facts.users import UserSpaces
from crdtmem.replica.subjects.copies import Copy
from crdtmem.replica.subjects.erased import Chosen, Found
from crdtmem.replica.subjects.mentions import Mention, shown_field

_BLOB_DATATYPES: Final = REGISTER, MapType.code
_FILE_DATATYPES: Final = REGISTER, code_of("multi_value"), DocumentType.code


def places_of(
    views: TableViews, users: UserSpaces, mentions: Iterable[Mention]
) -> Generator[None, None, list[Found]]:
    """Return the places of some mentions, each with the entries that it holds, in slices."""
    found: list[Found] = []
    whole: dict[KeyPlace, None] = {}
    for mention in mentions:
        key = mention.space, code_of(mention.datatype), mention.key
        whole |= dict.fromkeys(_keys_of_same_file(views, *key))
        if key[1] == FactType.code:
            yield from users.catch_up(key[0])
            spaces = fact_parts(views, users, key[0], key[2])
            whole |= {(space, *key[1:]): None for space in spaces}
        if key[1] in (FactType.code, DocumentType.code):
            whole[key] = None
        if key not in whole:
            found.append((*key, _place_of(mention, _dots_at(views, *key))))
        yield
    for key in whole:
        found.append((*key, {None: [], **_dots_at(views, *key)}))
        yield
    return found


def place_of_copy(views: TableViews, copy: Copy) -> Found:
    """Return the place of an unmarked copy, with the entries that it holds."""
    key, field = copy[:3], copy.field
    dots = _dots_at(views, *key)
    if field is None:
        return *key, {None: [], **dots}
    if copy.datatype == StreamType.code:
        return *key, {field: [], EVENT: [dot for dot in dots.get(EVENT, ()) if dot == field]}
    return *key, {field: dots.get(field, [])}


def _place_of(mention: Mention, dots: Chosen) -> Chosen:
    """Return the field that holds a mentioned entry, out of all ``dots`` of its key."""
    sought = parse_dot(mention.dot)
    held = {field: some for field, some in dots.items() if field is None or sought in some}
    if mention.datatype == StreamType.name and held.keys() <= {EVENT, *CUTS}:
        # Each event is a place of its own, also those that only the store holds. A cut stays, or
        # the events before it would return.
        return {sought: [], EVENT: [dot for dot in held.get(EVENT, ()) if dot == sought]}
    if not held and mention.field is not None:
        # The field holds another version here, as at the source of a split that has not ended.
        code = code_of(mention.datatype)
        held = {name: dots[name] for name in dots if shown_field(code, name) == mention.field}
    return held if dots else {None: []}


def _keys_of_same_file(
    views: TableViews, space: SpaceName, datatype: int, key: str
) -> Iterator[KeyPlace]:
    """Yield all keys of the file or blob that a key is a part of; none for any other key."""
    blobs = (
        [key]
        if datatype in _BLOB_DATATYPES and any(map(blob_descriptor, _values(views, space, key)))
        else []
    )
    file = file_of(key) if blobs or datatype in _FILE_DATATYPES else None
    records = [] if file is None else list(filter(is_record, _values(views, space, file)))
    if file is not None and records:
        yield from [(space, code, file) for code in _FILE_DATATYPES]
        blobs += [blob_key(file, str(one.get("hash"))) for one in records if one.get("large")]
    yield from [(space, code, blob) for blob in blobs for code in _BLOB_DATATYPES]


def _values(views: TableViews, space: SpaceName, key: str) -> list[Any]:
    """Return the values of a register."""
    return [entry[1] for entry in as_siblings(views.slot(space, REGISTER, key))]


def _dots_at(views: TableViews, space: SpaceName, datatype: int, key: str) -> Chosen:
    """Return the dots of a key by field, which is ``None`` in a datatype without fields."""
    slot = views.slot(space, datatype, key)
    fields = {} if slot is None else slot if views.state.shapes[datatype].nested else {None: slot}
    return {field: [entry[0] for entry in as_siblings(held)] for field, held in fields.items()}
