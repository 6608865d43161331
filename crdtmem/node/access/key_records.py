"""Stores the API keys of the cluster: one register per key, in the system space.

That space is replicated to every node, and clients cannot write to it. So a key that is created or
revoked at one node is so at every other node as soon as the write arrives. A record holds the
digest of a key, never the key.

Of concurrent versions of a record, a revoked one wins. At most ``MOST_KEYS`` records are kept. When
there are as many, the records of keys that ended more than ``KEPT_US`` ago are deleted: a key
without a record is refused as well.

A record names the key with which it was created, so that the *descendants* of a leaked key can be
found. A stored record may lack that field; its creator is then unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import check_label, thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.entries import Entry, as_siblings
from crdtmem.crdt.policy import API_KEY_PREFIX, SYSTEM_SPACE
from crdtmem.crdt.slices import sliced
from crdtmem.errors import InvalidValue, LimitExceeded, UnknownName
from crdtmem.memory.memory import Memory
from crdtmem.node.access.grant import KINDS, Grant, Role
from crdtmem.node.access.tokens import digest_of, draw_token, id_of
from crdtmem.replica.transaction import Committed, Operation, Transaction, check_space

MOST_KEYS: Final = 10_000
"""Most records of keys in a cluster, those of ended keys included."""

KEPT_US: Final = 30 * 24 * 3_600 * 1_000_000
"""How long the record of a key that has ended is kept at least."""

_OPERATIONS_PER_COMMIT: Final = 1_000
_MOST_SPACES: Final = 64
_TRUST_BOUND: Final = 1 << 31
_MOST_RATE: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class KeyRecord:
    """The stored record of one key. Times are microseconds since 1970."""

    key_id: str
    digest: bytes
    name: str
    author: str
    kind: str
    role: str
    spaces: tuple[SpaceName, ...]
    trust: int
    created_us: int
    created_by: str
    expires_us: int | None = None
    revoked_us: int | None = None
    revoked_by: str = ""
    certificate: str = ""
    """The common name of the client certificate that can replace the key; empty for none."""
    rate: int = 0
    """The most requests per second at one node; 0 for no limit."""
    rate_bytes: int = 0
    """The most written bytes per second at one node; 0 for no limit."""
    created_with: str | None = None
    """The id of the key with which it was created; empty for none, ``None`` if that is unknown."""
    created_on: str = ""
    """The replica id of the node that created it, as text; empty if that is unknown."""

    def is_valid(self, now_us: int) -> bool:
        """Whether the key is neither revoked nor expired."""
        return self.revoked_us is None and (self.expires_us is None or now_us < self.expires_us)

    def ended_us(self) -> int | None:
        """Return when the key was revoked or expires, whichever is first; ``None`` for never."""
        ends = [end for end in (self.revoked_us, self.expires_us) if end is not None]
        return min(ends, default=None)

    def grant(self) -> Grant:
        """Return the rights of the key."""
        return Grant(
            self.key_id,
            Role[self.role.upper()],
            self.spaces,
            author=self.author,
            kind=self.kind,
            trust=self.trust,
        )

    def as_value(self) -> dict[str, Any]:
        """Return the record as plain values, without the digest."""
        named = {name: getattr(self, name) for name in self.__slots__}
        del named["digest"]
        return {"id": named.pop("key_id"), **named, "spaces": [list(one) for one in self.spaces]}


def encoded_key(record: KeyRecord) -> dict[str, Any]:
    """Return the value under which a record is stored."""
    value = {**record.as_value(), "digest": record.digest}
    del value["id"]
    return value


def _decoded(key_id: str, entry: Entry) -> KeyRecord | None:
    """Decode a stored record; return ``None`` if this version cannot read it."""
    value = thaw(entry[1])
    if type(value) is not dict or type(value.get("digest")) is not bytes:
        return None
    if value.get("role") not in [role.label for role in Role]:
        return None
    known = {name: value[name] for name in KeyRecord.__slots__ if name in value}
    known["spaces"] = tuple([tuple(space) for space in known.get("spaces", ())])
    if type(known.get("created_with")) is not str:
        known["created_with"] = None
    if known.get("revoked_us") is None:
        # Only a revocation writes a record again, so the stamp names the node that created the key.
        # Prefer it to the field, which a compromised node could have falsified.
        known["created_on"] = f"{entry[2].replica:016x}"
    try:
        return KeyRecord(key_id=key_id, **known)
    except TypeError:
        return None


class KeyRecords:
    """Reads and writes the records in a node's memory."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self.draw_token: Callable[[], str] = draw_token
        # By key id, the slot and what was found in it: decoding takes most of the time of a search.
        self._found: dict[str, tuple[Any, KeyRecord | None]] = {}

    def revision(self) -> object:
        """Return a value that changes whenever a record does."""
        return self._memory.engine.replica.state.digest_of(SYSTEM_SPACE).value()

    def slot(self, key_id: str) -> Any:
        """Return the slot of a key's register, which is a new object after each change."""
        table = self._memory.engine.replica.state.find(SYSTEM_SPACE, REGISTER)
        return None if table is None else table.slots.get(API_KEY_PREFIX + key_id)

    def find(self, key_id: str) -> KeyRecord | None:
        """Return the record of a key; ``None`` if there is none or one version is unreadable."""
        slot = self.slot(key_id)
        if slot is None:
            self._found.pop(key_id, None)
            return None
        known = self._found.get(key_id)
        if known is None or known[0] is not slot:
            if len(self._found) >= 2 * MOST_KEYS:
                # Records of former keys were deleted.
                self._found.clear()
            known = self._found[key_id] = slot, self._read(key_id, slot)
        return known[1]

    def _read(self, key_id: str, slot: Any) -> KeyRecord | None:
        siblings = sorted(as_siblings(slot), key=canonical_order)
        found = [_decoded(key_id, entry) for entry in siblings]
        records = [record for record in found if record is not None]
        if len(records) < len(found) or not records:
            # The unreadable version may be a revocation.
            return None
        revoked = [record for record in records if record.revoked_us is not None]
        return (revoked or records)[-1]

    def shown(self, record: KeyRecord) -> dict[str, Any]:
        """Return a record as plain values for clients, with the name of its node."""
        replica = int(record.created_on or "0", 16)
        return {**record.as_value(), "node": self._memory.engine.epoch.name_of(replica)}

    def require_caught_up(self) -> None:
        """Raise ``NotCaughtUp`` while this node awaits the records of its cluster."""
        self._memory.engine.membership.state_wait.require_caught_up()

    def __iter__(self) -> Iterator[KeyRecord]:
        table = self._memory.engine.replica.state.find(SYSTEM_SPACE, REGISTER)
        for key in () if table is None else list(table.slots):
            if key.startswith(API_KEY_PREFIX):
                record = self.find(key.removeprefix(API_KEY_PREFIX))
                if record is not None:
                    yield record

    def has_valid(self, now_us: int) -> bool:
        """Whether at least one key is valid now."""
        return any(record.is_valid(now_us) for record in self)

    async def create(
        self, wanted: dict[str, Any], by: str, now_us: int, created_with: str = "", token: str = ""
    ) -> tuple[str, KeyRecord]:
        """Create a key; return its text, which is not stored, and its record.

        ``created_with`` is the id of the caller's key. ``token`` is the text that another shard has
        drawn for the same key. Raises ``InvalidValue`` for wrong fields, and ``LimitExceeded``.
        """
        if token and (self._memory.engine.replica.shard is None or not id_of(token)):
            raise InvalidValue("only a shard takes the API key of another", hint="leave it out")
        token = token or self.draw_token()
        if (known := self.find(id_of(token))) is not None:
            # A repeated request; it must not revive or change a key.
            if known.digest != digest_of(token):
                raise InvalidValue("another API key has this id", hint="create the key again")
            return token, known
        record = KeyRecord(
            key_id=id_of(token),
            digest=digest_of(token),
            created_us=now_us,
            created_by=by,
            created_with=created_with,
            created_on=f"{self._memory.replica_id:016x}",
            **_validated(wanted, self._memory, now_us),
        )
        await self._make_room(now_us)
        await self._write(record)
        return token, record

    def valid_descendants(self, key_id: str, now_us: int) -> list[KeyRecord]:
        """Return the valid keys that were created with a key, and with those, and so on."""
        children: dict[str | None, list[KeyRecord]] = {}
        for record in self:
            children.setdefault(record.created_with, []).append(record)
        found: list[KeyRecord] = []
        creators = [key_id]
        for creator in creators:
            created = children.pop(creator, [])
            found += created
            creators += [record.key_id for record in created]
        return [record for record in found if record.is_valid(now_us)]

    async def revoke(self, key_id: str, by: str, now_us: int) -> KeyRecord:
        """Revoke a key in the whole cluster; raises ``UnknownName``. Idempotent."""
        record = self.find(key_id)
        if record is None:
            raise UnknownName(
                f"there is no API key {key_id!r:.40}", hint="`crdtmem keys list` shows their ids"
            )
        if record.revoked_us is None:
            record = replace(record, revoked_us=now_us, revoked_by=by)
            await self._write(record)
        return record

    async def revoke_descendants(self, key_id: str, by: str, now_us: int) -> list[KeyRecord]:
        """Revoke the valid descendants of a key that was revoked before, and return them.

        A descendant can create further keys until its own revocation is stored, so the search is
        repeated until it finds none.
        """
        found: list[KeyRecord] = []
        while valid := self.valid_descendants(key_id, now_us):
            revoked = [replace(one, revoked_us=now_us, revoked_by=by) for one in valid]
            for part in sliced(revoked, _OPERATIONS_PER_COMMIT):
                await self._write(*part)
            found += revoked
        return found

    async def _make_room(self, now_us: int) -> None:
        """Delete records of keys that ended long ago, if the limit is reached.

        Raises ``LimitExceeded`` if there are none.
        """
        records = list(self)
        if len(records) < MOST_KEYS:
            return
        ends = [(record.ended_us(), record.key_id) for record in records]
        ended = [key_id for end, key_id in ends if end is not None and end < now_us - KEPT_US]
        if not ended:
            raise LimitExceeded(
                f"the cluster has {MOST_KEYS} API keys",
                hint="revoke keys that are not needed: a record is deleted 30 days after its "
                "key was revoked or expired",
            )
        operations = [
            Operation(SYSTEM_SPACE, REGISTER, API_KEY_PREFIX + key_id, "delete", ())
            for key_id in ended[:_OPERATIONS_PER_COMMIT]
        ]
        await commit_as_node(self._memory, operations)

    async def _write(self, *records: KeyRecord) -> None:
        operations = [
            Operation(
                SYSTEM_SPACE, REGISTER, API_KEY_PREFIX + one.key_id, "set", (encoded_key(one),)
            )
            for one in records
        ]
        await commit_as_node(self._memory, operations)


