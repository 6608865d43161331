"""Keeps the outcome of a request that changes tasks, for the retries of its ``Idempotency-Key``.

A retry has to learn which task the first attempt added or claimed, and the record of a key holds no
answer. So the commit that has the key stores the outcome in a register beside the tasks, for a day.
It replicates like them, and is erased with the persons that the request names.

Invariant: for that day a retry is recognised, even if newer ids have displaced its key at the node.
"""

from __future__ import annotations

import hashlib
from typing import Any, Final

from crdtmem.api.session import OpenTransaction, Session
from crdtmem.api.tasks.tasks import Tasks
from crdtmem.crdt.own_records import RETRY_RECORD_PREFIX
from crdtmem.node.http.backend import session_of
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.problems import key_reused_error
from crdtmem.replica.tasks import SPACE_LABEL

_KEPT_MS: Final = 24 * 3_600_000
"""How long a retry gets the outcome of its first attempt."""


class TaskRequest:
    """One request that changes tasks, with the outcome of its earlier attempt, if it had one."""

    def __init__(self, exchange: HttpExchange, session: Session) -> None:
        self.tasks: Tasks[Any] = session.space(exchange.space).tasks
        self.outcome: Any = None
        """What the earlier attempt passed to ``remember``."""
        self._keyed = Session(session._backend, exchange.write_options())
        self._exchange = exchange
        self._space = (*exchange.space, SPACE_LABEL)
        self._key = ""
        if exchange.call_key is not None:
            hashed = hashlib.blake2b(exchange.salted_key(exchange.call_key), digest_size=16)
            self._key = RETRY_RECORD_PREFIX + hashed.hexdigest()

    @classmethod
    async def of(cls, exchange: HttpExchange) -> TaskRequest:
        """Return a request whose body has been read; raises ``Refusal`` if another has its key."""
        session = await session_of(exchange)
        request = cls(exchange, session)
        if request._key:
            reading = await session.space(request._space).register(request._key).read()
            for held in (entry.value for entry in reading.siblings):
                if type(held) is not dict or held.get("request") != exchange.fingerprint():
                    raise key_reused_error()
                exchange.is_repeated, request.outcome = True, held.get("outcome")
        return request

    def transaction(self) -> OpenTransaction:
        """Begin the commit that has the key. Attempts at all nodes give a new task one name."""
        return self._keyed.transaction(operation_id=self._key or None)

    async def remember(self, outcome: Any, transaction: OpenTransaction | None = None) -> None:
        """Store the outcome for retries, if the request has a key: at once, or in a transaction."""
        if not self._key:
            return
        held = {"request": self._exchange.fingerprint(), "outcome": outcome}
        if transaction is not None:
            transaction.space(self._space).register(self._key).set(held, ttl_ms=_KEPT_MS)
            return
        with self._exchange.reporting_partial_writes():
            await self._keyed.space(self._space).register(self._key).set(held, ttl_ms=_KEPT_MS)
