"""Decides from its attributes when a stream of the Durable Streams protocol has ended.

Such a stream ends when it is deleted, at its expiry, or when it was not used for its time to live.
Its events are kept while a *fork*, a stream that begins with them, still exists.

``node.http.routes.durable_streams`` writes the attributes, and ``runtime.streams.retention``
deletes the streams that have ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import partial
from math import inf
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.streams.fields import attribute_names, attributes_of
from crdtmem.crdt.table import State
from crdtmem.crdt.units import SECOND_US
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidToken

USED: Final = "used"
"""The attribute with the time of the last use, which readers write too."""

_ATTRIBUTES: Final = "content", USED, "deleted", "fork"


def ends_at_us(held: Mapping[str, Any]) -> float:
    """Return when a stream with the attributes ``held`` expires, in microseconds since the epoch.

    Returns 0 if the stream was never created or is deleted, and infinity if it never expires.
    """
    if "content" not in held or "deleted" in held:
        return 0
    _, lifetime_s, expiry = held["content"]
    if lifetime_s is not None:
        return int(held.get("used", 0) + lifetime_s * SECOND_US)
    return datetime.fromisoformat(expiry).timestamp() * SECOND_US if expiry else inf


def sources_of(held: Mapping[str, Any]) -> list[tuple[str, Context]]:
    """Return the streams that a fork reads before its own events, each up to a position."""
    _, sources = held.get("fork", (None, ()))
    return [(name, Context.parse(end)) for name, end in sources]


def forks_of(state: State, space: SpaceName, name: str) -> list[str]:
    """Return the names of the streams that were forked from a stream."""
    return [one[5:] for one in attribute_names(state, space, name) if one.startswith("fork ")]


def has_live_fork(name: str, forks: Iterable[dict[str, Any]], now_us: int) -> bool:
    """Return whether one of some forks, given by their attributes, lives and reads a stream."""
    return any(now_us < ends_at_us(fork) and name in dict(sources_of(fork)) for fork in forks)


def ended_at_us(state: State, space: SpaceName, name: str, now_us: int) -> float | None:
    """Return when a durable stream ended; ``None`` if it has not, or a fork still reads it."""
    held_of = partial(attributes_of, state, space, attributes=_ATTRIBUTES)
    held = held_of(name)
    if not {"content", "used"} <= held.keys():
        return None
    try:
        ended_us = ends_at_us(held)
        is_read = now_us < ended_us or has_live_fork(
            name, map(held_of, forks_of(state, space, name)), now_us
        )
    except TypeError, ValueError, OverflowError, InvalidToken:
        # Any client may set attributes of these names, with values of another form.
        return None
    return None if is_read else ended_us
