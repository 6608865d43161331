"""Decodes what LangGraph's serializer wrote into plain data, without running stored code.

A serialized object names the class that would build it. Here that name is only a text under the
key ``CLASS``: nothing is imported, called or unpickled. Any writer of the space may have made the
bytes, so depth, time and memory are bounded.
"""

from __future__ import annotations

import json
from collections.abc import Sized
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from crdtmem.crdt.text.counted import size_text
from crdtmem.errors import LimitExceeded

CLASS: Final = "$class"

_DEPTH: Final = 60
_ITEM_BYTES: Final = 128
"""What one decoded item is taken to cost."""
_MOST_ITEMS: Final = 100_000
_KEY_FACTOR: Final = 8
JSON_FACTOR: Final = 16
"""What one byte of JSON is taken to cost."""

_OBJECTS: Final = range(6)
"""The extension types that begin with a module, a class and its arguments."""
_ARRAY, _SNAPSHOT, _TRANSCRIPT = 6, 7, 8
_ARRAYS: Final = frozenset({*range(0x90, 0xA0), 0xDC, 0xDD})
_MAPS: Final = frozenset({*range(0x80, 0x90), 0xDE, 0xDF})


@dataclass(frozen=True)
class Unreadable:
    """Stands for a value that is not shown, and says why."""

    reason: str


@dataclass(frozen=True)
class TranscriptPointer:
    """The first ``head`` entries of a transcript."""

    transcript: str
    head: int


class Allowance:
    """The bytes that a reader may still spend."""

    def __init__(self, most_bytes: int) -> None:
        self._left = most_bytes

    def spend(self, size: int) -> None:
        """Count some bytes; raises ``LimitExceeded``, and counts nothing, if too few are left."""
        if size > self._left:
            raise LimitExceeded("it is too large for a page", hint="read it with CrdtSaver")
        self._left -= max(size, 0)


def plain_data(stored: bytes, allowance: Allowance) -> Any:
    """Return a value that a saver has stored as plain data, or else an ``Unreadable``."""
    head, _, data = stored.partition(b"\n")
    form = head[:40].decode(errors="replace")
    try:
        match form.split("+", 1):
            case [_, cipher]:
                return Unreadable(f"it is encrypted ({cipher}), and only the program has the key")
            case ["null"]:
                return None
            case ["bytes" | "bytearray"]:
                return _bytes_text(data)
            case ["msgpack"]:
                return _unpacked(data, allowance, 0)
            case ["json"]:
                allowance.spend(JSON_FACTOR * len(data))
                return _of_json(json.loads(data), 0)
            case ["pickle"]:
                return Unreadable("it is a pickle, and reading that would run stored code")
    except LimitExceeded as error:
        return Unreadable(error.message)
    except ValueError, IndexError, RecursionError, msgpack.UnpackException:
        return Unreadable(f"its {form} is malformed, or nested too deeply")
    return Unreadable(f"it has the unknown form {form!r}")


def _bytes_text(data: bytes) -> str:
    return f"({size_text(len(data))} of binary data)"


def _unpacked(data: bytes, allowance: Allowance, depth: int) -> Any:
    """Decode MessagePack item by item: one byte of it may stand for sixty in memory."""
    allowance.spend(len(data))
    items = msgpack.Unpacker(max_buffer_size=len(data) or 1, unicode_errors="replace")
    items.feed(data)

    def read(depth: int) -> Any:
        allowance.spend(_ITEM_BYTES)
        _check_depth(depth)
        first = data[items.tell()]
        if first in _ARRAYS:
            return [read(depth + 1) for _ in range(items.read_array_header())]
        if first in _MAPS:
            return {read_key(depth + 1): read(depth + 1) for _ in range(items.read_map_header())}
        item = items.unpack()
        if isinstance(item, msgpack.ExtType):
            return _extension(item, allowance, depth + 1)
        return _bytes_text(item) if type(item) is bytes else item

    def read_key(depth: int) -> str:
        # The text of a key that is a map doubles with each level of such keys.
        text = str(read(depth))
        allowance.spend(_KEY_FACTOR * len(text))
        return text

    return read(depth)


def count_items(data: bytes, allowance: Allowance) -> None:
    """Spend what decoding MessagePack at once would take; raises ``LimitExceeded``."""

    def count(items: Sized) -> None:
        allowance.spend(_ITEM_BYTES * (len(items) + 1))

    most = {"max_array_len": _MOST_ITEMS, "max_map_len": _MOST_ITEMS}
    msgpack.unpackb(data, raw=True, list_hook=count, object_pairs_hook=count, **most)


def _check_depth(depth: int) -> None:
    if depth > _DEPTH:
        raise ValueError("nested too deeply")


def _extension(item: msgpack.ExtType, allowance: Allowance, depth: int) -> Any:
    if item.code <= _TRANSCRIPT:
        match inner := _unpacked(item.data, allowance, depth):
            case _ if item.code == _SNAPSHOT:
                return inner
            case [str(transcript), int(head)] if item.code == _TRANSCRIPT:
                return TranscriptPointer(transcript, head)
            case [dtype, shape, *_] if item.code == _ARRAY:
                return _object("ndarray", {"dtype": dtype, "shape": shape})
            case [_, str(name), arguments, *_] if item.code in _OBJECTS:
                return _object(name, arguments)
    return f"(a value of the unknown extension type {item.code})"


def _object(name: str, arguments: Any) -> dict[str, Any]:
    if name in ("SecretStr", "SecretBytes", "Secret"):
        arguments = "(hidden)"
    return {CLASS: name, **(arguments if type(arguments) is dict else {"value": arguments})}


def _of_json(value: Any, depth: int) -> Any:
    """Return JSON of LangGraph's earlier serializer with its objects in the form of all others."""
    _check_depth(depth)
    match value:
        case {"lc": int(), "type": "constructor", "id": [*_, str(name)]}:
            return _object(name, _of_json(value.get("kwargs") or value.get("args"), depth + 1))
        case dict():
            return {key: _of_json(item, depth + 1) for key, item in value.items()}
        case list():
            return [_of_json(item, depth + 1) for item in value]
    return value
