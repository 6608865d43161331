"""Refuses the reads that the store of one shard would answer as if the other shards were empty.

Only a program that has opened such a store is refused: a node's callers reach the other shards.
Writes are refused where they are staged: see ``replica.shard``. Calls that name no space, such as
a backup or an export of everything, concern the store itself, and stay possible. An undo does not:
see ``covered_spaces.require_whole``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import wraps
from typing import Any, Final

from crdtmem.api.covered_spaces import with_groups
from crdtmem.api.places import AnySpace, space_name
from crdtmem.api.shards.one_store import require_all_shards
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space
from crdtmem.crdt.space_names import space_text
from crdtmem.engine import Engine
from crdtmem.memory.memory_parts import MemoryParts
from crdtmem.replica.shard import Shard

READS: Final = (
    "_surely_never_had", "_team_records", "_team_survey", "changes", "conflicts", "count_facts",
    "find_facts", "get_many", "history", "keys", "move_facts", "read", "read_events", "read_log",
    "read_member", "read_updates", "recall", "streams_with_key", "usage", "written_keys",
)  # fmt: skip
"""The methods of a memory that read the space which is their first argument."""

_TASK_READS: Final = ("counts", "page", "settled")


def lone_shard(engine: Engine) -> Shard | None:
    """Return the shard of a store that is open without a node, if its memory has further shards."""
    shard = engine.replica.shard
    return shard if shard is not None and engine.node.is_embedded and shard.others else None


def require_own(engine: Engine, space: SpaceName | None) -> None:
    """Raise ``WrongShard`` for a space of another shard; ``None`` stands for the whole store."""
    if space is not None and (shard := lone_shard(engine)) and not shard.owns(space):
        raise shard.wrong_shard(space)


def require_own_below(engine: Engine, prefix: SpaceName) -> None:
    """Refuse a selection below a prefix that other shards share; ``()`` is the whole store."""
    if prefix and (shard := lone_shard(engine)):
        if not shard.governs(prefix):
            raise shard.wrong_shard(prefix)
        if len(shard.map.placement.owners_below(prefix)) > 1:
            what = f"to select below {space_text(prefix)!r:.100}, which lies on several shards"
            require_all_shards(what, shard, or_else="name a prefix that only this shard has")


def require_exportable(engine: Engine, space: SpaceName | None, about: str) -> None:
    """Refuse an export that would lack the data of other shards.

    A store that was restored from before a split keeps the spaces that have left, and may have
    their only copy of some writes. So it exports such a space, though not as a person's data.
    """
    if (shard := lone_shard(engine)) is None:
        return
    if space is None:
        if about:
            require_all_shards("to export a person", shard, or_else="name a space of this shard")
    elif about or not engine.replica.names.held_among(with_groups(engine.replica, space)):
        require_own(engine, space)


def require_surely_empty(engine: Engine, spaces: Sequence[SpaceName]) -> None:
    """Raise ``WrongShard`` in place of the answer that none of some spaces holds anything."""
    if lone_shard(engine) is not None:
        for space in spaces:
            require_own(engine, space)


def guard_reads(memory: MemoryParts) -> None:
    """Let a memory check the space of each read from now on. Other memories pay nothing."""

    def guarded(read: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @wraps(read)
        async def checked(space: AnySpace | None = None, *more: Any, **named: Any) -> Any:
            name, engine = space_name(space), memory.runtime.engine
            require_own(engine, name)
            if name == SYSTEM_SPACE:
                _require_governing(engine, more[1] if len(more) > 1 else named.get("key"))
            return await read(space, *more, **named)

        return checked

    for reader, names in (memory, READS), (memory.task_reads, _TASK_READS):
        for name in names:
            setattr(reader, name, guarded(getattr(reader, name)))


def _require_governing(engine: Engine, key: object) -> None:
    """Raise ``WrongShard`` for the key of a policy that only other shards have."""
    space = policy_space(key) if type(key) is str else None
    if space and (shard := lone_shard(engine)) and not shard.governs(space_name(space)):
        raise shard.wrong_shard(space)
