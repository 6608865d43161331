"""Separates conflicts that need a decision from files and tasks whose changes merge.

Each change of a file writes its record (see ``api.files.records``), so concurrent edits of a text
leave several records although the text holds all the edits. These records are no disagreement. A
file is in conflict only where one content replaced another: a binary file, a large one, a text that
became a binary file meanwhile, or editions that clash (see ``api.files.conflicts``). Records of
tasks and of workers' requests are chosen by the rules of ``replica.tasks``, and a person's choice
among them could hand a task out twice. The findings of a team need no decision if they differ only
in spelling, or as older news. Nor do branches of a thread that differ only in their messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from crdtmem.api.langgraph.leaves import Leaves
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.facts.findings import FINDING
from crdtmem.crdt.file_keys import is_blob_key, is_file_key
from crdtmem.crdt.own_records import LEASES_LABEL, LEAVES
from crdtmem.crdt.table_index import REQUEST_PREFIX, TASK_PREFIX
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.store_values import LARGE
from crdtmem.replica.tasks import SPACE_LABEL, current_record

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend


def open_conflicts(conflicts: Iterable[Conflict]) -> Iterator[Conflict]:
    """Yield conflicts without those of tasks, leases, files that merged, and a team's news."""
    for conflict in conflicts:
        if conflict.space[-1] == LEASES_LABEL:
            continue
        if conflict.field == CLAIM and conflict.datatype == "fact" and _is_undisputed(conflict):
            continue
        if (leaves := leaves_in(conflict)) is not None and not leaves.is_conflict:
            continue
        if conflict.datatype == "multi_value" and "//" in conflict.key and _are_editions(conflict):
            continue
        if conflict.key.startswith("//") and is_blob_key(conflict.key):
            continue  # The key has the hash, so two regions have stored one content.
        if LARGE in conflict.path[:1] and all(
            sibling["value"] == conflict.value for sibling in conflict.siblings
        ):
            continue  # Each put of a large item writes its unchanged parts again.
        if conflict.datatype != "register" or not (
            _is_of_queue(conflict) or ("//" in conflict.key and _merged(conflict))
        ):
            yield conflict


def _is_undisputed(conflict: Conflict) -> bool:
    if not any(FINDING in one.get("metadata", ()) for one in conflict.siblings):
        return False
    from crdtmem.api.facts.claim_order import entries_of
    from crdtmem.crdt.facts.sides import are_undisputed_findings

    return are_undisputed_findings(entries_of(conflict.siblings))


def _is_of_queue(conflict: Conflict) -> bool:
    key = conflict.key
    is_named = conflict.space[-1] == SPACE_LABEL and key.startswith((TASK_PREFIX, REQUEST_PREFIX))
    return is_named and all(current_record(key, [one["value"]]) for one in conflict.siblings)


def leaves_in(conflict: Conflict) -> Leaves | None:
    """Return the leaves of a LangGraph thread, if these are the siblings of a conflict."""
    match conflict.space, conflict.datatype:
        case (_, "channels", _, namespace), "register" if conflict.key == LEAVES:
            # No later run continues the subgraph of a single task, whose name has the task's id.
            siblings = [] if ":" in namespace else conflict.siblings
            return Leaves.of(enumerate([one["value"] for one in siblings]))
    return None


def forked_thread(conflict: Conflict) -> tuple[str, str] | None:
    """Return the root and the name of a LangGraph thread, if a conflict is part of its fork.

    Two regions that continue a thread disagree on its leaves, and if they run the same task, on
    each of its pending writes (see ``api.langgraph``). Lists and counts for people show all of
    these as one fork.
    """
    values = [sibling["value"] for sibling in conflict.siblings]
    match conflict.space, conflict.datatype:
        case (root, "threads", thread, _), "map":
            is_write = len(conflict.path) == 2 and all(map(_is_pending_write, values))
        case (root, "channels", thread, _), "register" if conflict.key == LEAVES:
            return root, thread
        case (root, "channels", thread, _), "register":
            is_write = re.fullmatch(r"/[\da-f-]{36}/[^/]+/-?\d+", conflict.key) is not None
        case _:
            return None
    return (root, thread) if is_write else None


def _is_pending_write(value: Any) -> bool:
    match value:
        case [str(), str(), bytes() | None]:
            return True
    return False


def one_per_fork(conflicts: Iterable[Conflict], seen: set[tuple[str, str]]) -> Iterator[Conflict]:
    """Yield conflicts, but only the first of each fork; ``seen`` collects the forked threads."""
    for conflict in conflicts:
        if (thread := forked_thread(conflict)) not in seen:
            if thread is not None:
                seen.add(thread)
            yield conflict


def is_row_of_file(conflict: Conflict) -> bool:
    """Return whether a listed row has the address of a file's records or contents."""
    is_of_contents = conflict.datatype in ("register", "multi_value") and conflict.field is None
    return is_of_contents and is_file_key(conflict.key)


def one_per_file(rows: Iterable[Conflict]) -> Iterator[Conflict]:
    """Yield rows, but only the first of a file whose records and contents are both listed."""
    files = set[tuple[Any, str]]()
    for row in rows:
        if not is_row_of_file(row):
            yield row
        elif (row.space, row.key) not in files:
            files.add((row.space, row.key))
            yield row


async def with_file_contents(backend: InternalBackend, rows: Iterable[Conflict]) -> list[Conflict]:
    """Return open conflicts, in which each file stands once, and with its competing contents."""
    conflicts: list[Conflict] = []
    for row in one_per_file(rows):
        if is_row_of_file(row):
            from crdtmem.api.files.conflicts import listed_conflict

            conflicts += filter(None, [await listed_conflict(backend, row)])
        else:
            conflicts.append(row)
    return conflicts


async def count_open_files(backend: InternalBackend, rows: Iterable[Conflict]) -> int:
    """Return how many files ``with_file_contents`` lists for their rows."""
    from crdtmem.api.files.conflicts import is_open

    return sum([await is_open(backend, row) for row in one_per_file(rows)])


def content_text(content: Any) -> str:
    """Return a line that describes a competing content of a file, as a list of conflicts has it."""
    from crdtmem.api.files.records import content_hash

    if isinstance(content, dict):
        return f"{content['size']:,} bytes, {content['hash'][:6]}"
    kind, data = ("text", content.encode()) if isinstance(content, str) else ("binary", content)
    return f"{kind}, {len(data):,} bytes, {content_hash(data)[:6]}"


def _are_editions(conflict: Conflict) -> bool:
    """Return whether the siblings are editions of a file's text that merge without a clash."""
    from crdtmem.api.files.editions import merge_cleanly

    return is_file_key(conflict.key) and merge_cleanly(conflict.siblings)


def _merged(conflict: Conflict) -> bool:
    """Return whether all siblings are records of a file that lost no content."""
    # Imported here, as few conflicts are of files.
    from crdtmem.api.files.records import is_record

    values = [sibling["value"] for sibling in conflict.siblings]
    if not all(map(is_record, values)):
        return False
    alive = [value for value in values if value.get("exists", True)]
    if len({value.get("hash") for value in alive}) < 2:
        return True
    if all(value.get("text", True) and "edition" not in value for value in alive):
        return False  # Only the history tells whether these edits clash.
    # The contents of short binary files are siblings of their own.
    return len({value.get("text", True) for value in alive}) == 1 and not any(
        value.get("large") for value in alive
    )
