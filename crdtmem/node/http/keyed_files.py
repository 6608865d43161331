"""Chooses the commit of a change of files that carries its ``Idempotency-Key``.

A change may take several commits, for a large content or a conflict copy. The key is the operation
id of the one that writes the file's record, so the change and its id are stored together. For a
request without such a last record, as a purge, ``CallKey.once`` records the key afterwards.

Invariant: a change that was interrupted before its last record is carried out by its retry.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from crdtmem.api.call_keys import Overtaken
from crdtmem.api.files.editions import MergedText
from crdtmem.api.files.files import FILES_PER_WRITE, Files
from crdtmem.api.files.reader import StoredRecord
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.long_requests import SeveralCommits
from crdtmem.replica.transaction import Committed, Operation


class _KeyedFiles(Files):
    """Files whose next change has an operation id."""

    def __init__(self, session: Session, space: SpaceName, operation_id: bytes) -> None:
        by = session.options
        super().__init__(session._backend, space, self._commit, trust=by.trust, about=by.about)
        self._session, self._plain = session, session.space(space).files
        self._keyed = Session(session._backend, replace(session.options, operation_id=operation_id))
        self._is_written = False

    async def _at(self, path: str) -> Sequence[StoredRecord]:
        # It may write the correction of a merge, which is not the caller's change.
        return await self._plain._at(path)

    async def _keep_overwritten(
        self, path: str, merged: MergedText, source: Sequence[StoredRecord]
    ) -> None:
        # The copy comes first, and must not use up the id of the change.
        await self._plain._keep_overwritten(path, merged, source)

    async def _commit(
        self, operations: Iterable[Operation], *, locally: bool = False, **how: Any
    ) -> Committed:
        steps = list(operations)
        # A transaction that is full of records may be followed by more of the same folder.
        is_last = 0 < sum(map(_is_record, steps)) < FILES_PER_WRITE
        # Only a conflict copy has further options.
        if self._is_written or not is_last or how:
            return await self._session._commit_steps(steps, locally=locally, **how)
        committed = await self._keyed._commit_steps(steps, locally=locally)
        if committed.repeated:
            raise Overtaken
        self._is_written = True
        return committed


def _is_record(step: Operation) -> bool:
    """Return whether a step writes a file's record: unlike a link, it names what it replaces."""
    replaces = step.options is not None and step.options.observed is not None
    return replaces and (step.datatype, step.name) == (REGISTER, "set") and is_file_key(step.key)


async def change_once(exchange: HttpExchange, change: Callable[[Files], Awaitable[Any]]) -> Any:
    """Return the result of a change; raises ``Overtaken`` if another attempt has made it."""
    operation_id = exchange.write_options().operation_id
    await exchange.join_context()
    async with SeveralCommits(exchange).session() as session:
        if operation_id is None:
            return await change(session.space(exchange.space).files)
        return await change(_KeyedFiles(session, exchange.space, operation_id))
