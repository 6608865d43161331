"""Turns Kafka's records into events, and events into records.

Agents and rules want values, and Kafka's consumers want the producer's bytes. So a JSON object or
array is stored as a value. If the producer spelled it otherwise than ``_json`` does, its bytes are
kept as the *spelling*: compressed with the plain form as the dictionary, which leaves little but
the order of names and the blanks.

The header ``kafka`` of an event has what else only a record has:

- ``bucket`` (the stripe) and ``time_ms``, always;
- ``hex``, if the record's key is empty or no text, and the event has it in hexadecimal;
- ``headers``, if their order matters: a name stands for the event's header of that name, and a pair
  for a header that the event does not have in this form;
- ``spelling``.

Any program may publish such a header, so no part of it is trusted: it cannot make a consumer see
another value, key, kind or author than agents see.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from typing import Any, Final

from crdtmem.api.transfer.export import to_json
from crdtmem.crdt.codec import freeze, pack, unpack
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import Dot, parse_dot
from crdtmem.crdt.streams.event import bucket_of_row
from crdtmem.crdt.streams.publication import HEXADECIMAL, KAFKA, SPELLING
from crdtmem.crdt.streams.topic import STRIPES
from crdtmem.crdt.subjects import subjects_of
from crdtmem.errors import InvalidValue, LimitExceeded
from crdtmem.node.containers import check_json
from crdtmem.node.kafka.names import Place
from crdtmem.node.kafka.wire.records import Record
from crdtmem.replica.transaction import Operation, with_added_subjects

_KIND: Final = "crdtmem-kind"
_ANSWERS: Final = "crdtmem-answers"
_ABOUT: Final = "crdtmem-about"
_AUTHOR: Final = "crdtmem-author"
_DOT: Final = "crdtmem-dot"
_RESERVED: Final = frozenset({_KIND, _ANSWERS, _ABOUT, _AUTHOR, _DOT})
"""The headers of a record that stand for parts of the event."""

OPENING: Final = (b"{", b"[")
"""The beginnings of the JSON that is stored as a value."""

_UNDOES: Final = "undoes"
_OVERHEAD_BYTES: Final = 256
_MOST_SPELLED_BYTES: Final = 4 << 20
_NO_PARTS: Final = (None, "", "", None, "")
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)

type _Headers = Sequence[tuple[str, bytes | None]]


def _members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuse a repeated name, whose first value consumers would see, but no rule and no search."""
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("an object repeats a name")
    return members


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_members)


def publication(place: Place, stripe: int, record: Record, most_bytes: int = 1 << 20) -> Operation:
    """Return the operation that publishes a record; raises ``InvalidValue``.

    JSON is stored as text if its value and its spelling would exceed an event's ``most_bytes``.
    """
    _, time_ms, raw_key, raw_value, raw_headers = record
    own: dict[str, Any] = {"bucket": stripe, "time_ms": time_ms}
    headers, key = {KAFKA: own}, _text(raw_key)
    if raw_key is not None and not (key and type(key) is str):
        own["hex"], key = True, raw_key.hex()
    value = _value(raw_value, own)
    if raw_value and 8 * len(raw_value) > most_bytes and type(value) not in (str, bytes):
        rest_bytes = len(pack((raw_key, raw_headers))) + _OVERHEAD_BYTES
        if len(pack(value)) + len(own.get(SPELLING, b"")) + 2 * rest_bytes > most_bytes:
            own.pop(SPELLING, None)
            value = raw_value.decode()
    if not raw_headers:
        arguments = value, "", key or "", headers
        return Operation(place.space, StreamType.code, place.stream, "publish", arguments)
    texts = [(name, _text(raw)) for name, raw in raw_headers]
    given, last = [one for one in texts if one[0] not in _RESERVED], dict(texts)
    named = {name: one for name, one in given if name != KAFKA}
    if named.get(_UNDOES) and parse_dot(named[_UNDOES]) is None:
        # Among an event's headers, this name stands for the dot of another event.
        del named[_UNDOES]
    if given != sorted(named.items()):
        own["headers"] = [
            name if name in named and named[name] == one else (name, one) for name, one in given
        ]
    whole = value, last.get(_KIND) or "", key or "", named | headers, last.get(_ANSWERS)
    operation = Operation(place.space, StreamType.code, place.stream, "publish", whole)
    persons = [one for name, one in texts if name == _ABOUT]
    return with_added_subjects(operation, subjects_of(persons))


