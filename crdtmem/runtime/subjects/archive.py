"""Removes the events of erased subjects from the archive, and records when that is complete.

The member that cuts streams reads every slice of the cluster, including those of deleted streams
and those whose cut was lost in a crash. Object storage lists a missing or unmounted folder as
empty, so the slices that were read must also hold all events that the state says are archived.
Otherwise the erasure stays pending.

A member that has not joined an erasure yet may still archive the subject's events. So the archive
is erased at once, but completion is recorded only after a run that began when all members had
joined the erasure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from functools import partial

from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.subjects import ARCHIVED
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.engine import Engine
from crdtmem.errors import ConfigError, CrdtmemError, HistoryGap, StoreCorrupt, Unreachable
from crdtmem.runtime.archive_record import archivist, is_given_up
from crdtmem.runtime.executor import Executor, InStore, Procedure
from crdtmem.runtime.subjects.receipts import in_archive
from crdtmem.runtime.subjects.waits import ARCHIVE, note_wait
from crdtmem.store.streams.archive import (
    ARCHIVE_NEEDED_HINT,
    Archive,
    Extent,
    Outline,
    Shown,
    extent_of,
    is_whole,
)


class ArchiveErasure:
    """Erases the archive for one executor: see the module."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        # The slices that were cleaned for the erasures ``_cleaned_for``: a repeated run skips them.
        self._clean: dict[str, Outline] = {}
        self._cleaned_for: frozenset[str] = frozenset()

    def run(self, places: Callable[[], Iterable[SpaceKey]]) -> Procedure[bool]:
        """Erase the archive if this member cuts streams; return whether erasures still wait for it.

        ``places`` returns all streams. A failure is recorded for all members, and raised.
        """
        executor, engine = self._executor, self._executor.engine
        erased, epoch = engine.replica.erased, engine.epoch
        new = frozenset(erased.erasures.keys() - erased.archived)
        if executor.archive.storage is None:
            new = frozenset(in_archive(engine))
        if new and archivist(engine, epoch.lowest_live_member()) == epoch.own:
            try:
                yield from self._erase(engine, new, places())
            except CrdtmemError as error:
                note_wait(executor, ARCHIVE, _reason(error))
                raise
        else:
            self._clean = {}
        note_wait(executor, ARCHIVE, "")
        return bool(new)

    def _erase(
        self, engine: Engine, new: frozenset[str], places: Iterable[SpaceKey]
    ) -> Procedure[None]:
        executor, archive = self._executor, self._executor.archive
        erased, known = copy(engine.replica.erased), engine.state.vector.copy()
        # The shards of a split share the archive: the slices of a tenant that has left still count.
        erased.drops = []
        is_skipped = archive.storage is None and is_given_up(engine.state)
        if archive.storage is None and not is_skipped:
            name = engine.epoch.name_of(engine.replica_id) or "the member that cuts streams"
            raise ConfigError(f"{name} has no archive", hint=ARCHIVE_NEEDED_HINT)
        if not new <= self._cleaned_for:
            self._clean, self._cleaned_for = {}, new
        joined_by_all = [
            one
            for one in sorted(new)
            if all(erased.has_seen(one, member) for member in engine.epoch.present)
        ]
        if not is_skipped:
            extents = [extent_of(engine.state, *place) for place in places]
            yield from self._erase_slices(extents, known, erased.shown_event)
        if engine is executor.engine:
            for record in erased.record_transactions(ARCHIVED, dict.fromkeys(joined_by_all, True)):
                executor.attempt(partial(engine.submit, None, record, executor.steady_us()))

    def _erase_slices(
        self, extents: Iterable[Extent], known: VersionVector, shown: Shown
    ) -> Procedure[None]:
        archive = self._executor.archive
        yield InStore(archive.check_owners, apart=True)
        if not archive.may_delete:
            raise HistoryGap(
                "this memory was restored, and its original may still use the archive",
                hint="wait three minutes",
            )
        outlines: dict[str, list[Outline]] = {}
        failure: CrdtmemError | None = None
        for folder in (yield InStore(partial(archive.ask, Archive.folders), apart=True)):
            outlines[folder] = []
            discard = partial(archive.ask, Archive.discard_partial, folder, known)
            yield InStore(discard, apart=True)
            listing = partial(archive.ask, Archive.names, folder, known)
            for name in (yield InStore(listing, apart=True)):
                try:
                    outline = yield from self._erase_slice(name, shown)
                    outlines[folder].append(outline)
                except (HistoryGap, StoreCorrupt) as error:
                    failure = failure or error
        if failure is not None:
            raise failure
        for extent in extents:
            _require_slices(archive, extent, outlines.get(extent.folder))

    def _erase_slice(self, name: str, shown: Shown) -> Procedure[Outline]:
        if name not in self._clean:
            rewrite = partial(self._executor.archive.ask, Archive.rewrite, name, shown)
            name, outline = yield InStore(rewrite, apart=True)
            self._clean[name] = outline
        return self._clean[name]


def _require_slices(archive: Archive, extent: Extent, outlines: list[Outline] | None) -> None:
    """Raise ``HistoryGap`` if the archive lacks slices of a stream.

    ``outlines`` describes the slices that were found; it is ``None`` if the folder is missing.
    """
    # A local directory stays when its last slice is deleted. If it is missing, it was moved or
    # unmounted, and may still hold slices.
    is_away = outlines is None and archive.is_local and bool(extent.end)
    if is_away or not is_whole(extent, outlines or ()):
        raise HistoryGap(
            f"the archive lacks slices in its folder {extent.folder}",
            hint="mount or restore it; if they are lost for good, cut the stream "
            f"{extent.stream!r:.60} of the space {'/'.join(extent.space)!r:.60} "
            f"at the cursor {Context(extent.end)}",
        )


def _reason(error: CrdtmemError) -> str:
    # Errors of the storage include a duration, and a recorded reason must not change each time.
    is_failure = isinstance(error, Unreachable)
    return "the archive fails or cannot be reached" if is_failure else error.message
