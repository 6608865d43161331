"""``PostgresCandidate``: the candidate for a store on PostgreSQL, with a relay for each attempt."""

from __future__ import annotations

import asyncio
import logging
import socket
from typing import TYPE_CHECKING, Any, Final

from crdtmem.client.address import Address
from crdtmem.client.connection import copy_error
from crdtmem.common.event_loops import cancel_and_wait
from crdtmem.errors import StoreError
from crdtmem.hosting.candidate import STORE_FIELD, Candidate
from crdtmem.hosting.postgres.relay import hang_up
from crdtmem.hosting.postgres.serving import Term
from crdtmem.hosting.postgres.testimony import Testimony
from crdtmem.store.postgres.address import parse_store

if TYPE_CHECKING:
    from crdtmem.hosting.postgres.offers import Legacy

_BOOT_FIELD: Final = "boot"
"""The field of a host's greeting with the number of its opening of the store."""

_SETTLE_S: Final = 3.0
"""How long a new host holds calls back while it returns rights, lest budgets seem to be empty."""

_log = logging.getLogger("crdtmem.host")


class PostgresCandidate(Candidate):
    """Reaches the host through the store's server, or becomes the host."""

    def __init__(self, url: str, **options: Any) -> None:
        """Take the ``options`` of ``Candidate``. Raises ``ConfigError`` for a malformed URL."""
        self._url = url
        self._term: Term | None = None
        self._testimony: Testimony | None = None
        self._legacy: Legacy | None = None
        self._was_cut_off = False
        shown = parse_store(url).shown
        super().__init__(shown, Address("relay", path=shown, dial=self._dial), **options)

    def _dial(self) -> socket.socket:
        if self._term is None:
            raise ConnectionRefusedError
        return self._term.relay.dial()

    def _note_host(self, greeting: dict[str, Any]) -> None:
        assert self._term is not None
        relay, boot = self._term.relay, greeting[_BOOT_FIELD]
        self._testimony = Testimony(boot, relay.host, relay.id) if relay.host else None
        self._was_cut_off = False

    async def _attempt(self) -> bool:
        testimony = self._testimony and self._testimony.encode()
        self._term = term = Term(self._url, testimony, has_legacy=self._legacy is not None)
        try:
            await term.begin()
            if term.relay.is_guest:
                return await self._offer_and_follow(term)
            if self._locked is not None:
                raise copy_error(self._locked)
            try:
                await self._host(term)
            except StoreError:
                # After the relay's end the error is only a consequence, and a new attempt is due.
                if not term.relay.has_ended:
                    raise
            reason = term.relay.error or "its lease or its session has ended"
            _log.warning("this process no longer hosts %s: %s", self.shown, reason)
            return True
        finally:
            await term.close()
            self._was_cut_off |= self._testimony is not None and term.relay.error is not None

    async def _offer_and_follow(self, term: Term) -> bool:
        """Follow the host, and offer it the last commits of this process's own term."""
        if self._legacy is None or term.relay.own_offer is None:
            return await self._follow()
        end, term.relay.own_offer = term.relay.own_offer, None
        offering = asyncio.create_task(self._offer(end))
        offering.add_done_callback(_log_defect)
        try:
            return await self._follow()
        finally:
            await cancel_and_wait({offering})
            hang_up(end)

    async def _offer(self, end: socket.socket) -> None:
        from crdtmem.hosting.postgres.offers import offer

        assert self._legacy is not None
        if await offer(self._legacy, end):
            self._legacy = None

    async def _host(self, term: Term) -> None:
        """Open the store, and serve it until the relay ends. Raises ``StoreError``s, ``Defect``."""
        # Only a host needs these modules.
        from crdtmem.hosting.host import Host
        from crdtmem.hosting.postgres.repair import Repair
        from crdtmem.hosting.postgres.succession import Succession

        succession = Succession(term, self._testimony, self._legacy, was_cut_off=self._was_cut_off)
        store = succession.open_store()
        greeting = {STORE_FIELD: self.shown, _BOOT_FIELD: store.boot.boot}
        host = await Host.open(store, None, greeting, model=self._model)
        returning = asyncio.create_task(succession.return_rights(host.memory))
        returning.add_done_callback(_log_defect)
        repair, tasks = Repair(host.memory, store), []
        try:
            if self._legacy is not None:
                await repair.take_own(self._legacy)
                self._legacy = self._legacy if term.relay.has_ended else None
            if succession.is_account_at_hand(host.memory):
                await asyncio.wait([returning], timeout=_SETTLE_S)
            tasks.append(asyncio.create_task(repair.take_offers(term)))
            tasks.append(asyncio.create_task(term.serve(host.service)))
            tasks.append(asyncio.create_task(self._serve_as(host)))
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if not term.relay.has_ended:
                done.pop().result()
        finally:
            for task in (*tasks, returning):
                task.cancel()
            try:
                self._testimony, self._was_cut_off = None, term.relay.has_ended
                if term.relay.has_ended:
                    self._testimony = succession.testimony(host.memory)
                    # An interrupted repair has to begin again.
                    self._legacy = self._legacy or succession.legacy(host.memory)
                await asyncio.gather(*tasks, returning, return_exceptions=True)
            finally:
                await host.close()


def _log_defect(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("the change of hosts was not completed", exc_info=error)
