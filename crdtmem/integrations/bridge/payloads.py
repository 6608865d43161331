"""Converts between values and the bytes that Redis and Kafka hold."""

from __future__ import annotations

import json
from typing import Any

from crdtmem.api.transfer.export import to_json


def as_json(value: Any) -> bytes:
    """Return a value as JSON."""
    return json.dumps(to_json(value), ensure_ascii=False).encode()


def as_text(data: bytes) -> str | bytes:
    """Return data as text, or as it is if it is no UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data
