"""Encodes values canonically as MessagePack, and checks values and bytes from callers and peers.

A value is ``None``, a bool, a 64-bit integer, a float, text, bytes, a list, or a dict with text
keys, nested at most ``MAX_DEPTH`` deep. ``freeze`` checks a caller's value and returns a private
copy with sorted keys and tuples for lists. ``thaw`` returns a copy with lists that a reader may
change. Scalars are immutable and pass through both uncopied.

Equal values have equal bytes on every machine, or replicas would exchange differences for ever; NaN
has one encoding. ``unpack`` raises only ``MalformedFrame``, and never builds more elements than
there are bytes, so that a small message cannot claim much memory.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from itertools import pairwise
from typing import Any, Final

import msgpack

from crdtmem.crdt.slices import SLICE
from crdtmem.errors import InvalidValue, LimitExceeded, MalformedFrame

Value = Any
"""A storable value: None, bool, int, float, str, bytes, list, or dict of str to values."""

MAX_DEPTH: Final = 32
SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
STR_ONLY: Final = frozenset({str})
INT_ONLY: Final = frozenset({int})
"""Sets of types, to test a whole column at once: ``set(map(type, column)) <= INT_ONLY``."""

_packer = msgpack.Packer()
_KEPT_PACKER_BYTES: Final = 1 << 20
"""A packer keeps up to twice its largest result allocated, so it is replaced after a larger one."""
_LEAST_INT: Final = -(1 << 63)
_INT_END: Final = 1 << 64
_NAN: Final = float("nan")
_PLAIN: Final[tuple[tuple[Any, Callable[[Any], Any]], ...]] = (
    # The base class's conversion, since a subclass may define ``str()`` or ``int()`` differently.
    (str, str.__str__),
    (int, int.__int__),
    (float, float.__float__),
    ((bytes, bytearray, memoryview), bytes),
    (Mapping, dict),
    ((list, tuple), list),
)


def pack(body: object) -> bytes:
    """Encode frozen values, tuples and lists; raises ``InvalidValue`` for anything else."""
    global _packer
    try:
        packed: bytes = _packer.pack(body)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        # The part before the refused value may have grown the buffer.
        _packer = msgpack.Packer()
        raise InvalidValue(
            f"cannot encode: {error}",
            hint="values are None, bool, 64-bit int, float, valid text, bytes, lists and dicts",
        ) from error
    if len(packed) > _KEPT_PACKER_BYTES:
        _packer = msgpack.Packer()
    return packed


def array_header(length: int) -> bytes:
    """Return the bytes that make an array of the next ``length`` encoded values."""
    header: bytes = _packer.pack_array_header(length)
    return header


class Frozen:
    """A value that is frozen in advance; ``freeze`` returns it without checking it again."""

    __slots__ = ("value",)

    def __init__(self, value: Value) -> None:
        self.value = freeze(value)


def is_long(value: Value) -> bool:
    """Return whether a value has more members than ``SLICE``, counted at all depths."""
    return _exceeds(value, [SLICE])


def _exceeds(value: Value, left: list[int]) -> bool:
    """Return whether a value has more members than ``left[0]``; subtracts the counted members."""
    kind = type(value)
    if kind is not dict and kind is not list and kind is not tuple:
        return False
    left[0] -= len(value)
    if left[0] < 0:
        return True
    members = value.values() if kind is dict else value
    if not SCALARS.issuperset(map(type, members)):
        for member in members:
            if type(member) not in SCALARS and _exceeds(member, left):
                return True
    return False


def detached(value: Any, depth: int = 0) -> Any:
    """Return a copy that later changes of a caller's lists and dicts do not reach.

    It checks nothing: ``freeze`` refuses the copy if it would refuse the value.
    """
    kind = type(value)
    if kind in SCALARS or depth > MAX_DEPTH + 2:
        return value
    if isinstance(value, dict):
        if SCALARS.issuperset(map(type, value.values())):
            return dict(value)
        return {name: detached(member, depth + 1) for name, member in value.items()}
    if kind is tuple or isinstance(value, list):
        is_flat = SCALARS.issuperset(map(type, value))
        members = value if is_flat else [detached(member, depth + 1) for member in value]
        return tuple(members) if kind is tuple else list(members)
    return bytes(value) if kind is bytearray else value


class Canonical(bytes):
    """The encoding of a list of frozen values, made in this process, with the values themselves.

    ``longest`` is the encoded size of the largest value.
    """

    values: tuple[Any, ...]
    longest: int


def canonical(values: Iterable[Value]) -> Canonical:
    """Return the encoding of a list of values.

    May be called on any thread, and so does not use the shared packer.
    """
    frozen = tuple([freeze(value) for value in values])
    packer = msgpack.Packer(use_bin_type=True)
    encoded = Canonical(packer.pack(frozen))
    encoded.values = frozen
    encoded.longest = max([len(packer.pack(value)) for value in frozen], default=0)
    return encoded


UNDECODABLE: Final = (
    ValueError,
    TypeError,
    msgpack.UnpackException,
    RecursionError,
    OverflowError,
    MemoryError,
)
"""The library's errors for bytes that are no MessagePack, or are nested too deep."""


