"""Lets a rule of ``Space.settle`` decide the conflicts of files, as it decides those of values."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from crdtmem.api.files.conflicts import as_conflict, files_at, is_listed_as
from crdtmem.api.files.sides import clash_among
from crdtmem.api.settling import Contest, settlement_options
from crdtmem.crdt.entries import BASIS
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.transaction import Options

if TYPE_CHECKING:
    from crdtmem.api.files.files import Files
    from crdtmem.replica.read_results import Conflict, EntryView


async def read_contest(files: Files, listed: Conflict) -> Contest[Conflict] | None:
    """Return a listed conflict with whole contents; ``None`` if it is changed or too trusted."""
    existing = await files_at(files.reader, listed.key)
    clash = await clash_among(files.reader, existing)
    if clash is None or not is_listed_as(listed, clash, existing):
        return None
    if existing[0].trust > files.writer.trust and await files.reader.orders_trust():
        return None
    sides = [replace(side.entry, value=side.content) for side in clash.sides]
    conflict = as_conflict(listed, existing[0].record.path, clash)
    return Contest(conflict, sides, Context(), is_outranked=False)


async def write_answer(
    files: Files, conflict: Conflict, shown: list[EntryView], answer: Any
) -> None:
    """Write the answer for some sides, with the basis by which concurrent answers are compared."""
    basis = settlement_options(Options(), shown, ()).metadata[BASIS]
    await files._settle(str(conflict.file), conflict, answer, {BASIS: basis})
