"""The audit log: records reads by API keys, exports, changed policies, and commands to the cluster.

The records lie in a space of their own, which is replicated to every node. Clients cannot write to
it, and only keys of operators can read it. Each node writes two rings of ``audit.records``, one of
them for reads: so the log is bounded, no two nodes write the same key, and reads displace no other
record. ``audit_retention`` deletes old ones.

A record is written when the request arrives, since a node that stops can write none afterwards. The
answer adds its ``result``: ``done``, or the code of the error. If the store cannot be written, the
request is carried out all the same, and its record waits in RAM until the store works again.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.policy import AUDIT_SPACE, SYSTEM_SPACE, policy_space
from crdtmem.crdt.space_names import parse_space, space_text
from crdtmem.errors import CrdtmemError, InvalidValue, StoreError
from crdtmem.memory.memory import Memory
from crdtmem.node.access.audit_retention import AuditRetention, record_of
from crdtmem.node.access.grant import Grant
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.access.tokens import named_id
from crdtmem.replica.transaction import Operation, Transaction

if TYPE_CHECKING:
    from crdtmem.node.handlers.request import Handler, VerbRequest

MOST_LISTED: Final = 5_000
"""The most records that one request lists."""

ELSEWHERE: Final = "a space of another shard"
"""Replaces the details that name a tenant which may not be stored in this shard's regions."""

_READ: Final = "read"
_DONE: Final = "done"
_MOST_TEXT: Final = 500
_RETRY_S: Final = 1.0
_log = logging.getLogger("crdtmem.audit")


def _text(value: Any) -> str:
    return str(value)[:_MOST_TEXT]


def _first(body: Any) -> str:
    return _text(body[0]) if type(body) is tuple and body else ""


def _exported_space(body: Any) -> str:
    given = body if type(body) is tuple else ()
    named = len(given) > 0 and type(given[0]) is tuple
    where = f"space {_text(space_text(tuple(map(str, given[0]))))}" if named else "all spaces"
    return f"{where}, of one person" if given[1:] else where


def _evicted_replica(body: Any) -> str:
    is_number = type(body) is tuple and len(body) > 0 and type(body[0]) is int
    return f"replica {body[0]:016x}" if is_number else ""


def _revoked_key(body: Any) -> str:
    descendants = type(body) is tuple and body[1:] == (True,)
    return f"{named_id(_first(body))}{' and its descendants' if descendants else ''}"


def _created_key(body: Any) -> str:
    wanted = body[0] if type(body) is tuple and body else None
    if type(wanted) is not dict:
        return ""
    spaces = wanted.get("spaces")
    given = spaces if isinstance(spaces, list | tuple) else ()
    named = [space_text(tuple(map(str, one))) for one in given if type(one) in (list, tuple)]
    covered = f"space {', '.join(named)}" if named else "all spaces"
    name, author, role = (wanted.get(field) for field in ("name", "author", "role"))
    return _text(f"{name}, author {author}, {role}, {covered}")


def _changed_ring(body: Any) -> str:
    """Return the action on the key ring, and the id of the key if it names one; never a key."""
    names_key = type(body) is tuple and len(body) > 1 and type(body[1]) is int
    return f"{_first(body)} {body[1]:08x}" if names_key else _first(body)


def _changed_policies(body: Any) -> str | None:
    """Return the spaces whose policies a transaction changes; ``None`` if there are none."""
    try:
        sent = body[1]
        if isinstance(sent, Transaction):
            named = [getattr(one, "key", "") for one in sent.steps if one.space == SYSTEM_SPACE]
        else:
            named = [step[3] for step in sent[4] if step[1] == SYSTEM_SPACE]
    except AttributeError, IndexError, KeyError, TypeError:
        # A malformed transaction, which the verb refuses.
        return None
    if not named:
        return None
    spaces = [policy_space(key) for key in named if type(key) is str]
    return _text(", ".join([space_text(tuple(map(str, one))) for one in spaces if one])) or None


def _reclaim_summary(body: Any) -> str:
    """Return the audit record's text for a ``reclaim``: how many rights were declared spent.

    The budget's key is left out of the record, since it may name a person.
    """
    spent = body[0] if type(body) is tuple and body else None
    return f"{spent} spent" if type(spent) is int else "all spent"


def _moved_space(body: Any) -> str | None:
    """Return the space of a ``move_facts``; ``None`` for a dry run, which changes nothing."""
    given = body if type(body) is tuple else ()
    return None if given[1:] == (True,) else _exported_space(given[:1])


def _no_details(_: Any) -> str:
    return ""


