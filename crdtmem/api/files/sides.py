"""Collects the contents that compete at a path, each with the write that it stands for.

Texts merge, so a text's side is the merge with that writer's contested lines. Binary contents, and
contents of lower trust, compete as a whole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from crdtmem.api.files.editions import Side
from crdtmem.api.files.reader import FileReader, StoredRecord, as_bytes
from crdtmem.api.files.records import FileRecord, content_hash, edition_text, is_alive
from crdtmem.crdt.edits import PartPath

if TYPE_CHECKING:
    from crdtmem.replica.read_results import EntryView


class CompetingContent(NamedTuple):
    """What a file holds if one side is chosen, and the entry that the side's writer stored.

    ``written`` is the hash of that writer's own content.
    """

    content: str | bytes
    parts: Mapping[PartPath, Any]
    entry: EntryView
    written: str


class Clash(NamedTuple):
    """The content that is read at a path, and all sides, the earliest first."""

    content: str | bytes
    sides: Sequence[CompetingContent]

    @property
    def losers(self) -> list[CompetingContent]:
        """The sides that are not read; of equal ones the latest."""
        return [*{s.content: s for s in self.sides if s.content != self.content}.values()]


async def clash_among(reader: FileReader, existing: Sequence[StoredRecord]) -> Clash | None:
    """Return the clash of the files that exist at a path; ``None`` if one content holds all."""
    if not existing or (is_plain(existing) and existing[0].record.merges):
        return None
    writes: dict[str, EntryView] = {}
    whole: dict[str, str | bytes] = {}
    texts = [
        replace(held.record, is_text=True)
        for held in (*existing, *existing[0].outranked)
        if await _collect(reader, held.record, writes, whole, is_read=held in existing)
    ]
    content = await reader.content([held.record for held in existing])
    sides = [CompetingContent(own, {}, writes[hashed], hashed) for hashed, own in whole.items()]
    if texts:
        merged = await reader.merged(texts)
        # The merge of several writers' texts is no writer's own, and counts as the latest's.
        latest = max(writes.values(), key=lambda entry: (entry.trust, entry.order))
        for written, text, parts in merged.sides or [Side(merged.text, merged.text)]:
            hashed = content_hash(written)
            sides.append(CompetingContent(text, parts, writes.get(hashed, latest), hashed))
    if len({tuple(side.parts) for side in sides}) > 1 or not all(side.parts for side in sides):
        sides = [side._replace(parts={(): side.content}) for side in sides]
    clash = Clash(content, sorted(sides, key=lambda side: (side.entry.order, side.entry.dot)))
    return clash if clash.losers else None


def is_plain(existing: Sequence[StoredRecord]) -> bool:
    """Return whether a path has one file, whose last write has seen all others."""
    held, *others = existing
    return not (others or held.outranked) and len(held.dots) == 1 and held.record.hash is not None


async def _collect(
    reader: FileReader,
    record: FileRecord,
    writes: dict[str, EntryView],
    whole: dict[str, str | bytes],
    *,
    is_read: bool,
) -> bool:
    """Note by hash the writes of one file, and its contents that merge with no other.

    Returns whether the file has a text that merges with the others at its path.
    """
    records = [entry for entry in await reader.record_entries(record.id) if is_alive(entry.value)]
    trusted = await reader.trusted(records)
    has_text = any(entry.value.get("text", True) for entry in trusted)
    for entry in records:
        value, hashed = entry.value, str(entry.value.get("hash"))
        writes[hashed] = entry
        is_text = value.get("text", True)
        if value.get("large") and not (is_text and entry in trusted):
            if (data := await reader.blob(replace(record, hash=None), hashed)) is not None:
                whole[hashed] = data.decode() if is_text else data
    has_binary = any(not (e.value.get("text", True) or e.value.get("large")) for e in records)
    contents = await reader.contents(record.id)
    editions = await reader.trusted([e for e in contents if edition_text(e.value) is not None])
    if len(trusted) < len(records) and not record.has_short_text:
        editions = []
    for entry in contents:
        text = edition_text(entry.value)
        content = as_bytes(entry.value) if text is None else text
        # A rename replaces the records, but leaves the contents with their writers.
        writes[hashed := content_hash(content)] = entry
        if has_binary if text is None else entry not in editions:
            whole[hashed] = content
    if has_text and not is_read:
        text = (await reader.merged([replace(record, is_text=True, hash=None)])).text
        writes.setdefault(content_hash(text), records[-1])
        whole[content_hash(text)] = text
    return has_text and is_read
