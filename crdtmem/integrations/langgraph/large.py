"""Keeps items beyond the limit of a value: their largest names lie in parts beside them.

In the item's register such a name holds a *reference*, ``{"$large": {id, parts, size}}``, with the
small members of a dict, so that filters still find them. The parts are members of the map of the
same key, under an id that follows from their content: two writers of equal content agree on it, and
concurrent changes of other names merge as in small items.

A put writes all parts that it refers to again, even unchanged ones. So they outlast a concurrent
deletion of the item, as its small names do. It then removes the parts that no concurrent version
names any more, unless another writer touched them in between. Parts expire with their item.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from crdtmem.api.backend import NodeTime
from crdtmem.api.blob import unwrap_list
from crdtmem.api.handles import Map
from crdtmem.api.session import MemoryProtocol, OpenTransaction
from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.codec import freeze, pack, unpack
from crdtmem.crdt.datatypes.codes import MAP
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.slices import sliced
from crdtmem.errors import ConditionFailed, LimitExceeded
from crdtmem.integrations.langgraph.merged_items import merged_item
from crdtmem.replica.read_results import Reading
from crdtmem.replica.store_values import LARGE, PARTS, is_reference, part_path

ITEM_BYTES: Final = 256 * 1024 * 1024
"""The largest item, encoded. Every node holds it in memory."""

_WRITES: Final = "writes"
"""Beside ``PARTS`` in the map: for each id when its writing began, 0 once complete."""

_PART_BYTES: Final = 512 * 1024
_TRANSACTION_BYTES: Final = 2 * 1024 * 1024
_AT_ONCE: Final = 4
_ATTEMPTS: Final = 10
_LEAST_BYTES: Final = 1_024
"""A name that is smaller stays in the register: its reference would take as much."""

_OUTLINE_BYTES: Final = 8 * 1024
_ABANDONED_US: Final = 24 * 3_600 * 1_000_000

Begin = Callable[[], AbstractAsyncContextManager[OpenTransaction]]


class StoredItem(NamedTuple):
    """An item in its stored form.

    ``value`` goes into the register, with references in place of large fields. ``held`` maps the id
    of each reference to the encoded content of its field.
    """

    value: dict[str, Any]
    held: Mapping[str, bytes]


def has_references(value: Mapping[str, Any] | None) -> bool:
    """Return whether a dict holds references, or values of its own that look like one."""
    return value is not None and any(map(is_reference, value.values()))


def stored_item_of(
    value: dict[str, Any], before: dict[str, Any] | None, limits: Limits
) -> StoredItem:
    """Convert a frozen dict to its stored form, with references in place of large fields.

    ``before`` is the stored form being replaced. Unchanged fields keep their representation, inline
    or reference, so that changing one field does not look like a change to the others. Raises
    ``LimitExceeded`` if the item is larger than ``ITEM_BYTES``.
    """
    before = before or {}
    packed = {name: pack(member) for name, member in value.items()}
    size = sum(map(len, packed.values()))
    if size > ITEM_BYTES:
        raise LimitExceeded(
            f"an item of {size:,} bytes, of at most {ITEM_BYTES:,}",
            hint="every node holds it in memory: keep larger ones in an object store",
        )
    form, held = dict(value), dict[str, bytes]()

    def refer(name: str) -> None:
        reference = _reference(value[name], packed[name], _part_bytes(limits))
        form[name] = reference
        held[reference[LARGE]["id"]] = packed[name]

    changed: dict[str, bool] = {}
    for name, member in value.items():
        former = before.get(name)
        changed[name] = name not in before or pack(former) != packed[name]
        is_held = former is not None and _refers_to(former, packed[name])
        # A caller's dict that looks like a reference must not be read as one.
        if is_held or is_reference(member):
            refer(name)
    size = len(pack(form))
    if size > limits.value_bytes:
        rest = [name for name in value if form[name] is value[name]]
        for name in sorted(rest, key=lambda name: (not changed[name], -len(packed[name]))):
            if size > limits.value_bytes // 2 and len(packed[name]) > _LEAST_BYTES:
                refer(name)
                size += len(pack(form[name])) - len(packed[name])
    return StoredItem(form, held)


class Parts:
    """The parts of one item."""

    def __init__(self, memory: MemoryProtocol, place: SpaceKey, begin: Begin) -> None:
        self._memory = memory
        self._begin = begin
        self._space, self._key = place
        self._map: Map[Any] = memory.space(self._space).map(self._key)

    # ------------------------------------------------------------------ reads

    async def whole(
        self, form: dict[str, Any], again: Callable[[], Awaitable[dict[str, Any] | None]]
    ) -> dict[str, Any] | None:
        """Return an item with the values of its references.

        ``again`` reads its form again, where a part is gone because the item was changed. A name
        that a concurrent deletion took with it is left out.
        """
        value = await self.filled(form)
        for _ in range(_ATTEMPTS):
            if value.keys() == form.keys():
                break
            latest = await again()
            if latest is None:
                return None
            if latest == form:
                break
            form, value = latest, await self.filled(latest)
        return value

    async def filled(self, form: dict[str, Any]) -> dict[str, Any]:
        """Return an item with the values of its references, without those that are gone."""
        value: dict[str, Any] = {}
        for name, member in form.items():
            if not is_reference(member):
                value[name] = member
                continue
            packed = await self.read(member)
            if packed is not None:
                value[name] = unpack(packed)
        return value

    async def held(self, form: dict[str, Any]) -> dict[str, bytes]:
        """Return the encoded values of an item's references by id, without those that are gone."""
        read = {name: await self.read(one) for name, one in _references(form).items()}
        return {name: packed for name, packed in read.items() if packed is not None}

    async def read(self, reference: Mapping[str, Any]) -> bytes | None:
        """Return the encoded value of a reference, ``None`` if a part is gone."""
        said = reference[LARGE]
        parts: list[Any] = []
        for numbers in sliced(range(said["parts"]), _AT_ONCE):
            paths = [[*part_path(reference, number)] for number in numbers]
            parts += await asyncio.gather(*[self._map.get(path) for path in paths])
            if None in parts:
                return None
        return b"".join([unwrap_list(part) for part in parts])

    # ------------------------------------------------------------------ writes

    async def write(
        self,
        held: Mapping[str, bytes],
        ttl_ms: int | None,
        finish: Callable[[OpenTransaction], None] | None = None,
    ) -> None:
        """Write values by their ids; ``finish`` adds to the transaction of the last parts."""
        part_bytes = _part_bytes(self._memory.limits)
        most_bytes = min(_TRANSACTION_BYTES, self._memory.limits.batch_bytes // 4)
        *earlier, last = _grouped(held, part_bytes, max(most_bytes, part_bytes))
        begun_us = (await self._node_time()).date_us if earlier else 0
        for parts in earlier:
            async with self._begin() as transaction:
                self._add(transaction, parts, {name: begun_us for name, _, _ in parts}, ttl_ms)
        async with self._begin() as transaction:
            self._add(transaction, last, dict.fromkeys(held, 0), ttl_ms)
            if ttl_ms is not None and last:
                # The item may still name parts that were written with another lifetime.
                transaction.space(self._space).map(self._key).prolong(ttl_ms=ttl_ms)
            if finish is not None:
                finish(transaction)

    def _add(
        self,
        transaction: OpenTransaction,
        parts: Iterable[tuple[str, int, bytes]],
        writes: Mapping[str, int],
        ttl_ms: int | None,
    ) -> None:
        members = transaction.space(self._space).map(self._key)
        for name, us in writes.items():
            members.set([LARGE, _WRITES, name], us, ttl_ms=ttl_ms)
        for name, number, part in parts:
            members.set([LARGE, PARTS, name, str(number)], part, ttl_ms=ttl_ms)

    async def settle(self, held: Mapping[str, bytes], ttl_ms: int | None) -> None:
        """Complete a write of ``held``: keep the parts that the item names, remove all others."""
        known = dict(held)
        for _ in range(_ATTEMPTS):
            marks = await self._marks()
            reading = await self._memory.space(self._space).register(self._key).read()
            lacking = await self._lacking(known, merged_item(reading), marks)
            if not lacking:
                break
            # Another writer removed them before this write ended, or added them since it began.
            await self.write(lacking, ttl_ms)
        values = [merged_item(reading), *[freeze(sibling.value) for sibling in reading.siblings]]
        named = {name for value in values for name in _references(value)}
        for name, mark in marks.items():
            if name not in named and await self._has_ended(unwrap_list(mark.value)):
                await self._remove(name, mark)

    async def _has_ended(self, begun_us: int) -> bool:
        """Return whether the write with a mark is complete or abandoned."""
        return not begun_us or begun_us < (await self._node_time()).believed_us - _ABANDONED_US

    async def _node_time(self) -> NodeTime:
        return await self._map._backend._node_time(self._space)

    async def _marks(self) -> dict[str, Reading]:
        names = list(await self._map.get([LARGE, _WRITES], {}))
        marks: dict[str, Reading] = {}
        for part in sliced(names, 100):
            read = await asyncio.gather(
                *[
                    self._memory.read_member(self._space, MAP, self._key, [LARGE, _WRITES, name])
                    for name in part
                ]
            )
            marks.update({name: mark for name, mark in zip(part, read, strict=True) if mark.exists})
        return marks

    async def _lacking(
        self, known: dict[str, bytes], merged: dict[str, Any] | None, marks: Mapping[str, Reading]
    ) -> dict[str, bytes]:
        """Return the values of the merged item that have to be written again.

        ``known`` are those that this write wrote; it gains those that it returns.
        """
        lacking: dict[str, bytes] = {}
        for name, reference in _references(merged).items():
            if name not in known:
                # The put carried it over from a change that its caller had not read.
                packed = await self.read(reference)
                if packed is not None:
                    lacking[name] = known[name] = packed
            elif name not in marks or await self._map.get([LARGE, PARTS, name, "0"]) is None:
                lacking[name] = known[name]
        return lacking

    async def _remove(self, name: str, mark: Reading) -> None:
        """Remove the parts of an id, unless another writer has begun to write them again."""
        try:
            async with self._begin() as transaction:
                members = transaction.space(self._space).map(self._key)
                members._do("delete", ([LARGE, _WRITES, name],), expect=mark.observed)
                members.remove([LARGE, PARTS, name])
        except ConditionFailed:
            return


def forget_parts(transaction: OpenTransaction, place: SpaceKey) -> None:
    """Remove all parts of an item, in the transaction that deletes it."""
    transaction.space(place[0]).map(place[1]).remove([LARGE])


def _refers_to(member: Any, packed: bytes) -> bool:
    return is_reference(member) and member[LARGE]["id"] == _id_of(packed)


def _references(value: Any) -> dict[str, dict[str, Any]]:
    """Return the references of an item by id."""
    members = value.values() if type(value) is dict else ()
    return {member[LARGE]["id"]: member for member in members if is_reference(member)}


def _reference(member: Any, packed: bytes, part_bytes: int) -> dict[str, Any]:
    count = -(-len(packed) // part_bytes)
    said = {"id": _id_of(packed), "parts": count, "size": len(packed)}
    outline = _outline(member, [_OUTLINE_BYTES]) if type(member) is dict else {}
    return dict(sorted({**outline, LARGE: said}.items()))


def _outline(member: Mapping[str, Any], left: list[int]) -> dict[str, Any]:
    """Return the small members of a dict, for filters; ``left[0]`` bytes in all."""
    outline: dict[str, Any] = {}
    for name, inner in member.items():
        if name == LARGE:
            continue
        size = len(name) + len(pack(inner))
        if size <= min(left[0], _LEAST_BYTES):
            left[0] -= size
            outline[name] = inner
        elif type(inner) is dict and left[0] > len(name):
            left[0] -= len(name)
            outline[name] = _outline(inner, left)
    return outline


def _id_of(packed: bytes) -> str:
    return blake2b(packed, digest_size=16).hexdigest()


def _part_bytes(limits: Limits) -> int:
    return min(_PART_BYTES, limits.value_bytes // 2)


def _grouped(
    held: Mapping[str, bytes], part_bytes: int, most_bytes: int
) -> Iterator[list[tuple[str, int, bytes]]]:
    """Yield the parts of values in groups for one transaction each; the last may be empty."""
    group: list[tuple[str, int, bytes]] = []
    left = most_bytes
    for name, packed in held.items():
        for number, first in enumerate(range(0, len(packed), part_bytes)):
            part = packed[first : first + part_bytes]
            if len(part) > left or len(group) >= _LEAST_BYTES:
                yield group
                group, left = [], most_bytes
            group.append((name, number, part))
            left -= len(part)
    yield group