AUDITED: Final[Mapping[str, tuple[str, Callable[[Any], str | None]]]] = {
    "export": ("export", _exported_space),
    "backup": ("backup", _first),
    "rotate": ("key ring", _changed_ring),
    "erase": ("erase", _no_details),
    "evict": ("evict", _evicted_replica),
    "exclude": ("exclude", _evicted_replica),
    "invite": ("invite", _no_details),
    "hand_over": ("hand over", _no_details),
    "release": ("release", _no_details),
    "rejoin": ("rejoin", _no_details),
    "rescue": ("rescue", _no_details),
    "move_facts": ("move facts", _moved_space),
    "reclaim": ("reclaim", _reclaim_summary),
    "leave": ("leave", _no_details),
    "retire": ("retire", _no_details),
    "stop": ("stop", _no_details),
    "create_api_key": ("create key", _created_key),
    "revoke_api_key": ("revoke key", _revoked_key),
    "commit": ("policy", _changed_policies),
}
"""By verb, the action in its records, and a function from the body to the details.

Where that function returns ``None``, the request is not recorded."""


def spaces_in(action: str, details: str) -> list[list[SpaceName]]:
    """Return the spaces in a record's details; those of one API key form one list."""
    if action == "policy":
        texts = [[one] for one in details.split(", ")]
    elif action == "create key":
        texts = [one.split(", ") for one in details.rsplit(", space ", 1)[1:]]
    else:
        first = details.split(", ")[0]
        texts = [[first.removeprefix("space ")]] if first.startswith("space ") else []
    try:
        return [] if details == ELSEWHERE else [[*map(parse_space, some)] for some in texts]
    except InvalidValue:
        return []  # The request named no space, and was refused.


def _forwarded_property(name: str) -> Any:
    """Return a property that gets and sets the attribute ``name`` of the wrapped request."""
    return property(
        lambda self: getattr(self._request, name),
        lambda self, value: setattr(self._request, name, value),
    )


class _RecordedRequest:
    """A request that reports its result to the audit log as it is answered."""

    encode, pack, grant, is_walk = map(_forwarded_property, ("encode", "pack", "grant", "is_walk"))
    done, emit, release_admission, has_left = map(
        _forwarded_property, ("done", "emit", "release_admission", "has_left")
    )

    def __init__(self, request: VerbRequest, end: Callable[[str], None]) -> None:
        self._request = request
        self._end: Callable[[str], None] | None = end

    def end(self, result: str) -> None:
        """Report the result, if none was reported."""
        if self._end is not None:
            end, self._end = self._end, None
            end(result)

    def set_result(self, result: Any) -> None:
        self.end(_DONE)
        self._request.set_result(result)

    def set_exception(self, error: BaseException) -> None:
        self.end(_result_of(error))
        self._request.set_exception(error)

    def run(self, work: Coroutine[Any, Any, Any]) -> None:
        reported = self._reported(work)
        # A request that is dropped before its work begins closes only the wrapper. Close ``work``
        # too, or Python warns that it was never awaited.
        weakref.finalize(reported, work.close)
        self._request.run(reported)

    async def _reported(self, work: Coroutine[Any, Any, Any]) -> Any:
        try:
            result = await work
        except BaseException as error:
            self.end(_result_of(error))
            raise
        self.end(_DONE)
        return result


def _result_of(error: BaseException) -> str:
    """Return the result of a request that ended with an error, for its record."""
    if isinstance(error, CrdtmemError):
        return error.code
    return "cancelled" if isinstance(error, asyncio.CancelledError) else CrdtmemError.code


def _operation(key: str, record: dict[str, Any]) -> Operation:
    return Operation(AUDIT_SPACE, REGISTER, key, "set", (record,))


