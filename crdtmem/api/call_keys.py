"""Makes a whole call count once under an id that its caller chose: a request, a form or a command.

The id is an operation id of the replicas, so every node recognises it. Its digest is a hash of what
the call asks for, since the steps of a retry may differ from those of the first attempt. Every door
runs its calls through ``CallKey.once``. It chooses only the commit that carries the id, if there is
one, and the answer to a retry.

Invariants: a call that was refused or interrupted leaves its id unused; a record holds no answer.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from hashlib import blake2b

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.id_records import IdKeeping
from crdtmem.errors import ConditionFailed, CrdtmemError, InvalidValue, UnknownName
from crdtmem.replica.id_digests import digest_of_call, with_content
from crdtmem.replica.transaction import Committed, Operation, Options, Transaction, WriteOptions

Commit = Callable[[Transaction, WriteOptions], Awaitable[Committed]]
KeyStep = Callable[[Commit, WriteOptions], Awaitable[Committed | None]]
"""``CallKey.earlier`` or ``CallKey.record``."""

_log = logging.getLogger("crdtmem")


class Overtaken(Exception):
    """Ends an attempt of a call, since another attempt has completed it."""


class CallKey:
    """The id of one call, and the digest of what it asks for.

    ``space`` is where the call writes, if it names one. With ``is_routed``, the shard of that space
    keeps the id. Without ``asked``, the id is compared with no other call. ``kind`` is its route,
    and must hold no name that a user chose.
    """

    __slots__ = ("_digest", "_space", "identity", "is_recorded", "is_routed", "recorded")

    def __init__(
        self,
        identity: bytes,
        asked: bytes | None = None,
        space: SpaceName | None = None,
        *,
        kind: str = "",
        is_routed: bool = False,
    ) -> None:
        self.identity = identity
        self.is_recorded = False
        """Whether a commit of this attempt, or of an earlier one, is known to have the id."""
        self.recorded: Committed | None = None
        """The outcome of ``record``, if the id has needed a commit of its own."""
        self._space, self.is_routed = space, is_routed
        self._digest = b""
        if asked is not None:
            self._digest = digest_of_call(kind, blake2b(asked, key=identity).digest(), space)

    async def once[T](
        self,
        run_step: Callable[[KeyStep], Awaitable[Committed | None]],
        work: Callable[[], Awaitable[T]],
        repeat: Callable[[], Awaitable[T]] | None,
        is_success: Callable[[T], bool] = lambda _: True,
    ) -> T:
        """Return the result of ``work``, or that of ``repeat`` if another attempt has done it.

        ``run_step`` looks up or records the id at the door's node. Without ``repeat``, the first
        commit of ``work`` has the id and recognises a retry by itself, which saves the look-up.
        Raises ``InvalidValue`` with ``first_write`` if another call has used the id.
        """
        if repeat is not None and await run_step(self.earlier):
            return await repeat()
        try:
            result = await work()
        except (Overtaken, ConditionFailed, InvalidValue, UnknownName) as error:
            # An attempt at another node may have arrived meanwhile, and changed what this names.
            is_own_commit = self.is_recorded and not isinstance(error, Overtaken)
            if repeat is None or is_own_commit or not await run_step(self.earlier):
                raise
            return await repeat()
        if not self.is_recorded and is_success(result):
            try:
                await run_step(self.record)
            except CrdtmemError as error:
                if repeat is None and "first_write" in error.details:
                    raise
                # After a refusal, the caller would repeat what is done.
                _log.warning("the call is done, but a retry would not be recognised: %s", error)
        return result

    async def covering(self, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the call's content; once it has ended, the digest covers it too."""
        content = blake2b(key=self.identity, digest_size=32)
        async for piece in pieces:
            content.update(piece)
            yield piece
        self._digest = with_content(self._digest, content.digest())

    def flag(self, name: bytes) -> CallKey:
        """Return a further id, whose record tells a retry one bit of the call's outcome."""
        identity = blake2b(name, key=self.identity, digest_size=16).digest()
        return CallKey(identity, space=self._space, is_routed=self.is_routed)

    def stamp(self, transaction: Transaction, keeping: IdKeeping = IdKeeping.NAMED) -> None:
        """Give the id to the transaction that carries out the call."""
        transaction.operation_id = self.identity
        transaction.id_keeping, transaction.digest = keeping, self._digest

    async def commit(
        self, commit: Commit, transaction: Transaction, options: WriteOptions
    ) -> Committed:
        """Commit the transaction that carries out the call, with the id."""
        self.stamp(transaction)
        committed = await commit(transaction, options)
        self.is_recorded = True
        return committed

    async def earlier(self, commit: Commit, options: WriteOptions) -> Committed | None:
        """Return the outcome of an earlier attempt, once that is as durable as ``options`` ask.

        Raises ``InvalidValue`` with ``first_write`` if another call has used the id.
        """
        # Locally first: the time-out of a durability would say that an unknown call was done.
        local = replace(options, durability="local")
        probe = await commit(self._without_change(IdKeeping.IF_CHANGED), local)
        if not probe.repeated:
            return None
        self.is_recorded = True
        if options.durability == "local":
            return probe
        return await commit(self._without_change(IdKeeping.IF_CHANGED), options)

    async def record(self, commit: Commit, options: WriteOptions) -> Committed:
        """Record the id of a call that is done; raises as ``earlier`` does."""
        local = replace(options, durability="local")
        self.recorded = await commit(self._without_change(IdKeeping.NAMED), local)
        self.is_recorded = True
        return self.recorded

    def _without_change(self, keeping: IdKeeping) -> Transaction:
        """Return a transaction with the id, whose only step, if any, names its shard."""
        transaction = Transaction()
        if self.is_routed and self._space is not None:
            nothing = Options(observed=frozenset())
            transaction.add(Operation(self._space, REGISTER, "//", "delete", (), nothing))
        self.stamp(transaction, keeping)
        return transaction
