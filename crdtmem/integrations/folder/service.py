"""Keeps a folder equal to a space for as long as it runs: watches both, and survives lost nodes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final, Protocol

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.lost_writes import lost_of
from crdtmem.client.client import Client
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import (
    ConditionFailed,
    HistoryGap,
    NotCovered,
    Overloaded,
    StoreLocked,
    Unreachable,
)
from crdtmem.integrations.folder.disk import OWN_FOLDER
from crdtmem.integrations.folder.driver import Folder
from crdtmem.integrations.folder.ignore import LOCAL_IGNORE_FILE
from crdtmem.replica.changes import Change, Part

_QUIET_MS: Final = 50
"""Changes of the folder that follow each other this fast are looked at together."""

_LONGEST_MS: Final = 250
"""Changes that do not end are looked at this often."""

_PAUSES_S: Final = (1.0, 2.0, 5.0, 10.0, 30.0)

_PASSING: Final = (Unreachable, Overloaded, HistoryGap, ConditionFailed, NotCovered, StoreLocked)
"""Transient errors. ``StoreLocked`` is one: another command may open the folder in a pause."""

Report = Callable[[str, str], None]
"""Is called with an event and the path that it is about, or the number of ``differing`` files."""


class SyncDriver(Protocol):
    """The interface of the drivers that sync local files with a space: ``Folder``, ``Sessions``."""

    @property
    def deletions(self) -> int:
        """The number of deletions that ``settle`` has left for later."""
        ...

    @property
    def rescan_interval_s(self) -> float:
        """The seconds to wait for a change notification before rescanning."""
        ...

    @property
    def problems(self) -> Mapping[str, str]:
        """The files that are not being synced, each with the reason."""
        ...

    async def begin(self) -> int:
        """Look at both sides, and return how many differ."""
        ...

    async def settle(self) -> None:
        """Make equal what differs."""
        ...

    async def saw_paths(self, paths: set[str]) -> None:
        """Note changes of the folder."""
        ...

    async def saw_changes(self, changes: list[Change]) -> None:
        """Note changes of the space."""
        ...

    def close(self) -> None:
        """Release the journal and the folder."""
        ...


class PendingChanges:
    """Collects changes in the folder and in the space until the sync loop processes them."""

    def __init__(self) -> None:
        self._news = asyncio.Event()
        self._paths: set[str] = set()
        self._changes: list[Change] = []

    def add(self, *, paths: set[str] | None = None, changes: list[Change] | None = None) -> None:
        """Add changed paths of the folder, or changes of the space."""
        self._paths |= paths or set()
        self._changes += changes or []
        if self._paths or self._changes:
            self._news.set()

    async def take(self, timeout_s: float) -> tuple[set[str], list[Change]]:
        """Wait for changes, and return them; none after the time-out."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._news.wait()
        except TimeoutError:
            return set(), []
        self._news.clear()
        taken = self._paths, self._changes
        self._paths, self._changes = set(), []
        return taken


async def make_equal(folder: SyncDriver, report: Report) -> dict[str, str]:
    """Make folder and space equal once. Returns the paths that are left alone, with reasons."""
    with closing(folder):
        report("differing", str(await folder.begin()))
        await _settle_with_deletions(folder)
        return dict(folder.problems)


async def _settle_with_deletions(folder: SyncDriver) -> None:
    """Make equal what differs now, and wait for the deletions among that."""
    await folder.settle()
    if isinstance(folder, Folder):
        await folder.await_deletions()