class Audit:
    """Writes the records of one node, and reads those of all nodes."""

    def __init__(self, memory: Memory, node_name: str, ring_records: int) -> None:
        self._ring_records = ring_records
        self._memory = memory
        self._node_name = node_name
        self.retention = AuditRetention(memory)
        # By the prefix of a ring's keys, the position that was written last.
        self._positions: dict[str, int] = {}
        # By key, the records that wait for a failing store. The rings bound their number.
        self._unwritten: dict[str, dict[str, Any]] = {}
        self.retirement_result: tuple[Operation, ...] = ()
        """Marks the latest ``retire`` as done; the node commits it with its last transaction."""

    def watch(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Return the handlers; those of the verbs in ``AUDITED`` write a record first."""
        return {verb: self._audited(verb, handler) for verb, handler in handlers.items()}

    def _audited(self, verb: str, handler: Handler) -> Handler:
        """Return a handler that writes a record before it calls ``handler``."""
        if verb not in AUDITED:
            return handler
        name, details_of = AUDITED[verb]

        def answer(request: VerbRequest, body: Any) -> None:
            details = details_of(body)
            if details is None:
                handler(request, body)
                return
            if verb == "evict" and details and body[2:] == (True,):
                # The request names the region by one of its members.
                region = self._memory.engine.epoch.region_of(body[0])
                details = f"region {region}" if region else details
            recorded = _RecordedRequest(request, self.note(name, details, request.grant))
            try:
                handler(recorded, body)
            except CrdtmemError as error:
                recorded.end(error.code)
                raise

        return answer

    def note(self, action: str, details: str, grant: Grant | None) -> Callable[[str], None]:
        """Log a request, and write its record in the background.

        ``grant`` is ``None`` for the node's owner. Returns a function that adds the result.
        """
        if (shard := self._memory.engine.replica.shard) is not None:
            named = spaces_in(action, details)
            if any(shard.number not in shard.map.holders(spaces) for spaces in named):
                details = ELSEWHERE
        author, key_id = ("", "") if grant is None else (grant.author, grant.key_id)
        by = "the node's owner" if grant is None else f"{author!r} with key {key_id}"
        done = f"{action} {details}" if details else action
        _log.info("%s by %s", done, by, extra={"action": action, "key": key_id})
        record: dict[str, Any] = {
            "time_us": self._memory.now_us(),
            "action": action,
            "details": details,
            "author": author,
            "key": key_id,
            "node": self._node_name,
        }
        key = self._next_key(action)
        self._memory.runtime.spawn(self._write(key, record))
        if action == "retire":
            self.retirement_result = (_operation(key, {**record, "result": _DONE}),)

        def end(result: str) -> None:
            if result != _DONE:
                _log.info("%s by %s failed: %s", done, by, result, extra={"action": action})
            if action != "retire" or not self._memory.engine.departure.has_proposed:
                self._memory.runtime.spawn(self._write(key, {**record, "result": result}))

        return end

    def note_from_console(
        self, action: str, details: str, grant: Grant | None
    ) -> Callable[[str], None]:
        """Record a change by a page, as ``note`` does. A prefix tells it from those of verbs."""
        return self.note(f"console: {action[:60]}", _text(details), grant)

    def note_read(self, grant: Grant, details: str) -> None:
        """Record that a key has read a space."""
        self.note(_READ, details, grant)

    def _next_key(self, action: str) -> str:
        """Return the key of the oldest record in the action's ring of the present replica id."""
        ring = f"{self._memory.replica_id:016x}:"
        if action == _READ:
            ring += f"{_READ}:"
        last = self._positions.get(ring)
        position = ((self._latest(ring) if last is None else last) + 1) % self._ring_records
        self._positions[ring] = position
        return f"{ring}{position:04d}"

    async def _write(self, key: str, record: dict[str, Any]) -> None:
        """Write a record, after those that wait for the store."""
        waits = bool(self._unwritten) or await self._is_store_failing(key, record, _log.warning)
        # An earlier record of this key may have begun to wait meanwhile, and would replace this.
        if not waits and key not in self._unwritten:
            return
        is_first, self._unwritten[key] = not self._unwritten, record
        while is_first and self._unwritten:
            key, record = next(iter(self._unwritten.items()))
            if await self._is_store_failing(key, record, _log.debug):
                await asyncio.sleep(_RETRY_S)
            elif self._unwritten[key] is record:
                del self._unwritten[key]

    async def _is_store_failing(
        self, key: str, record: dict[str, Any], log: Callable[..., None]
    ) -> bool:
        """Try to commit a record; return whether it has to be tried again."""
        try:
            await commit_as_node(self._memory, [_operation(key, record)])
        except StoreError as error:
            log("the audit log is written when the store works again: %s", error)
            return True
        except CrdtmemError as error:
            _log.warning("the audit log was not written: %s", error)
        return False

    def _latest(self, ring: str) -> int:
        """Return the position in a ring that was written last; -1 for an empty ring."""
        own = [
            (record["time_us"], int(key.removeprefix(ring)))
            for key, record in self._records()
            if key.startswith(ring) and key.removeprefix(ring).isdecimal()
        ]
        return max(own)[1] if own else -1

    def _records(self) -> list[tuple[str, dict[str, Any]]]:
        table = self._memory.engine.replica.state.find(AUDIT_SPACE, REGISTER)
        return [
            (key, record)
            for key, slot in ([] if table is None else table.slots.items())
            for entry in as_siblings(slot)
            if (record := record_of(entry)) is not None
        ]

    def last_uses(self) -> dict[str, int]:
        """Return the time of the latest record of each API key, by its id."""
        times = sorted([(one["time_us"], str(one.get("key"))) for _, one in self._records()])
        return {key_id: time_us for time_us, key_id in times}

    def latest(self, limit: int, action: str = "") -> list[dict[str, Any]]:
        """Return the latest ``limit`` records of all nodes, the newest first.

        ``action`` selects those of one action; empty means all.
        """
        since_us = self._memory.now_us() - self.retention.kept_us()
        records = [
            record
            for _, record in self._records()
            if record["time_us"] > since_us and action in ("", record.get("action"))
        ]
        records.sort(key=lambda record: record["time_us"], reverse=True)
        return records[:limit]
