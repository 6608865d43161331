"""Says that a store holds one shard of a memory, so that it is not taken for the whole."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.shards.answers import shards_text
from crdtmem.errors import ConditionFailed

if TYPE_CHECKING:
    from crdtmem.replica.shard import Shard

ONLY_SHARD: Final = "only_shard"
"""The field of a host's greeting, and of answers, with the number of the store's shard."""

OTHER_SHARDS: Final = "other_shards"
"""The field beside ``ONLY_SHARD`` with the numbers of the shards that the store lacks."""

_log = logging.getLogger("crdtmem.shards")


def one_shard_fields(shard: Shard | None) -> dict[str, Any]:
    """Return the fields that say which shard a store holds; none if it holds the whole memory."""
    if shard is None or not shard.others:
        return {}
    return {ONLY_SHARD: shard.number, OTHER_SHARDS: shard.others}


def one_shard_note(what: str, fields: Mapping[str, Any]) -> str:
    """Return the ``one_shard_fields`` of a store or a backup as a sentence; empty without them."""
    if ONLY_SHARD not in fields:
        return ""
    others = shards_text(fields[OTHER_SHARDS])
    return f"{what} holds only shard {fields[ONLY_SHARD]} of its memory, and nothing of {others}"


def require_all_shards(what: str, shard: Shard | None, *, or_else: str = "") -> None:
    """Raise ``ConditionFailed`` if a store without a node holds one of several shards.

    ``or_else`` is a way out that needs no node.
    """
    refuse_in_one_shard(what, one_shard_fields(shard), or_else=or_else)


def refuse_in_one_shard(what: str, fields: Mapping[str, Any], *, or_else: str = "") -> None:
    """Do as ``require_all_shards``, given the ``one_shard_fields`` of a store."""
    if note := one_shard_note("this store", fields):
        hint = "connect to a running node of any shard, which reaches the others"
        raise ConditionFailed(
            f"{note}, so it refuses {what}", hint=f"{hint}; or {or_else}" if or_else else hint
        )


def warn_of_other_shards(fields: Mapping[str, Any]) -> None:
    """Log that a program has opened the store of one shard. Commands print it on standard error."""
    if note := one_shard_note("this store", fields):
        _log.warning(
            "%s: calls that name no space concern this shard alone; connect to a "
            "running node to reach all shards",
            note,
        )
