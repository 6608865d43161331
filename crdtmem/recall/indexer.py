"""Keeps the recall indexes of one memory up to date with the published facts.

Publishing only notes which facts changed, so it costs writes almost nothing. The index of a space
reads them when a question arrives or shortly afterwards, a slice at a time, on a thread of its own.
A question waits for few changes; with many it is answered from what the index holds, and the answer
says how far that is behind (see ``search``). A quick index works on the event loop instead.

An index that is new, damaged or behind is compared with the state and brought up to it. This is not
needed if the digest of its space is the one that it had at the last shutdown. An index whose files
fail is deleted, and the next question builds it again. During a rebuild the old index answers.

Indexes are closed when they take too much (see ``open_indexes``). The files of a closed index are
*outdated* once its space has changed (``indexed_spaces`` has all states). They are *tidied*, so
that they hold no removed text: soon after a fact was deleted, after a start, and during an erasure.
Open indexes are looked after by ``index_scrubber`` and ``embedding_retries``.

Invariants:

- The context of an answer is one that its index held exactly. Equal contexts, questions and models
  give equal answers.
- A question waits for more than ``_MAX_AWAITED_FACTS`` facts only if it demands a context.
- Recovery of a memory never needs an index, and a failure here never stops a memory.
- A space without facts has no index. Nothing is kept of a closed index without files.
- A commit costs what it changed; an erasure opens only indexes whose files may hold erased data.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Mapping
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from itertools import filterfalse, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.batch import Batch, SpaceName
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.entries import VECTOR, as_siblings
from crdtmem.crdt.facts.moves import first_dot
from crdtmem.crdt.facts.user_spaces import main_space_of, user_space
from crdtmem.crdt.policy import ERASURES_SPACE, SYSTEM_SPACE, policy_space
from crdtmem.crdt.subjects import ERASURE
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    Closed,
    ConditionFailed,
    ConfigError,
    CrdtmemError,
    Overloaded,
    StoreError,
    StoreFull,
    StoreLocked,
    StoreReadOnly,
    UnknownName,
)
from crdtmem.recall.embedders import DEFAULT_EMBEDDER, is_quick, make_embedder, travels
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.recall.embedding_retries import EmbeddingRetries, ModelProbe
from crdtmem.recall.fact_documents import documents, is_turn
from crdtmem.recall.index_folders import (
    REBUILT_FACTS,
    SMALL_FACTS,
    VECTORS,
    CloseMarker,
    Folders,
    read_marker,
    remove_columns,
    remove_folder,
    remove_texts,
    write_marker,
)
from crdtmem.recall.index_scrubber import IndexScrubber, delay_scrub
from crdtmem.recall.index_state import CallbackSubscription, FollowedIndex
from crdtmem.recall.indexed_spaces import IndexedSpaces, IndexState
from crdtmem.recall.labels import LABELLED
from crdtmem.recall.model_health import ModelHealth
from crdtmem.recall.recent_questions import forget_questions
from crdtmem.replica.effects import Alarm
from crdtmem.replica.facts.users import keys_in
from crdtmem.replica.paging import in_parts
from crdtmem.runtime.asyncio_runtime import Runtime

# The modules of an index are imported with the first one, on the indexes' thread.
if TYPE_CHECKING:
    from crdtmem.api.facts.search_query import IndexReport
    from crdtmem.recall.documents import SearchDocument
    from crdtmem.recall.embedders.base import Embedder
    from crdtmem.recall.index_keeper import IndexKeeper

Progress = Callable[[int, int], Awaitable[None]]
"""Called with the number of facts that have been read, and the number of all to read."""

_FACT: Final = FactType()
_SLICE: Final = 500
_MAX_AWAITED_FACTS: Final = 2_000
"""A question waits for at most so many changed facts: some hundreds of milliseconds."""
_LAGGING_TURNS: Final = 8
_FOLLOW_DELAY_S: Final = 0.2
_MODEL_BYTES: Final = 100 << 20
"""What loading the default model takes at its peak."""
_LARGE_MODEL_BYTES: Final = 1 << 30

_OPENED_AT_START: Final = 8
_SAVED_AT_CLOSE: Final = 200
"""A memory that closes saves the columns of so many recent users, so that it closes quickly."""


class Searched[T](NamedTuple):
    """The result of a search, with the state of its index as ``RecallPage`` has it."""

    found: T
    context: Context | None
    behind: int
    degraded: str
    model: str


class RecallIndexer:
    """The recall indexes of a memory. Belongs to its event loop; opens indexes on demand."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self._folders = Folders(runtime.store.url)
        self._embedder: ModelChoice | Embedder | None = ModelChoice(DEFAULT_EMBEDDER)
        self.health = ModelHealth()
        self.chosen_model = DEFAULT_EMBEDDER
        """The name by which the model was chosen, known without loading it; empty for none."""
        self._thread: Executor | None = None
        # The work that the thread has not finished, also that of cancelled callers.
        self._unfinished: set[asyncio.Future[Any]] = set()
        self._spaces = IndexedSpaces()
        self._indexes = self._spaces.open
        self._scrubber = IndexScrubber(self, self._indexes)
        self._retries = EmbeddingRetries(self, self._indexes, self._note_retried)
        self._probe = ModelProbe(runtime, self.health, self._probe_model)
        # The work of ``_follow``: open indexes with changes to read; and closed ones, of stored
        # spaces that lost facts and of awaited spaces that got one.
        self._behind: dict[SpaceName, None] = {}
        self._to_open: dict[SpaceName, None] = {}
        self._opening, self._loading, self._surveying = (asyncio.Lock() for _ in range(3))
        self._listener = CallbackSubscription(self._published)
        self._following = self._is_surveyed = False
        self._has_opened = self._has_model = self._closed = False
        self.steps = 0
        """Grows whenever work for any question or index begins or ends."""
        # Called with a number of bytes before the model takes them; may raise ``Overloaded``.
        self.require_room: Callable[[int], None] = lambda _: None
        # Called with a space whose answers may have changed; with ``None`` for all spaces.
        self.on_change: list[Callable[[SpaceName | None], None]] = []
        # Called with a space whose index is up to date again, vectors included. The callbacks
        # delay the indexes, so they must be quick.
        self.on_settled: list[Callable[[SpaceName], Awaitable[None]]] = []
        # Called once the model is loaded, before it is used.
        self.on_model_loaded: list[Callable[[], Awaitable[None]]] = []
        runtime.before_close.append(self.close)
        runtime.idle_tables.on_round.append(self._close_idle)
        runtime.on_redacted.append(lambda _: runtime.purge(self._purge_erased))
        if self._folders.exist:
            # A process that never searches may still delete a text that saved columns hold.
            self._subscribe()

    def use(self, embedder: str | ModelChoice | Embedder | None) -> None:
        """Set the embedding model: one that is loaded by its name when needed, or an object.

        Has to be called before the first question. ``None`` switches recall off; questions then
        raise ``ConfigError``.
        """
        assert not self._indexes, "indexes are open, and of another model"
        self._embedder = ModelChoice.of(embedder) if isinstance(embedder, str) else embedder
        self.chosen_model = "" if self._embedder is None else self._embedder.name

    def note_memory(self, used_bytes: int, limit_bytes: int) -> None:
        """Adapt the memory for indexes to that of the process; a limit of 0 means none."""
        if limit_bytes:
            self._indexes.note_memory(used_bytes, limit_bytes, elapsed_us())
            self._begin_following()

    def _close_idle(self, before_us: int) -> None:
        """Close the small indexes that were not used since a time, if their tables are packed.

        An index that can neither be saved nor be built again quickly stays open.
        """

        def may_close(index: FollowedIndex) -> bool:
            table = self.runtime.engine.state.find(index.space, _FACT.code)
            if table is None or not table.packed:
                return False
            return index.keeper.folder is not None or table.size < REBUILT_FACTS

        self._indexes.note_idle(before_us, may_close)
        self._begin_following()

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the open indexes."""
        return self._indexes.size_bytes

    def limit_indexes(self, most_bytes: int) -> None:
        """Limit the memory of the small open indexes, and that of the large ones."""
        self._indexes.limit(most_bytes)

    async def close(self) -> None:
        """Save and close all indexes. Idempotent."""
        was_closed, self._closed = self._closed, True
        while self._to_open:
            self._remove_columns(self._to_open.popitem()[0])
        forget_questions()
        self._notify_changed(None)
        if self._has_opened and not was_closed:
            await self._write_latest()
        for index in [one for one in self._indexes.all() if one.keeper.is_small][:-_SAVED_AT_CLOSE]:
            index.keeper.is_worth_saving = False
        for index in self._indexes.all():
            self._spaces.note_closing(index)
            await self._close_index(index)
        for index in self._spaces.replacements():
            self._spaces.set_replacement(index.space, None)
            await self._close_index(index, keep=False)
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.shutdown()

    def _remove_columns(self, space: SpaceName) -> None:
        """Delete the saved columns of a closed index that will not be tidied."""
        try:
            if space not in self._indexes:
                remove_columns(self._folders.of(space))
        except StoreError as error:
            self.warn(error)

    async def _write_latest(self) -> None:
        """Record the spaces whose indexes the next start opens; large ones come first."""
        asked = (index.space for index in reversed(self._indexes.all()) if not index.is_visited)
        latest = list(islice(filter(self.has_facts, asked), _OPENED_AT_START))
        try:
            await self.on_thread(self._folders.write_latest, latest)
        except StoreError as error:
            self.warn(error)

    async def _close_index(self, index: FollowedIndex, *, keep: bool = True) -> None:
        """Close an index that is no longer in use, after the last question that holds it.

        With ``keep``, first apply a short backlog and save, so that the next process need not
        compare.
        """
        async with index.lock:
            if index.closed:
                return
            index.closed = True
            if index.keeper.is_small and not index.keeper.has_files:
                return
            marker = None
            try:
                self._note_lacking(index)
                if keep and len(index.stale) <= _SLICE:
                    # The next process computes the vectors.
                    removed, new, kept = self._changes(index, [*index.stale])
                    digest = self._digest(index.space)
                    await self.on_thread(
                        partial(index.keeper.apply, removed, new, digest, kept, embed=False)
                    )
                else:
                    await self.on_thread(index.keeper.forget_columns)
                marker = await self.on_thread(partial(index.keeper.close, keep=keep))
            except StoreError as error:
                # Nothing is lost: the next process builds the index again from the state.
                self.warn(error)
            finally:
                if keep and index.keeper.has_files:
                    self._note_stored(index.space, marker)

    def _note_stored(self, space: SpaceName, marker: CloseMarker | None) -> None:
        """Note that a closed index has files, and whether they are outdated."""
        is_current = marker is not None and marker.digest == self._digest(space)
        state = IndexState.STORED if is_current else IndexState.OUTDATED
        self._spaces.note_files(space, state, () if marker is None else marker.speakers)

    def warn(self, error: CrdtmemError) -> None:
        """Raise the alarm ``recall`` for a failure that must not stop the memory."""
        self.runtime.alarm(Alarm("recall", str(error), {"code": error.code}))

    async def on_thread[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Run a function on the indexes' thread and return its result."""
        if self._thread is None:
            self._thread = self.runtime.new_thread("crdtmem-recall")
        done = asyncio.get_running_loop().run_in_executor(self._thread, partial(work, *arguments))
        self._unfinished.add(done)
        done.add_done_callback(self._unfinished.discard)
        self.steps += 1
        try:
            # Shielded: what is recorded as indexed must be indexed even if the caller is cancelled.
            return await asyncio.shield(done)
        finally:
            self.steps += 1
            self.watch_model()

    def watch_model(self) -> None:
        """If the model fails, log why, and try it again until it works; this clears its alarm."""
        if self.health.failure and not self._closed:
            self._probe.start()

    async def _probe_model(self) -> None:
        if self._has_model:
            await self.on_thread(self.health.probe, await self.model())

    async def in_turns[T](self, work: Generator[None, None, T]) -> T:
        """Run work on the event loop, a slice at a time, and return its result."""
        while True:
            try:
                next(work)
            except StopIteration as done:
                result: T = done.value
                return result
            self.steps += 1
            await asyncio.sleep(0)

    async def work_on[T](self, index: FollowedIndex, work: Callable[..., T], *arguments: Any) -> T:
        """Run a function of an index on the thread; discard the index on a ``StoreError``."""
        try:
            return await self.on_thread(work, *arguments)
        except StoreError as error:
            await self._discard(index, error)
            raise

    async def read[T](self, index: FollowedIndex, work: Callable[..., T], *arguments: Any) -> T:
        """Do as ``work_on`` for short work on a locked index, on the event loop if that is quick.

        Changing threads would take a third of its time. The thread must be idle: it may still be
        changing this index for a caller that was cancelled, or hold the lock of the tokenizer.
        """
        if self._unfinished or not index.keeper.is_quick:
            return await self.work_on(index, work, *arguments)
        return work(*arguments)

    async def _discard(self, index: FollowedIndex, error: StoreError) -> None:
        """Close an index whose files failed; delete them unless the disk was the cause."""
        if index.closed:
            return
        index.closed = True
        if self._indexes.get(index.space) is index:
            self._spaces.note_closing(index)
            self._note_stored(index.space, None)
        is_damaged = not isinstance(error, StoreFull | StoreLocked | StoreReadOnly)
        try:
            # At once, because the next index opens the same files.
            await self.on_thread(_abandon, index.keeper, is_damaged)
        except StoreError as again:
            self.warn(again)

    # ------------------------------------------------------------------ following

    def _notify_changed(self, space: SpaceName | None) -> None:
        for notify in self.on_change:
            notify(space)

    def _published(self, batches: Iterable[Batch]) -> None:
        """Note which facts were published; without batches, a whole state was joined."""
        has_batches = has_erasures = False
        for batch in batches:
            has_batches = True
            for segment in batch.segments:
                keys = segment.written_keys
                if segment.datatype == _FACT.code:
                    self._note_facts(segment.space, keys, removes=segment.values is None)
                elif segment.space == SYSTEM_SPACE:
                    # A policy changes how facts are read, also below its space.
                    if any(map(policy_space, keys)):
                        self._notify_changed(None)
                elif segment.space == ERASURES_SPACE:
                    has_erasures |= any(key.startswith(ERASURE) for key in keys)
        if not has_batches:
            self._note_joined_state()
        elif has_erasures and self.runtime.engine.replica.erased.has_authors:
            self._note_pseudonyms()
        self._begin_following()

    def _note_pseudonyms(self) -> None:
        """Mark the facts of erased speakers as stale, and drop the answers that may name them.

        An author gets a pseudonym without a delta, in a pass that each node makes in its own time.
        Answers do not wait for that pass, so that they are equal at equal contexts.
        """
        for index in (*self._indexes.all(), *self._spaces.replacements()):
            if self._names_erased_author(index.speakers):
                self._note_all_later(index)
        self._notify_changed(None)

    def _note_all_later(self, index: FollowedIndex) -> None:
        # The keys in memory follow later: reading a thousand tables would stall the loop.
        index.note(index.held)
        index.lacks_keys = True
        self._behind[index.space] = None

    def _note_facts(self, space: SpaceName, keys: Iterable[str], *, removes: bool) -> None:
        record = self._spaces.get(space)
        if record is not None:
            for index in (record.index, record.replacement):
                if index is not None:
                    index.note(keys)
                    self._behind[space] = None
            if record.index is None and record.has_closed_files:
                self._spaces.note_changed(space)
                if removes:
                    self._to_open[space] = None
        elif removes and not self._is_surveyed:
            self._remove_columns(space)
        if not removes and space in self._spaces.awaited:
            self._to_open[space] = None
        self._notify_changed(space)

    def _note_joined_state(self) -> None:
        """Mark all facts as stale in the spaces that a new state may have changed."""
        for index in (*self._indexes.all(), *self._spaces.replacements()):
            is_equal = index.context is not None and index.keeper.digest == self._digest(
                index.space
            )
            if not is_equal or self._names_erased_author(index.speakers):
                self._note_all_later(index)
        stored = self._spaces.with_closed_files()
        for space in stored:
            self._spaces.note_changed(space)
        self._to_open.update(dict.fromkeys([*stored, *self._spaces.awaited]))
        self._notify_changed(None)

    def _note_lacking(self, index: FollowedIndex) -> None:
        if index.lacks_keys:
            index.lacks_keys = False
            table = self.runtime.engine.replica.state.find(index.space, _FACT.code)
            index.note(() if table is None else keys_in(table))

    def _begin_following(self) -> None:
        if self._following or self._closed:
            return
        if self._to_open or self._behind or self._indexes.excess() is not None:
            self._following = True
            self.runtime.spawn(self._follow())

    async def _follow(self) -> None:
        """Index the changes after a short delay, in which writers can go on."""
        try:
            await asyncio.sleep(_FOLLOW_DELAY_S)
            for space in [*self._behind]:
                index = self._indexes.get(space)
                if index is not None and (index.stale or index.lacks_keys):
                    await self._catch_up(index)
                    await self._notify_settled(index)
                else:
                    self._behind.pop(space, None)
            await self._make_room()
            while self._to_open and not self._closed:
                # Facts that were removed from memory must not stay in files for long.
                space, _ = self._to_open.popitem()
                is_first = space in self._spaces.awaited and self.has_facts(space)
                if is_first or await self._tidy_without_index(space):
                    async with self.holding(space, is_visit=not is_first):
                        await self._notify_settled(await self.ready(space, whole=True))
        except Closed:
            return
        except (StoreError, Overloaded) as error:
            self.warn(error)
        finally:
            self._following = False
        # Changes published meanwhile did not start another run.
        self._begin_following()

    async def _notify_settled(self, index: FollowedIndex) -> None:
        """Call ``on_settled`` if the index is up to date, vectors included."""
        if not (index.stale or index.closed or index.keeper.is_away):
            for notify in [*self.on_settled]:
                await notify(index.space)

    @property
    def backlog(self) -> int:
        """The number of facts that the open indexes have yet to read."""
        return sum(len(self._indexes[each].stale) for each in self._behind if each in self._indexes)

    @property
    def is_loading(self) -> bool:
        """Whether the model is being loaded."""
        return self._loading.locked()

    def is_open(self, space: SpaceName) -> bool:
        """Return whether the index of a space is open."""
        return space in self._indexes

    def is_quick(self, space: SpaceName, *, may_lag: bool = False) -> bool:
        """Return whether ``search`` returns at once: the index is up to date, idle and quick."""
        index = self._indexes.get(space)
        if index is None or index.lacks_keys or index.context is None:
            return False
        is_current = may_lag or not index.stale
        is_idle = not (self._unfinished or index.lock.locked())
        return is_current and is_idle and index.complete and index.keeper.is_quick

    def watermark(self, space: SpaceName) -> Context | None:
        """Return the context that a space's index holds exactly, ``None`` if there is none."""
        index = self._indexes.get(space)
        return None if index is None else index.context

    def engine_replaced(self) -> None:
        """Follow the engine that replaced the former one.

        All facts are compared again, because the new state may lack some that the old one held.
        """
        if self._has_opened or self._spaces or self._spaces.awaited or self._folders.exist:
            self._subscribe()
            self._published(())

    async def _note_retried(self, index: FollowedIndex) -> None:
        self._notify_changed(index.space)
        await self._notify_settled(index)

    def facts_in(self, space: SpaceName) -> Mapping[str, Any]:
        """Return the fields of a space's facts by key, for reading before the next ``await``.

        A table that one slice can read stays packed.
        """
        table = self.runtime.engine.replica.state.find(space, _FACT.code)
        if table is None:
            return {}
        return table.view().slots if table.size <= _SLICE else table.slots

    def _note_all(self, index: FollowedIndex) -> None:
        index.note(index.held)
        index.lacks_keys = True
        self._note_lacking(index)
        self._behind[index.space] = None

    async def _catch_up(self, index: FollowedIndex, progress: Progress | None = None) -> None:
        """Index all changes noted by now.

        Works in slices, so that questions may hold the index in between. Several tasks may do this
        at once. Each ends when the changes that it found are indexed, whichever task did it.
        """
        self._note_lacking(index)
        before = index.facts_read
        goal = before + len(index.stale)
        while True:
            async with index.lock:
                if index.closed:
                    return
                self._note_lacking(index)
                if index.facts_read >= goal and (index.stale or index.context is not None):
                    break
                keys = list(islice(index.stale, _SLICE))
                index.facts_read += len(keys)
                removed, new, kept = self._changes(index, keys)
                # Only an index without a backlog holds a state that memory was in.
                context = None if index.stale else self.runtime.engine.replica.context
                index.context = None
                digest = b"" if context is None else self._digest(index.space)
                run = self.read if index.keeper.applies_quickly(removed, new) else self.work_on
                await run(index, index.keeper.apply, removed, new, digest, kept)
                index.context = context
                if not index.stale:
                    index.stale.clear()  # An emptied dict keeps its memory until then.
                self._indexes.note_size(index)
                self.runtime.note_long_lived(len(new))
            if progress is not None:
                await progress(min(index.facts_read, goal) - before, goal - before)
        if not index.complete:
            if index.has_loaded_texts or not index.keeper.is_small:
                # The last process may have left texts without vectors.
                await self._retries.embed_missing(index)
            is_costly = index.keeper.has_lasting_files or len(index.held) >= REBUILT_FACTS
            if index.keeper.is_small and is_costly:
                # It may stay open for days, and a crash would lose all that was computed.
                await self._save(index)
            index.complete = True
        self._schedule_work(index)

    async def _save(self, index: FollowedIndex) -> None:
        """Save a small index, which goes on without its files if the disk fails."""
        try:
            async with index.lock:
                if not index.closed:
                    await self.on_thread(index.keeper.save)
                    if len(index.held) >= REBUILT_FACTS and not index.has_loaded_texts:
                        await self.on_thread(index.keeper.save_columns)
        except StoreError as error:
            self.warn(error)

    def _schedule_work(self, index: FollowedIndex) -> None:
        """Plan the scrub and the embedding that an index needs."""
        if index.closed:
            return
        if self._indexes.get(index.space) is index and not (index.stale or index.lacks_keys):
            self._behind.pop(index.space, None)
        self._scrubber.plan(index)
        self._retries.plan(index)

    def _digest(self, space: SpaceName) -> bytes:
        """Return the digest of a space's state, which is equal in the next process."""
        return self.runtime.engine.replica.state.digest_of(space).hex().encode() + LABELLED

    def _changes(
        self, index: FollowedIndex, keys: Iterable[str]
    ) -> tuple[list[int], list[SearchDocument], list[SearchDocument]]:
        """Return the dots to remove, and the new and kept documents of keys; clear their notes."""
        slots = self.facts_in(index.space)
        removed: list[int] = []
        new: list[SearchDocument] = []
        kept: list[SearchDocument] = []
        erased = self.runtime.engine.replica.erased
        for key in keys:
            index.stale.pop(key, None)
            before, now = (
                index.held.get(key, ()),
                documents(key, erased.shown_fields(slots.get(key))),
            )
            if erased.has_authors and index.has_other_speaker(now):
                # The index stores the speaker with the text, so the text is indexed again.
                removed += before
                before = ()
            dots = tuple([document.dot for document in now])
            removed += [dot for dot in before if dot not in dots]
            for document in now:
                (kept if document.dot in before else new).append(document)
            index.hold(key, dots)
        return removed, new, kept

    # ------------------------------------------------------------------ opening

    async def _open(self, space: SpaceName) -> FollowedIndex:
        """Return the index of a space; one opened here has yet to be compared with memory."""
        index = self._indexes.get(space)
        if index is None:
            await self._make_room()
            async with self._opening:
                index = self._indexes.get(space) or await self._open_new(space)
        return index

    @asynccontextmanager
    async def holding(
        self, space: SpaceName, *, is_visit: bool = False
    ) -> AsyncIterator[FollowedIndex]:
        """Open the index of a space, and keep it from being closed for others within the block.

        A visit does not count as a use: see ``open_indexes``.
        """
        held = self._indexes.held
        held[space] += 1
        try:
            index = await self._open(space)
            index.held_at_us = self.runtime.steady_us()
            if not is_visit:
                self._indexes.note_use(index)
            yield index
        finally:
            held[space] -= 1
            if not held[space]:
                del held[space]
        await self._make_room()

    async def _make_room(self) -> None:
        """Close the least recently used indexes until the others are within their allowance."""
        while self._indexes.excess() is not None:
            async with self._opening:
                index = self._indexes.excess()
                if index is not None:
                    await self._evict(index)

    async def _evict(self, index: FollowedIndex) -> None:
        """Close an index. The caller holds ``_opening``, so that it is not opened meanwhile."""
        self._spaces.note_closing(index)
        self._behind.pop(index.space, None)
        self._retries.cancel(index.space)
        try:
            # It may stay closed for long, and deleted texts must not stay in its files.
            await self._scrubber.scrub_or_warn(index)
        finally:
            await self._close_index(index)

    def has_facts(self, space: SpaceName) -> bool:
        """Return whether a space holds facts; otherwise it needs no index."""
        return self._facts_count(space) > 0

    async def nothing_found(self, space: SpaceName) -> tuple[Context, str]:
        """Return context and model for the answer about a space without facts."""
        model = await self.model_name()
        self._subscribe()
        self._spaces.awaited[space] = None
        return self.runtime.engine.replica.context, model

    @property
    def replicates_vectors(self) -> bool:
        """Whether vectors are replicated with the facts: see ``Embedder.travels``."""
        return travels(self._embedder)

    async def model(self) -> Embedder:
        """Return the embedder, and load it at the first call.

        Raises ``ConfigError`` if recall is switched off, ``Overloaded`` if there is no memory for
        the embedder, and ``Closed`` after ``close``.
        """
        if self._closed:
            raise Closed("this memory is closed", hint="open it again")
        if self._embedder is None:
            raise ConfigError(
                "recall is switched off here", hint="set recall.model, or ask another node"
            )
        async with self._loading:
            if isinstance(self._embedder, ModelChoice):
                self.require_room(_LARGE_MODEL_BYTES if self._embedder.is_large else _MODEL_BYTES)
                self._embedder = await self.on_thread(make_embedder, self._embedder)
            if not self._has_model:
                await self.on_thread(import_module, "crdtmem.recall.index_keeper")
                for note_loaded in self.on_model_loaded:
                    await note_loaded()
                self._has_model = True
        return self._embedder

    async def model_name(self) -> str:
        """Return the embedder's name and version."""
        embedder = await self.model()
        from crdtmem.recall.index_keeper import model_name

        return model_name(embedder)

    def written_vector(
        self, main_space: SpaceName, user: str | None, fact_id: str, dot: int
    ) -> Any:
        """Return the vector written with a claim; ``None`` if the claim is gone or has none."""
        if not self.replicates_vectors:
            return None
        for space in (main_space, user_space(main_space, user)) if user else (main_space,):
            table = self.runtime.engine.replica.state.find(space, _FACT.code)
            place: Any = None if table is None else table.slots.get(fact_id)
            for said in as_siblings(None if place is None else place.get(CLAIM)):
                if first_dot(said) == dot:
                    return said[2].metadata.get(VECTOR)
        return None

    async def temporary(self) -> IndexKeeper:
        """Return an empty index in memory, for one question."""
        return await self.on_thread(_new_keeper, await self.model(), self.health)

    async def _open_new(self, space: SpaceName) -> FollowedIndex:
        await self.model()
        self._subscribe()
        if not self._has_opened:
            self._has_opened = True
            if not self._folders.exist:
                # Even after a crash, the next start then loads the model before any question.
                await self._write_latest()
            elif not self._is_surveyed:
                self.runtime.spawn(self._tidy_left_columns())
        index = await self._load_index(space, self._folders.of(space))
        index.is_visited = True
        self._spaces.note_opened(index)
        self._to_open.pop(space, None)
        return index

    def _subscribe(self) -> None:
        if self._listener not in self.runtime.subscriptions:
            self.runtime.subscriptions.append(self._listener)

    async def _load_index(self, space: SpaceName, folder: Path | None) -> FollowedIndex:
        """Load the index in a folder, and mark all facts as stale unless its digest is current."""
        is_large = self.is_large(space)
        make = partial(_new_keeper, await self.model(), self.health, folder, is_large=is_large)
        try:
            keeper = await self._open_keeper(make)
        except StoreError:
            # Nothing is lost with a damaged index: the next one is built from the state.
            assert folder is not None, "only files fail"
            await self.on_thread(remove_folder, folder)
            keeper = await self._open_keeper(make)
        index = FollowedIndex(space, keeper)
        self.runtime.note_long_lived(len(index.held))
        # No ``await`` from here until the caller stores the index: changes would go unnoticed.
        if keeper.digest != self._digest(space) or self._names_erased_author(index.speakers):
            self._note_all(index)
        else:
            index.note(keeper.without_expiry())
        return index

    async def _open_keeper(self, make: Callable[[], IndexKeeper]) -> IndexKeeper:
        """Return a new keeper. Its files are closed again if the caller is cancelled."""
        made: list[IndexKeeper] = []

        def close(loop: asyncio.AbstractEventLoop) -> None:
            try:
                for keeper in made:
                    keeper.close(keep=False)
            except StoreError as error:
                loop.call_soon_threadsafe(self.warn, error)

        try:
            await self.on_thread(lambda: made.append(make()))
        except asyncio.CancelledError:
            if self._thread is not None:
                # It runs after this opening and before the next one, so the caller need not wait.
                self._thread.submit(close, asyncio.get_running_loop())
            raise
        return made[0]

    def is_large(self, space: SpaceName) -> bool:
        """Return whether a space has too many facts for a small index."""
        return self._facts_count(space) >= SMALL_FACTS

    def is_costly(self, space: SpaceName) -> bool:
        """Return whether the index of a space takes long to build."""
        return self._facts_count(space) >= min(REBUILT_FACTS, SMALL_FACTS)

    def _facts_count(self, space: SpaceName) -> int:
        table = self.runtime.engine.replica.state.find(space, _FACT.code)
        return 0 if table is None else table.size

    def _names_erased_author(self, speakers: Iterable[str]) -> bool:
        erased = self.runtime.engine.replica.erased
        return erased.has_authors and any(map(erased.may_get_pseudonym, speakers))

    # ------------------------------------------------------------------ files of closed indexes

    async def reopen(self) -> None:
        """Load the model and the latest indexes, so that the first question finds them ready.

        Then tidies the outdated files of the others, and deletes those of spaces that no longer
        exist. Without any index, only a large model is loaded, since a write would not wait for it.
        Failures raise an alarm only.
        """
        is_large = isinstance(self._embedder, ModelChoice) and self._embedder.is_large
        has_indexes = self._folders.exist
        if self._embedder is None or not (has_indexes or is_large):
            return
        try:
            await self.model()
            if not has_indexes:
                return
            latest = await self._survey(finds_latest=True)
            stored = filter(self.is_costly, self._spaces.with_closed_files())
            for space in [*dict.fromkeys([*latest, *stored])][:_OPENED_AT_START]:
                if self.has_facts(space):
                    async with self.holding(space):
                        await self.ready(space, whole=True)
            outdated = [*self._spaces.outdated]
            large = [each for each in outdated if await self._tidy_without_index(each)]
            if large:
                await delay_scrub()
            for space in large:
                if space in self._spaces.outdated:
                    await self._tidy(space)
        except Closed:
            return
        except CrdtmemError as error:
            self.warn(error)

    async def _tidy_left_columns(self) -> None:
        """Tidy the small indexes that a crash or another process has left outdated."""
        await asyncio.sleep(_FOLLOW_DELAY_S)
        try:
            if not self._closed:
                await self._survey()
        except StoreError as error:
            self.warn(error)
        self._to_open.update(dict.fromkeys(filterfalse(self.is_large, self._spaces.outdated)))
        self._begin_following()

    async def _survey(self, *, finds_latest: bool = False) -> list[SpaceName]:
        """Find the files of earlier processes, once; may return the spaces that were asked last."""
        async with self._surveying:
            # The folders first: a space that is missing afterwards has no facts.
            held = () if self._is_surveyed else await self.on_thread(self._folders.held)
            if not (held or finds_latest):
                self._is_surveyed = True
                return []
            self._subscribe()
            spaces = [*self.runtime.engine.replica.state.index.spaces(_FACT.code)]
            survey = await self.on_thread(self._folders.survey, held, spaces)
            for part in in_parts([*survey.markers], _SLICE):
                for space in part:
                    if space not in self._indexes:
                        self._note_stored(space, survey.markers[space])
                await asyncio.sleep(0)
            async with self._opening:
                indexes = (*self._indexes.all(), *self._spaces.replacements())
                for folder in set(survey.unused) - {index.keeper.folder for index in indexes}:
                    await self.on_thread(remove_folder, folder)
            self._is_surveyed = True
            return survey.latest

    async def _tidy_without_index(self, space: SpaceName) -> bool:
        """Tidy the files of a closed index, unless that needs the index; return whether it does.

        Of an index that is quickly built, only the vectors of a slow model remain.
        """
        async with self._opening:
            if self._closed:
                raise Closed("this memory is closed", hint="open it again")
            record = self._spaces.get(space)
            if record is None or not record.has_closed_files:
                return False
            folder = self._folders.of(space)
            if folder is None:
                return False
            marker = await self.on_thread(read_marker, folder)
            self._note_stored(space, marker)
            if not (
                record.state is IndexState.OUTDATED or self._names_erased_author(record.speakers)
            ):
                return False
            is_costly = self.is_costly(space) or (marker is not None and marker.has_database)
            if is_costly and self.has_facts(space):
                return True
            places = () if is_quick(self._embedder) else self.facts_in(space).values()
            dots = {first_dot(entry) for place in places for entry in as_siblings(place.get(CLAIM))}
            marker = await self.on_thread(_keep_only_vectors, folder, dots, self._digest(space))
            if marker is None:
                self._spaces.note_files(space, IndexState.ABSENT, ())
            else:
                self._note_stored(space, marker)
            return False

    async def _tidy(self, space: SpaceName) -> None:
        """Remove all that memory no longer holds from the index of a space, open or closed."""
        if not (await self._tidy_without_index(space) or space in self._indexes):
            return
        was_open = space in self._indexes
        async with self.holding(space, is_visit=True) as index:
            if self._names_erased_author(index.speakers):
                self._note_all(index)
            await self._catch_up(index)
            await self._scrubber.scrub(index)
            async with index.lock:
                if index.keeper.holds_removed_vectors and not index.closed:
                    await self.work_on(index, index.keeper.save)
        async with self._opening:
            is_unused = index.is_visited and not self._indexes.held[space]
            if is_unused and not was_open and self._indexes.get(space) is index:
                await self._evict(index)

    def _may_hold_erased(self, index: FollowedIndex) -> bool:
        is_behind = bool(index.stale) or index.lacks_keys or index.context is None
        has_files = index.keeper.has_lasting_files
        return is_behind or has_files or self._names_erased_author(index.speakers)

    async def _purge_erased(self) -> None:
        """Remove erased texts from all indexes. Without an embedder, the files are deleted."""
        forget_questions()
        if self._embedder is None:
            await self.on_thread(self._folders.remove_all)
            return
        if self._folders.exist:
            await self._survey()
        # Within the lock, each index is either open or noted as stored.
        async with self._opening:
            spaces = [index.space for index in self._indexes.all() if self._may_hold_erased(index)]
            spaces += self._spaces.outdated
            if self.runtime.engine.replica.erased.has_authors:
                for space, record in self._spaces.with_closed_files().items():
                    if self._names_erased_author(record.speakers):
                        spaces.append(space)
        for space in dict.fromkeys(spaces):
            try:
                await self._tidy(space)
            except UnknownName:
                # The model cannot be loaded, so no index is open, and none can be.
                await self.on_thread(remove_folder, self._folders.of(space))
                self._spaces.note_files(space, IndexState.ABSENT, ())
            await asyncio.sleep(0)
        if self._folders.exist:
            # The hash of a space's name may be that of an erased user's name.
            await self._write_latest()

    # ------------------------------------------------------------------ questions

    async def ready(self, space: SpaceName, *, whole: bool) -> FollowedIndex:
        """Return the index of a space, after it has read the changes.

        With more than ``_MAX_AWAITED_FACTS`` changes this is skipped, unless ``whole`` or the index
        is new.
        """
        index = await self._open(space)
        self._note_lacking(index)
        if whole or len(index.stale) <= _MAX_AWAITED_FACTS or not index.complete:
            await self._catch_up(index)
        return index

    async def search[T](
        self,
        space: SpaceName,
        plan: Callable[[FollowedIndex], Callable[[], T]],
        *,
        whole: bool,
        needs_turns: bool = True,
    ) -> Searched[T]:
        """Run a search on the index of a space, after that has read the changes as in ``ready``.

        ``plan`` runs on the event loop, and returns the search, which may run on the thread.
        Without ``needs_turns``, a few new turns are left for later: indexing them together with
        their facts takes half the time.
        """
        may_lag = not needs_turns and self._lacks_only_turns(space)
        if self.is_quick(space, may_lag=may_lag):
            index = self._indexes[space]
            index.held_at_us = self.runtime.steady_us()
            if not index.stale:
                index.context = self.runtime.engine.replica.context
            self._indexes.note_use(index)
            found, keeper = plan(index)(), index.keeper
            return Searched(found, index.context, len(index.stale), keeper.degraded, keeper.model)
        # The hits need the unpacked table anyway, and a new index then reads it at no cost.
        self.runtime.engine.replica.state.table(space, _FACT.code).slots  # noqa: B018
        async with self.holding(space):
            if not (may_lag and self._lacks_only_turns(space)):
                await self.ready(space, whole=whole)
            async with self.locked_index(space) as index:
                context, behind = index.context, len(index.stale)
                found = await self.read(index, plan(index))
                return Searched(found, context, behind, index.keeper.degraded, index.keeper.model)

    def _lacks_only_turns(self, space: SpaceName) -> bool:
        index = self._indexes.get(space)
        if index is None or index.lacks_keys or index.context is None:
            return False
        slots = self.runtime.engine.replica.state.table(space, _FACT.code).slots
        return len(index.stale) <= _LAGGING_TURNS and all(map(is_turn, map(slots.get, index.stale)))

    @asynccontextmanager
    async def locked_index(self, space: SpaceName) -> AsyncIterator[FollowedIndex]:
        """Hold the lock of a space's index; if the index was replaced meanwhile, of the new one."""
        while True:
            index = await self._open(space)
            if not index.complete:
                await self._catch_up(index)
            async with index.lock:
                if not index.closed:
                    self._note_lacking(index)
                    if index.context is not None and not index.stale:
                        # No fact of this space was published since, so it holds this context too.
                        index.context = self.runtime.engine.replica.context
                    yield index
                    return

    # ------------------------------------------------------------------ maintenance

    async def verify(
        self, space: SpaceName, *, repair: bool = False, progress: Progress | None = None
    ) -> IndexReport:
        """Compare the index of a space with memory, and correct it with ``repair``.

        This includes the indexes of its users' spaces that are open or have files.
        """
        reports = []
        for each in await self._indexed_spaces(space):
            async with self.holding(each, is_visit=each != space) as index:
                reports.append(await self._verify(index, repair, progress))
        return await self._united(space, reports)

    async def _indexed_spaces(self, main_space: SpaceName) -> list[SpaceName]:
        """Return a space if it has facts or an index, and its users' spaces that have an index."""
        await self.model()
        await self._survey()
        found = {space for space in self._spaces if main_space in (space, main_space_of(space))}
        return sorted(found | {main_space} if self.has_facts(main_space) else found)

    async def _verify(
        self, index: FollowedIndex, repair: bool, progress: Progress | None
    ) -> IndexReport:
        self._note_lacking(index)
        if index.context is None:
            # A new index is compared with memory anyway.
            await self._catch_up(index, progress)
        behind = len(index.stale)
        async with index.lock:
            index.held = await self.work_on(index, index.keeper.held)
            differing, orphaned = await self._compare(index)
        report = self._report(index, behind, len(differing), len(orphaned))
        if repair:
            index.note((*differing, *orphaned))
            await self._catch_up(index, progress)
            await self._retries.embed_missing(index)
            self._notify_changed(index.space)
        return report

    async def _compare(self, index: FollowedIndex) -> tuple[list[str], list[str]]:
        """Return the keys of facts whose claims differ, and of facts that only the index has.

        Facts that change meanwhile are marked as stale and left out.
        """
        slots = self.facts_in(index.space)
        differing: list[str] = []
        orphaned: list[str] = []
        for part in in_parts([*{**index.held, **slots}], _SLICE):
            for key in part:
                if key in index.stale:
                    continue
                now = {document.dot for document in documents(key, slots.get(key))}
                if now != set(index.held.get(key, ())):
                    (differing if key in slots else orphaned).append(key)
            await asyncio.sleep(0)
        return differing, orphaned

    async def rebuild(self, space: SpaceName, *, progress: Progress | None = None) -> IndexReport:
        """Build the index of a space again; the old one answers until the new one is complete.

        This includes its users' spaces, as ``verify`` does. Raises ``ConditionFailed`` if a rebuild
        is running already.
        """
        reports = []
        for each in await self._indexed_spaces(space):
            async with self.holding(each, is_visit=each != space) as old:
                await self._rebuild(old, progress)
                reports.append(await self._verify(await self._open(each), False, None))
        return await self._united(space, reports)

    async def _rebuild(self, old: FollowedIndex, progress: Progress | None) -> None:
        space = old.space
        record = self._spaces.get(space)
        if record is not None and record.replacement is not None:
            raise ConditionFailed(
                "this index is already being rebuilt", hint="see its progress: index status"
            )
        old_folder = old.keeper.folder
        place = self._folders.other(old_folder)
        await self.on_thread(remove_folder, place)
        new = await self._load_index(space, place)
        self._spaces.set_replacement(space, new)
        try:
            await self._catch_up(new, progress)
            new.is_visited = old.is_visited
            self._spaces.note_opened(new)
            self._notify_changed(space)
        finally:
            self._spaces.set_replacement(space, None)
            removed, where = (old, old_folder) if self._indexes.get(space) is new else (new, place)
            await self._close_index(removed, keep=False)
            await self.on_thread(remove_folder, where)

    async def status(self) -> list[IndexReport]:
        """Return a report on each open index; those of users' spaces count for their main space."""
        reports: dict[SpaceName, list[IndexReport]] = {}
        for index in self._indexes.all():
            report = self._report(index, len(index.stale), 0, 0)
            reports.setdefault(main_space_of(index.space), []).append(report)
        return [await self._united(main_space, each) for main_space, each in reports.items()]

    async def _united(self, space: SpaceName, reports: list[IndexReport]) -> IndexReport:
        """Return one report for the indexes of a space and of its users, which may be none."""
        from crdtmem.api.facts.search_query import IndexReport

        return IndexReport(
            space,
            reports[0].model if reports else await self.model_name(),
            sum(report.documents for report in reports),
            sum(report.without_vector for report in reports),
            sum(report.behind for report in reports),
            max((report.lag_ms for report in reports), default=0),
            sum(report.missing for report in reports),
            sum(report.orphaned for report in reports),
            max((report.failure for report in reports), default=""),
        )

    def _report(
        self, index: FollowedIndex, behind: int, missing: int, orphaned: int
    ) -> IndexReport:
        from crdtmem.api.facts.search_query import IndexReport

        lag_ms = index.lag_ms
        documents = len(index.keeper.index)
        return IndexReport(
            index.space,
            index.keeper.model,
            documents,
            max(documents - len(index.keeper.index.vectors), 0),
            behind,
            lag_ms,
            missing,
            orphaned,
            index.keeper.failure,
        )


def _keep_only_vectors(folder: Path, dots: set[int], digest: bytes) -> CloseMarker | None:
    """Reduce a folder to the vectors of these dots and mark it; delete it if none remains."""
    if not folder.exists():
        return None
    remove_texts(folder)
    if dots:
        from crdtmem.recall.vector_files import keep_vectors

        if keep_vectors(folder / VECTORS, dots):
            return write_marker(folder, digest, ())
    remove_folder(folder)
    return None


def _abandon(keeper: IndexKeeper, is_damaged: bool) -> None:
    """Close an index without saving, and delete its files if they are damaged."""
    try:
        keeper.close(keep=False)
    finally:
        if is_damaged:
            remove_folder(keeper.folder)


def _new_keeper(
    embedder: Embedder, health: ModelHealth, folder: Path | None = None, *, is_large: bool = False
) -> IndexKeeper:
    from crdtmem.recall.index_keeper import IndexKeeper

    return IndexKeeper(embedder, folder, is_large=is_large, health=health)
