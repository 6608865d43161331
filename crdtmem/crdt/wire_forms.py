"""Declares how values and records look on the wire, for peers' messages and for clients' requests.

A ``Form`` pairs a decoder with its encoder. ``record_codec`` joins the forms of a record's fields,
so the order of the fields and their checks are written once::

    decode_gap, encode_gap = record_codec(Gap, replica=Form(positive), floor=Form(number))
"""

from __future__ import annotations

from collections.abc import Callable
from operator import call
from typing import Any, NamedTuple

from crdtmem.errors import MalformedFrame


class Form(NamedTuple):
    """The form of a value on the wire.

    ``decode`` checks what MessagePack has decoded, and returns the value. ``encode`` returns plain
    values; it is ``None`` if MessagePack can encode the value as it is.
    """

    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any] | None = None


def record_codec[T](
    kind: type[T], /, **forms: Form
) -> tuple[Callable[[Any], T], Callable[[T], tuple[Any, ...]]]:
    """Return the decoder and the encoder of a record that is sent as an array of its fields.

    ``forms`` has the form of each field, in the order in which ``kind`` takes them. The decoder
    raises ``MalformedFrame`` for anything but an array of that length, and the errors of the forms.
    """
    decoders = [form.decode for form in forms.values()]
    encoders = [(name, form.encode) for name, form in forms.items()]

    def decode(parts: Any) -> T:
        if type(parts) is not tuple or len(parts) != len(decoders):
            raise MalformedFrame(
                f"a {kind.__name__} has to be an array of {len(decoders)} fields",
                hint="is the other side of the same version?",
            )
        return kind(*map(call, decoders, parts))  # noqa: B912 - ``strict`` takes longer

    def encode(record: T) -> tuple[Any, ...]:
        return tuple([
            getattr(record, name) if to_plain is None else to_plain(getattr(record, name))
            for name, to_plain in encoders
        ])  # fmt: skip

    return decode, encode
