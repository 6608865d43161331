"""Chooses between JSON and MessagePack, and converts values for each.

``Content-Type`` selects the format of a body, ``Accept`` that of an answer. Both carry the same
values. JSON has no bytes, NaN or infinities: they are written as in exports, ``{"$bytes": base64}``
and ``{"$float": …}``, and a dict that has such a name itself as ``{"$dict": …}``.

Invariant: a body of any other type is refused, never guessed. This also protects the node: a
foreign web page can make a browser send forms and plain text to this machine, but neither JSON nor
MessagePack.

Long lists in bodies are validated in slices, and long answers encoded in slices, so that other
requests are served in between: ten thousand operations would block all clients for 80 ms.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator
from functools import lru_cache
from typing import Any, Final

import pydantic_core
from pydantic import TypeAdapter, ValidationError

from crdtmem.api.transfer.export import is_tagged, to_json
from crdtmem.api.wire.framing import decode_body, encode_body
from crdtmem.api.wire.long_answers import pack_in_slices
from crdtmem.crdt.codec import is_long
from crdtmem.crdt.slices import joined_in_slices, sliced
from crdtmem.node.http.problems import Refusal

FORM: Final = "application/x-www-form-urlencoded"
JSON: Final = "application/json"
MSGPACK: Final = "application/msgpack"
_MSGPACK_NAMES: Final = frozenset({MSGPACK, "application/x-msgpack", "application/vnd.msgpack"})

_SAFE: Final = frozenset({str, int, bool, type(None)})
_SLICE: Final = 100
_BEGIN: Final = re.compile(r'\s*\{\s*"(\w+)"\s*:\s*\[\s*')
_BETWEEN: Final = re.compile(r"\s*,\s*")
_END: Final = re.compile(r"\s*\]\s*\}\s*\Z")


def json_form(value: Any) -> Any:
    """Return a value with everything that JSON lacks replaced."""
    return value if type(value) in _SAFE else to_json(value)


def write_json(plain: Any) -> bytes:
    """Return the JSON of a value that holds nothing that JSON lacks."""
    try:
        return pydantic_core.to_json(plain)
    except pydantic_core.PydanticSerializationError:
        # Stored text is valid Unicode, but an error may quote text that is not.
        return json.dumps(plain, separators=(",", ":"), allow_nan=False).encode("ascii")


def encode(plain: Any, *, msgpack: bool = False, safe: bool = False) -> bytes:
    """Return the encoding of a value as MessagePack or JSON.

    ``safe`` promises that the value holds nothing that JSON lacks: the search for that costs more
    than the encoding.
    """
    if msgpack:
        return encode_body(plain)
    return write_json(plain if safe else to_json(plain))


def decode_msgpack(data: bytes) -> Any:
    """Decode a body, arrays as tuples; raises ``MalformedFrame``."""
    return decode_body(data)


@lru_cache(maxsize=256)
def is_json_body(content_type: str) -> bool:
    """Return whether a body is JSON, not MessagePack; raises ``Refusal`` (415) for other types."""
    name = content_type.partition(";")[0].strip().lower()
    if name == JSON:
        return True
    if name in _MSGPACK_NAMES:
        return False
    raise Refusal(
        "unsupported_media_type",
        f"a body of type {content_type!r:.80} is not read here",
        hint=f"send Content-Type: {JSON} or {MSGPACK}",
    )


@lru_cache(maxsize=256)
def prefers_msgpack(accept: str) -> bool:
    """Return whether ``Accept`` ranks MessagePack above JSON."""
    weights = {"json": 0.0, "msgpack": 0.0}
    for part in accept.split(","):
        name, *parameters = [piece.strip().lower() for piece in part.split(";")]
        weight = _weight(parameters)
        if name in _MSGPACK_NAMES:
            weights["msgpack"] = max(weights["msgpack"], weight)
        elif name in (JSON, "*/*", "application/*"):
            weights["json"] = max(weights["json"], weight)
    return weights["msgpack"] > weights["json"]


def _weight(parameters: list[str]) -> float:
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip() == "q":
            try:
                return float(value)
            except ValueError:
                return 0.0
    return 1.0


# ------------------------------------------------------------------ long bodies and answers


def _refuse_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")


_decode: Final = json.JSONDecoder(parse_constant=_refuse_constant).raw_decode


def read_in_slices(reader: TypeAdapter[Any], data: bytes, field: str) -> Any | None:
    """Return the model of a body whose only field is a list; ``None`` for any other body.

    Items are decoded one by one, and validated a hundred at a time. The caller validates all other
    bodies as a whole, which also gives the message for an invalid one.
    """
    try:
        text = data.decode()
        begin = _BEGIN.match(text)
        if begin is None or begin[1] != field:
            return None
        items: list[Any] = []
        found: list[Any] = []
        at = begin.end()
        model: Any = None
        while True:
            item, at = _decode(text, at)
            items.append(item)
            following = _BETWEEN.match(text, at)
            if following is None or len(items) == _SLICE:
                model = reader.validate_python({field: items})
                found += getattr(model, field)
                items = []
            if following is None:
                return model.model_copy(update={field: found}) if _END.match(text, at) else None
            at = following.end()
    except ValueError, RecursionError, ValidationError:
        return None


def encode_in_slices(plain: Any, *, msgpack: bool) -> Generator[None, None, bytearray]:
    """Return the same bytes as ``encode``, and yield after each slice."""
    parts: list[bytes] = []
    yield from (pack_in_slices if msgpack else _write)(plain, parts)
    return (yield from joined_in_slices(parts))


def _write(value: Any, parts: list[bytes]) -> Generator[None]:
    """Add the JSON of a value to ``parts``."""
    if not is_long(value):
        parts.append(write_json(to_json(value)))
        return
    if type(value) is not dict:
        begin = b"["
        for part in sliced(value):
            if is_long(part):
                for item in part:
                    parts.append(begin)
                    yield from _write(item, parts)
                    begin = b","
            else:
                parts += (begin, write_json(to_json(part))[1:-1])
                begin = b","
            yield
        parts.append(b"]")
        return
    tagged = is_tagged(value)
    begin = b'{"$dict":{' if tagged else b"{"
    for names in sliced(value):
        members = {name: value[name] for name in names}
        if is_long(members):
            for name, item in members.items():
                parts += (begin, write_json(name), b":")
                yield from _write(item, parts)
                begin = b","
        else:
            plain = {name: to_json(item) for name, item in members.items()}
            parts += (begin, write_json(plain)[1:-1])
            begin = b","
        yield
    parts.append(b"}}" if tagged else b"}")
