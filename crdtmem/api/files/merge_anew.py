"""Writes down the merge of a text that two regions edited concurrently.

The version that lost a clash becomes a conflict copy only by a write, so the next session that
reads or writes the file, and may write, keeps the copies. Equal copies count once.

The file's document holds a weave of both sides' letters until the next edit. A reader corrects it
only if the file has no editions, since its merge then depends on the history. Otherwise a mere read
would count as a change by another author, and block the undo of either side.
"""

from __future__ import annotations

from collections.abc import Sequence

from crdtmem.api.files.reader import FileReader, StoredRecord
from crdtmem.api.files.records import content_hash
from crdtmem.api.files.writer import FileWriter, RecordChanged
from crdtmem.errors import CrdtmemError


async def correct_merge(
    reader: FileReader,
    writer: FileWriter,
    existing: Sequence[StoredRecord],
    *,
    settles: bool = False,
) -> bool:
    """Write the copies and the correction that the files at a path need; return whether it did.

    With ``settles``, concurrent records of different texts are replaced by a single one even if the
    text needs no correction. A program that restarts often then does not merge each time.
    """
    if not existing or not writer.can_write or not all(one.record.merges for one in existing):
        return False
    held, *others = existing
    if not others and held.record.hash is not None:
        return False
    if writer.trust > held.trust and await reader.orders_trust():
        # A mere read would give the file the reader's trust, and lock its authors out.
        return False
    from crdtmem.api.texts.updates import text_update

    text, losers = await reader.merged([one.record for one in existing])
    try:
        for lost in losers:
            await writer.keep_conflict_copy(held.record.path, lost, existing)
        if others or (not settles and await reader.editions(held.record)):
            return False
        update = text_update(await reader.updates(held.record.id), text)
        is_open = settles and {*(await reader.record_hashes(held.record.id)).values()} != {
            content_hash(text)
        }
        if (update is None and not losers and not is_open) or writer.is_large(text):
            return False
        await writer.edit(held, text, update)
    except RecordChanged, CrdtmemError:
        # The file is being changed, or this session or store may not write now. A read must not
        # fail for that: it merges by itself, and another session writes the result.
        return False
    return True
