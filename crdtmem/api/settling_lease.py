"""Lets one of the settlers that are alike ask its rule, while the others wait for the settlement.

The lease is that of ``api.jobs.lease``. Its cursor covers the conflicts that the holder has
visited. If one of these is still open, the holder's rule has not decided it, so each other settler
asks its own. The holder keeps the lease between conflicts, and nobody writes while there is none.

Invariant: the lease only saves calls. Two holders write concurrent settlements, which
``api.settling`` reduces to one, and a settler that cannot use the lease asks without it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.jobs.job import running
from crdtmem.api.jobs.lease import Lease, covers_all
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.crdt.own_records import JUDGE_LEASE, LEASES_LABEL
from crdtmem.errors import CrdtmemError
from crdtmem.replica.transaction import Operation, WriteOptions

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend
    from crdtmem.crdt.batch import SpaceName
    from crdtmem.crdt.version_vector import Context

_log = logging.getLogger("crdtmem.settle")

_TAKEOVER_MS: Final = 15_000
_RENEWAL_S: Final = 5
_LONGEST_CALL_S: Final = 60
"""The holder renews the lease for so long during one call of its rule, which may hang."""

_KEPT_MS: Final = 86_400_000


class SettlingLease(Lease):
    """One settler's view of the lease that it shares with all settlers of the same ``kind``."""

    def __init__(self, backend: InternalBackend, space: SpaceName, kind: object) -> None:
        super().__init__(
            backend, (*space, LEASES_LABEL), {}, self._commit, _TAKEOVER_MS,
            key=f"{JUDGE_LEASE} {text_digest(repr(kind))}", kept_ms=_KEPT_MS,
        )  # fmt: skip
        self._members = partial(backend._member_ids, space)
        self._visited: Context | None = None
        self._held_for: frozenset[int] | None = None
        """The causes of the present conflict, if this settler asks about it as the holder."""
        self._left_open: list[frozenset[int]] = []
        """The causes of the conflicts that it has left open, until its cursor covers them."""

    async def _commit(self, operation: Operation) -> None:
        """Write without the session, whose author, persons and durability are for its data."""
        options = WriteOptions()
        transaction = options.transaction()
        transaction.add(operation)
        await self._backend.commit(transaction, options)

    async def _set(self, holder: str, cursor: str | None, **more: Any) -> None:
        """Name this settler's own cursor, since a former holder may have had an older rule."""
        await super()._set(holder, str(self._visited) if holder and self._visited else None)

    async def wait_for_turn(
        self,
        causes: Callable[[], Awaitable[frozenset[int]]],
        is_open: Callable[[], Awaitable[bool]],
    ) -> bool:
        """Wait until this settler may ask about a conflict; return false if it has ended by then.

        ``causes`` returns the dots of the writes that make up the conflict.
        """
        self._held_for = None
        with _optional():
            if len(await self._members()) == 1:
                return True
            dots = await causes()
            while await self.acquire(partial(covers_all, dots), is_open):
                if await self.renew():
                    self._held_for = dots
                    break
        return await is_open()

    async def answer_of(self, ask: Callable[[], Awaitable[Any]]) -> Any:
        """Call the rule, and keep the lease meanwhile if this settler holds it."""
        if self._held_for is None:
            return await ask()
        answer, dots = None, self._held_for
        try:
            async with running(asyncio.create_task(self._keep())):
                answer = await ask()
        finally:
            if answer is None:
                self._left_open.append(dots)
        return answer

    async def _keep(self) -> None:
        for _ in range(_LONGEST_CALL_S // _RENEWAL_S):
            await asyncio.sleep(_RENEWAL_S)
            with _optional():
                await self.renew()

    async def note_visited(self, cursor: Context) -> None:
        """Note that all conflicts within a cursor are visited, and pass on those left open."""
        self._visited = cursor
        with _optional():
            # A conflict is read as it is now, which may be ahead of the feed.
            ahead = [dots for dots in self._left_open if not covers_all(dots, cursor)]
            if len(ahead) < len(self._left_open):
                self._left_open = ahead
                await self.renew(cursor)

    async def release(self) -> None:
        """Give the lease up, if this settler has ever taken it."""
        if self._renewals:
            await super().release()


@contextmanager
def _optional() -> Iterator[None]:
    """Log an error of the memory. If it concerns more than the lease, the next read raises it."""
    try:
        yield
    except CrdtmemError as error:
        _log.info("a settler goes on without its lease: %s", error)
