"""Decides which of the processes that run one job, such as the judge of a space, does its work.

A register names the *holder* of the lease, and a cursor up to which the work is done. The holder
renews it while it works, and writes nothing while there is no work. Another process takes the lease
once it has watched an unchanged register for a while, although it has work that the cursor does not
cover. So no clocks are compared.

The lease never makes a region wait for another: during a cut each side gets a holder of its own.
When they meet, the register has two values, and the holder with the lower name stays.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.folds import awaited_context
from crdtmem.crdt.own_records import JUDGE_LEASE
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, InvalidValue
from crdtmem.replica.transaction import Operation, Options

if TYPE_CHECKING:
    from crdtmem.api.backend import Backend

_log = logging.getLogger("crdtmem.judge")

_RELEASE_S: Final = 1.0
_RENEWALS: Final = 9
"""The holder renews the lease so many times within the time of a takeover."""
_PAUSES: Final = 30
"""A pause, in which writes of other regions arrive, is this fraction of that time."""


def takeover_after(timeout_ms: int) -> int:
    """Return the time of a takeover for a judge whose calls take at most ``timeout_ms``."""
    return max(45_000, timeout_ms * 3 // 2)


class Lease:
    """One process's view of the lease of a space and scope.

    With ``kept_ms`` the register expires that long after its last write.
    """

    def __init__(
        self,
        backend: Backend,
        space: SpaceName,
        scopes: Mapping[str, str],
        write: Callable[[Operation], Awaitable[Any]],
        takeover_ms: int,
        *,
        key: str = JUDGE_LEASE,
        kept_ms: int | None = None,
    ) -> None:
        if type(takeover_ms) is not int or takeover_ms < 1:
            raise InvalidValue(
                f"takeover_ms must be a whole number above 0, not {takeover_ms!r:.20}",
                hint="pass milliseconds",
            )
        self._backend = backend
        self._space = space
        self._key = f"{key}:{fact_id(scopes)}" if scopes else key
        self._kept_ms = kept_ms
        self._write = write
        self._name = f"{backend.draw_number():016x}"
        self._takeover_s = takeover_ms / 1000
        self._renewals = 0
        self._renewed_s = 0.0
        self.pause_s = self._takeover_s / _PAUSES
        """How long to wait for the writes that other processes have made at the same time."""

    async def _read(self) -> dict[str, Any]:
        """Return the value that counts; a register that is absent or overwritten has no holder."""
        reading = await self._backend.read(self._space, REGISTER, self._key)
        values = [one.value for one in reading.siblings if _is_lease(one.value)]
        free = {"holder": "", "cursor": None, "renewals": 0}
        return min(values, key=lambda one: (not one["holder"], one["holder"]), default=free)

    async def _set(self, holder: str, cursor: str | None, **more: Any) -> None:
        self._renewals += 1
        value = {"holder": holder, "cursor": cursor, "renewals": self._renewals, **more}
        options = None if self._kept_ms is None else Options(ttl_ms=self._kept_ms)
        await self._write(Operation(self._space, REGISTER, self._key, "set", (value,), options))
        self._renewed_s = asyncio.get_running_loop().time()

    async def cursor(self) -> Context | None:
        """Return the context up to which all facts are judged; ``None`` before the first pass."""
        return cursor_of(await self._read())

    async def acquire(
        self,
        is_done: Callable[[Context], bool],
        is_needed: Callable[[], Awaitable[bool]] | None = None,
    ) -> bool:
        """Wait until this process holds the lease, or return ``False`` once the work is done.

        ``is_done`` returns whether the holder's cursor covers the caller's work. ``is_needed``
        returns whether that work still exists, and is asked after each pause.
        """
        clock = asyncio.get_running_loop().time
        watched, since_s = None, clock()
        while True:
            lease = await self._read()
            if (cursor := cursor_of(lease)) is not None and is_done(cursor):
                return False
            if lease["holder"] == self._name:
                return True
            if lease != watched:
                watched, since_s = lease, clock()
            if not lease["holder"] or clock() - since_s > self._takeover_s:
                await self._set(self._name, lease["cursor"])
            await asyncio.sleep(self.pause_s)
            if is_needed is not None and not await is_needed():
                return False

    async def renew(self, cursor: Context | None = None) -> bool:
        """Return whether this process holds the lease; renew it if due, or with a new cursor."""
        lease = await self._read()
        if lease["holder"] != self._name:
            return False
        age_s = asyncio.get_running_loop().time() - self._renewed_s
        if cursor is not None or age_s > self._takeover_s / _RENEWALS:
            await self._set(self._name, lease["cursor"] if cursor is None else str(cursor))
        return True

    async def release(self) -> None:
        """Give the lease up, so that another process need not wait for it."""
        lease = await self._read()
        if lease["holder"] == self._name:
            await self._set("", lease["cursor"])

    async def release_in_time(self) -> None:
        """Do as ``release`` for a process that ends, within a second."""
        try:
            async with asyncio.timeout(_RELEASE_S):
                await self.release()
        except (CrdtmemError, TimeoutError) as error:
            _log.debug("a lease is not given up, so it is taken over in time: %r", error)


def _is_lease(value: Any) -> bool:
    return (
        type(value) is dict
        and type(value.get("holder")) is str
        and isinstance(value.get("cursor", 0), str | None)
    )


def covers_all(dots: Iterable[int], cursor: Context) -> bool:
    """Return whether the cursor of a lease covers some writes."""
    return all(map(cursor.vector.covers, dots))


def cursor_of(lease: Mapping[str, Any]) -> Context | None:
    """Return the cursor in the value of a lease. Raises ``InvalidToken``."""
    return None if lease["cursor"] is None else awaited_context(Context.parse(lease["cursor"]))
