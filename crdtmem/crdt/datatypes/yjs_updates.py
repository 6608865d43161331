"""Checks, merges and reads Yjs updates, the binary format of documents.

Updates come from clients, which may be hostile. pycrdt loses a part of an update that arrives
before its predecessors, so applying updates one by one gives different documents for different
orders. So updates are merged, which loses nothing and does not depend on their order. In canonical
order, parts of them take effect one after the other; in any other case all are merged, and the
result is applied to a new document at once. ``absorb`` is the fast way for a
document that stays open: it applies one update and returns whether all of it took effect; if not,
the document must be read again.

Equal sets of updates give equal values. Bytes that are not an update raise ``InvalidValue`` when
written and are skipped when read. Equal documents may have unequal bytes, so they are compared by
value.

The format is Yjs's (YATA; Nicolaescu et al. 2016), by way of pycrdt and Yrs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, Final

import pycrdt

from crdtmem.crdt.datatypes.yjs_displaced import (
    DisplacedItem,
    DisplacedValue,
    find_displaced,
    take_aliased,
    with_aliases,
    without_aliases,
)
from crdtmem.crdt.datatypes.yjs_format import Unreadable, client_id_in, parse
from crdtmem.crdt.slices import finish, sliced
from crdtmem.errors import InvalidValue

MERGE_GROUP: Final = 16
"""The number of updates that one call of the library merges."""

_APPLIED_BYTES: Final = 16_384
"""The size up to which updates are merged before they are applied to a document."""

_EMPTY_UPDATE: Final = b"\x00\x00"
_NOT_AN_UPDATE: Final = "the bytes are not a valid document update"


def client_id(replica: int, document: Iterable[str], session: int) -> int:
    """Return a client id for one *opening* of a document by one replica.

    ``document`` names it (the labels of its space, then its key). ``session`` is a number that this
    replica never uses again, such as the sequence of its next dot, plus one per client that opens
    the document at that moment. A client id must not be used again: after a refused transaction, a
    delete or a crash, the library would give new changes the numbers of changes that other replicas
    may hold.
    """
    named = hashlib.blake2b(digest_size=8, person=b"crdtmem-client")
    for part in (f"{replica:016x}", f"{session:016x}", *document):
        encoded = part.encode()
        named.update(len(encoded).to_bytes(4, "big") + encoded)
    number = client_id_in(named.digest())
    return number or 1


def check_update(data: object) -> bytes:
    """Return the bytes if they are an update; raises ``InvalidValue``."""
    if type(data) is not bytes:
        raise InvalidValue(
            f"a document update is bytes, not {type(data).__name__}",
            hint="pass the result of pycrdt's Doc.get_update(), or the update of an event",
        )
    try:
        _apply(pycrdt.Doc(), data)
    except Unreadable as error:
        raise InvalidValue(f"{_NOT_AN_UPDATE}: {error}") from error
    return data


def materialise(updates: Iterable[bytes], client: int | None = None) -> pycrdt.Doc[Any]:
    """Return a document with all updates applied; bytes that are not an update are skipped.

    ``client`` is the client id for further edits.
    """
    return finish(materialise_in_slices(list(updates), client))


def materialise_in_slices(
    updates: list[bytes], client: int | None = None
) -> Generator[None, None, pycrdt.Doc[Any]]:
    """Return the same in slices."""
    document: pycrdt.Doc[Any] = pycrdt.Doc(client_id=client)
    if not updates:
        return document
    try:
        # The library joins adjacent pieces of text after each call, from the last to the first,
        # which takes time quadratic in their number. So each call gets few of them: compacted
        # updates, which have many, are not merged any further.
        parts = yield from _merge_groups(updates, _APPLIED_BYTES)
        parts = yield from _merge_groups(parts, _APPLIED_BYTES)
        for part in parts:
            _apply(document, part)
            yield
        merged = yield from _merging(parts)
        if len(parts) > 1 and not _is_complete(document, merged):
            # Some part came before its predecessors, or they are missing.
            document = pycrdt.Doc(client_id=client)
            _apply(document, merged)
    except Unreadable:
        # Some bytes are not an update, or contradict another one. Apply the valid updates in
        # the given order, which is the same on every replica.
        document = pycrdt.Doc(client_id=client)
        for update in updates:
            absorb(document, update)
    return document


def absorb(document: pycrdt.Doc[Any], update: bytes) -> bool:
    """Apply one update to an open document; returns whether all of it took effect.

    ``False`` means that the library refused it, or that it depends on updates that are missing:
    read the document again with ``materialise`` when more updates have arrived.
    """
    try:
        _apply(document, update)
        return _is_complete(document, update)
    except Unreadable:
        return False


def clients_of(document: pycrdt.Doc[Any]) -> set[int]:
    """Return the client ids whose content a document has, deleted parts included."""
    return {*_pairs(document.get_state())}


def hold_content(updates: list[bytes], document: pycrdt.Doc[Any]) -> bool:
    """Return whether updates hold all content of a document, deleted parts included."""
    try:
        stored = _merge(updates) if updates else _EMPTY_UPDATE
        held = _pairs(_guarded(lambda: pycrdt.get_state(stored)))
    except Unreadable:
        return False
    state = _pairs(document.get_state())
    return all(held.get(client, 0) >= count for client, count in state.items())


def compact(updates: Iterable[bytes]) -> bytes:
    """Return one update that replaces several; raises ``InvalidValue`` if one is not an update.

    If no predecessor is missing, the content of deleted parts is dropped; otherwise the updates are
    merged unchanged. Displaced values are kept.
    """
    updates = list(updates)
    try:
        merged = _merge(updates)
        document = materialise(updates)
        if not _is_complete(document, merged):
            return merged
        if _may_hide_values(document) and (displaced := finish(_displaced_in(merged, document))):
            aliased = materialise([with_aliases(merged, displaced)])
            collected = without_aliases(aliased.get_update(), displaced)
            if repr(plain_value(materialise([collected]))) != repr(plain_value(document)):
                # A client has built on a displaced item, which no Yjs editor does.
                return merged
        else:
            collected = document.get_update()
    except Unreadable as error:
        raise InvalidValue(f"{_NOT_AN_UPDATE}: {error}") from error
    return collected if len(collected) < len(merged) else merged


def displaced_items(
    updates: list[bytes], document: pycrdt.Doc[Any]
) -> Generator[None, None, list[DisplacedItem]]:
    """Return the displaced items of updates, in slices. ``document`` has just these updates."""
    if not updates or not _may_hide_values(document):
        return []
    try:
        return (yield from _displaced_in((yield from _merging(updates)), document))
    except Unreadable:
        # Bytes that are not an update must not make the document unreadable.
        return []


def displaced_values(
    updates: list[bytes], document: pycrdt.Doc[Any]
) -> Generator[None, None, list[DisplacedValue]]:
    """Return the plain values of ``displaced_items`` with their paths, in slices."""
    displaced = yield from displaced_items(updates, document)
    if not displaced:
        return []
    aliased = materialise([with_aliases((yield from _merging(updates)), displaced)])
    return list(take_aliased(plain_value(aliased), {one.alias: one for one in displaced}))


def _may_hide_values(document: pycrdt.Doc[Any]) -> bool:
    """Return whether a document has several writers, and more than texts."""
    texts = (str(document.get(name, type=pycrdt.Text)) for name in list(document.keys()))
    return next(_varints(document.get_state())) > 1 and not all(texts)


def _displaced_in(
    merged: bytes, document: pycrdt.Doc[Any]
) -> Generator[None, None, list[DisplacedItem]]:
    """Compare the deletions first, so that the items of most documents are never parsed."""
    state = document.get_state()
    _, deleted = parse(_guarded(lambda: document.get_update(state)))
    yield
    _, written = parse(_guarded(lambda: pycrdt.get_update(merged, state)))
    return [] if written.cover(deleted) else (yield from find_displaced(merged, deleted, written))


def plain_value(document: pycrdt.Doc[Any]) -> dict[str, Any]:
    """Return the roots of a document as plain values, by name.

    Updates do not name the type of a root, so its content decides: text, a map, an array, or the
    text of an XML fragment. An empty root may be any of them and is ``None``.
    """
    return {name: _plain_root(document, name) for name in sorted(document.keys())}


def _plain_root(document: pycrdt.Doc[Any], name: str) -> Any:
    members = _plain(document.get(name, type=pycrdt.Map))
    if members:
        return members
    text = str(document.get(name, type=pycrdt.Text))
    if text:
        return text
    items = document.get(name, type=pycrdt.Array)
    if any(isinstance(item, _XML) for item in items):
        return str(document.get(name, type=pycrdt.XmlFragment))
    return _plain(items) or None


_XML: Final = (pycrdt.XmlElement, pycrdt.XmlText, pycrdt.XmlFragment)


def _plain(value: Any) -> Any:
    """Return shared types as lists, dicts and text, recursively, and binary data as bytes."""
    if isinstance(value, (pycrdt.Text, *_XML)):
        return str(value)
    if isinstance(value, (pycrdt.Array, list, tuple)):
        return [_plain(item) for item in value]
    if isinstance(value, (pycrdt.Map, dict)):
        return {str(name): _plain(item) for name, item in sorted(value.items())}
    if isinstance(value, pycrdt.Doc):
        return plain_value(value)
    return bytes(value) if isinstance(value, bytearray) else value


def _is_complete(document: pycrdt.Doc[Any], update: bytes) -> bool:
    """Return whether a document holds everything in an update, with nothing left pending.

    The difference between the two is itself an update. It starts with the number of clients whose
    content it has, and then lists deletions; these are pending only if the deleted content is
    missing.
    """
    state = document.get_state()
    difference = _guarded(lambda: pycrdt.get_update(update, state))
    numbers = _varints(difference)
    if next(numbers) != 0:
        return False
    held = _pairs(state)
    for _ in range(next(numbers)):
        client = next(numbers)
        for _ in range(next(numbers)):
            if next(numbers) + next(numbers) > held.get(client, 0):
                return False
    return True


def _pairs(state: bytes) -> dict[int, int]:
    """Return a decoded state vector: the number of changes held, by client."""
    numbers = _varints(state)
    return {next(numbers): next(numbers) for _ in range(next(numbers))}


def _varints(data: bytes) -> Iterator[int]:
    """Yield the variable-length integers in bytes, lowest seven bits first."""
    number = shift = 0
    for byte in data:
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            yield number
            number = shift = 0


def _merge(updates: list[bytes]) -> bytes:
    """Return one update that replaces a non-empty list of updates."""
    return finish(_merging(updates))


def _merging(updates: list[bytes]) -> Generator[None, None, bytes]:
    """Merge updates in a tree of small groups.

    The library's own merge of many takes time quadratic in their number: 4 s for
    26,000 keystrokes, against 25 ms in groups of sixteen.
    """
    merged = updates
    while len(merged) > 1:
        merged = yield from _merge_groups(merged)
    return merged[0]


def _merge_groups(
    updates: list[bytes], most_bytes: int | None = None
) -> Generator[None, None, list[bytes]]:
    """Return updates that each replace up to ``MERGE_GROUP`` consecutive ones.

    With ``most_bytes`` fewer where they are larger together.
    """
    merged: list[bytes] = []
    groups = sliced(updates, MERGE_GROUP) if most_bytes is None else _groups(updates, most_bytes)
    for part in sliced(groups, MERGE_GROUP):
        merged += map(_merge_group, part)
        yield
    return merged


def _groups(updates: list[bytes], most_bytes: int) -> Iterator[list[bytes]]:
    """Yield consecutive updates that are small together, and larger ones alone."""
    group: list[bytes] = []
    size = 0
    for update in updates:
        if group and (size + len(update) > most_bytes or len(group) == MERGE_GROUP):
            yield group
            group, size = [], 0
        group.append(update)
        size += len(update)
    if group:
        yield group


def _merge_group(group: list[bytes]) -> bytes:
    return group[0] if len(group) == 1 else _guarded(lambda: pycrdt.merge_updates(*group))


def _apply(document: pycrdt.Doc[Any], update: bytes) -> None:
    if update != _EMPTY_UPDATE:
        _guarded(lambda: document.apply_update(update))


def _guarded[Made](call: Callable[[], Made]) -> Made:
    """Call the library; raises ``Unreadable`` if it fails in any way.

    A panic of its Rust side reaches Python as a ``PanicException``, which is not an ``Exception``
    and cannot be imported. The cause is the given bytes, not this program.
    """
    try:
        return call()
    except (ValueError, RuntimeError, TypeError) as error:
        raise Unreadable(str(error)) from error
    except BaseException as error:
        if type(error).__name__ != "PanicException":
            raise
        raise Unreadable(f"panic: {error}") from error
