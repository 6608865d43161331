"""Keeps an undo from returning a file to a taken path, and from deleting a needed conflict copy.

Two files at one path are read as one text, so the return would change another author's file. A
path is also taken by a file below it, or by one in place of a parent folder. What counts is where
the other files lie after the undo, so the answer does not depend on the order of its batches.

A conflict copy is written by whichever session meets the clash, but its text is another author's.
So the undo of that author deletes the copy, and the undo of the session does not.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, NamedTuple

from crdtmem.api.backend import InternalBackend
from crdtmem.api.files.paths import (
    conflict_path,
    is_below,
    is_conflict_path,
    original_path,
    parents_of,
)
from crdtmem.api.files.reader import FileReader
from crdtmem.api.files.records import FileRecord, RecordEntry, is_record, is_unchanged, resolve
from crdtmem.api.files.writer import FileWriter
from crdtmem.api.undo.writes import AuthorWrites, UndoPlan, writes_undone_by
from crdtmem.api.versions import KeyHistory
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import parse_dot
from crdtmem.replica.transaction import Operation

PlanKey = Callable[[SpaceName, str, int], Awaitable[UndoPlan]]

_COPY_REASON: Final = "it is the conflict copy of a version that another author wrote"


class _Move(NamedTuple):
    """The path of a file now, and after the undo; empty where it does not exist."""

    now: str
    then: str


class _Obstacles(NamedTuple):
    """Whether a file stays in the way of a return, and those that the undo has to move first."""

    is_taken: bool
    leaving: tuple[str, ...] = ()


class ReturningFiles:
    """Checks the paths to which one undo returns deleted and renamed files."""

    def __init__(self, memory: InternalBackend, writes: AuthorWrites, plan_key: PlanKey) -> None:
        self._memory = memory
        self._writes = writes
        self._plan_key = plan_key
        self._of_leaving: dict[SpaceKey, _Obstacles] = {}

    async def refusal(self, space: SpaceName, file: str, plan: UndoPlan | None) -> str:
        """Return why a file must stay as it is, or nothing. ``plan`` is that of its record."""
        plan = plan or await self._plan_key(space, file, REGISTER)
        if plan.left:
            # The blobs of a large file stay with its record.
            return plan.left[0].reason
        is_removed = plan.undone and not _restored_path(file, plan)
        if is_removed and await self._is_needed_copy(space, file):
            return _COPY_REASON
        found, seen = [await self._obstacles(space, file, plan)], {file}
        while found:
            obstacles = found.pop()
            if obstacles.is_taken:
                return f"another file has taken the path {_restored_path(file, plan)!r} since"
            for other in set(obstacles.leaving) - seen:
                seen.add(other)
                if (space, other) not in self._of_leaving:
                    its_plan = await self._plan_key(space, other, REGISTER)
                    self._of_leaving[space, other] = await self._obstacles(space, other, its_plan)
                found.append(self._of_leaving[space, other])
        return ""

    async def deletions_of_copies(
        self, space: SpaceName, file: str, plan: UndoPlan
    ) -> list[Operation]:
        """Return the deletions of the conflict copies that other sessions made, and nobody needs.

        These are unchanged, and hold a text of the author or the one that the file has again.
        """
        own: set[tuple[str, str]] = set()
        of_others: set[tuple[str, str]] = set()
        async for page in self._history(space, file):
            for one in page.versions:
                if is_record(one.value):
                    written = one.value["path"], str(one.value.get("hash"))
                    (own if self._writes.include(one) else of_others).add(written)
        reader = FileReader(self._memory, space, None)
        found: list[Operation] = []
        left = await self._records_after(space, file, plan)
        back = {(one["path"], str(one.get("hash"))) for one in left if len(left) == 1}
        for path, hashed in sorted((own - of_others) | back):
            for copy in await reader.at(conflict_path(path, hashed)):
                if is_unchanged(copy.record):
                    if not (await self._plan_key(space, copy.record.id, REGISTER)).undone:
                        found += FileWriter(self._memory, space, None, reader).deleted(copy)
        return found

    async def _records_after(self, space: SpaceName, file: str, plan: UndoPlan) -> list[Any]:
        """Return the records of an existing file that stay or return by a plan."""
        steps = [step.operation.options for step in (*plan.steps, *plan.removals)]
        gone = {dot for options in steps if options for dot in options.observed or ()}
        held = (await self._memory.read(space, REGISTER, file)).siblings
        values = [one.value for one in held if parse_dot(one.dot) not in gone]
        values += _restored_values(plan)
        return [one for one in values if is_record(one) and one.get("exists", True)]

    async def _is_needed_copy(self, space: SpaceName, file: str) -> bool:
        """Return whether a file keeps another author's version, which the undo does not restore."""
        path, is_needed = file.rpartition("//")[0], False
        if not is_conflict_path(path):
            return False
        for original in await FileReader(self._memory, space, None).ids_at(original_path(path)):
            plan = await self._plan_key(space, original, REGISTER)
            back = await self._records_after(space, original, plan) if plan.undone else []
            if len(back) == 1 and _is_copy_of(path, back[0]):
                return False
            async for page in self._history(space, original):
                same = [one for one in page.versions if _is_copy_of(path, one.value)]
                is_needed |= not all(map(self._writes.include, same))
                is_needed |= bool(page.missing) and not same
        return is_needed

    async def _history(self, space: SpaceName, file: str) -> AsyncIterator[KeyHistory]:
        """Yield the pages of a record's versions."""
        cursor: str | None = None
        while True:
            page = await self._memory.history(space, REGISTER, file, after=cursor, limit=1_000)
            yield page
            if (cursor := page.cursor) is None:
                return

    async def _obstacles(self, space: SpaceName, file: str, plan: UndoPlan) -> _Obstacles:
        reader, path = FileReader(self._memory, space, None), _restored_path(file, plan)
        if not path or (await _move(reader, file, plan)).now == path:
            return _Obstacles(False)
        others = await reader.ids_within(path)
        for parent in parents_of(path):
            others += await reader.ids_at(parent)
        leaving: list[str] = []
        for other in sorted(set(others) - {file}):
            its_plan = await self._plan_key(space, other, REGISTER)
            move = await _move(reader, other, its_plan)
            if _collide(move.then, path):
                if its_plan.left or await self._came_later(space, other, file):
                    return _Obstacles(True)
            elif move.then and _collide(move.now, path):
                leaving.append(other)
        return _Obstacles(False, tuple(leaving))

    async def _came_later(self, space: SpaceName, other: str, file: str) -> bool:
        """Return whether ``other`` was written after the author took ``file`` away.

        If not, it is the earlier of two that return, or both lay there at once before.
        """
        return (await self._orders(space, other))[0] > (await self._orders(space, file))[1]

    async def _orders(self, space: SpaceName, file: str) -> tuple[int, int]:
        """Return the orders of a record's last version that stays, and of the version after it."""
        kept = following = 0
        async for page in self._history(space, file):
            for version in page.versions:
                mark = writes_undone_by(version)
                is_undo = mark is not None and mark.author == self._writes.author
                if not is_undo and not self._writes.include(version):
                    kept = following = version.order
                elif following == kept:
                    following = version.order
        return kept, following


async def _move(reader: FileReader, file: str, plan: UndoPlan) -> _Move:
    held = await reader.held(file)
    now = _path_of(None if held is None else held.record)
    return _Move(now, _restored_path(file, plan) if plan.undone else now)


def _restored_path(file: str, plan: UndoPlan) -> str:
    """Return the path of the record that a plan writes; empty if the file then does not exist."""
    values = _restored_values(plan)
    return _path_of(resolve(file, [RecordEntry(at, "", one) for at, one in enumerate(values)]))


def _restored_values(plan: UndoPlan) -> list[Any]:
    return [step.operation.arguments[0] for step in plan.steps if step.operation.name == "set"]


def _is_copy_of(path: str, record: Any) -> bool:
    return is_record(record) and path == conflict_path(path, str(record.get("hash")))


def _path_of(record: FileRecord | None) -> str:
    return record.path if record is not None and record.exists else ""


def _collide(one: str, path: str) -> bool:
    return bool(one) and (one == path or is_below(one, path) or is_below(path, one))
