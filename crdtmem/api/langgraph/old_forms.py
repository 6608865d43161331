"""Reads the threads that savers of earlier releases have stored or pruned.

- Up to 0.4.0, a record has no ``tips``. Each value lies at its plain key, and the writes of a
  ``DeltaChannel`` lie only with the checkpoint's ancestors.
- Those savers pruned without regard to ``tips``, but kept the plain keys. Up to 0.7.0, a record
  without ``once`` has a copy of each value there.
- A chain of 0.5.0 may hold text that its value has lost. Its record lacks ``keeps_text``.
- 0.6.0 wrapped heads and remainders in a list, under keys of their own.
- From 0.5.0 to 0.7.0, a notice precedes the data of a checkpoint with ``once``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.api.langgraph.keys import HEADS, REMAINDERS, plain_key

KEEPS_TEXT: Final = "keeps_text"
"""Marks a record whose chains hold no text that its values have lost."""

_WRAPPED_HEADS: Final = "/wrapped-heads/"

ALL_HEADS: Final = HEADS, _WRAPPED_HEADS
ALL_REMAINDERS: Final = REMAINDERS, "/wrapped-remainders/"
"""The prefixes of the keys of both forms."""

_NOTICE: Final = b"a checkpoint with store_once, which needs crdtmem 0.5.0 or later\n"


def listed_tips(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record's ``tips``. One without them gives all channels, also those without value."""
    return record["tips"] if "tips" in record else dict.fromkeys(record["versions"])


def may_hold_lost_text(record: Mapping[str, Any]) -> bool:
    """Return whether a record's chains must not be continued, since an erasure could break them."""
    return KEEPS_TEXT not in record


def without_notice(data: bytes) -> bytes:
    """Return the serialized data of a checkpoint."""
    return data.removeprefix(_NOTICE)


def unwrapped(stored: Any) -> dict[str, Any]:
    """Return the dict of a head, remainder or record."""
    return dict(stored if isinstance(stored, Mapping) else stored[0])


def wrapped_head_key(key: str) -> str:
    """Return the key of the wrapped head that a head replaces."""
    return _WRAPPED_HEADS + key.removeprefix(HEADS)


async def repaired(
    record: dict[str, Any],
    lacking: Sequence[str],
    histories: Collection[str],
    read: Callable[[list[str]], Awaitable[list[bytes | None]]],
) -> tuple[dict[str, Any], dict[str, bytes]] | None:
    """Return a record and the values of the channels that are not at their tips.

    ``read`` returns the values of keys. The result is ``None`` if the checkpoint has lost content.
    """
    if "tips" not in record:
        return record, {}
    copies = await read([plain_key(name, record["versions"][name]) for name in lacking])
    found = {name: one for name, one in zip(lacking, copies, strict=True) if one is not None}
    if any(name not in found or name in histories for name in lacking):
        return None
    return {**record, "tips": record["tips"] | dict.fromkeys(lacking)}, found


def left_with_ancestors(record: Mapping[str, Any], delta_channels: Iterable[str]) -> set[str]:
    """Return the delta channels whose writes a checkpoint may have left with its ancestors."""
    return set() if "tips" in record else {*delta_channels} & record["versions"].keys()


def with_ancestors(
    checkpoint_id: str,
    channels: set[str],
    records: Mapping[str, Mapping[str, Any]],
    stored_keys: Collection[str],
) -> set[str]:
    """Return a checkpoint, and its ancestors as far back as the last value of some channels."""
    key, kept = checkpoint_id, set[str]()
    while key in records and key not in kept and (channels or not kept):
        kept.add(key)
        versions = records[key]["versions"]
        channels = channels - {
            name for name in versions if plain_key(name, versions[name]) in stored_keys
        }
        key = records[key]["parent"]
    return kept
