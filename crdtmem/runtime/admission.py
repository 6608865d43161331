"""Admission control: limits the unanswered requests of a node, and shares the limit among clients.

One budget of operations and bytes serves all clients. A client *holds* its unanswered requests: its
connection reports them (``Share.hold``) and asks before it reads more (``Share.room_for``).

1. A client below its *fair share* is admitted: the budget divided by the active *holders*, and then
   by the holder's active clients. A holder is an API key, or a single client without one.
2. The unused rest is lent: to any client while none waits, else to waiting clients in turn, a frame
   at a time. This leads to max-min fairness.
3. Clients admitted by rule 1 while everything is lent may exceed the budget, up to twice its size.
   One frame larger than a share is admitted from a client that holds nothing, while the total is
   within the budget.
4. A small frame of a client that holds nothing is always admitted, so that a busy node still
   answers requests for its status.

A streaming client without room is not read until its turn; an HTTP client gets ``Overloaded`` with
a time to retry, computed from the recent rate of completion. Feeds and exports do not count against
the budget; their number is limited, per client and in total.

*Pace*: the budget shrinks to the work that this machine completes in a quarter of a second, with a
minimum that lets commits share their syncs. So requests wait little longer than that.

*Slow frames*: a request that arrives over a thin link is no work yet, and would use up a shrunken
budget for minutes. Such requests have a second budget of bytes, which does not shrink with the
pace. Those that do not fit into it stay in the first.

*Unread answers* have a limit of their own. Beyond ``unread_bytes``, clients that have read nothing
for a second are disconnected, those with the most unread bytes first.

*Memory*: above a high-water mark, writes that grow the state are refused (``memory.full_node``),
until memory is below the low-water mark, or has stayed below the high one for ten seconds: a small
node's caches alone may keep it between the marks. Writes of other replicas wait meanwhile
(``room``). Near the ceiling the budget shrinks, since a byte in flight may take up to twenty in
memory. ``memory_pressure`` measures; time and memory are inputs here.

Sources: max-min fairness, Bertsekas and Gallager, "Data Networks", 6.5.2; dynamic thresholds in
shared-memory switches, Choudhury and Hahne, 1998.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from crdtmem.crdt.batch import SpaceKey
from crdtmem.errors import Overloaded
from crdtmem.replication.intake import Room

SMALL_BYTES: Final = 64 * 1024
"""A frame of up to this size is always admitted from a client that holds nothing."""

_HARD: Final = 2
_HIGH_WATER: Final = 0.85
_LOW_WATER: Final = 0.75
_NO_ROOM: Final = 0.95
_SETTLED_US: Final = 10_000_000
_RESERVE_PART: Final = 100
_LEAST_RESERVE_BYTES: Final = 4 * 1024 * 1024
_CHECKED_AT_ONCE: Final = 8
"""Waiting clients that are checked for room whenever a client reports what it holds."""

_LENT_AT_ONCE: Final = 64
"""Most operations that are lent to one client at a time."""

_LONGEST_QUEUE_US: Final = 250_000
_UNREAD_US: Final = 1_000_000
_LEAST_PART: Final = 8
_LEAST_BYTES: Final = 256 * 1024
_BYTES_PER_BYTE: Final = 20
"""Bytes of memory per byte received, for the smallest writes, in flight and stored."""

_SMOOTHING_US: Final = 1_000_000
_RETRY_UNKNOWN_MS: Final = 200
_RETRY_LEAST_MS: Final = 10
_RETRY_MOST_MS: Final = 10_000
_RETRY_MEMORY_MS: Final = 1_000
_RETRY_STREAMS_MS: Final = 1_000


@dataclass(slots=True, unsafe_hash=True)
class Bounds:
    """The limits of a node: see the settings of the same names, section ``admission``."""

    in_flight_operations: int = 8_192
    in_flight_bytes: int = 32 * 1024 * 1024
    unread_bytes: int = 64 * 1024 * 1024
    streams: int = 1_024
    streams_per_client: int = 64
    memory_bytes: int = 0
    receive_ms: int = 30_000
    connections: int = 256
    least_bytes_per_s: int = 2_048


class AdmittedClient(Protocol):
    """The methods of a client's connection that admission control calls."""

    def resume(self) -> None:
        """Continue reading in a later turn: ask for room, and finally ``wait`` or ``rest``."""

    def unread_bytes(self) -> int:
        """Return how many bytes of answers the client has not read."""

    def cut_off(self, reason: str) -> None:
        """Close the connection at once."""


