"""Blobs: byte strings of any size up to ``BLOB_BYTES``, beyond the limit of a single value.

A blob lies under a key as a register that describes it, so ``keys`` lists it and a write replaces
the whole. The register of a small blob holds its bytes. Those of a larger one are in parts, members
of the map of the same key, under an id that each write draws anew. They are written first, in as
many transactions as it takes, and the last transaction also writes the register. So a reader sees a
blob as soon as it is complete, and never parts of two writes.

A write or delete removes the parts of what it replaced, and those of writes that have not ended for
a day. A reader that then lacks a part begins again with the register. Nodes see plain registers and
maps.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from crdtmem.api.backend import CommitSteps, InternalBackend
from crdtmem.api.handles import Map, Register
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.own_records import BLOB
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.version_vector import AnyContext
from crdtmem.errors import ConditionFailed, CrdtmemError, InvalidValue, LimitExceeded, Unreachable
from crdtmem.replica.read_results import Conflict, Reading
from crdtmem.replica.transaction import Committed, Operation

BLOB_BYTES: Final = 256 * 1024 * 1024
"""The largest blob, in bytes. Every node holds it in memory."""

_WRITES, _PARTS = "writes", "parts"
"""Names in the map: the writes with the time of their beginning, 0 once complete; and the parts."""

_BEGUN: Final = "begun"
"""Written with the first part. It shows whether that was erased, without a read of its bytes."""

_PART_BYTES: Final = 512 * 1024
_TRANSACTION_BYTES: Final = 2 * 1024 * 1024
_QUICK_PART_S: Final = 0.5
"""A transaction holds several parts only if the last one took less than this for each.

