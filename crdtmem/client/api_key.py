"""Chooses the API key of every client: of programs, adapters and commands alike."""

from __future__ import annotations

import os
from typing import Final

KEY_VARIABLE: Final = "CRDTMEM_KEY"
"""Holds the API key of every client that is given none."""

NO_KEY: Final = "(no key)"
"""Given as ``key`` by a client that is not the program's, such as a node's: see ``chosen_key``."""


def chosen_key(given: str | None = None, *, is_simulated: bool = False) -> str | None:
    """Return the API key of a client: the given one, or else that in ``CRDTMEM_KEY``.

    With ``None`` the client presents its certificate, or is the owner. The variable confines a
    program at real nodes, so simulated regions never get its key, and ``NO_KEY`` declines it.
    """
    if given is not None or is_simulated:
        return None if given == NO_KEY else given
    # A Secret that was made from a key's file ends with its line break.
    return os.environ.get(KEY_VARIABLE, "").rstrip("\r\n") or None


def hint_for_key(key: str | None, hint: str) -> str:
    """Return the hint of an error about an API key, which names the variable that holds the key."""
    return f"{hint}; the key is that in {KEY_VARIABLE}" if key and key == chosen_key() else hint