class Holder:
    """An API key with its clients, or a single client without one."""

    __slots__ = ("__weakref__", "active")

    def __init__(self) -> None:
        self.active = 0
        """Number of its clients that hold requests or wait for room."""


class OpenRequest(NamedTuple):
    """A request about a task that draws on the reserve."""

    size_bytes: int
    lasting_items: int
    """How many items of ``Reserve.settled_until_us`` stand for it after its answer."""
    ends: str
    """The key of the task that it ends, or an empty text."""


class Reserve:
    """What a full node has spent on additions that help to free memory: see ``memory.full_node``.

    Requests, records and empty spaces may each take ``size_bytes``.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.size_bytes = max(limit_bytes // _RESERVE_PART, _LEAST_RESERVE_BYTES)
        self.records_bytes = 0
        self.spaces_bytes = 0
        self.requests: dict[SpaceKey, OpenRequest] = {}
        """The requests that are not known to be answered."""
        self.requests_bytes = 0
        self.settled_until_us: list[int] = []
        """A heap with the expiries of answered requests."""

    def note_request(self, place: SpaceKey, request: OpenRequest | None) -> None:
        """Add, replace or, with ``None``, remove an item of ``requests``."""
        if (former := self.requests.pop(place, None)) is not None:
            self.requests_bytes -= former.size_bytes
        if request is not None:
            self.requests[place] = request
            self.requests_bytes += request.size_bytes


class AdmissionControl:
    """The budget of one node."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self.operations = 0
        self.operations_budget = bounds.in_flight_operations
        """The current limit of ``operations``: see *Pace*."""
        self.bytes_budget = bounds.in_flight_bytes
        self.size_bytes = 0
        self.slow_bytes = 0
        """The part of ``size_bytes`` that does not count against the budget: see *Slow frames*."""
        self.slow_bytes_budget = bounds.in_flight_bytes
        self.streams = 0
        self.refused = 0
        """Requests refused since the start."""
        self.connections_refused: Counter[str] = Counter()
        """Connections refused since the start, by the setting with the limit."""
        self.memory_bytes = 0
        """The process's memory at the last measurement."""
        self.packable_bytes = 0
        """The part of it that packing tables is about to free, and that refuses no write."""
        self.full = False
        """Whether new writes are refused because the process uses too much memory."""
        self.reserve = Reserve(bounds.memory_bytes)
        """Renewed whenever the node has recovered."""
        # The last sample that was above the high-water mark or refused no writes, and whether the
        # samples since then span ``_SETTLED_US``.
        self._unsettled_us = 0
        self._is_settled = False
        self._active = 0
        self._active_holders = 0
        self._holders: WeakValueDictionary[str, Holder] = WeakValueDictionary()
        # In the order in which they are checked for room.
        self._waiting: dict[Share, None] = {}
        # Clients that were resumed and have neither taken more work nor given up their turn.
        self._turns = 0
        # Clients that do not read their answers, with their unread bytes at the last measurement,
        # and the first measurement since which they have read nothing.
        self._unread: dict[AdmittedClient, tuple[int, int | None]] = {}
        self._completed = 0
        self._completed_bytes = 0
        self._rate = 0.0
        self._rate_bytes = 0.0
        self._sampled_us: int | None = None

    def share(self, client: AdmittedClient | None = None) -> Share:
        """Return the share of a new client; ``client`` is ``None`` for single requests (HTTP)."""
        return Share(self, client)

    @property
    def clients(self) -> int:
        """Number of clients that hold requests or wait for room."""
        return self._active

    @property
    def unread_bytes(self) -> int:
        """Unread bytes of answers at the last measurement."""
        return sum(size for size, _ in self._unread.values())

    @property
    def waiting(self) -> int:
        """Number of clients that wait for room."""
        return len(self._waiting)

    # ------------------------------------------------------------------ memory and pace

    def note_memory(self, memory_bytes: int) -> None:
        """Note the process's memory, and decide whether new writes are refused."""
        self.memory_bytes = memory_bytes
        if self.bounds.memory_bytes:
            was_full, is_draining = self.full, self.full and not self._is_settled
            self.full = self._exceeds(_LOW_WATER if is_draining else _HIGH_WATER)
            if was_full and not self.full:
                self.reserve = Reserve(self.bounds.memory_bytes)

    def _exceeds(self, mark: float) -> bool:
        ceiling = self.bounds.memory_bytes
        lasting_bytes = self.memory_bytes - self.packable_bytes
        return lasting_bytes > mark * ceiling or self.memory_bytes > _NO_ROOM * ceiling

    def sample(self, now_us: int, memory_bytes: int) -> None:
        """Update the budgets from the process's memory and the work completed since last time."""
        was_full = self.full
        self.note_memory(memory_bytes)
        if not was_full or self._exceeds(_HIGH_WATER):
            self._unsettled_us = now_us
        self._is_settled = now_us - self._unsettled_us >= _SETTLED_US
        if self._sampled_us is not None and now_us > self._sampled_us:
            passed_us = now_us - self._sampled_us
            # An average over about the last second.
            weight = min(1.0, passed_us / _SMOOTHING_US)
            rate, rate_bytes = (
                done * 1e6 / passed_us for done in (self._completed, self._completed_bytes)
            )
            self._rate += weight * (rate - self._rate)
            self._rate_bytes += weight * (rate_bytes - self._rate_bytes)
            # From the averages, because operations are completed in bursts.
            self._set_budgets(self._rate, self._rate_bytes)
        self._sampled_us = now_us
        self._completed = self._completed_bytes = 0
        if self._unread:
            self._cut_off(now_us)

    def _set_budgets(self, rate: float, rate_bytes: float) -> None:
        """Limit the budgets to the work that is completed soon, and to the free memory."""
        bounds = self.bounds
        most = bounds.in_flight_operations
        soon = int(rate * _LONGEST_QUEUE_US / 1e6)
        self.operations_budget = max(1, most // _LEAST_PART, min(most, soon))
        most = bounds.in_flight_bytes
        if bounds.memory_bytes:
            left_bytes = bounds.memory_bytes - self.memory_bytes
            most = min(most, left_bytes // (_HARD * _BYTES_PER_BYTE))
        self.slow_bytes_budget = most
        soon = int(rate_bytes * _LONGEST_QUEUE_US / 1e6)
        self.bytes_budget = max(SMALL_BYTES, min(most, max(soon, _LEAST_BYTES)))

    def _cut_off(self, now_us: int) -> None:
        """Measure unread answers; beyond the limit, disconnect clients that have read nothing."""
        unread, self._unread = self._unread, {}
        for client, (before, since_us) in unread.items():
            if size := client.unread_bytes():
                is_stalled = size >= before and since_us is not None
                self._unread[client] = size, since_us if is_stalled else now_us
        excess = self.unread_bytes - self.bounds.unread_bytes
        # A client that does read may still pause for tenths of a second on a busy machine.
        stalled = [
            (size, client)
            for client, (size, since_us) in self._unread.items()
            if since_us is not None and now_us - since_us >= _UNREAD_US
        ]
        for size, client in sorted(stalled, key=itemgetter(0), reverse=True):
            if excess <= 0:
                return
            excess -= size
            del self._unread[client]
            client.cut_off(f"{size} bytes of answers lay unread")

    def retry_after_ms(self) -> int:
        """Return the estimated milliseconds until half of the held work is completed."""
        waits_ms = [
            500 * held / rate
            for held, rate in (
                (self.operations, self._rate),
                (self.size_bytes - self.slow_bytes, self._rate_bytes),
            )
            if rate >= 1.0
        ]
        if not waits_ms:
            return _RETRY_UNKNOWN_MS
        return int(min(max(*waits_ms, _RETRY_LEAST_MS), _RETRY_MOST_MS))

    @property
    def room(self) -> Room:
        """The memory left for what other replicas send."""
        if not self.full:
            return Room.AMPLE
        is_used_up = self.memory_bytes > _NO_ROOM * self.bounds.memory_bytes
        return Room.NONE if is_used_up else Room.SHORT

    def require_memory(self) -> None:
        """Raise ``Overloaded`` while the process uses too much memory for new writes."""
        if self.full:
            raise self.lack_of_memory()

    def lack_of_memory(self) -> Overloaded:
        """Count a write that is refused because the node is full, and return its error."""
        self.refused += 1
        return Overloaded(
            f"this node takes {self.memory_bytes >> 20} MiB of memory, of at most "
            f"{self.bounds.memory_bytes >> 20}: new writes are refused, reads are served",
            hint="retry after a pause; delete what is not needed, finish or remove tasks, or raise "
            "admission.memory_bytes",
            retry_after_ms=_RETRY_MEMORY_MS,
            is_full=True,
        )

    def require_room(self, size_bytes: int) -> None:
        """Raise ``Overloaded`` if less than this is left of the memory."""
        ceiling = self.bounds.memory_bytes
        if ceiling and self.memory_bytes + size_bytes > ceiling:
            raise self._refuse(
                f"this needs {size_bytes >> 20} MiB of memory, and the node takes "
                f"{self.memory_bytes >> 20} MiB of at most {ceiling >> 20}",
                _RETRY_MEMORY_MS,
            )

    def status(self) -> dict[str, Any]:
        """Return the current figures and limits, for operators."""
        bounds = self.bounds
        return {
            "operations": self.operations,
            "operations_budget": self.operations_budget,
            "bytes": self.size_bytes,
            "bytes_budget": self.bytes_budget,
            "clients": self._active,
            "waiting": len(self._waiting),
            "unread_bytes": self.unread_bytes,
            "streams": self.streams,
            "refused": self.refused,
            "completed_per_s": round(self._rate),
            "memory_bytes": self.memory_bytes,
            "memory_bytes_limit": bounds.memory_bytes or None,
            "writes_refused": self.full,
        }

    # ------------------------------------------------------------------ shares

    def has_room(self, size_bytes: int) -> bool:
        """Return whether the budget has room for one more operation of ``size_bytes``."""
        return (
            self.operations < self.operations_budget
            and self.size_bytes - self.slow_bytes + size_bytes <= self.bytes_budget
        )

    def wake(self) -> None:
        """Resume the first waiting client that has room, among the next ``_CHECKED_AT_ONCE``."""
        for share in list(self._waiting)[:_CHECKED_AT_ONCE]:
            if share.take_turn():
                return
            # To the end of the queue: the clients behind it may need less.
            self._waiting[share] = self._waiting.pop(share)

    def _refuse(self, what: str, retry_after_ms: int) -> Overloaded:
        self.refused += 1
        return Overloaded(
            what, hint="retry after retry_after_ms milliseconds", retry_after_ms=retry_after_ms
        )

    def _refuse_stream(self, what: str, setting: str) -> Overloaded:
        self.refused += 1
        return Overloaded(
            f"{what}, which is the limit",
            hint=f"close some of them, or raise {setting}",
            retry_after_ms=_RETRY_STREAMS_MS,
            setting=setting,
        )


class Share:
    """The unanswered requests of one client, reported by its connection."""

    __slots__ = (
        "_active",
        "_admission",
        "_client",
        "_holder",
        "_slow_bytes",
        "_turn",
        "operations",
        "size_bytes",
        "streams",
        "wanted_bytes",
    )

    def __init__(self, admission: AdmissionControl, client: AdmittedClient | None) -> None:
        self._admission = admission
        self._client = client
        self._active = False
        self._holder = Holder()
        # Whether the client was resumed, and may borrow once although other clients wait.
        self._turn = False
        self._slow_bytes = 0
        self.operations = 0
        self.size_bytes = 0
        self.streams = 0
        self.wanted_bytes = 0

    def hold(self, operations: int, size_bytes: int, done: int = 0, done_bytes: int = 0) -> None:
        """Report what this client holds now, and what was completed since the last report."""
        admission = self._admission
        admission.operations += operations - self.operations
        admission.size_bytes += size_bytes - self.size_bytes
        admission._completed += done
        admission._completed_bytes += done_bytes
        if self._turn and (operations > self.operations or size_bytes > self.size_bytes):
            # The client has taken the work for which it was resumed.
            self._end_turn()
        self.operations = operations
        self.size_bytes = size_bytes
        self._count()
        if admission._waiting:
            admission.wake()

    def note_slow(self, size_bytes: int) -> None:
        """Report that so many of the held bytes are of a slow frame; 0 once that has arrived."""
        admission, more_bytes = self._admission, size_bytes - self._slow_bytes
        if more_bytes < 0 or 0 < more_bytes <= admission.slow_bytes_budget - admission.slow_bytes:
            admission.slow_bytes += more_bytes
            self._slow_bytes = size_bytes
            if more_bytes > 0 and admission._waiting:
                admission.wake()

    def may_grow(self, more_bytes: int) -> bool:
        """Return whether a held request may be unpacked to more bytes, by rules 3 and 4."""
        admission = self._admission
        if self.size_bytes <= SMALL_BYTES and more_bytes <= SMALL_BYTES:
            return True
        held = admission.size_bytes - admission.slow_bytes
        return held - (self.size_bytes - self._slow_bytes) <= admission.bytes_budget

    def grow(self, more_bytes: int, done_bytes: int = 0) -> None:
        """Report that the held requests take more bytes, or fewer."""
        size_bytes = self.size_bytes + more_bytes
        self.note_slow(min(self._slow_bytes, size_bytes))
        self.hold(self.operations, size_bytes, 0, done_bytes)

    def room_for(self, size_bytes: int) -> bool:
        """Return whether one more operation of ``size_bytes`` is admitted."""
        admission = self._admission
        if self._turn or not (admission._waiting or admission._turns):
            # Rule 2: lend to the client whose turn it is, or to any while none waits.
            if admission.has_room(size_bytes):
                return True
        if not self.operations and self.size_bytes + size_bytes <= SMALL_BYTES:
            return True
        return self._below_fair_share(size_bytes)

    def belong_to(self, key_id: str) -> None:
        """Share the part of an API key with its other clients from now on. Idempotent."""
        holder = self._admission._holders.get(key_id)
        if holder is None:
            holder = self._admission._holders[key_id] = Holder()
        if holder is not self._holder:
            self._count_active(-self._active)
            self._holder = holder
            self._count_active(+self._active)

    def _share_divisor(self) -> int:
        """Return the number by which the budget is divided to get this client's fair share.

        That is the number of active holders times the active clients of this client's holder. This
        client and its holder are counted even if they are idle.
        """
        holder = self._holder
        holders = self._admission._active_holders + (not holder.active)
        return holders * (holder.active + (not self._active))

    def _below_fair_share(self, size_bytes: int) -> bool:
        """Return whether the client stays within its share, and the total within twice the budget.

        A share has room for at least one operation, and for one frame of any size if the client
        holds nothing and the total is within the budget.
        """
        admission = self._admission
        clients = self._share_divisor()
        operations, budget = self.operations, admission.operations_budget
        if admission.operations >= _HARD * budget or (
            operations and (operations + 1) * clients > budget
        ):
            return False
        held, budget = admission.size_bytes - admission.slow_bytes, admission.bytes_budget
        if not self.size_bytes and (held <= budget or size_bytes <= SMALL_BYTES):
            # Also for single requests: else a few endless request bodies would block all clients.
            return True
        return (
            held + size_bytes <= _HARD * budget
            and (self.size_bytes + size_bytes) * clients <= budget
        )

    def grant(self) -> int:
        """Return how many more operations are admitted before the next call."""
        admission = self._admission
        budget = admission.operations_budget
        clients = self._share_divisor()
        left = min(budget // clients - self.operations, _HARD * budget - admission.operations)
        if self._turn or not (admission._waiting or admission._turns):
            left = max(left, min(_LENT_AT_ONCE, budget - admission.operations))
        return max(left, 0 if self.operations else 1)

    def wait(self, size_bytes: int = 0) -> None:
        """Queue the client, to be resumed when there may be room for ``size_bytes`` more."""
        self._end_turn()
        self.wanted_bytes = size_bytes
        self._admission._waiting[self] = None
        self._count()

    def rest(self) -> None:
        """End the turn of a resumed client that needs no more room for now."""
        self._end_turn()
        if self._admission._waiting:
            self._admission.wake()

    def _end_turn(self) -> None:
        if self._turn:
            self._turn = False
            self._admission._turns -= 1

    def take_turn(self) -> bool:
        """Resume the waiting client if there is room for it; return whether there was."""
        if not (self._admission.has_room(self.wanted_bytes) or self.room_for(self.wanted_bytes)):
            return False
        self._turn = True
        self._admission._turns += 1
        del self._admission._waiting[self]
        self._count()
        if self._client is not None:
            self._client.resume()
        return True

    def ask(self, size_bytes: int) -> None:
        """Admit a single request, which must be released with ``release`` when it is answered.

        Raises ``Overloaded`` with ``retry_after_ms`` if there is no room.
        """
        admission = self._admission
        if not (admission.has_room(size_bytes) or self._below_fair_share(size_bytes)):
            raise admission._refuse(
                f"{admission.operations} operations and {admission.size_bytes} bytes are "
                "unanswered here, which is the limit of this node",
                admission.retry_after_ms(),
            )
        self.hold(self.operations + 1, self.size_bytes + size_bytes)

    def release(self, size_bytes: int) -> None:
        """Release a request that ``ask`` admitted."""
        self.hold(self.operations - 1, self.size_bytes - size_bytes, 1, size_bytes)

    def note_unread(self) -> None:
        """Report that the client has unread answers, which are measured from now on."""
        if self._client is None:
            return  # It has left.
        self._admission._unread[self._client] = self._client.unread_bytes(), None

    def open_stream(self) -> None:
        """Count an answer in parts; raises ``Overloaded`` at the limit."""
        admission = self._admission
        bounds = admission.bounds
        if self.streams >= bounds.streams_per_client:
            raise admission._refuse_stream(
                f"{self.streams} feeds and other answers in parts are open on this connection",
                "admission.streams_per_client",
            )
        if admission.streams >= bounds.streams:
            raise admission._refuse_stream(
                f"{admission.streams} feeds and other answers in parts are open here",
                "admission.streams",
            )
        self.streams += 1
        admission.streams += 1

    def close_stream(self) -> None:
        """Release an answer that ``open_stream`` counted."""
        self.streams -= 1
        self._admission.streams -= 1

    def leave(self) -> None:
        """Remove the client and everything that it holds."""
        admission = self._admission
        admission._waiting.pop(self, None)
        if self._client is not None:
            admission._unread.pop(self._client, None)
        # The client refers to its share, and a node may never collect such a cycle.
        self._client = None
        admission.streams -= self.streams
        self.streams = 0
        self._end_turn()
        self.note_slow(0)
        self.hold(0, 0)

    def _count(self) -> None:
        """Update whether the client counts as active."""
        active = bool(self.operations or self.size_bytes) or self in self._admission._waiting
        if active is not self._active:
            self._active = active
            self._count_active(1 if active else -1)

    def _count_active(self, change: int) -> None:
        """Count this client as active, or no longer, here and for its holder."""
        holder, admission = self._holder, self._admission
        before = bool(holder.active)
        holder.active += change
        admission._active += change
        admission._active_holders += bool(holder.active) - before
