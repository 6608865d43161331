"""Redacts batches and chunks of the log: removes the dead entries of some spaces.

A space may have to forget values that were overwritten or deleted long ago. The batches that hold
them also hold other spaces, and the rest of the log depends on their sequences, orders and
dependencies. So a delta with a dead entry becomes an *empty delta*: it keeps its dot and the dots
that it supersedes, and loses place, value and metadata. Empty deltas belong to the space without
labels, which callers cannot name. A removal has no entry and is always emptied.

Erasures of persons redact chosen entries and their removals in the same way. An erased entry that
superseded one that stays becomes a plain removal at its place: reads of the past find deltas by
their place, and would show the older entry again. A removal that is redacted only for its metadata
keeps its place and its author, so that it can still be undone.

A redacted batch keeps dots, transactions, orders, dependencies and region, and names the hash of
the original, so that the chain of hashes stays intact. No replica joins it from a peer: only
``decode_batch(from_log=True)`` accepts it. Joining the redacted log, up to where the entries were
dead, gives the same state as the original log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set
from itertools import groupby
from typing import Any, Final

from crdtmem.crdt.batch import (
    BATCH_VERSION,
    GENESIS_HASH,
    REDACTED_VERSION,
    SpaceName,
    decode_batch,
    hash_of,
)
from crdtmem.crdt.chosen_segments import delta_count
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.columns import distances_of, pack_keys, unpack_keys, unpack_rows
from crdtmem.crdt.datatypes import NESTED, SHAPES
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.differences import chosen_entries
from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import (
    AUTHOR,
    MOVED,
    OPERATION_ID,
    SEQUENCE_BITS,
    TRUST,
    Metadata,
    is_moved,
)
from crdtmem.crdt.facts.findings import with_finder
from crdtmem.crdt.id_records import is_record
from crdtmem.crdt.snapshot import encode_chunks, load_chunk
from crdtmem.crdt.table import State
from crdtmem.errors import MalformedFrame


class SurvivingDots:
    """The set of dots that an erasure keeps in the log: every dot that is not in ``gone``.

    Redaction with a set of live dots empties all removals; with this set it empties only those in
    ``gone``. A delta that is in both ``gone`` and ``removing`` loses its value, but stays in the
    log as a removal at its place.
    """

    __slots__ = ("_gone", "removing")

    def __init__(self, gone: DotBitmap, removing: DotBitmap | Set[int] = frozenset()) -> None:
        self._gone, self.removing = gone, removing

    def __contains__(self, dot: int) -> bool:
        return dot not in self._gone


Dots = DotBitmap | Set[int] | SurvivingDots
LiveDots = Mapping[SpaceName, Dots]
"""The spaces to be redacted, each with the dots of its live entries, or of all that stays."""

_REDACTED_SPACE: Final[SpaceName] = ()
_ALL_AT_ONCE: Final = 1 << 62
_OF_WRITER: Final = (AUTHOR, OPERATION_ID, TRUST)

Part = tuple[Any, ...]

AuthorOf = Callable[[str, int], str]
"""Returns the name under which the author of a dot is kept."""

HideId = Callable[[bytes], bytes]
"""Returns the hash that replaces an operation id."""


def is_redacted(data: bytes) -> bool:
    """Return whether a batch of the log is redacted."""
    # A batch is an array of 12 elements, its version the first.
    return data[1] == REDACTED_VERSION


def previous_hash_of(data: bytes) -> bytes | None:
    """Return the hashes that a stored batch refers to: see ``Store.verify``."""
    batch = decode_batch(data, known_fields=NESTED, from_log=True)
    previous = batch.header.previous_hash
    if is_redacted(data):
        return previous + batch.hash
    return None if previous == GENESIS_HASH else previous


def redact_batch(
    data: bytes, live: LiveDots, author_of: AuthorOf | None = None, hide_id: HideId | None = None
) -> bytes | None:
    """Return a batch without the dead entries of some spaces, or ``None`` if nothing changes.

    Authors are replaced as ``author_of`` says, and the ids of operations that lose a part as
    ``hide_id`` does. Raises ``MalformedFrame``.
    """
    body = unpack(data)
    try:
        return _redact(body, data, live, author_of, hide_id)
    except (TypeError, ValueError, IndexError, KeyError, AttributeError) as error:
        raise MalformedFrame(f"a batch with the wrong shape: {error}") from error


def _redact(
    body: Any, data: bytes, live: LiveDots, author_of: AuthorOf | None, hide_id: HideId | None
) -> bytes | None:
    version, replica, first, _, previous, _, _, _, names, _, _, listed = body
    wanted = {number: live[name] for number, name in enumerate(names) if name in live}
    if not wanted and author_of is None:
        return None
    nowhere = names.index(_REDACTED_SPACE) if _REDACTED_SPACE in names else len(names)
    dot = replica << SEQUENCE_BITS | first
    transactions: list[Part] = []
    used = {nowhere}
    is_changed = False
    for order, physical_us, metadata, parts in listed:
        kept: list[Part] = []
        keeps_all, keeps_any, keeps_removal = True, False, False
        if (renamed := _with_pseudonyms(metadata, author_of, dot)) is not metadata:
            metadata, is_changed = renamed, True
        for stored in parts:
            part, count = stored, delta_count(stored)
            if (renamed := _with_pseudonyms(part[6], author_of, dot)) is not part[6]:
                part, is_changed = (*part[:6], renamed), True
            if is_record(names[part[0]], part[2], part[4]):
                # Its digest would confirm a guess of what the transaction has lost.
                stays = keeps_all and (part[0] not in wanted or dot in wanted[part[0]])
                kept.append(part if stays else _empty(nowhere, count, None))
                keeps_all, keeps_any = stays, keeps_any or stays
                is_changed, dot = is_changed or not stays, dot + count
                continue
            if part[0] in wanted:
                pieces = list(_pieces(part, count, dot, wanted[part[0]], nowhere))
                is_changed |= [piece for piece, _ in pieces] != [part]
            else:
                pieces = [(part, part[0] != nowhere)]
            for piece, stays in pieces:
                kept.append(piece)
                keeps_all, keeps_any = keeps_all and stays, keeps_any or stays
                keeps_removal |= part[4] is None and piece[0] != nowhere
            dot += count
        used |= {part[0] for part in kept}
        if hide_id is not None and not keeps_all and metadata and OPERATION_ID in metadata:
            hidden = hide_id(metadata[OPERATION_ID])
            is_changed |= hidden != metadata[OPERATION_ID]
            metadata = {**metadata, OPERATION_ID: hidden}
        # A transaction of which no delta stays as it was loses its metadata too.
        shared = metadata if keeps_any else _writer_of(metadata) if keeps_removal else None
        is_changed |= bool(metadata) and not keeps_all and shared != metadata
        transactions.append((order, physical_us, shared, tuple(kept)))
    if not is_changed:
        return None
    left = [name if number in used else _REDACTED_SPACE for number, name in enumerate(names)]
    if nowhere == len(names):
        left.append(_REDACTED_SPACE)
    if version == BATCH_VERSION:
        previous += hash_of(data)
    return pack((REDACTED_VERSION, *body[1:4], previous, *body[5:8], left, *body[9:11],
                 transactions))  # fmt: skip


def _with_pseudonyms(metadata: Any, author_of: AuthorOf | None, dot: int) -> Any:
    """Return stored metadata with pseudonyms for author and agent; the same object if unchanged."""
    if author_of is None or not metadata:
        return metadata
    if AUTHOR in metadata and (author := author_of(metadata[AUTHOR], dot)) != metadata[AUTHOR]:
        metadata = {**metadata, AUTHOR: author}
    return with_finder(metadata, author_of, dot)


def _writer_of(metadata: Metadata | None) -> Metadata | None:
    return {name: one for name, one in (metadata or {}).items() if name in _OF_WRITER} or None


def _pieces(
    part: Part, count: int, dot: int, live: Dots, nowhere: int
) -> Iterator[tuple[Part, bool]]:
    """Yield the parts of a segment, each with whether its deltas stay as they were."""
    space, datatype, keys, fields, values, superseded, metadata = part
    may_stay = values is not None or type(live) is SurvivingDots
    if space == nowhere or (may_stay and all(dot + at in live for at in range(count))):
        yield part, space != nowhere
        return
    if type(superseded) is bytes:
        superseded = tuple(distances_of(superseded, count))
    if not may_stay:
        yield _empty(nowhere, count, superseded), False
        return
    if type(values) is dict:
        values = tuple(unpack_rows(values))
    names = None if type(keys) is str else list(unpack_keys(keys))
    removing = live.removing if type(live) is SurvivingDots else ()
    # Without its mark, a removal that serves a move would appear in the history.
    mark = {MOVED: metadata[MOVED]} if values is None and metadata and is_moved(metadata) else None
    runs = groupby(range(count), lambda at: (dot + at in live, dot + at in removing))
    for (is_live, removes), run in runs:
        places = list(run)
        chosen = slice(places[0], places[-1] + 1)
        column = None if superseded is None else superseded[chosen]
        if not (is_live or removes):
            yield _empty(nowhere, len(places), column), False
            continue
        piece = (
            space,
            datatype,
            keys if names is None else unpack(pack_keys(names[chosen])),
            None if fields is None else fields[chosen],
            values[chosen] if is_live and values is not None else None,
            column if column is not None and any(column) else None,
            metadata if is_live else mark,
        )
        yield piece, is_live


def _empty(nowhere: int, count: int, superseded: Any) -> Part:
    column = (0,) * count if superseded is None else tuple(superseded)
    return nowhere, REGISTER, "", None, None, column, None


def redact_chunk(data: bytes, live: LiveDots, author_of: AuthorOf | None = None) -> bytes | None:
    """Return a chunk of a state without the dead entries of some spaces.

    Returns ``None`` if nothing changes, and empty bytes if no entry is left. Authors are replaced
    as ``author_of`` says. Raises ``MalformedFrame``.
    """
    _, space, *_ = unpack(data)
    if space not in live and author_of is None:
        return None
    state = State(SHAPES)
    count, is_changed = load_chunk(state, data), False
    kept: set[int] = set()
    for *_, (dot, _, stamp) in state.entries():
        if space not in live or dot in live[space]:
            kept.add(dot)
        if author_of is not None:
            author = author_of(stamp.author, dot)
            metadata = with_finder(stamp.metadata, author_of, dot)
            is_changed |= author != stamp.author or metadata is not stamp.metadata
            stamp.author, stamp.metadata = author, metadata
    if len(kept) == count and not is_changed:
        return None
    # A part of one chunk fits into one chunk.
    return b"".join(encode_chunks(chosen_entries(state, kept), entries_per_chunk=_ALL_AT_ONCE))