A client repeats a transaction after a lost connection, so on a thin link it repeats one part.
"""

_PARTS_AT_ONCE: Final = 4
_ATTEMPTS: Final = 10
_ABANDONED_US: Final = 24 * 3_600 * 1_000_000


def is_of_blob(conflict: Conflict) -> bool:
    """Return whether a conflict is in the register that describes a blob."""
    values = [sibling["value"] for sibling in conflict.siblings]
    return any(type(value) is dict and BLOB in value for value in values)


class StoredBlob(NamedTuple):
    """The parts of one version of a blob, and the id of the write that stored them.

    ``write`` is empty for a small blob, whose bytes are in the register itself.
    """

    parts: list[bytes]
    write: str = ""


class Blob:
    """Up to 256 MiB of bytes under one key, which are written and read as a whole.

    ```python
    photo = memory.space("team").blob("photo")
    await photo.write(bytes(2_000_000))
    print(await photo.size())  # 2000000
    ```

    Readers never see a part of a write. Of concurrent writes, the space's policy picks one. A blob
    is listed among the registers of its space, and every node holds it in memory.
    """

    key: str
    """The name of the blob within its space."""

    __slots__ = ("_backend", "_commit", "_map", "_register", "key")

    def __init__(
        self, backend: InternalBackend, space: SpaceName, key: str, commit: CommitSteps
    ) -> None:
        self._backend = backend
        self._commit = commit
        self.key = key
        # Their writes are steps of a transaction.
        self._register: Register[Operation] = Register(backend, space, key, _step, REGISTER)
        self._map: Map[Operation] = Map(backend, space, key, _step, MAP)

    async def read(
        self, *, at_least: AnyContext | None = None, as_of: AnyContext | None = None
    ) -> bytes | None:
        """Return the bytes, or ``None`` if there is no blob.

        ``at_least`` and ``as_of`` are those of ``Handle.read``. Raises ``InvalidValue`` if the key
        holds a value that is no blob.
        """
        stored = await self._stored(at_least, as_of)
        return None if stored is None else b"".join(stored.parts)

    async def _stored(
        self, at_least: AnyContext | None, as_of: AnyContext | None
    ) -> StoredBlob | None:
        before: dict[str, Any] | None = None
        for _ in range(_ATTEMPTS):
            found = _descriptor_in(await self._register.read(at_least=at_least, as_of=as_of))
            if found is None:
                return None
            if "data" in found:
                return StoredBlob([bytes(found["data"])])
            if found == before:
                break
            parts = await self._read_parts(found, as_of)
            if parts is not None:
                return StoredBlob(parts, found["id"])
            # Another write has replaced the blob and removed its parts.
            before = found
        raise InvalidValue(
            f"the blob {self.key!r:.60} lacks parts",
            hint="they are in the map of the same key, which was changed; write the blob again",
        )

    async def _read_parts(
        self, found: dict[str, Any], as_of: AnyContext | None
    ) -> list[bytes] | None:
        parts: list[bytes] = []
        for numbers in sliced(range(found["parts"]), _PARTS_AT_ONCE):
            paths = [[_PARTS, found["id"], str(number)] for number in numbers]
            read = await asyncio.gather(*[self._map.get(path, as_of=as_of) for path in paths])
            if None in read:
                return None
            parts += map(unwrap_list, read)
        return parts

    async def size(self, *, at_least: AnyContext | None = None) -> int | None:
        """Return the number of bytes without reading them, or ``None`` if there is no blob."""
        found = _descriptor_in(await self._register.read(at_least=at_least))
        return None if found is None else int(found["size"])

    async def write(self, data: bytes) -> Committed:
        """Replace the blob. It becomes visible as a whole, once its last part is durable.

        Raises ``InvalidValue`` unless ``data`` is bytes, and ``LimitExceeded`` above 256 MiB.

        A write must finish within a day. A later write or deletion of the key removes the parts of
        an abandoned one. The blob uses the register and the map with its key, so do not write to
        those.
        """
        if not isinstance(data, bytes | bytearray | memoryview):
            raise InvalidValue(
                f"a blob of type {type(data).__name__} cannot be stored",
                hint="pass bytes: text.encode()",
            )
        check_size(memoryview(data).nbytes)
        return await write_expiring(self, bytes(data), None)

    async def _write(
        self, pieces: AsyncIterator[bytes], ttl_ms: int | None = None
    ) -> Committed | None:
        """Replace the blob by pieces of any size, of which a few are held at a time.

        Returns ``None``, and leaves the blob as it was, if an erasure of the person whom it is
        about has removed its first parts meanwhile.
        """
        part_bytes = min(_PART_BYTES, self._backend.limits.value_bytes // 2)
        most_bytes = min(_TRANSACTION_BYTES, self._backend.limits.batch_bytes // 2)
        at_once = max(1, most_bytes // part_bytes)
        name = f"{self._backend.draw_number():016x}"
        size = written = begun_us = 0
        held: list[bytes] = []
        begun: list[str] = []
        step, clock = 1, asyncio.get_running_loop().time

        async def store_parts() -> None:
            nonlocal written, step, begun_us
            if not begun:
                begun.append(name)
                begun_us = (await self._backend._node_time(self._map._space)).date_us
            before_s = clock()
            steps = [self._map.set([_WRITES, name], begun_us, ttl_ms=ttl_ms)]
            if not written:
                steps.append(self._map.set([_PARTS, name, _BEGUN], True, ttl_ms=ttl_ms))
            steps += self._parts(name, written, held[:step], ttl_ms)
            await self._commit(steps, locally=True)
            written += step
            del held[:step]
            step = at_once if clock() - before_s < step * _QUICK_PART_S else 1

        try:
            async for part in _cut(pieces, part_bytes):
                if len(held) == at_once:
                    await store_parts()
                size += len(part)
                check_size(size)
                held.append(part)
            while begun and len(held) > step:
                await store_parts()
            if begun and await self._map.get([_PARTS, name, _BEGUN]) is None:
                await self._remove(begun)
                return None
        except Unreachable:
            raise
        except BaseException:
            # A later write removes what cannot be removed now.
            with suppress(CrdtmemError):
                await self._remove(begun)
            raise
        if written + len(held) <= 1:
            steps = [self._register.set(small_blob(b"".join(held)), ttl_ms=ttl_ms)]
        else:
            described = {"size": size, "id": name, "parts": written + len(held)}
            end = self._map.set([_WRITES, name], 0, ttl_ms=ttl_ms)
            register = self._register.set({BLOB: described}, ttl_ms=ttl_ms)
            steps = [end, *self._parts(name, written, held, ttl_ms), register]
            if ttl_ms is not None:
                # Unlike the renewal by a write, this reaches the first parts in any map.
                steps.insert(-1, self._map.prolong(ttl_ms=ttl_ms))
        done = await self._commit(steps)
        await self._remove_unused_parts()
        return done

    def _parts(
        self, write: str, first: int, parts: Sequence[bytes], ttl_ms: int | None
    ) -> Iterator[Operation]:
        """Yield the steps that store parts of a write, numbered from ``first``."""
        for number, part in enumerate(parts, first):
            yield self._map.set([_PARTS, write, str(number)], part, ttl_ms=ttl_ms)

    async def delete(self) -> Committed:
        """Delete the blob. A write that is still under way survives."""
        deleted = await self._commit([self._register.delete()])
        await self._remove_unused_parts()
        return deleted

    async def _remove_unused_parts(self) -> None:
        """Remove the parts of replaced and abandoned writes."""
        if "map" not in (await self._register.read()).also:
            return
        # Read before the register: a write that was complete by then, and is not in the register
        # afterwards, has been replaced.
        writes: dict[str, Any] = await self._map.get([_WRITES], {})
        siblings = (await self._register.read()).siblings
        described = [found for one in siblings if (found := blob_descriptor(one.value)) is not None]
        kept = {found.get("id") for found in described}
        unused = {name: unwrap_list(mark) for name, mark in writes.items() if name not in kept}
        abandoned_us = 1
        if any(unused.values()):
            believed_us = (await self._backend._node_time(self._map._space)).believed_us
            abandoned_us = believed_us - _ABANDONED_US
        await self._remove([name for name, begun_us in unused.items() if begun_us < abandoned_us])

    async def _remove(self, names: list[str]) -> None:
        """Remove the parts of some writes."""
        if not names:
            return
        kinds = _PARTS, _WRITES
        steps = [self._map.remove([kind, name]) for name in names for kind in kinds]
        await self._commit(steps, locally=True)


async def read_stored(blob: Blob, as_of: AnyContext | None = None) -> StoredBlob | None:
    """Return the bytes of a blob in parts, ``None`` if there is none.

    In the process of the memory these are the stored parts themselves: nothing is copied.
    """
    return await blob._stored(None, as_of)


async def write_expiring(blob: Blob, data: bytes, ttl_ms: int | None) -> Committed:
    """Replace a blob by one that expires after ``ttl_ms``, or never; see ``Blob.write``.

    To prolong it, prolong both the register and the map of its key.
    """
    for _ in range(_ATTEMPTS):
        done = await blob._write(_as_single_chunk(data), ttl_ms)
        if done is not None:
            return done
    raise _erased_during_write_error()


async def write_pieces(blob: Blob, pieces: AsyncIterator[bytes]) -> Committed:
    """Replace a blob by bytes that arrive in pieces of any size; see ``Blob.write``.

    If ``pieces`` raises, the blob stays as it was.
    """
    done = await blob._write(pieces)
    if done is None:
        raise _erased_during_write_error()
    return done


def _erased_during_write_error() -> ConditionFailed:
    return ConditionFailed(
        "the person whom the blob is about was erased while it was written", hint="write it again"
    )


def check_size(size: int) -> None:
    """Raise ``LimitExceeded`` if a blob would be too large."""
    if size > BLOB_BYTES:
        raise LimitExceeded(
            f"a blob of {size:,} bytes, of at most {BLOB_BYTES:,}",
            hint="every node holds it in memory: keep larger ones in an object store",
        )


async def _as_single_chunk(data: bytes) -> AsyncIterator[bytes]:
    yield data


async def _cut(pieces: AsyncIterator[bytes], part_bytes: int) -> AsyncIterator[bytes]:
    """Yield the same bytes in parts of equal size, but for the last one."""
    rest = b""
    async for piece in pieces:
        data = rest + piece if rest else piece
        whole = len(data) - len(data) % part_bytes
        for first in range(0, whole, part_bytes):
            yield data[first : first + part_bytes]
        rest = data[whole:]
    if rest:
        yield rest


def small_blob(data: bytes) -> dict[str, Any]:
    """Return the register of a blob that fits one value, to write many in one transaction."""
    return {BLOB: {"size": len(data), "data": data}}


def unwrap_list(value: Any) -> Any:
    """Return the first item of a list, and any other value unchanged.

    Some resolvers wrap a member of the descriptor in a list, even if it has only one value.
    """
    return value[0] if type(value) is list else value


def blob_descriptor(value: Any) -> dict[str, Any] | None:
    """Return the blob descriptor in a register's value, or ``None`` if the value is no blob.

    The descriptor holds the size, and either the bytes themselves or a reference to the parts.
    """
    found = value.get(BLOB) if type(value) is dict and len(value) == 1 else None
    return found if type(found) is dict and "size" in found else None


def _descriptor_in(reading: Reading) -> dict[str, Any] | None:
    """Return the descriptor of the blob in a register, or ``None`` if the register is empty.

    The space's resolver chooses among concurrent blobs. If it combines values instead, as
    ``keep_all`` does, the latest blob is used. Raises ``InvalidValue`` if the value is no blob.
    """
    if not reading.exists:
        return None
    found = blob_descriptor(reading.value)
    if found is None:
        # Under a trust order, the list lacks the siblings of lower trust.
        shown = reading.value if type(reading.value) is list else []
        latest = max(reading.siblings, key=lambda one: (one.value in shown, one.order, one.dot))
        found = blob_descriptor(latest.value)
    if found is None:
        raise InvalidValue(
            "expected a blob, but the key holds another value", hint="read it with get(key)"
        )
    return found


def _step(operation: Operation) -> Operation:
    return operation
