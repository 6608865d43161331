"""The checksum of a prompt, which the basis of an event holds in place of the text."""

from __future__ import annotations

from zlib import crc32


def checksum_of(prompt: str) -> int:
    """Return the number by which a prompt that was built again is known to equal the original."""
    return crc32(prompt.encode("utf-8", "replace"))
