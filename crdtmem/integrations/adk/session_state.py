"""Stores ADK's state as one register for each name, so that its values merge like any others.

What a register cannot hold as it is, such as an integer of over 64 bits, is stored as the JSON of
``[name, value]``: in bytes, or in a blob if it is large. Regions do not merge such values.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Final

from crdtmem.api.blob import blob_descriptor
from crdtmem.api.handles import is_read_by_edits
from crdtmem.api.select import Item
from crdtmem.api.session import MemoryProtocol, Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import freeze, pack, thaw
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.edits import NO_BASE, UNITES, has_parts, three_way
from crdtmem.crdt.own_records import BLOB
from crdtmem.crdt.schemas.declared import Schemas
from crdtmem.errors import InvalidValue, LimitExceeded
from crdtmem.replica.read_results import Reading, SpaceReader
from crdtmem.replica.transaction import Operation, Options

_NAME_BYTES: Final = 512
_UNITING: Final = Options(metadata={UNITES: True})


def digest(text: str) -> str:
    """Return a label for any text, which does not show the text."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]


def label_of(name: str) -> str:
    """Return a name itself if a key or label can hold it, and otherwise its digest."""
    is_plain = name.isprintable() and 0 < len(name.encode()) <= _NAME_BYTES
    return name if is_plain else digest(name)


async def registers_below(memory: MemoryProtocol, prefix: SpaceName) -> list[Item]:
    """Return the registers of all spaces below a prefix."""
    return (await memory.select(prefix)).items


async def state_in(memory: MemoryProtocol, items: list[Item]) -> dict[str, Any]:
    """Return the names and values that some registers hold."""
    state: dict[str, Any] = {}
    for item in items:
        state |= await _decoded(memory, item.space, item.key, item.reading)
    return state


async def read_state(memory: MemoryProtocol, space: SpaceName) -> dict[str, Any]:
    """Return the names and values of a space."""
    return await state_in(memory, await registers_below(memory, space))


async def _decoded(
    memory: MemoryProtocol, space: SpaceName, key: str, reading: Reading
) -> dict[str, Any]:
    """Return a dict with the name and the value of a register; it is empty if that is."""
    value = reading.value
    if blob_descriptor(value) is not None:
        try:
            value = await memory.space(space).blob(key).read()
        except InvalidValue:
            newer = await memory.space(space).register(key).read()
            if newer.observed == reading.observed:
                raise
            return await _decoded(memory, space, key, newer)
        if value is None:
            return {}
    if type(value) is bytes:
        return dict([json.loads(value)])
    return {key: value} if reading.exists else {}


def _frozen(value: Any) -> Any:
    """Return a value as a register holds it; ``NO_BASE`` if it cannot."""
    if value is NO_BASE or (type(value) is dict and BLOB in value):
        return NO_BASE
    try:
        return freeze(value)
    except InvalidValue, LimitExceeded:
        return NO_BASE


class StateWrites:
    """Collects the steps that write state; a blob is no step, and is written at once."""

    def __init__(self, memory: MemoryProtocol, writer: Session, space: SpaceName) -> None:
        self._memory, self._writer, self._space = memory, writer, space
        self._most_bytes = min(memory.limits.value_bytes // 2, memory.limits.batch_bytes // 8)
        self._replaced_blobs: list[str] = []
        self.steps: list[Operation] = []

    async def add(self, delta: Mapping[str, Any], bases: Mapping[str, Any] | None) -> None:
        """Add JSON values that were made from the state ``bases``; ``None`` if that is unknown."""
        for name, value in delta.items():
            empty = type(value)() if type(value) in (dict, list) else NO_BASE
            await self._add(name, value, NO_BASE if bases is None else bases.get(name, empty))

    async def _add(self, name: str, value: Any, base: Any) -> None:
        key = label_of(name)
        reading = await self._memory.space(self._space).register(key).read()
        is_blob = blob_descriptor(reading.value) is not None
        new, old = _frozen(value), _frozen(base)
        merges = is_read_by_edits(reading) and new is not NO_BASE
        # To assign a scalar is a change even if the writer's copy had that value already.
        if not merges or (new == old and not has_parts(new)):
            old = NO_BASE
        is_encoded = is_blob or type(reading.value) is bytes
        if old is not NO_BASE and (is_encoded or not self._fits(new) or not self._fits(old)):
            # The node cannot merge these forms.
            held = await _decoded(self._memory, self._space, key, reading)
            if (present := _frozen(held.get(name, NO_BASE))) is not NO_BASE:
                new, _ = three_way(old, present, new, await self._schemas(key))
                value = thaw(new)
            old = NO_BASE
        if key != name or new is NO_BASE or not self._fits(new):
            new, old = json.dumps([name, value]).encode(), NO_BASE
            if len(new) > self._most_bytes:
                await self._writer.space(self._space).blob(key).write(new)
                return
        if "map" in reading.also:
            self._replaced_blobs.append(key)
        step = ("set", (new,)) if old is NO_BASE else ("change", ([], new, old))
        options = _UNITING if merges and type(new) in (dict, tuple) else None
        self.steps.append(Operation(self._space, REGISTER, key, *step, options))

    async def _schemas(self, key: str) -> Schemas:
        reader = SpaceReader(0, await self._memory.space(self._space).policy())
        return reader.of_value(REGISTER, key).schemas

    def _fits(self, frozen: Any) -> bool:
        return len(pack(frozen)) <= self._most_bytes

    async def remove_replaced_parts(self) -> None:
        """Remove the parts of the blobs that the committed steps have replaced."""
        for key in self._replaced_blobs:
            await self._writer.space(self._space).blob(key)._remove_unused_parts()
