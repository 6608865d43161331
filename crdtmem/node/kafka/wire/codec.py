"""Reads and writes Kafka's requests and responses as plain dicts, by the tables of ``tables``.

A decoded structure has the fields of all versions; those that its version lacks have their
defaults. Nothing is allocated for a length before its bytes are known to be there. The reader and
the writer of a version are put together at their first use.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import groupby
from typing import Any, Final

from crdtmem.crdt.codec import varint
from crdtmem.node.kafka.wire.tables import APIS, Api, Field, fields_of

MOST_ITEMS: Final = 20_000
"""Items of arrays and tagged fields in one request. It bounds the time that decoding takes."""

_MOST_STRING_BYTES: Final = 32_767
_NUMBERS: Final = {"bool": "?", "i8": "b", "i16": "h", "i32": "i", "i64": "q", "uuid": "16s"}
_BY_KEY: Final = {api.key: api for api in APIS.values()}
_I16: Final = struct.Struct(">h")
_I32: Final = struct.Struct(">i")
_REQUEST_HEAD: Final = struct.Struct(">hhi")


class Malformed(Exception):
    """A frame is broken, or exceeds a limit."""


class Unsupported(Exception):
    """A request is of an API or a version that the tables lack."""

    def __init__(self, api_key: int, version: int, correlation_id: int) -> None:
        super().__init__(f"version {version} of API {api_key} is not supported")
        self.api_key = api_key
        self.version = version
        self.correlation_id = correlation_id


@dataclass(slots=True)
class Request:
    """A decoded request. A client id that is null reads as empty."""

    api: Api
    version: int
    correlation_id: int
    client_id: str
    body: dict[str, Any]


def read_request(frame: bytes) -> Request:
    """Decode a request, given without the four bytes of its length.

    Bytes after the last field are ignored, as Kafka ignores them.

    Raises:
        Malformed: The frame is broken, or has more than ``MOST_ITEMS`` items.
        Unsupported: The API or its version is unknown.
    """
    source = _Source(frame, MOST_ITEMS)
    key, version, correlation_id = source.unpack(_REQUEST_HEAD)
    api = _BY_KEY.get(key)
    if api is None or not api.least <= version <= api.most:
        raise Unsupported(key, version, correlation_id)
    client_id = _read_client_id(source) or ""
    if version >= api.flexible_from:
        source.skip_tags()
    body = _reader(api, version, api.request)(source)
    return Request(api, version, correlation_id, client_id, body)


def write_response(request: Request, body: Mapping[str, Any]) -> bytes:
    """Encode the response to ``request``, with its length.

    Missing fields take their defaults, and fields of other versions are ignored. ``None`` where
    this version has no null is written as empty, or as a number's default. Strings are cut to
    32,767 bytes.

    Raises:
        KeyError: No version has a field of that name.
    """
    api, version = request.api, request.version
    parts = [_I32.pack(request.correlation_id)]
    if _response_has_tags(api, version):
        parts.append(b"\0")
    _writer(api, version, api.response)(parts, body)
    return _framed(parts)


def write_request(
    name: str, version: int, correlation_id: int, client_id: str, body: Mapping[str, Any]
) -> bytes:
    """Encode a request, with its length, by the rules of ``write_response``."""
    api = APIS[name]
    parts = [_REQUEST_HEAD.pack(api.key, version, correlation_id)]
    _write_client_id(parts, client_id)
    if version >= api.flexible_from:
        parts.append(b"\0")
    _writer(api, version, api.request)(parts, body)
    return _framed(parts)


def read_response(name: str, version: int, frame: bytes) -> tuple[int, dict[str, Any]]:
    """Return the correlation id and the body of a response, given without its length.

    Only its size bounds its items: a short request may have a long answer.

    Raises:
        Malformed: The frame is broken.
    """
    api, source = APIS[name], _Source(frame, len(frame))
    (correlation_id,) = source.unpack(_I32)
    if _response_has_tags(api, version):
        source.skip_tags()
    return correlation_id, _reader(api, version, api.response)(source)


def _response_has_tags(api: Api, version: int) -> bool:
    # A client reads the answer to ApiVersions before it knows which versions there are.
    return version >= api.flexible_from and api.name != "ApiVersions"


def _framed(parts: list[bytes]) -> bytes:
    return b"".join([_I32.pack(sum(map(len, parts))), *parts])


def _steps(
    fields: tuple[Field, ...],
    version: int,
    flexible: bool,
    of_value: Callable[..., Any],
    of_sized: Callable[..., Any],
) -> Iterator[tuple[Any, Any]]:
    """Yield the steps that read or write a version's fields.

    Adjacent numbers are one step: their names and their ``Struct``. Any other field has its name,
    and the function that ``of_sized`` makes for it; ``of_value`` makes that of an array's items.
    """
    present = (field for field in fields if version in field.versions)
    for numbers, run in groupby(present, lambda f: not f.is_array and f.kind in _NUMBERS):
        if numbers:
            formats = {field.name: _NUMBERS[str(field.kind)] for field in run}
            yield [*formats], struct.Struct(">" + "".join(formats.values()))
        else:
            for name, kind, is_array, nullable_from, *_ in run:
                item = of_value(kind, version, flexible) if is_array else None
                yield name, of_sized(kind, item, flexible, nullable=version >= nullable_from)


# ------------------------------------------------------------------ reading


class _Source:
    """A frame, the place in it, and how many items it may still have."""

    __slots__ = ("data", "at", "items_left")

    def __init__(self, data: bytes, most_items: int) -> None:
        self.data = data
        self.at = 0
        self.items_left = most_items

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        try:
            values = layout.unpack_from(self.data, self.at)
        except struct.error:
            raise Malformed("the frame ends within a number") from None
        self.at += layout.size
        return values

    def varint(self) -> int:
        value = shift = 0
        while shift < 35 and self.at < len(self.data):
            byte = self.data[self.at]
            self.at += 1
            if byte < 0x80:
                return value | byte << shift
            value |= (byte & 0x7F) << shift
            shift += 7
        raise Malformed("a varint is cut off or has more than five bytes")

    def take(self, size: int) -> bytes:
        start, self.at = self.at, self.at + size
        if self.at > len(self.data):
            raise Malformed(f"a field of {size} bytes is longer than the rest of the frame")
        return self.data[start : self.at]

    def items(self, count: int) -> range:
        if count > len(self.data) - self.at:
            raise Malformed(f"{count} items do not fit in the rest of the frame")
        self.items_left -= count
        if self.items_left < 0:
            raise Malformed("the frame has too many items")
        return range(count)

    def skip_tags(self) -> None:
        if count := self.varint():
            for _ in self.items(count):
                self.varint()
                self.take(self.varint())


type _Read = Callable[[_Source], Any]


@cache
def _reader(api: Api, version: int, table: str) -> _Read:
    return _value_reader(fields_of(table), version, version >= api.flexible_from)


def _value_reader(kind: str | tuple[Field, ...], version: int, flexible: bool) -> _Read:
    """Return the reader of what may be an item of an array."""
    if isinstance(kind, tuple):
        return _structure_reader(kind, version, flexible)
    if kind in _NUMBERS:
        layout = struct.Struct(">" + _NUMBERS[kind])
        return lambda source: source.unpack(layout)[0]
    return _sized_reader(kind, None, flexible, nullable=False)


def _sized_reader(kind: object, item: _Read | None, flexible: bool, *, nullable: bool) -> _Read:
    """Return the reader of a string, of bytes or, given ``item``, of an array."""
    is_text = item is None and kind == "str"
    length = _I16 if is_text else _I32

    def read(source: _Source) -> Any:
        size = source.varint() - 1 if flexible else source.unpack(length)[0]
        if size < 0:
            if nullable:
                return None
            raise Malformed("a field is null that may not be")
        if item is not None:
            return [item(source) for _ in source.items(size)]
        if not is_text:
            return source.take(size)
        if size > _MOST_STRING_BYTES:
            raise Malformed(f"a string has {size} bytes")
        try:
            return source.take(size).decode()
        except UnicodeDecodeError:
            raise Malformed("a string is not UTF-8") from None

    return read


def _structure_reader(fields: tuple[Field, ...], version: int, flexible: bool) -> _Read:
    defaults = {field.name: field.default for field in fields}
    absent_arrays = [f.name for f in fields if f.is_array and version not in f.versions]
    steps = [*_steps(fields, version, flexible, _value_reader, _sized_reader)]

    def read(source: _Source) -> dict[str, Any]:
        values = defaults.copy()
        for names, step in steps:
            if type(names) is str:
                values[names] = step(source)
            else:
                values.update(zip(names, source.unpack(step)))  # noqa: B905 - a keyword is slow
        for name in absent_arrays:
            values[name] = []
        if flexible:
            source.skip_tags()
        return values

    return read


_read_client_id: Final = _sized_reader("str", None, flexible=False, nullable=True)

# ------------------------------------------------------------------ writing

type _Write = Callable[[list[bytes], Any], None]


@cache
def _writer(api: Api, version: int, table: str) -> _Write:
    return _value_writer(fields_of(table), version, version >= api.flexible_from)


def _value_writer(kind: str | tuple[Field, ...], version: int, flexible: bool) -> _Write:
    """Return the writer of what may be an item of an array."""
    if isinstance(kind, tuple):
        return _structure_writer(kind, version, flexible)
    if kind in _NUMBERS:
        pack = struct.Struct(">" + _NUMBERS[kind]).pack
        return lambda parts, value: parts.append(pack(value))
    return _sized_writer(kind, None, flexible, nullable=False)


def _sized_writer(kind: object, item: _Write | None, flexible: bool, *, nullable: bool) -> _Write:
    """Return the writer of a string, of bytes or, given ``item``, of an array."""
    is_text = item is None and kind == "str"
    length: Callable[[int], bytes] = varint if flexible else _I16.pack if is_text else _I32.pack
    more = int(flexible)
    empty, null = length(more), length(more - 1)

    def write(parts: list[bytes], value: Any) -> None:
        if not value:
            parts.append(null if nullable and value is None else empty)
            return
        if is_text:
            value = value.encode(errors="replace")
            if len(value) > _MOST_STRING_BYTES:
                value = value[:_MOST_STRING_BYTES].decode(errors="ignore").encode()
        parts.append(length(len(value) + more))
        if item is None:
            parts.append(value)
        else:
            for each in value:
                item(parts, each)

    return write


def _structure_writer(fields: tuple[Field, ...], version: int, flexible: bool) -> _Write:
    defaults = {field.name: field.default for field in fields}
    steps = [*_steps(fields, version, flexible, _value_writer, _sized_writer)]

    def write(parts: list[bytes], given: Mapping[str, Any]) -> None:
        values = {**defaults, **given}
        if len(values) > len(defaults):
            raise KeyError(min(values.keys() - defaults.keys()))
        for names, step in steps:
            if type(names) is str:
                step(parts, values[names])
            else:
                parts.append(
                    step.pack(*[defaults[n] if (v := values[n]) is None else v for n in names])
                )
        if flexible:
            parts.append(b"\0")

    return write


_write_client_id: Final = _sized_writer("str", None, flexible=False, nullable=True)
