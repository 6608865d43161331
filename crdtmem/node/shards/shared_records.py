"""Reads from a node's state the records that hold for all shards, and writes those that it lacks.

A register leaves nothing behind when it is deleted, so a deleted policy would look like one that a
restore has lost. The node therefore notes when a policy of several shards was deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from crdtmem.api.shards.answers import concerns_one_shard
from crdtmem.crdt.batch import Batch
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import Entry, Stamp, as_siblings
from crdtmem.crdt.policy import API_KEY_PREFIX, SYSTEM_SPACE, policy_key, policy_space
from crdtmem.crdt.policy_choices import as_stored, chooses_alike, has_choices, merged, value_of
from crdtmem.crdt.resolvers.base import recency
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import CHANGED_AT_SOURCE, Erasure
from crdtmem.crdt.text.spelling import composed
from crdtmem.memory.memory import Memory
from crdtmem.node.access.key_records import KeyRecord, KeyRecords, commit_as_node, encoded_key
from crdtmem.node.shards.comparison import (
    ERASED,
    KEY,
    POLICY,
    REVOKED,
    Holdings,
    Record,
    shared_spaces,
)
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions
from crdtmem.runtime.subjects.copied_erasures import offered_value

_DELETED: Final = "deleted "
"""The prefix of the key that says when a policy was deleted; the key of the policy follows."""

_KEYS_AT_ONCE: Final = 20


def _changed_us(stamp: Stamp) -> int:
    """Return when a policy was changed: for a copy, at the shard that it was taken from."""
    at_us = stamp.metadata.get(CHANGED_AT_SOURCE) if len(stamp.metadata) == 1 else None
    return at_us if type(at_us) is int else stamp.physical_us


class SharedRecords:
    """The records of one node. It is also a subscription, which looks for deleted policies."""

    def __init__(self, memory: Memory, keys: KeyRecords) -> None:
        self._memory, self._keys = memory, keys
        self._held: tuple[Any, Holdings] | None = None
        # By the id of an erasure or a key: what its records were made of, and those.
        self._made: dict[str, tuple[Any, list[Record]]] = {}
        # By the key of a policy: when it was deleted, until that is committed.
        self._deleted_us: dict[str, int] = {}

    def holdings(self, known: ShardMap) -> Holdings:
        """Return the records; the same object for as long as none has changed."""
        erased = self._memory.engine.replica.erased
        revision = self._keys.revision(), erased.digest, known, dict(self._deleted_us)
        if self._held is None or self._held[0] != revision:
            former, self._made = self._made, {}
            sources: dict[str, Erasure | KeyRecord] = {one.key_id: one for one in self._keys}
            for name, source in (sources | erased.erasures).items():
                made = former.get(name)
                self._made[name] = made if made and made[0] is source else (source, _of(source))
            records = [record for _, some in self._made.values() for record in some]
            before = None if self._held is None else self._held[1]
            self._held = revision, Holdings([*records, *self._policies(known)], known, before)
        return self._held[1]

    def _entries(self, key: str) -> tuple[Entry, ...]:
        table = self._memory.engine.state.find(SYSTEM_SPACE, REGISTER)
        return as_siblings(None if table is None else table.slots.get(key))

    def _policy_entries(self, key: str) -> tuple[Entry, ...]:
        space = self._memory.engine.replica.names.space(policy_space(key) or ())
        return self._entries(policy_key(space))

    def _policies(self, known: ShardMap) -> Iterator[Record]:
        for key in map(policy_key, shared_spaces(known.placement)):
            if entries := self._policy_entries(key):
                stamp = max(entries, key=recency)[2]
                yield Record.of(POLICY, key, _changed_us(stamp), thaw(value_of(entries)))
            elif at_us := max(self._noted_us(key), self._deleted_us.get(key, 0)):
                yield Record.of(POLICY, key, at_us)

    def _noted_us(self, key: str) -> int:
        return max([at_us for _, at_us, _ in self._entries(_DELETED + key)], default=0)

    # ------------------------------------------------------------------ deleted policies

    def watch(self) -> None:
        """Subscribe to the node's changes; a new replica id ends all subscriptions."""
        if self not in self._memory.runtime.subscriptions:
            self._memory.runtime.subscriptions.append(self)

    def push(self, batches: Iterable[Batch]) -> None:
        """Keep the time of each deletion of a policy that several shards have."""
        for batch in batches:
            for segment in batch.segments:
                if segment.values is None and segment.space == SYSTEM_SPACE:
                    for _, key, *_ in segment.deltas():
                        self._note_deletion(key, _changed_us(segment.stamp))

    def _note_deletion(self, key: str, at_us: int) -> None:
        space, shard = policy_space(key), self._memory.engine.replica.shard
        if not (space and shard and shard.governs(space)):
            return
        if composed(space) in shared_spaces(shard.map.placement):
            self._deleted_us[policy_key(composed(space))] = at_us

    def close(self) -> None:
        """Do nothing: the deletions that are not committed yet still count."""

    async def commit_deletions(self) -> None:
        """Store when policies were deleted, unless another member has."""
        for key, at_us in list(self._deleted_us.items()):
            if at_us > self._noted_us(key):
                note = Operation(SYSTEM_SPACE, REGISTER, _DELETED + key, "set", (at_us,))
                await commit_as_node(self._memory, [note])
            if self._deleted_us.get(key) == at_us:
                del self._deleted_us[key]

    # ------------------------------------------------------------------ taking

    async def take_revocations(self, records: Sequence[Record]) -> None:
        """Revoke API keys, as of the time of their first revocation."""
        for record in records:
            await self._keys.revoke(record.name, record.value or "", record.at_us)

    async def take_keys(self, records: Sequence[Record]) -> None:
        """Store API keys. Raises ``ConditionFailed`` rather than replace a record."""
        absent = Options(frozenset(), conditional=True)
        for some in sliced(records, _KEYS_AT_ONCE):
            writes = [
                Operation(
                    SYSTEM_SPACE, REGISTER, API_KEY_PREFIX + one.name, "set", (one.value,), absent
                )
                for one in some
            ]
            await commit_as_node(self._memory, writes)

    async def take_policy(self, record: Record, compared: Holdings) -> None:
        """Set or delete a policy, unless a client has changed it since it was ``compared``.

        Raises ``ConditionFailed`` if a member could not read it.
        """
        entries, before = self._policy_entries(record.name), compared.by_kind[POLICY]
        set_us = _changed_us(max(entries, key=recency)[2]) if entries else None
        held = before.get(record.name)
        if set_us != (None if held is None or held.value is None else held.at_us):
            return
        value, at_us = record.value, record.at_us
        if held is not None and has_choices(held.value) and has_choices(value):
            value = as_stored(merged([held.value, value]))
            # If this shard holds a change that the other has missed, the other takes it in turn.
            at_us += not chooses_alike(value, record.value)
        action, values = ("delete", ()) if value is None else ("set", (value,))
        seen = Options(frozenset([dot for dot, _, _ in entries]), conditional=True)
        transaction = Transaction(metadata={CHANGED_AT_SOURCE: at_us})
        transaction.add(Operation(SYSTEM_SPACE, REGISTER, record.name, action, values, seen))
        await self._memory.commit(transaction, WriteOptions())


def _of(source: Erasure | KeyRecord) -> list[Record]:
    """Return the records of an erasure or of an API key."""
    if isinstance(source, Erasure):
        if concerns_one_shard(
            {"id": source.id, "reason": source.reason, "requested_by": source.by}
        ):
            return []
        value = offered_value(source)
        return [Record.of(ERASED, source.id, value["at_us"], value)]
    key = Record.of(KEY, source.key_id, source.created_us, encoded_key(source))
    if source.revoked_us is None:
        return [key]
    return [key, Record.of(REVOKED, source.key_id, source.revoked_us)]
