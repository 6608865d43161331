"""Declares how values and records look on the wire, for peers' messages and for clients' requests.

A ``Form`` pairs a decoder with its encoder. ``row`` combines the forms of a record's fields into
the form of the record, so the order of the fields and their checks are written once::

    row(Gap, {"replica": Form(positive), "floor": Form(number)}).decode((7, 0)) == Gap(7, 0)

The functions of this module raise ``ValueError`` for a wrong shape. Each protocol turns that into
``MalformedFrame``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import call
from typing import Any, NamedTuple


class Form(NamedTuple):
    """The form of a value on the wire.

    ``decode`` checks what MessagePack has decoded, and returns the value. ``encode`` returns plain
    values; it is ``None`` if MessagePack can encode the value as it is.
    """

    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any] | None = None


class Row(NamedTuple):
    """The decoder and the encoder of a record."""

    decode: Callable[[Any], Any]
    encode: Callable[[Any], tuple[Any, ...]]


def row(kind: Callable[..., Any], forms: Mapping[str, Form]) -> Row:
    """Return the codec of a record that is sent as an array of its fields.

    ``forms`` has the form of each field by name, in the order in which ``kind`` takes them.
    """
    decoders = [form.decode for form in forms.values()]
    encoders = [(name, form.encode) for name, form in forms.items()]

    def decode(parts: Any) -> Any:
        if type(parts) is not tuple or len(parts) != len(decoders):
            raise ValueError(f"an array of {len(decoders)} fields is expected")
        return kind(*map(call, decoders, parts))  # noqa: B912 - ``strict`` takes longer

    def encode(record: Any) -> tuple[Any, ...]:
        return tuple([
            getattr(record, name) if to_plain is None else to_plain(getattr(record, name))
            for name, to_plain in encoders
        ])  # fmt: skip

    return Row(decode, encode)
