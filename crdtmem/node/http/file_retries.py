"""Makes a change of files count once if it is repeated with its ``Idempotency-Key``.

A change may take several commits, for a large content or a conflict copy. The key is the operation
id of the one that writes the file's record, so the change and its id are stored together. A retry
cannot simply run again, since the passage or the file that it names may be gone. It first asks for
the id, by a transaction that changes nothing.

Only a transaction that writes stores its id. So a request that has no such last record, as a purge
or a write of the present content, ends by setting and deleting a register that names no file.

Invariants: a change that was interrupted before its last record is carried out by its retry;
nothing but the files is stored in the space.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.files.files import FILES_PER_WRITE, Files
from crdtmem.api.files.reader import StoredRecord
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.errors import ConditionFailed, InvalidValue, UnknownName
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.long_requests import SeveralCommits
from crdtmem.replica.transaction import Committed, Operation, Options

_NO_FILE: Final = "//"
_NOTHING_SEEN: Final = Options(observed=frozenset())


class _Repeated(Exception):
    """Another attempt of the request has written the change."""


class _KeyedFiles(Files):
    """Files whose next change has an operation id."""

    def __init__(self, session: Session, space: SpaceName, operation_id: bytes) -> None:
        super().__init__(session._backend, space, self._commit)
        self._session, self._plain = session, session.space(*space).files
        self._keyed = Session(session._backend, replace(session.options, operation_id=operation_id))
        self._is_written = False

    async def was_written(self) -> bool:
        """Return whether the id is used; then wait until that write is as durable as requested."""
        nothing = [Operation(self._space, REGISTER, _NO_FILE, "delete", (), _NOTHING_SEEN)]
        is_used = (await self._keyed._commit_steps(nothing, locally=True)).repeated
        if is_used and self._keyed.options.durability != "local":
            await self._keyed._commit_steps(nothing)
        return is_used

    async def was_overtaken(self) -> bool:
        """Return whether this attempt failed because one beside it had made the change."""
        return not self._is_written and await self.was_written()

    async def use_up_id(self) -> bool:
        """Store the id, unless the change has; return whether another attempt was first."""
        if self._is_written:
            return False
        place = self._space, REGISTER, _NO_FILE
        steps = [Operation(*place, "set", (True,)), Operation(*place, "delete")]
        return (await self._keyed._commit_steps(steps)).repeated

    async def _at(self, path: str) -> Sequence[StoredRecord]:
        # It may write the correction of a merge, which is not the caller's change.
        return await self._plain._at(path)

    async def _keep_overwritten(self, path: str, text: str, source: Sequence[StoredRecord]) -> None:
        # The copy comes first, and must not use up the id of the change.
        await self._plain._keep_overwritten(path, text, source)

    async def _commit(self, operations: Iterable[Operation], *, locally: bool = False) -> Committed:
        steps = list(operations)
        # A transaction that is full of records may be followed by more of the same folder.
        if self._is_written or not 0 < sum(map(_is_record, steps)) < FILES_PER_WRITE:
            return await self._session._commit_steps(steps, locally=locally)
        committed = await self._keyed._commit_steps(steps, locally=locally)
        if committed.repeated:
            raise _Repeated
        self._is_written = True
        return committed


def _is_record(step: Operation) -> bool:
    """Return whether a step writes a file's record: unlike a link, it names what it replaces."""
    replaces = step.options is not None and step.options.observed is not None
    return replaces and (step.datatype, step.name) == (REGISTER, "set") and is_file_key(step.key)


async def change_once(
    exchange: HttpExchange, change: Callable[[Files], Awaitable[Any]]
) -> tuple[Any, bool]:
    """Return the result of a change, and whether it is a retry, which has the result ``None``."""
    operation_id = exchange.write_options().operation_id
    await exchange.join_context()
    with SeveralCommits(exchange).session() as session:
        if operation_id is None:
            return await change(session.space(*exchange.space).files), False
        files = _KeyedFiles(session, exchange.space, operation_id)
        if await files.was_written():
            return None, True
        try:
            result = await change(files)
        except _Repeated:
            return None, True
        except (ConditionFailed, InvalidValue, UnknownName):
            if await files.was_overtaken():
                return None, True
            raise
        return (None, True) if await files.use_up_id() else (result, False)