async def keep_equal(
    root: Path,
    space: SpaceName,
    memory: Client,
    make_folder: Callable[[], SyncDriver],
    report: Report,
    *,
    is_strict: bool = False,
) -> None:
    """Keep folder and space equal until cancelled; wait for the node whenever it is away.

    With ``is_strict``, it reports ``incomplete`` and not ``equal`` while anything is left alone.
    """
    failures = 0
    folder: SyncDriver | None = None
    while True:
        try:
            if isinstance(folder, Folder):
                await folder.stop_if_removed()
            folder = make_folder()
            with closing(folder):
                async with _watched(root, space, memory) as events:
                    report("differing", str(await folder.begin()))
                    await _settle_with_deletions(folder)
                    failures = 0
                    report("incomplete" if is_strict and folder.problems else "equal", "")
                    await _follow(folder, events, report, is_strict=is_strict)
        except _PASSING as error:
            if isinstance(error, StoreLocked) and not failures:
                raise
            pause_s = _PAUSES_S[min(failures, len(_PAUSES_S) - 1)]
            failures += 1
            reason = str(error)
            if isinstance(error, NotCovered):
                reason = (
                    "the node lacks changes that the folder has seen: it is sent the files again"
                )
                if not lost_of(error):
                    memory.forget_seen()
            report("waiting", f"{reason}; next attempt in {pause_s:.0f} s")
            await asyncio.sleep(pause_s)


async def _follow(
    folder: SyncDriver, events: PendingChanges, report: Report, *, is_strict: bool
) -> None:
    known = dict(folder.problems)
    _report_problems({}, known, report)
    while True:
        paths, changes = await events.take(folder.rescan_interval_s)
        if changes:
            await folder.saw_changes(changes)
        if paths or not (changes or folder.deletions):
            await folder.saw_paths(paths or {""})
        await folder.settle()
        if is_strict and bool(known) != bool(folder.problems):
            report("equal" if known else "incomplete", "")
        _report_problems(known, folder.problems, report)
        known = dict(folder.problems)


def _report_problems(old: Mapping[str, str], new: Mapping[str, str], report: Report) -> None:
    for path, reason in new.items():
        if old.get(path) != reason:
            report("left alone", f"{path}: {reason}")


@asynccontextmanager
async def _watched(root: Path, space: SpaceName, memory: Client) -> AsyncIterator[PendingChanges]:
    """Collect the changes of folder and space from now on. An error of either ends the block."""
    events = PendingChanges()
    feed = await memory.changes(space, groups=False)
    watchers = [_watch_folder(root, events), _watch_space(feed, events)]
    try:
        async with _ending_with(watchers):
            yield events
    finally:
        await feed.close()


@asynccontextmanager
async def _ending_with(watchers: list[Coroutine[Any, Any, None]]) -> AsyncIterator[None]:
    """Run coroutines beside a block; the first error of any ends all, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(watcher) for watcher in watchers]
            # The system watches the folder once the task has begun.
            await asyncio.sleep(0)
            yield
            for task in tasks:
                task.cancel()
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from errors


async def _watch_space(feed: ChangeFeed, events: PendingChanges) -> None:
    while True:
        part = await feed.next()
        if isinstance(part, Part):
            events.add(changes=part.changes)


def _watch_folder(root: Path, events: PendingChanges) -> Coroutine[Any, Any, None]:
    # Only watching needs this library, which comes with the extra `folder`.
    from watchfiles import Change as FileChange
    from watchfiles import awatch

    # As the system names it in events.
    base = root.resolve()
    own, patterns = str(base / OWN_FOLDER), str(base / LOCAL_IGNORE_FILE)

    def is_of_others(change: FileChange, path: str) -> bool:
        if path == own:
            return change == FileChange.deleted
        return path == patterns or not path.startswith(f"{own}{os.sep}")

    async def watch_until_unreadable_name() -> None:
        stop = asyncio.Event()
        watching = awatch(
            base,
            watch_filter=is_of_others,
            step=_QUIET_MS,
            debounce=_LONGEST_MS,
            stop_event=stop,
            ignore_permission_denied=True,
        )
        try:
            async for changes in watching:
                found = {Path(path).relative_to(base).as_posix() for _, path in changes}
                events.add(paths={"" if path == "." else path for path in found})
        finally:
            stop.set()

    async def watch() -> None:
        while True:
            try:
                return await watch_until_unreadable_name()
            except ExceptionGroup as errors:
                # The library ends at a change of a file whose name is not UTF-8.
                if not all(map(_is_unreadable_name, errors.exceptions)):
                    raise
            # The events since then are lost; the next watch begins before the folder is looked at.
            events.add(paths={""})

    return watch()


def _is_unreadable_name(error: BaseException) -> bool:
    return "Unable to decode path" in str(error)
