"""``Transcript``: a conversation as a log of JSON objects, for the adapters of agent frameworks.

An entry of the log is the object itself, so ``crdtmem`` shows it as it is. Objects that are too
large for that, such as images, lie in blobs of the space ``(…, "large")``; their entry is the
blob's key. What JSON can hold and a value cannot, such as a lone surrogate, is kept as JSON text in
bytes.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.api.blob import small_blob
from crdtmem.api.session import MemoryProtocol, Session
from crdtmem.api.shards.tenants import joined_at
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import is_refused_as_erased, persons_of
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.replica.read_results import Reading
from crdtmem.synchronous import Shared
from crdtmem.synchronous.handles import SyncMemoryProtocol, SyncSession
from crdtmem.synchronous.reach import AdapterMemory

_log = logging.getLogger(__name__)

_LARGE: Final = "large"
_ENTRY_BYTES: Final = 256 * 1024
_ENTRIES_BYTES: Final = 2 * 1024 * 1024
"""Most bytes of the objects of one transaction that are not blobs."""
_BLOBS_AT_ONCE: Final = 1_000
_PAGE: Final = 100
"""Entries per request: a page of the largest fits one answer."""


def require_shared(memory: object, space: object, *others: type) -> None:
    """Raise ``InvalidValue`` for arguments of an adapter that would only fail in a run."""
    if not isinstance(memory, (Shared, *others)):
        raise InvalidValue(
            f"memory must be a Shared{', an open memory or a session' if others else ''}, "
            f"not {type(memory).__name__}",
            hint='pass Shared("sqlite:///agents.db"), one for all sessions of the process',
        )
    if isinstance(space, str):
        raise InvalidValue(
            f"the space {space!r:.80} is one text", hint=f"pass its labels: ({space!r:.80},)"
        )


def adapter_memory(memory: Any, space: object, about: str | Sequence[str]) -> AdapterMemory:
    """Validate an adapter's ``memory`` and ``space``, and wrap the memory in ``AdapterMemory``.

    ``memory`` may also be an open memory or one of its sessions.
    """
    require_shared(memory, space, Session, SyncMemoryProtocol, SyncSession)
    return AdapterMemory(memory, about)


class End(NamedTuple):
    """The context of a read of a conversation, and the persons of its last entry.

    The next entries may repeat their data. A session that names another person writes for that
    one, and inherits nobody.
    """

    context: Context
    persons: frozenset[str]


class Transcript:
    """One conversation, written by a session. Calls raise the errors of the memory."""

    def __init__(
        self, memory: MemoryProtocol, session: Session, space: Sequence[str], key: str
    ) -> None:
        self._memory = memory
        self._log = session.space(tuple(space)).log(key)
        self._large = session.space(*space, _LARGE)
        self._key = key
        self._session = session
        self._space = tuple(space)

    async def joined(self) -> Context:
        """Return the context that a read of the conversation would have now."""
        return await joined_at(self._memory, self._space)

    async def end(self) -> End:
        """Read how the conversation ends."""
        return self._end_of(await self._log.read(last=1))

    def _end_of(self, page: Reading) -> End:
        persons = persons_of(page.entries[-1:])
        is_inherited = persons.issuperset(self._session.options.about)
        return End(page.context, persons if is_inherited else frozenset())

    async def inherited_persons(self) -> frozenset[str]:
        """Return the ``persons`` of the conversation's end."""
        return (await self.end()).persons

    def about(self, persons: Collection[str]) -> Transcript:
        """Return the conversation with further persons as the marks of its new entries."""
        if not persons:
            return self
        session = self._session.session(about=sorted({*self._session.options.about, *persons}))
        return Transcript(self._memory, session, self._space, self._key)

    async def extend_unless_erased(self, items: Iterable[Any], made_from: Context) -> int | None:
        """Append objects that were made from a context; return the time of an erasure since.

        After such an erasure the objects are dropped, as they would be had they come before it.
        """
        session = self._session.made_from(made_from)
        try:
            await Transcript(self._memory, session, self._space, self._key).extend(items)
        except ConditionFailed as error:
            if not is_refused_as_erased(error):
                raise
            _log.info("a turn of a session began before the erasure of its person")
            return int(error.details["erased_us"])
        return None

    async def extend(self, items: Iterable[Any]) -> None:
        """Append JSON objects in one transaction: in every region they follow each other.

        More than a transaction may hold are appended in several.
        """
        entries: list[Any] = []
        small: dict[str, bytes] = {}
        left = _ENTRIES_BYTES
        for item in items:
            text = json.dumps(item)
            if len(text) <= min(left, _ENTRY_BYTES):
                left -= len(text)
                entries.append(json_to_entry(text))
                continue
            key = f"{self._key}/{self._memory.draw_number():016x}"
            entries.append(key)
            if len(text) > _ENTRY_BYTES:
                await self._large.blob(key).write(text.encode())
            else:
                small[key] = text.encode()
        await self._write_small(small)
        for part in sliced(entries, self._memory.limits.batch_deltas):
            await self._log.extend(part)

    async def _write_small(self, values: Mapping[str, bytes]) -> None:
        """Write blobs that fit a value each, many in one transaction."""
        part: dict[str, Any] = {}
        left = _ENTRIES_BYTES
        for key, data in values.items():
            if part and (len(data) > left or len(part) >= _BLOBS_AT_ONCE):
                await self._large.put_many(part)
                part, left = {}, _ENTRIES_BYTES
            part[key] = small_blob(data)
            left -= len(data)
        if part:
            await self._large.put_many(part)

    async def last(self, count: int | None = None) -> list[Any]:
        """Return the last objects, or all, oldest first, without those that were erased."""
        return (await self.read(count))[0]

    async def read(self, count: int | None) -> tuple[list[Any], End]:
        """Return the same as ``last``, and how the conversation ended when the read began."""
        if count is not None and count <= 0:
            return [], await self.end()
        pages: list[list[Any]] = []
        before: str | None = None
        left, end = math.inf if count is None else count, None
        while end is None or (before is not None and left > 0):
            page = await self._log.read(last=int(min(left, _PAGE)), before=before)
            pages.append(await self._objects(page.value))
            end, before, left = end or self._end_of(page), page.before, left - len(page.value)
        return [item for page in reversed(pages) for item in page if item is not None], end

    async def _objects(self, entries: list[Any]) -> list[Any]:
        """Replace the entries of a page by their objects; most entries are their own."""
        if apart := [at for at, entry in enumerate(entries) if type(entry) in (str, bytes)]:
            found = await asyncio.gather(*[self._object(entries[at]) for at in apart])
            for at, item in zip(apart, found, strict=True):
                entries[at] = item
        return entries

    async def _object(self, entry: Any) -> Any:
        """Return the object of an entry."""
        if type(entry) is str:
            entry = await self._large.blob(entry).read()
        return json.loads(entry) if type(entry) is bytes else entry

    async def pop(self) -> Any:
        """Remove and return the last object, ``None`` if there is none."""
        item = None
        while item is None and (entry := await self._log.pop()) is not None:
            item = await self._object(entry)
            if type(entry) is str:
                await self._large.blob(entry).delete()
        return item

    async def delete(self) -> None:
        """Delete the conversation."""
        await self._log.delete()
        first, after = f"{self._key}/", ""
        while keys := await self._large.keys(prefix=first, after=after, limit=_PAGE):
            # The keys of another conversation, "a/b", begin like those of "a".
            ours = [key for key in keys if "/" not in key.removeprefix(first)]
            await asyncio.gather(*[self._large.blob(key).delete() for key in ours])
            after = keys[-1]


def json_to_entry(text: str) -> Any:
    """Parse JSON into a storable value; return the text as bytes if the value cannot be stored."""
    item = json.loads(text)
    try:
        freeze(item)
    except InvalidValue:
        return text.encode()
    return item