def unpack(data: bytes | memoryview) -> Any:
    """Decode bytes from outside, with arrays as tuples; raises ``MalformedFrame``."""
    try:
        # The library decodes one extension by itself: a timestamp, here as a float.
        return msgpack.unpackb(data, use_list=False, ext_hook=_refuse_extension, timestamp=1)
    except UNDECODABLE as error:
        raise _undecodable(error) from error


def unpack_without(data: bytes, skipped: int) -> list[Any]:
    """Decode an array like ``unpack``, but leave out one element, without building it."""
    try:
        reader = _reader(data)
        count = reader.read_array_header()
        before = [reader.unpack() for _ in range(skipped)]
        reader.skip()
        return before + [reader.unpack() for _ in range(skipped + 1, count)]
    except UNDECODABLE as error:
        raise _undecodable(error) from error


def encoded_members(data: bytes, index: int) -> list[bytes]:
    """Return the members of the array that is one element of a valid array, each still encoded."""
    reader = _reader(data)
    reader.read_array_header()
    for _ in range(index):
        reader.skip()
    count, ends = reader.read_array_header(), [reader.tell()]
    for _ in range(count):
        reader.skip()
        ends.append(reader.tell())
    return [data[start:end] for start, end in pairwise(ends)]


def unpack_element(data: bytes, index: int) -> Any:
    """Decode one element of an array like ``unpack``, without building the others."""
    try:
        reader = _reader(data)
        reader.read_array_header()
        for _ in range(index):
            reader.skip()
        return reader.unpack()
    except UNDECODABLE as error:
        raise _undecodable(error) from error


def _reader(data: bytes) -> msgpack.Unpacker:
    size = max(len(data), 1)
    reader = msgpack.Unpacker(
        use_list=False, ext_hook=_refuse_extension, timestamp=1, max_buffer_size=size
    )
    reader.feed(data)
    return reader


def unpack_thawed(data: bytes) -> Any:
    """Return ``thaw(unpack(data))`` in one pass; raises ``MalformedFrame``."""
    try:
        return msgpack.unpackb(data, ext_hook=_refuse_extension, timestamp=1)
    except UNDECODABLE as error:
        raise _undecodable(error) from error


def _undecodable(error: BaseException) -> MalformedFrame:
    return MalformedFrame(
        f"bytes that do not decode: {str(error) or type(error).__name__}",
        hint="send one whole MessagePack value",
    )


def _refuse_extension(code: int, _data: bytes) -> Any:
    raise ValueError(f"extension type {code} is not part of the format")


def freeze(value: Value, *, depth: int = 0) -> Value:
    """Return a private, canonical copy of a caller's value; raises ``InvalidValue``."""
    kind = type(value)
    if kind is str:
        if not value.isascii():
            _check_text(value)
        return value
    if kind is int:
        if not _LEAST_INT <= value < _INT_END:
            raise InvalidValue(f"the integer {value} does not fit 64 bits", hint="store it as text")
        return value
    if kind is float:
        return _NAN if math.isnan(value) else value
    if kind in SCALARS:
        return value
    if kind is Frozen:
        return value.value
    if depth >= MAX_DEPTH:
        raise LimitExceeded(f"a value nested over {MAX_DEPTH} deep", hint="flatten it")
    if kind is list or kind is tuple:
        return tuple([freeze(item, depth=depth + 1) for item in value])
    if kind is dict:
        return _frozen_dict(value, depth + 1)
    known = plain(value)
    if known is value:
        raise unstorable(value)
    return freeze(known, depth=depth)


