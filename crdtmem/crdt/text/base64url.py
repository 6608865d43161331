"""Converts between bytes and the unpadded, URL-safe Base64 text of tokens and cursors.

The URL-safe functions of ``base64`` take twice as long to encode, and every answer has a token.
Since Python 3.15 they also warn of ``+`` and ``/``, which any client can send.
"""

from __future__ import annotations

import binascii
from typing import Final

_TO_URL_SAFE: Final = bytes.maketrans(b"+/", b"-_")
_TO_STANDARD: Final = bytes.maketrans(b"-_", b"+/")


def encode(data: bytes) -> str:
    """Return the text for some bytes."""
    return binascii.b2a_base64(data, newline=False).translate(_TO_URL_SAFE).rstrip(b"=").decode()


def decode(text: str, *, strict: bool) -> bytes:
    """Return the bytes of a text in either Base64 alphabet, or raise ``ValueError``.

    Unless ``strict`` is set, other ASCII characters are skipped.
    """
    padded = text.encode("ascii").translate(_TO_STANDARD) + b"=" * (-len(text) % 4)
    return binascii.a2b_base64(padded, strict_mode=strict)
