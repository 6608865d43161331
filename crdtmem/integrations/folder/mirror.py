"""Decides how a folder and a space become equal: a state machine without files or sockets.

The mirror is told what lies in the folder and in the space, by hashes. ``run`` then yields steps,
in the order in which they must happen, and is sent their outcomes. It compares three contents of
each path: the folder's, the space's, and the last one that both had in common.

=============================  =====================================================
changed since then             step
=============================  =====================================================
only in the folder             write the edits into the space
only in the space              put the space's content into the folder
both                           write the edits, then put the merged content in place
deleted here, unchanged there  delete it there; and the other way round
deleted here, changed there    the changed file comes back; and the other way round
=============================  =====================================================

No content is lost, wherever the program ends. A file of the folder is exchanged, not overwritten:
if it was saved in that very moment, the mirror finds an unknown content in exchange, and writes its
edits into the space. ``recover`` finishes what was begun, from what the steps left on disk. Since
all decisions follow from contents, a change that the mirror made itself is no change when it is
reported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum
from typing import Final, NamedTuple

from crdtmem.api.files.copies import CommonBase, Fetched, WrittenCopy
from crdtmem.api.files.paths import parents_of
from crdtmem.api.files.records import content_hash
from crdtmem.integrations.folder.steps import (
    AddFiles,
    CommonFile,
    DeleteFile,
    ExchangeFiles,
    FetchFiles,
    JudgeDeletions,
    MoveFiles,
    PastHashes,
    Procedure,
    ReadFiles,
    ReadStaged,
    RenameFile,
    ResendFiles,
    Stage,
    StepRefusal,
    TakeAway,
    Unstage,
    UpdateJournal,
    Verdict,
    WriteFiles,
)

_FILES_AT_ONCE: Final = 200
_BYTES_AT_ONCE: Final = 32 * 1024 * 1024
_ROUNDS: Final = 50

type _Contents = Mapping[str, bytes | StepRefusal | None]
"""The contents of files by path: ``None`` for an absent file, or why it could not be read."""


class Remote(NamedTuple):
    """A file of the space; ``hash`` is ``None`` where only its content tells it."""

    id: str
    hash: str | None
    size: int = 0


class Action(Enum):
    """What a path needs, in the order in which the actions are taken."""

    FORGET = "forget"
    ADOPT = "adopt"
    COMPARE = "compare"
    ADD = "add"
    WRITE = "write"
    DROP = "drop"
    FETCH = "fetch"
    DELETE = "delete"


class Mirror:
    """The state of one folder and one space, and what has to be done about it.

    ``gate`` is given a new content and the last common one, and returns the reason why the new one
    may not leave the machine, or ``None``. ``fold`` maps all paths that the file system takes for
    one to the same text. Events may come only while no procedure is under way.
    """

    def __init__(
        self,
        known: Iterable[CommonFile] = (),
        *,
        gate: Callable[[bytes, bytes], str | None] | None = None,
        fold: Callable[[str], str] = str,
    ) -> None:
        self._gate = gate
        self._fold = fold
        self._known: dict[str, CommonFile] = {}
        self._known_paths: dict[str, str] = {}
        self._local: dict[str, str] = {}
        self._sizes: dict[str, int] = {}
        self._folded: dict[str, str] = {}
        self._remote: dict[str, Remote] = {}
        self._remote_paths: dict[str, str] = {}
        self._came_from: dict[str, str] = {}
        self._dirty: dict[str, None] = {}
        self._waiting: set[str] = set()
        self.problems: dict[str, str] = {}
        """The reasons why some paths are left alone."""
        for one in known:
            self._learn(one)

    @property
    def known_paths(self) -> list[str]:
        """The paths that folder and space had in common."""
        return list(self._known)

    def last_text(self, path: str) -> bytes:
        """Return the last text that folder and space had in common at a path."""
        known = self._known.get(path)
        return known.base.text.encode() if known is not None and known.base is not None else b""

    def remote_path(self, file: str) -> str | None:
        """Return where a file of the space was last seen."""
        return self._remote_paths.get(file)

    # ------------------------------------------------------------------ events

    def saw_local(
        self, path: str, hashed: str | None, *, size: int = 0, came_from: str = ""
    ) -> None:
        """Note the content at a path of the folder, or ``None`` if no file is there.

        ``came_from`` is the path at which the same file lay before, if that is known.
        """
        self.problems.pop(path, None)
        self._set_local(path, hashed)
        self._sizes[path] = size
        if came_from:
            self._came_from[path] = came_from
        self._dirty[path] = None

    def saw_blocked(self, path: str, reason: str) -> None:
        """Note that a path of the folder is to be left alone, such as a link."""
        self.problems[path] = reason

    def saw_remote(self, path: str, remote: Remote | None) -> None:
        """Note the file at a path of the space, or ``None`` if there is none."""
        self._set_remote(path, remote)
        self._dirty[path] = None
        # The folder may have the file under its former name.
        former = self._known_paths.get(remote.id) if remote is not None else None
        if former is not None:
            self._dirty[former] = None

    # ------------------------------------------------------------------ state

    def _learn(self, known: CommonFile) -> None:
        self._known[known.path] = known
        self._known_paths[known.id] = known.path

    def _unlearn(self, path: str) -> None:
        known = self._known.pop(path, None)
        if known is not None and self._known_paths.get(known.id) == path:
            del self._known_paths[known.id]

    def _set_local(self, path: str, hashed: str | None) -> None:
        if hashed is None:
            if self._local.pop(path, None) is not None:
                self._folded.pop(self._fold(path), None)
        else:
            self._local[path] = hashed
            self._folded[self._fold(path)] = path

    def _set_remote(self, path: str, remote: Remote | None) -> None:
        old = self._remote.pop(path, None)
        if old is not None and self._remote_paths.get(old.id) == path:
            del self._remote_paths[old.id]
        if remote is not None:
            self._remote[path] = remote
            self._remote_paths[remote.id] = path

    def _remember(self, known: Sequence[CommonFile], forget: Sequence[str] = ()) -> Procedure[None]:
        """Record what is known, first on disk."""
        if known or forget:
            yield UpdateJournal(known, forget)
        were_files = [path for path in forget if path in self._known and self._known[path].base]
        for path in forget:
            self._unlearn(path)
        for one in known:
            self._learn(one)
        self._retry_displaced(were_files)

    def _retry_displaced(self, paths: Sequence[str]) -> None:
        """Try again what had no place in the folder as long as some paths were files."""
        if not paths or not self.problems:
            return
        gone = set(map(self._fold, paths))
        above = {folder for path in gone for folder in parents_of(path)}
        for blocked in [path for path in self.problems if path not in self._known]:
            folded = self._fold(blocked)
            if blocked in self._local or blocked not in self._remote:
                continue
            if folded in above or not gone.isdisjoint([folded, *parents_of(folded)]):
                del self.problems[blocked]
                self._dirty[blocked] = None

    # ------------------------------------------------------------------ decisions

    def plan(self) -> dict[Action, list[str]]:
        """Return what the paths that changed need."""
        return self._plan(sorted({*self._dirty, *self._waiting}))

    def _plan(self, paths: Iterable[str]) -> dict[Action, list[str]]:
        found: dict[Action, list[str]] = {action: [] for action in Action}
        for path in paths:
            action = self._action(path)
            if action is not None and path not in self.problems:
                found[action].append(path)
        return found

    def _action(self, path: str) -> Action | None:
        """Compare the contents of a path in folder and space with the last common one."""
        known, local, remote = self._known.get(path), self._local.get(path), self._remote.get(path)
        base = known.base.hash if known is not None and known.base is not None else None
        if remote is None:
            if local is None:
                return Action.FORGET if known is not None else None
            return Action.DROP if local == base else Action.ADD
        if local is None:
            return Action.DELETE if base is not None and remote.hash == base else Action.FETCH
        if local == remote.hash:
            return Action.ADOPT if local != base else None
        if base is None:
            return Action.COMPARE
        if local != base:
            return Action.WRITE
        return Action.FETCH

    def run(self) -> Procedure[None]:
        """Make folder and space equal.

        Files that change all the time may be left for the next run, as are deletions that wait.
        """
        procedures = {
            Action.FORGET: self._forget,
            Action.ADOPT: self._adopt,
            Action.COMPARE: self._compare,
            Action.ADD: self._add,
            Action.WRITE: self._write,
            Action.DROP: self._drop,
            Action.FETCH: self._fetch,
            Action.DELETE: self._delete,
        }
        for _ in range(_ROUNDS):
            paths = sorted({*self._dirty, *self._waiting})
            self._dirty.clear()
            yield from self._follow_local_renames(paths)
            yield from self._follow_remote_renames(paths)
            plan = self._plan(paths)
            yield from self._judge_deletions(plan)
            for action, needing in plan.items():
                for part in self._parts(needing):
                    yield from procedures[action](part)
            if not self._dirty:
                return

    def _judge_deletions(self, plan: dict[Action, list[str]]) -> Procedure[None]:
        """Leave only the deletions in the plan that are due; the others wait."""
        self._waiting = {*plan[Action.DELETE], *plan[Action.DROP]}
        for action in (Action.DROP, Action.DELETE):
            gone, in_space = set(plan[action]), action is Action.DELETE
            empties = all(path in gone or path.startswith(".") for path in self._known)
            verdict: Verdict = yield JudgeDeletions(
                gone, len(self._known), in_space, empties, self._is_vacant
            )
            for one in verdict.put_back:
                assert one.base is not None
                self._learn(one)
                self._set_remote(one.path, Remote(one.id, one.base.hash))
            plan[action] = sorted({*verdict.due, *[one.path for one in verdict.put_back]})
            self._waiting -= verdict.due

    def _is_vacant(self, path: str) -> bool:
        return path not in self._local and path not in self._remote

    def _parts(self, paths: Iterable[str]) -> Iterator[list[str]]:
        """Yield paths in parts that fit into memory."""
        part: list[str] = []
        size = 0
        for path in paths:
            remote = self._remote.get(path)
            part.append(path)
            size += max(self._sizes.get(path, 0), remote.size if remote is not None else 0)
            if len(part) == _FILES_AT_ONCE or size >= _BYTES_AT_ONCE:
                yield part
                part, size = [], 0
        if part:
            yield part

    # ------------------------------------------------------------------ renames

    def _follow_local_renames(self, paths: Sequence[str]) -> Procedure[None]:
        """Rename files of the space as those of the folder were."""
        gone = {
            known.base.hash: path
            for path in paths
            if (known := self._known.get(path)) is not None
            if known.base is not None and self._is_free(path)
        }
        sent: dict[str, str] = {}
        followed: dict[str, str] = {}
        for new in paths:
            old = self._former_path(new, gone)
            if old is None or old in sent or old in followed:
                continue
            place = self._remote_paths.get(self._known[old].id)
            if place == old and new not in self._remote:
                sent[old] = new
            elif place is not None and place != old:
                # It was renamed there too, and the folder will follow.
                followed[old] = new
        renamed: set[str] = (yield RenameFile(sent)) if sent else set()
        for old in sorted(renamed):
            self._set_remote(sent[old], self._remote[old])
            self._set_remote(old, None)
            followed[old] = sent[old]
        yield from self._rename_known(followed)

    def _former_path(self, new: str, gone: Mapping[str, str]) -> str | None:
        """Return the path at which a new file of the folder lay before."""
        came_from = self._came_from.pop(new, "")
        if new in self._known or new not in self._local or new in self.problems:
            return None
        is_moved = came_from in self._known and self._is_free(came_from)
        return came_from if is_moved else gone.get(self._local[new])

    def _rename_known(self, paths: Mapping[str, str]) -> Procedure[None]:
        """Remember files under their new paths."""
        known = [replace(self._known[old], path=new) for old, new in paths.items()]
        yield from self._remember(known, list(paths))
        self._dirty |= dict.fromkeys(paths.values())

    def _follow_remote_renames(self, paths: Sequence[str]) -> Procedure[None]:
        """Rename files of the folder as those of the space were."""
        moves: dict[str, str] = {}
        for old in paths:
            known = self._known.get(old)
            new = self._remote_paths.get(known.id) if known is not None else None
            if new is None or new == old or new in self._known or not self._is_free(new):
                continue
            if old not in self._local or old in self.problems:
                continue
            if self._clash(new) in (None, old):
                moves[old] = new
        moved: set[str] = (yield MoveFiles(moves)) if moves else set()
        yield from self._rename_known({old: moves[old] for old in sorted(moved)})
        for old in sorted(moved):
            self._set_local(moves[old], self._local[old])
            self._set_local(old, None)

    def _is_free(self, path: str) -> bool:
        return path not in self._local and path not in self.problems

    def _clash(self, path: str) -> str | None:
        """Return the file of the folder that the file system takes for another path."""
        other = self._folded.get(self._fold(path))
        return None if other == path else other

    # ------------------------------------------------------------------ from the folder

    def _read(self, paths: Sequence[str]) -> Procedure[dict[str, bytes]]:
        """Read files that may leave the machine."""
        found: _Contents = yield ReadFiles(paths)
        readable: dict[str, bytes] = {}
        for path, data in found.items():
            if isinstance(data, StepRefusal):
                self.problems[path] = data.reason
                continue
            self._set_local(path, None if data is None else content_hash(data))
            if data is None:
                self._dirty[path] = None
            elif self.may_leave(path, data):
                readable[path] = data
        return readable

    def may_leave(self, path: str, data: bytes) -> bool:
        """Return whether a content may leave the machine; if not, ``problems`` says why."""
        reason = self._gate(data, self.last_text(path)) if self._gate is not None else None
        if reason is not None:
            self.problems[path] = reason
        return reason is None

    def _add(self, paths: Sequence[str]) -> Procedure[None]:
        """Create files in the space."""
        contents = yield from self._read(paths)
        yield from self._remember((yield from self._added(contents)))

    def _added(self, contents: Mapping[str, bytes]) -> Procedure[list[CommonFile]]:
        if not contents:
            return []
        written: Mapping[str, WrittenCopy | StepRefusal] = yield AddFiles(contents)
        known: list[CommonFile] = []
        for path, one in written.items():
            if isinstance(one, StepRefusal):
                self.problems[path] = one.reason
                continue
            known.append(CommonFile(path, one.id, one.base))
            # With another file at the path, what is read there is both.
            is_only = path not in self._remote
            self._set_remote(path, Remote(one.id, one.hash if is_only else None))
            if not is_only:
                self._dirty[path] = None
        return known

    def _write(self, paths: Sequence[str]) -> Procedure[None]:
        """Write edits of the folder's files into the space."""
        contents = yield from self._read(paths)
        yield from self._remember((yield from self._written(contents)))

    def _written(self, contents: Mapping[str, bytes]) -> Procedure[list[CommonFile]]:
        if not contents:
            return []
        bases = {path: base for path in contents if (base := self._known[path].base) is not None}
        written: Mapping[str, WrittenCopy | StepRefusal | None] = yield WriteFiles(contents, bases)
        known: list[CommonFile] = []
        for path, one in written.items():
            if isinstance(one, StepRefusal):
                self.problems[path] = one.reason
                continue
            self._set_remote(path, None if one is None else Remote(one.id, one.hash))
            if one is not None:
                known.append(CommonFile(path, one.id, one.base))
            if one is None or one.hash != one.base.hash:
                self._dirty[path] = None
        return known

    def _delete(self, paths: Sequence[str]) -> Procedure[None]:
        """Delete files of the space that were deleted from the folder."""
        hashes = {path: hashed for path in paths if (hashed := self._remote[path].hash) is not None}
        deleted: Mapping[str, bool | StepRefusal] = yield DeleteFile(hashes)
        gone = [path for path, is_gone in deleted.items() if is_gone is True]
        for path, is_gone in deleted.items():
            if isinstance(is_gone, StepRefusal):
                self.problems[path] = is_gone.reason
                continue
            changed = None if is_gone else Remote(self._remote[path].id, None)
            self._set_remote(path, changed)
            if changed is not None:
                self._dirty[path] = None
        yield from self._remember([], gone)

    def _forget(self, paths: Sequence[str]) -> Procedure[None]:
        yield from self._remember([], paths)

    # ------------------------------------------------------------------ from the space

    def _adopt(self, paths: Sequence[str]) -> Procedure[None]:
        """Remember contents that are equal in folder and space."""
        found: _Contents = yield ReadFiles(paths)
        known: list[CommonFile] = []
        for path, data in found.items():
            hashed = content_hash(data) if isinstance(data, bytes) else None
            if isinstance(data, bytes) and hashed == self._remote[path].hash:
                known.append(CommonFile(path, self._remote[path].id, CommonBase.of(data)))
            elif isinstance(data, StepRefusal):
                self.problems[path] = data.reason
            else:
                self._set_local(path, hashed)
                self._dirty[path] = None
        yield from self._remember(known)

    def _compare(self, paths: Sequence[str]) -> Procedure[None]:
        """Reconcile files that folder and space have got independently of each other.

        A file of the folder that the space has had before is an old one. Of others, the lines of
        both sides are kept.
        """
        past: Mapping[str, set[str]] = yield PastHashes(paths)
        found: _Contents = yield ReadFiles(paths)
        old = [
            CommonFile(path, self._remote[path].id, CommonBase.of(data))
            for path, data in found.items()
            if isinstance(data, bytes) and content_hash(data) in past[path]
        ]
        yield from self._remember(old)
        self._dirty |= dict.fromkeys([one.path for one in old])
        yield from self._add([path for path in paths if path not in self._known])

    def _fetch(self, paths: Sequence[str]) -> Procedure[None]:
        """Put contents of the space into the folder."""
        expected = {
            path: (remote.id, remote.hash)
            for path in paths
            if (remote := self._remote.get(path)) is not None and remote.hash is not None
        }
        fetched: Mapping[str, Fetched] = yield FetchFiles(paths, expected)
        equal: list[CommonFile] = []
        coming: list[CommonFile] = []
        claimed: dict[str, str] = {}
        for path in paths:
            one, known, local = fetched.get(path), self._known.get(path), self._local.get(path)
            self._set_remote(path, None if one is None else Remote(one.id, one.base.hash))
            base = known.base if known is not None else None
            if one is None or (local is None and base is not None and base.hash == one.base.hash):
                self._dirty[path] = None
            elif one.base.hash == local:
                equal.append(CommonFile(path, one.id, one.base))
            elif (clash := self._clash(path) or claimed.get(self._fold(path))) is not None:
                self.problems[path] = f"this file system takes it for {clash!r}"
            else:
                claimed[self._fold(path)] = path
                coming.append(CommonFile(path, one.id, base, coming=one.base))
        yield from self._remember(equal)
        if not coming:
            return
        yield Stage({one.path: fetched[one.path].data for one in coming})
        yield from self._remember(coming)
        replaced: _Contents = yield ExchangeFiles([one.path for one in coming])
        yield from self._finish_exchange(replaced)

    def _finish_exchange(self, replaced: _Contents) -> Procedure[None]:
        """Record downloaded files as synced, after they were swapped into place.

        ``replaced`` has the contents that were swapped out. Local edits in them are saved first.
        """
        refused = yield from self._save_unseen(replaced)
        came = [
            CommonFile(path, known.id, known.coming)
            for path in replaced
            if path not in refused and (known := self._known[path]).coming is not None
        ]
        yield from self._remember(came)
        yield Unstage(list(replaced))
        for one in came:
            assert one.base is not None
            self._set_local(one.path, one.base.hash)
            self._dirty[one.path] = None

    def _save_unseen(self, taken: _Contents) -> Procedure[set[str]]:
        """Write contents into the space that were found in an exchange, and are not known there.

        Returns the paths at which the folder keeps what it had, because that was not possible.
        """
        unseen: dict[str, bytes] = {}
        refused: set[str] = set()
        for path, data in taken.items():
            known = self._known[path]
            if isinstance(data, StepRefusal):
                self.problems[path] = data.reason
                refused.add(path)
            elif data is not None and not _is_known(data, known.base, known.coming):
                unseen[path] = data
        sendable = {path: data for path, data in unseen.items() if self.may_leave(path, data)}
        edited = {
            path: data
            for path, data in sendable.items()
            if self._known[path].base is not None and not self._known[path].is_leaving
        }
        saved = {one.path for one in (yield from self._written(edited))}
        new = {path: data for path, data in sendable.items() if path not in saved}
        saved |= {one.path for one in (yield from self._added(new))}
        unsaved = sorted(unseen.keys() - saved)
        if unsaved:
            yield ExchangeFiles(unsaved)
        refused |= {*unsaved}
        yield from self._cancel_pending(sorted(refused))
        return refused

    def _cancel_pending(self, paths: Sequence[str]) -> Procedure[None]:
        """Clear the journal's marks of a download or removal in progress for these paths."""
        known = [replace(self._known[path], coming=None, is_leaving=False) for path in paths]
        yield from self._remember(
            [one for one in known if one.base is not None],
            [one.path for one in known if one.base is None],
        )

    def _drop(self, paths: Sequence[str]) -> Procedure[None]:
        """Take files out of the folder that were deleted from the space."""
        yield from self._remember([replace(self._known[path], is_leaving=True) for path in paths])
        yield from self._finish_removal((yield TakeAway(paths)))

    def _finish_removal(self, taken: _Contents) -> Procedure[None]:
        """Finish a removal: a file that was edited meanwhile is created in the space again."""
        refused = yield from self._save_unseen(taken)
        gone = [path for path in taken if path not in refused]
        yield from self._remember([], gone)
        yield Unstage(list(taken))
        for path in gone:
            self._set_local(path, None)
            self._dirty[path] = None

    # ------------------------------------------------------------------ another memory

    def resend_files(self) -> Procedure[None]:
        """Resend the journal's files to a memory that has lost them. Call it before ``run``."""
        for part in self._parts(self._differing()):
            found: Mapping[str, CommonFile | None] = yield ResendFiles(
                [self._known[one] for one in part]
            )
            # What is under way keeps its entry until ``recover`` has ended it.
            settled = {path: one for path, one in found.items() if not self._is_pending(path)}
            yield from self._remember(
                [one for one in settled.values() if one is not None],
                [path for path, one in settled.items() if one is None],
            )
            self._dirty |= dict.fromkeys(part)

    def forget_differing(self) -> None:
        """Forget the files that the memory has lost, so that ``plan`` shows no deletions."""
        for path in self._differing():
            self._unlearn(path)

    def _differing(self) -> list[str]:
        """Return the paths that the space does not have as the folder last had them."""
        return [
            path
            for path, known in sorted(self._known.items())
            if known.base is not None
            if (remote := self._remote.get(path)) is None
            or (remote.id, remote.hash) != (known.id, known.base.hash)
        ]

    def _is_pending(self, path: str) -> bool:
        known = self._known[path]
        return known.coming is not None or known.is_leaving

    # ------------------------------------------------------------------ after a crash

    def recover(self) -> Procedure[None]:
        """Finish what an earlier run had begun: before the first event."""
        begun = [one for path, one in self._known.items() if self._is_pending(path)]
        if not begun:
            return
        staged: Mapping[str, bytes | None] = yield ReadStaged([one.path for one in begun])
        came: dict[str, bytes | None] = {}
        left: dict[str, bytes | None] = {}
        stopped: list[str] = []
        for one in begun:
            data = staged[one.path]
            if one.is_leaving:
                is_done = data is not None
            else:
                # What is staged is the new content until the exchange, and then the old one.
                is_done = data is None or not _is_known(data, one.coming)
            if not is_done:
                stopped.append(one.path)
            elif one.is_leaving:
                left[one.path] = data
            else:
                came[one.path] = data
        yield from self._cancel_pending(stopped)
        yield Unstage(stopped)
        if came:
            yield from self._finish_exchange(came)
        if left:
            yield from self._finish_removal(left)


def _is_known(data: bytes, *bases: CommonBase | None) -> bool:
    """Return whether a content is one of those that the space has."""
    return content_hash(data) in [base.hash for base in bases if base is not None]