def _frozen_dict(value: dict[Any, Any], depth: int) -> dict[str, Value]:
    """Return the frozen copy of a dict whose members are at ``depth``."""
    if not STR_ONLY.issuperset(map(type, value)):
        value = {plain(name): item for name, item in value.items()}
        for name in value:
            if type(name) is not str:
                raise InvalidValue(
                    f"a dict key of type {type(name).__name__} cannot be stored",
                    hint="dict keys are text",
                )
    frozen = {}
    for name in sorted(value):
        if not name.isascii():
            _check_text(name)
        item = value[name]
        kind = type(item)
        # Most members are plain texts and numbers, for which a call would cost more than the check.
        if (kind is str and item.isascii()) or (kind is int and _LEAST_INT <= item < _INT_END):
            frozen[name] = item
        else:
            frozen[name] = None if item is None else freeze(item, depth=depth)
    return frozen


def unstorable(value: Any) -> InvalidValue:
    """Return the error for a value of another type, with the form that can be stored."""
    kind = type(value)
    hint = "use None, bool, int, float, str, bytes, list, or dict with text keys"
    for method in ("isoformat", "model_dump"):
        if hasattr(kind, method):
            hint = f"store its {method}()"
    if hasattr(kind, "__dataclass_fields__"):
        hint = "store its dataclasses.asdict()"
    elif issubclass(kind, (set, frozenset)):
        hint = "store a list, or add its elements to space.set(key)"
    return InvalidValue(f"a value of type {kind.__name__} cannot be stored", hint=hint)


def plain(value: Any) -> Any:
    """Return a value of a related type as the storable type that it extends; else the value itself.

    This is the one rule for subclasses of text, numbers, lists and dicts (framework messages,
    ``StrEnum``, ``Counter``), for other mappings, ``bytearray``, and numpy's scalars and arrays.
    Only the outermost value is converted; ``freeze`` calls it at every depth.
    """
    kind = type(value)
    if kind in SCALARS or kind is dict or kind is list or kind is tuple:
        return value
    # numpy's text and floats are subclasses of Python's, but its numbers convert by themselves.
    if kind.__module__ == "numpy":
        return value.tolist()
    for base, convert in _PLAIN:
        if isinstance(value, base):
            return convert(value)
    return value


def plain_recursively(value: Any, *, depth: int = 0) -> Any:
    """Apply ``plain`` to a value and to everything nested in it, down to ``MAX_DEPTH``.

    Values that ``plain`` does not convert, such as datetimes, are returned unchanged.
    """
    value = plain(value)
    kind = type(value)
    if kind in SCALARS or depth >= MAX_DEPTH:
        return value
    if kind is dict:
        return {plain(n): plain_recursively(item, depth=depth + 1) for n, item in value.items()}
    if kind is list or kind is tuple:
        return kind([plain_recursively(item, depth=depth + 1) for item in value])
    return value


def make_fields_plain(instance: object, *names: str) -> None:
    """Apply ``plain_recursively`` in place to the named fields of a dataclass, even if frozen."""
    for name in names:
        if type(value := getattr(instance, name)) not in SCALARS:
            object.__setattr__(instance, name, plain_recursively(value))


def thaw(value: Value) -> Value:
    """Return a copy of a stored value that its reader may change; tuples become lists."""
    kind = type(value)
    if kind is tuple:
        return [thaw(item) for item in value]
    if kind is dict:
        # Most items are neither, and are copied without a call.
        copy = value.copy()
        for name, item in value.items():
            if type(item) is tuple or type(item) is dict:
                copy[name] = thaw(item)
        return copy
    return value


def check_label(text: object, what: str, limit_bytes: int) -> str:
    """Return ``text`` if it is non-empty, valid text within the limit.

    Raises ``InvalidValue`` or ``LimitExceeded``, with ``what`` as the name of the label.
    """
    text = plain(text)
    if type(text) is not str or not text:
        raise InvalidValue(
            f"a {what} must be non-empty text, not {text!r:.60}", hint="name it by a text"
        )
    _check_text(text)
    if len(text) * 4 > limit_bytes and len(text.encode()) > limit_bytes:
        raise LimitExceeded(
            f"a {what} of {len(text.encode())} bytes, the limit is {limit_bytes}",
            hint="store a digest or move the bulk into the value",
        )
    return text


def _check_text(text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InvalidValue(
            f"text with a lone surrogate at position {error.start} cannot be stored",
            hint="decode it properly first",
        ) from error


def varint(value: int) -> bytes:
    """Encode an integer with seven bits a byte, lowest first."""
    parts = bytearray()
    while value >= 0x80:
        parts.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*parts, value])


def check(fine: bool, what: str) -> None:
    """Raise ``ValueError`` unless ``fine``; ``what`` names the malformed part."""
    if not fine:
        raise ValueError(f"{what} is malformed")
