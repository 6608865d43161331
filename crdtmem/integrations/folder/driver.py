"""Carries out what a mirror asks for, and tells it what changes in folder and space.

All that has to be remembered is on disk, so an error is treated like a crash: the caller opens the
folder again, and ``begin`` finishes what was under way.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from crdtmem.api.files import Files
from crdtmem.api.files.copies import Copies
from crdtmem.api.files.paths import is_conflict_path
from crdtmem.api.files.writer import FILE_BYTES
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, ConfigError, Forbidden, InvalidValue, LimitExceeded
from crdtmem.integrations.folder import steps
from crdtmem.integrations.folder.deletion_guard import Consent, DeletionGuard
from crdtmem.integrations.folder.disk import OWN_FOLDER, LocalFolder, path_to_rescan, removal_of
from crdtmem.integrations.folder.each import for_each
from crdtmem.integrations.folder.ignore import IGNORE_FILE, LOCAL_IGNORE_FILE, find_secret
from crdtmem.integrations.folder.journal import Journal
from crdtmem.integrations.folder.mirror import Action, Mirror, Remote
from crdtmem.integrations.folder.observer import Observer
from crdtmem.integrations.folder.resend import Resender
from crdtmem.replica.changes import Change


class Folder:
    """A local folder that is kept equal to the files of a space.

    ``report`` is called with what was done to a path: ``sent``, ``received``, ``deleted here``, ….
    """

    rescan_interval_s = 300.0
    """The whole folder is compared this often, in case the system has dropped an event.

    While deletions wait, ``settle`` shortens it to the time until the next one is due.
    """

    def __init__(
        self,
        root: Path,
        files: Files,
        *,
        space: str = "",
        allow_secrets: bool = False,
        allow_deletions: bool = False,
        read_only: bool = False,
        is_named: bool = True,
        confirm: Callable[[str], Awaitable[bool]] | None = None,
        report: Callable[[str, str], None] = lambda done, path: None,  # noqa: ARG005
    ) -> None:
        """Open the folder. Raises ``OSError``, and ``StoreLocked`` if a process has it open.

        ``space`` names the space that the files are of; ``ConfigError`` is raised if the folder
        belongs to another one. ``is_named`` says whether the user has named the memory.
        ``confirm`` asks a person before most files are deleted; without it, that takes
        ``allow_deletions``.
        """
        self.disk = LocalFolder(root, limit_bytes=FILE_BYTES)
        try:
            self.journal = Journal(root / OWN_FOLDER, read_only=read_only)
        except BaseException:
            self.disk.close()
            raise
        if space and self.journal.space not in (None, space):
            belongs_to = self.journal.space
            self.close()
            raise ConfigError(
                f"{root} belongs to the space {belongs_to!r:.80}",
                hint=f"remove {root / OWN_FOLDER} to give its files to another space",
            )
        self._root = root
        self._space = space
        self._is_named = is_named
        consent = Consent(allow_deletions, confirm)
        self._guard = DeletionGuard(root, files, self.journal, consent, report)
        self.observer = Observer(self.disk, self.journal)
        gate = None if allow_secrets else find_secret
        self.mirror = Mirror(self.journal.known(), gate=gate, fold=self.disk.fold)
        self._files = files
        self._copies = Copies(files)
        self._conflict_copies = self._copies.note_conflict_copies()
        self._joined = files.reader.joined
        self._memory_has_all = True
        self._report = report

    def close(self) -> None:
        """Close the folder. Idempotent."""
        self.journal.close()
        self.disk.close()

    # ------------------------------------------------------------------ events

    async def begin(self) -> int:
        """Finish what an earlier run had begun, and look at all of folder and space.

        Returns the number of files that differ.
        """
        self.disk.recover()
        self._memory_has_all = await self._memory_covers_journal()
        await self._resend_lost_files()
        await self._run_procedure(self.mirror.recover())
        self.disk.clear_staged()
        # The memory may also lack a change that ``recover`` has just finished.
        await self._resend_lost_files()
        self._memory_has_all = True
        self.journal.set_memory(await self._joined())
        await self.look()
        return sum(map(len, self.mirror.plan().values()))

    async def preview(self) -> None:
        """Find the differences between folder and space as ``begin`` does, but change nothing."""
        memory_has_all = await self._memory_covers_journal()
        await self.look()
        if not memory_has_all:
            self.mirror.forget_differing()

    async def look(self) -> None:
        """Look at all of folder and space, and change nothing."""
        await self._scan_space()
        async with self._unless_removed():
            self.journal.set_space(self._space)
            await asyncio.to_thread(self.observer.look, self.mirror)

    async def stop_if_removed(self) -> None:
        """If the folder was removed, undo its deletions and raise ``ConfigError``.

        It also works after ``close``.
        """
        if (error := removal_of(self._root)) is not None:
            await self._guard.undo_removal()
            raise error

    @asynccontextmanager
    async def _unless_removed(self) -> AsyncIterator[None]:
        """Treat an error of a block as the folder's removal, if the folder is gone."""
        try:
            yield
        except ConfigError, OSError, sqlite3.Error:
            await self.stop_if_removed()
            raise

    async def _scan_space(self) -> None:
        listed = {
            file.path: Remote(file.id, file.hash, file.size or 0)
            for file in await self._files.list()
        }
        for path in {*listed, *self.mirror.known_paths}:
            self._saw_remote(path, listed.get(path))

    # ------------------------------------------------------------------ another memory

    async def _memory_covers_journal(self) -> bool:
        """Return whether the memory contains every change that it had at the folder's last sync.

        If the node is lagging, wait briefly for it to catch up.
        """
        before = self.journal.memory
        if before is None:
            if not self._is_named:
                await self._check_new_memory()
            return not self.mirror.known_paths
        joined = await self._joined()
        if not before <= joined:
            shared = {one: last for one, last in before.vector.items() if one in joined.vector}
            if not shared:
                await self._check_new_memory()
            joined = await self._joined(Context(shared))
        return before <= joined

    async def _check_new_memory(self) -> None:
        """Raise ``ConditionFailed`` if the folder seems to be connected to the wrong memory.

        A different memory than last time is accepted if it shares a file id with the journal, or if
        its space is empty and the user selected it explicitly.
        """
        known = {one.id for one in self.journal.known()}
        held = {file.id for file in await self._files.list()}
        if not known or not held.isdisjoint(known) or (self._is_named and not held):
            return
        raise ConditionFailed(
            f"{self._root} was equal to another memory than this one; nothing was changed",
            hint="name its node or store: --node URL; or, to bring the files of both together, "
            f"remove {self._root / OWN_FOLDER}",
        )

    async def _resend_lost_files(self) -> None:
        """Resend the folder's files if the memory has lost changes, for example after a restore."""
        if not self._memory_has_all:
            await self._scan_space()
            await self._run_procedure(self.mirror.resend_files())

    @property
    def problems(self) -> Mapping[str, str]:
        """The paths that are not being synced, each with the reason."""
        return self.mirror.problems

    @property
    def deletions(self) -> int:
        """The number of files that wait to be deleted on either side."""
        return len(self._guard.waiting)

    def waiting(self) -> dict[Action, list[str]]:
        """Return what each path that ``look`` found changed needs."""
        for action in (Action.ADD, Action.COMPARE, Action.WRITE):
            for path in self.mirror.plan()[action]:
                data = self.disk.read(path)
                if isinstance(data, bytes):
                    self.mirror.may_leave(path, data)
        return self.mirror.plan()

    async def saw_paths(self, paths: Iterable[str]) -> None:
        """Note that something changed at some paths of the folder."""
        changed = set(map(path_to_rescan, paths))
        if not changed.isdisjoint({IGNORE_FILE, LOCAL_IGNORE_FILE}):
            self.observer.load_patterns()
            await self.look()
        else:
            async with self._unless_removed():
                await asyncio.to_thread(self.observer.look, self.mirror, changed)

    async def saw_changes(self, changes: Iterable[Change]) -> None:
        """Note what changed in the space."""
        ids = {one.key for one in changes if one.datatype == "register" and "//" in one.key}
        if not ids:
            return
        paths = await self._copies.locate(ids)
        paths |= {file.rpartition("//")[0] for file in ids}
        paths |= {path for file in ids if (path := self.mirror.remote_path(file)) is not None}
        await self._look_up(paths)

    async def _look_up(self, paths: Iterable[str]) -> None:
        for path, file in (await self._copies.look(paths)).items():
            self._saw_remote(
                path, None if file is None else Remote(file.id, file.hash, file.size or 0)
            )

    def _saw_remote(self, path: str, remote: Remote | None) -> None:
        if not self.observer.is_ignored(path):
            self.mirror.saw_remote(path, remote)

    # ------------------------------------------------------------------ steps

    async def settle(self) -> None:
        """Make folder and space equal, but for the ``deletions`` that wait."""
        await self._run_procedure(self.mirror.run())
        while made := [*self._conflict_copies]:
            self._conflict_copies.clear()
            await self._look_up(made)
            await self._run_procedure(self.mirror.run())
        wait_s = self._guard.wait_s
        self.rescan_interval_s = type(self).rescan_interval_s if wait_s is None else wait_s

    async def await_deletions(self) -> None:
        """After ``settle``, go on until the deletions that wait now are done, but no later ones."""
        waiting = self._guard.waiting
        while waiting := waiting & self._guard.waiting:
            await asyncio.sleep(self.rescan_interval_s)
            await self.saw_paths([""])
            await self.settle()

    async def _run_procedure(self, procedure: steps.Procedure[None]) -> None:
        """Run a generator of the mirror: perform each step it yields, and send back the result."""
        outcome: Any = None
        while True:
            try:
                step = procedure.send(outcome)
            except StopIteration:
                return
            async with self._unless_removed():
                outcome = await self.carry_out(step)

    async def carry_out(self, step: steps.MirrorStep) -> Any:
        """Carry out one step, and return its outcome."""
        disk = self.disk
        match step:
            case steps.ReadFiles(paths):
                return {path: disk.read(path) for path in paths}
            case steps.UpdateJournal(known, forget):
                joined = await self._joined()
                return self.journal.remember(
                    known, forget, joined, memory_has_all=self._memory_has_all
                )
            case steps.Stage(contents):
                # It waits for the disk.
                return await asyncio.to_thread(disk.stage, contents)
            case steps.ExchangeFiles(paths):
                return {path: self._received(path, disk.exchange(path)) for path in paths}
            case steps.TakeAway(paths):
                return {path: self._done("deleted", path, disk.take_away(path)) for path in paths}
            case steps.JudgeDeletions():
                disk.require_present()
                return await self._guard.judge(step)
            case steps.ReadStaged(paths):
                return {path: disk.staged(path) for path in paths}
            case steps.Unstage(paths):
                return disk.unstage(paths)
            case steps.MoveFiles(renamed):
                return {
                    old
                    for old, new in renamed.items()
                    if self._done(f"renamed to {new}", old, disk.move(old, new))
                }
            case _:
                return await self._carry_out_in_space(step)

    async def _carry_out_in_space(self, step: steps.MirrorStep) -> Any:
        match step:
            case steps.FetchFiles(paths, expected):
                return await self._copies.fetch(paths, expected)
            case steps.PastHashes(paths):
                return await for_each(paths, self._copies.past_hashes)
            case steps.ResendFiles(known):
                sent = partial(self._report, "sent again")
                return await Resender(self._files, self.journal.ever_joined, sent).send(known)
            case steps.AddFiles(contents):
                self._guard.note_made(contents)
                return self._sent(await self._add(contents))
            case steps.WriteFiles(contents, bases):
                return self._sent(
                    await for_each(
                        contents, lambda path: self._write(path, contents[path], bases[path])
                    )
                )
            case steps.DeleteFile(hashes):
                return await for_each(hashes, lambda path: self._delete(path, hashes[path]))
            case steps.RenameFile(renamed):
                done = await for_each(renamed, lambda old: self._rename(old, renamed[old]))
                return {old for old, is_done in done.items() if is_done}
        raise TypeError(f"step must be a step of a mirror, not {step!r:.80}")

    async def _add(self, contents: Mapping[str, bytes]) -> Mapping[str, Any]:
        try:
            return await self._copies.add(contents)
        except Forbidden as error:
            return dict.fromkeys(contents, steps.StepRefusal(error.message))

    async def _write(self, path: str, data: bytes, base: Any) -> Any:
        try:
            return await self._copies.write(path, data, base)
        except (Forbidden, InvalidValue, LimitExceeded) as error:
            return steps.StepRefusal(error.message)

    async def _rename(self, old: str, new: str) -> bool:
        try:
            is_done = await self._copies.rename(old, new)
        except Forbidden, InvalidValue:
            return False
        return self._done(f"sent: renamed to {new}", old, is_done)

    async def _delete(self, path: str, hashed: str) -> Any:
        try:
            gone: Any = await self._copies.delete(path, hashed)
        except Forbidden as error:
            gone = steps.StepRefusal(error.message)
        return self._done("sent: deleted", path, gone)

    def _received[T](self, path: str, replaced: T) -> T:
        is_new_copy = replaced is None and is_conflict_path(path)
        return self._done("conflict" if is_new_copy else "received", path, replaced)

    def _sent[T](self, written: Mapping[str, T]) -> Mapping[str, T]:
        for path, one in written.items():
            self._done("sent", path, one)
        return written

    def _done[T](self, done: str, path: str, outcome: T) -> T:
        if outcome is not False and not isinstance(outcome, steps.StepRefusal):
            self._report(done, path)
        return outcome