def _text(raw: bytes | None) -> Any:
    """Return bytes as text if they are UTF-8 without NUL, with which Avro and numbers begin."""
    if raw is None or 0 in raw:
        return raw
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def _value(raw: bytes | None, own: dict[str, Any]) -> Any:
    """Return the value of a record, and add its spelling to ``own`` if it needs one."""
    text = _text(raw)
    if raw is None or type(text) is not str or not raw[:64].lstrip().startswith(OPENING):
        return text
    try:
        check_json(raw)
        value = freeze(_DECODER.decode(text))
        plain = _ENCODER.encode(value).encode()
    except ValueError, RecursionError, InvalidValue, LimitExceeded:
        return text
    if plain != raw:
        # Small tables halve the time, which is mostly that of clearing them.
        packer = zlib.compressobj(memLevel=4, zdict=plain)
        own[SPELLING] = packer.compress(raw) + packer.flush()
    return value


def _json(value: Any) -> bytes:
    """Return the plain form of a frozen value. Stored spellings refer to it: it may not change."""
    try:
        return _ENCODER.encode(value).encode()
    except TypeError, ValueError:
        # It holds bytes, or a number that JSON lacks.
        return _ENCODER.encode(to_json(value)).encode()


def _raw(value: Any) -> bytes | None:
    if type(value) is str:
        return value.encode()
    return value if value is None or type(value) is bytes else _json(value)


def _spelled(plain: bytes, spelling: Any) -> bytes:
    """Return the producer's bytes; the plain form if the spelling is not that of this value."""
    try:
        unpacker = zlib.decompressobj(zdict=plain)
        raw = unpacker.decompress(spelling, _MOST_SPELLED_BYTES)
        return raw if _DECODER.decode(raw.decode()) == json.loads(plain) else plain
    except zlib.error, TypeError, ValueError, RecursionError:
        return plain


class StoredEvent:
    """An event of one writer, decoded as far as its partition and time.

    ``plain`` is its record if that has only a key, and text or bytes. Such an event keeps nothing
    else, so the garbage collector has little to walk while a page waits for its consumer.
    """

    __slots__ = ("_dot", "_own", "_whole", "offset", "plain", "stripe", "time_ms", "written_us")

    plain: Record | None
    stripe: int
    time_ms: int

    def __init__(self, replica: int, sequence: int, data: bytes, base: int = 0) -> None:
        whole = unpack(data)
        self.offset, self.written_us, parts = base + sequence, whole[1], whole[5]
        own: Any = len(parts) > 3 and parts[3] and parts[3].get(KAFKA)
        stripe: Any
        time_ms: Any
        stripe, time_ms = (own.get("bucket"), own.get("time_ms")) if type(own) is dict else (0, "")
        if not (type(stripe) is type(time_ms) is int and time_ms.bit_length() < 64):
            own, stripe, time_ms = {}, bucket_of_row(replica, sequence, data), whole[1] // 1_000
        self.stripe, self.time_ms = stripe % STRIPES, time_ms
        if len(own) == 2 and len(parts) == 4 and len(whole) == 6:
            value, kind, key, headers = parts
            raw = value.encode() if type(value) is str else value
            if type(raw) is bytes and len(headers) == 1 and not kind:
                self.plain = self.offset, time_ms, key.encode() if key else None, raw, ()
                return
        self.plain, self._dot, self._whole, self._own = None, (replica, sequence), whole, own

    def record(self) -> Record:
        """Return the event as a record."""
        if self.plain is not None:
            return self.plain
        value, kind, key, headers, answers = self._whole[5] + _NO_PARTS[len(self._whole[5]) :]
        own, raw, raw_key = self._own, _raw(value), key.encode() or None
        if len(own) == 2 and len(headers) == 1 and not (kind or answers or self._whole[6:]):
            return self.offset, self.time_ms, raw_key, raw, ()
        if raw and SPELLING in own:
            raw = _spelled(raw, own[SPELLING])
        if "hex" in own and HEXADECIMAL.fullmatch(key):
            raw_key = bytes.fromhex(key)
        parts = [(_KIND, kind), (_ANSWERS, answers)]
        parts += [(_ABOUT, name) for persons in self._whole[6:] for name in persons]
        if not own:
            parts += [(_AUTHOR, self._whole[3]), (_DOT, str(Dot(*self._dot)))]
        given = _given_headers(headers or {}, own.get("headers"))
        shown = [one for one in given if one[0] not in _RESERVED]
        shown += [(name, text.encode()) for name, text in parts if text]
        return self.offset, self.time_ms, raw_key, raw, shown


def _given_headers(headers: dict[str, Any], order: Any) -> _Headers:
    """Return the headers that a producer gave. A value that is named often is encoded once."""
    raw = {name: _raw(one) for name, one in headers.items() if name != KAFKA}
    if type(order) is not tuple:
        return list(raw.items())
    found: list[tuple[str, bytes | None]] = []
    for item in order:
        if type(item) is str and item in raw:
            found.append((item, raw[item]))
        elif type(item) is tuple and len(item) == 2 and type(item[0]) is str:
            found.append((item[0], _raw(item[1])))
    is_bounded = sum([len(one or b"") for _, one in found]) <= _MOST_SPELLED_BYTES
    return found if is_bounded else list(raw.items())
