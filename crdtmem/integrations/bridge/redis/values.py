"""The names, types and contents that the keys of a memory have in Redis.

A register ``city`` of the space ``team`` is the key ``crdtmem:team:city``; keys of other datatypes
name them, such as ``crdtmem:team:set:tags``. So no two places share a key, whatever characters
their names have, and the name of a key tells its type.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.space_names import parse_space, space_text
from crdtmem.integrations.bridge.comparing import checksum_of
from crdtmem.integrations.bridge.payloads import as_json
from crdtmem.integrations.bridge.redis.client import Command, chunks
from crdtmem.integrations.bridge.target import KeyReading, TypedKey

if TYPE_CHECKING:
    from crdtmem.crdt.streams.event import Event

FIELDS: Final = (
    "value", "kind", "key", "headers", "answers", "author", "region", "at_us", "dot"
)  # fmt: skip
"""The fields of an event that its entry in a stream has."""

_USERS: Final = "user"
_NAMED: Final = frozenset(DATATYPES) | {_USERS}
_TYPES: Final = {
    "map": "hash", "log": "list", "set": "set", "set_remove_wins": "set", "stream": "stream"
}  # fmt: skip
_ADDING: Final = {"string": "SET", "hash": "HSET", "list": "RPUSH", "set": "SADD"}


@dataclass(frozen=True, slots=True)
class KeyNames:
    """Builds and parses the names of the Redis keys under one prefix."""

    prefix: str

    def of(self, place: TypedKey) -> str:
        """Return the name of a key of the memory."""
        space, datatype, key = place
        if datatype != "register" or key.partition(":")[0] in _NAMED:
            key = f"{datatype}:{key}"
        return f"{self.prefix}:{space_text(space).replace(':', '%3A')}:{key}"

    def datatype_of(self, name: str) -> str:
        """Return the crdtmem datatype that a Redis key holds, judging by its name.

        Returns ``user`` for the set that lists a user's facts.
        """
        named = self._parts(name)[1].partition(":")[0]
        return named if named in _NAMED else "register"

    def table_of(self, name: str) -> tuple[SpaceName, str]:
        """Return the space and the datatype of a Redis key, judging by its name."""
        return parse_space(self._parts(name)[0].replace("%3A", ":")), self.datatype_of(name)

    def redis_type_of(self, name: str) -> str:
        """Return the Redis type of a key, such as ``hash``, judging by its name."""
        return _TYPES.get(self.datatype_of(name), "string")

    def member(self, fact: str, user: str) -> tuple[str, str]:
        """Return the name of a user's set, and the member by which it lists the key ``fact``."""
        space, rest = self._parts(fact)
        return f"{self.prefix}:{space}:{_USERS}:{user}", rest.partition(":")[2]

    def fact(self, sibling: str, member: str) -> str:
        """Return the Redis key of the fact with id ``member``, in the same space as ``sibling``."""
        return f"{self.prefix}:{self._parts(sibling)[0]}:fact:{member}"

    def _parts(self, name: str) -> tuple[str, str]:
        space, _, rest = name[len(self.prefix) + 1 :].partition(":")
        return space, rest


@dataclass(frozen=True, slots=True)
class KeyContent:
    """The content of one Redis key.

    ``parts`` holds the value of a string, the members of a list or set, or the alternating fields
    and values of a hash. ``end_ms`` is the expiry time, or 0 for none. For a fact, ``user`` is the
    user whose set lists it.
    """

    type: str
    parts: list[bytes]
    end_ms: int = 0
    user: str = ""

    @classmethod
    def of(cls, held: KeyReading) -> KeyContent | None:
        """Return what Redis is to hold for a key; ``None`` for nothing: it has no empty sets."""
        if held.reading is None:
            return None
        kind, value, user = _TYPES.get(held.datatype, "string"), held.reading.value, ""
        ends = [stamp.expires_at_us for _, _, stamp in held.reading.entries]
        if held.datatype == "fact":
            # Only claims count: tags and decisions do not expire, and end with them.
            ends = [claim.get("expires_at_us") for claim in value.get("claims", [value])]
            value, user = {"id": held.key, **value}, value.get("user") or ""
        values = [value] if kind == "string" else value
        if kind == "hash":
            values = [one for pair in value.items() for one in pair]
        end_us = 0 if None in ends else max(filter(None, ends), default=0)
        return cls(kind, [*map(_plain, values)], end_us // 1_000, user) if values else None

    def commands(self, name: str) -> list[Command]:
        """Return the commands that replace the value of the key ``name`` with this content."""
        commands = [[_ADDING[self.type], name, *some] for some in chunks(self.parts)]
        if self.type != "string":
            commands.insert(0, ["UNLINK", name])
        return [*commands, ["PEXPIREAT", name, self.end_ms]] if self.end_ms else commands

    def checksum(self, datatype: str, *, with_end: bool) -> bytes:
        """Return a checksum that does not depend on the order of members or fields.

        Without ``with_end`` it covers only whether the key expires, not when.
        """
        parts: Any = self.parts
        if self.type == "hash":
            parts = sorted(zip(parts[::2], map(_sort_json_keys, parts[1::2]), strict=True))
        elif self.type == "set":
            parts = sorted(set(parts))
        elif datatype == "fact":
            parts = [*map(_sort_json_keys, parts)]
        return checksum_of(
            self.type, parts, self.end_ms if with_end else bool(self.end_ms), self.user
        )


def fields_of(event: Event) -> list[bytes]:
    """Return the alternating field names and values of the stream entry for an event.

    Empty fields are included, because Redis stores entries with identical field names compactly.
    """
    fields = []
    for name in FIELDS:
        value = getattr(event, name)
        fields += [name.encode(), as_json(value) if name in ("value", "headers") else _plain(value)]
    return fields


def checksum_of_entry(fields: Iterable[bytes]) -> bytes:
    """Return the checksum of a stream entry's field names and values."""
    return checksum_of(*fields)


def user_of_fact_json(fact: bytes | None) -> str:
    """Return the ``user`` field of a fact stored as JSON, or ``""`` if it is absent or invalid."""
    with suppress(ValueError, RecursionError):
        found = json.loads(fact or b"{}")
        if isinstance(found, dict) and isinstance(found.get("user"), str):
            return str(found["user"])
    return ""


def _plain(value: Any) -> bytes:
    """Return texts, bytes and numbers as they are, and anything else as JSON."""
    if isinstance(value, bytes):
        return value
    return str(value).encode() if type(value) in (str, int, float) else as_json(value)


def _sort_json_keys(data: bytes) -> bytes:
    """Rewrite a JSON object with sorted keys; return any other data unchanged.

    Nodes list merged fields in order of arrival, and that order must not affect a checksum.
    """
    if data.startswith(b"{"):
        with suppress(ValueError, RecursionError):
            return json.dumps(json.loads(data), sort_keys=True).encode()
    return data