async def commit_as_node(memory: Memory, operations: list[Operation]) -> Committed:
    """Commit operations of the node itself, in spaces that clients cannot write to."""
    transaction = Transaction()
    for operation in operations:
        transaction.add(operation)
    transaction.finalize(memory.limits)
    runtime = memory.runtime
    runtime.check_open()
    ticket = runtime.ticket()
    runtime.queued(runtime.engine.submit(ticket, transaction, runtime.steady_us()))
    committed: Committed = await ticket
    return committed


# ------------------------------------------------------------------ validation


def _validated(wanted: dict[str, Any], memory: Memory, now_us: int) -> dict[str, Any]:
    """Return the validated fields of a new key, with defaults; raises ``InvalidValue``."""
    most_bytes = memory.limits.key_bytes
    name = check_label(wanted.get("name"), "name of an API key", most_bytes)
    author = check_label(wanted.get("author"), "name of an author", most_bytes)
    certificate = wanted.get("certificate", "")
    if certificate != "":
        certificate = check_label(certificate, "name in a certificate", most_bytes)
    kind, role = wanted.get("kind", "agent"), wanted.get("role", "read")
    if kind not in KINDS:
        raise InvalidValue(
            f"expected a kind of author, got {kind!r:.40}", hint=f"use {', '.join(KINDS)}"
        )
    roles = [one.label for one in Role]
    if role not in roles:
        raise InvalidValue(f"expected a role, got {role!r:.40}", hint=f"use {', '.join(roles)}")
    trust = wanted.get("trust", 0)
    if type(trust) is not int or not -_TRUST_BOUND <= trust < _TRUST_BOUND:
        raise InvalidValue(
            f"trust must be a whole number of 32 bits, not {trust!r:.40}",
            hint="use a whole number of 32 bits",
        )
    expires_us = wanted.get("expires_us")
    if expires_us is not None and (type(expires_us) is not int or expires_us <= now_us):
        raise InvalidValue("the API key would have expired already", hint="name a later time")
    rates = [wanted.get(name, 0) for name in ("rate", "rate_bytes")]
    if not all(type(rate) is int and 0 <= rate <= _MOST_RATE for rate in rates):
        raise InvalidValue(
            f"a rate must be a whole number from 0 to {_MOST_RATE}, not {rates!r:.60}",
            hint=f"use 1 to {_MOST_RATE} per second, or 0 for no limit",
        )
    spaces = wanted.get("spaces", ())
    if type(spaces) not in (list, tuple) or len(spaces) > _MOST_SPACES:
        raise InvalidValue(
            f"an API key takes up to {_MOST_SPACES} spaces", hint="name a prefix that they share"
        )
    return {
        "name": name, "author": author, "kind": kind, "role": role, "trust": trust,
        "spaces": tuple([check_space(tuple(space), memory.limits) for space in spaces]),
        "expires_us": expires_us, "certificate": certificate,
        "rate": rates[0], "rate_bytes": rates[1],
    }  # fmt: skip
