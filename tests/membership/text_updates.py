"""Updates of a document that depend on each other."""

from __future__ import annotations

from typing import Any

import pycrdt


def updates() -> list[bytes]:
    """Return the updates of a text that grew by three words."""
    document: pycrdt.Doc[Any] = pycrdt.Doc(client_id=7)
    text = document.get("text", type=pycrdt.Text)
    made = []
    for word in ("one ", "two ", "three "):
        before = document.get_state()
        text += word
        made.append(document.get_update(before))
    return made


UPDATES = updates()
