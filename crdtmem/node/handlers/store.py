"""Handlers of the verbs about one store: they also answer for a store without a node.

Work on the store runs on the store's thread, between commits, and sends its progress as events.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import closing
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.conflicts import count_open_files, is_row_of_file, one_per_fork
from crdtmem.api.shards.one_store import one_shard_fields
from crdtmem.common.event_loops import retrieve_error
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.redaction import previous_hash_of
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue, MalformedFrame, StoreCorrupt
from crdtmem.memory.open_places import open_places
from crdtmem.node.access.grant import Grant, may_see
from crdtmem.node.footprint import Footprint
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of
from crdtmem.node.task_counts import counts_by_space, worst_queues
from crdtmem.replica.paging import in_parts
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.staging.quotas import usage_of
from crdtmem.runtime.allowance import packing_status
from crdtmem.runtime.checkpoints import shelve_all
from crdtmem.runtime.recovery import inspect_engine, pack_in_memory, rederive
from crdtmem.runtime.stranded_rights import list_stranded, reclaim
from crdtmem.runtime.subjects.requests import note_backup
from crdtmem.store import Progress, Store, VerifyReport, open_store
from crdtmem.store.outdated import back_up_unchanged
from crdtmem.store.restore import verify_copy

if TYPE_CHECKING:
    from crdtmem.memory.memory import Memory
    from crdtmem.replica.replica import Replica
    from crdtmem.runtime.asyncio_runtime import Runtime

_EVENTS_SHOWN: Final = 20
_QUOTAS_SHOWN: Final = 100

_PROGRESS_PAUSE_S: Final = 0.1
_WRITES_PER_EVENT: Final = 100


def store_verbs(
    memory: Memory, *, backed_up: Callable[[], None] = lambda: None
) -> Mapping[str, Handler]:
    """Return the handlers, by verb. ``backed_up`` is called after each complete backup."""
    return handlers_of(_StoreVerbs(memory, backed_up))


class _StoreVerbs:
    """The handlers, over one memory."""

    def __init__(self, memory: Memory, backed_up: Callable[[], None]) -> None:
        self._memory = memory
        self._backed_up = backed_up

    async def rescue_list(self, request: VerbRequest) -> int:
        found = await self._memory.set_aside()
        for part in in_parts(map(asdict, found), _WRITES_PER_EVENT):
            await request.emit(part)
        return len(found)

    async def rescue(
        self, _: VerbRequest, dots: tuple[str, ...] | None, discard: bool
    ) -> dict[str, Any]:
        return await self._memory.rescue(dots, discard=discard)

    async def stranded(self, _: VerbRequest) -> dict[str, Any]:
        return await list_stranded(self._memory.runtime)

    async def reclaim(
        self,
        _: VerbRequest,
        spent: int | None,
        space: SpaceName | None,
        key: str,
        replica: int | None,
        timeout_ms: int,
    ) -> dict[str, Any]:
        runtime = self._memory.runtime
        return await reclaim(
            runtime, spent, space=space, key=key, holder=replica, timeout_ms=timeout_ms
        )

    async def checkpoint(self, _: VerbRequest) -> dict[str, Any]:
        checkpointer = self._memory.runtime.checkpointer
        assert checkpointer is not None
        await self._memory.runtime.perform(checkpointer.checkpoint_when_free())
        return {"written": checkpointer.written}

    async def verify(self, request: VerbRequest, deep: bool) -> dict[str, Any]:
        runtime = self._memory.runtime
        store = runtime.store
        await runtime.perform(shelve_all(runtime.engine.state))
        report = await _with_progress(
            request,
            lambda progress: runtime.in_store(
                lambda: store.verify(previous_of=previous_hash_of, progress=progress)
            ),
        )
        return _verify_answer(report, await self._compare() if deep else [], deep=deep)

    async def _compare(self) -> list[str]:
        """Derive the state from the store, and return how it differs from the state in memory."""
        runtime = self._memory.runtime
        async with runtime.quiet():
            current = runtime.engine.replica.state
            derived = await runtime.in_store(
                lambda: rederive(runtime.store, lambda state: state.packing.follow(current.packing))
            )
            problems = []
            if dict(derived.vector) != dict(current.vector):
                problems.append("the store leads to another version vector than the one in memory")
            for space in sorted(current.digests.keys() | derived.digests.keys()):
                if derived.digest_of(space).value() != current.digest_of(space).value():
                    name = space_text(space)
                    problems.append(f"space {name}: the store leads to other live dots than memory")
        return problems

    async def backup(self, request: VerbRequest, path: str) -> dict[str, Any]:
        if not os.path.isabs(path):  # noqa: PTH117 - a question about text, not about a file
            raise InvalidValue(
                f"{path!r:.200} is not an absolute path",
                hint="the node runs in another folder: pass an absolute path",
            )
        if self._memory.runtime.store.url.startswith("memory:"):
            raise InvalidValue(
                "the node keeps its store in memory, which has no files to back up",
                hint="write its values to a file with: crdtmem export",
            )
        runtime = self._memory.runtime
        if runtime.engine.node.isolated and not runtime.engine.replica.writable:
            raise ConditionFailed(
                "this store is a read-only copy, so it cannot record a backup for erasure receipts",
                hint="back up a member of the cluster",
            )

        async def copy(progress: Progress) -> dict[str, Any]:
            # This goes on if the client leaves: receipts of erasures must name every backup.
            await runtime.perform(shelve_all(runtime.engine.state))
            await runtime.in_store(lambda: runtime.store.backup(path, progress=progress))
            size = await asyncio.to_thread(lambda: Path(path).stat().st_size)
            await note_backup(runtime, path)
            remedy = "run `crdtmem verify` on this node, and back up another node"
            await asyncio.to_thread(verify_copy, Path(path), f"the backup {path}", remedy)
            self._backed_up()
            return {"path": path, "bytes": size, **one_shard_fields(runtime.engine.replica.shard)}

        report: dict[str, Any] = await _with_progress(request, copy)
        return report


def back_up_outdated(url: str, path: Path) -> dict[str, Any]:
    """Return the answer to ``backup`` for the store of an earlier release, which is not changed.

    Raises ``StoreLocked`` if a process has the store open.
    """
    back_up_unchanged(url, path)
    verify_copy(path, f"the backup {path}", "run `crdtmem verify` on the store")
    with closing(open_store(path, read_only=True)) as copy:
        shard = one_shard_fields(inspect_engine(copy, pack_in_memory).replica.shard)
    return {"path": str(path), "bytes": path.stat().st_size, "recorded": False, **shard}


def verify_closed(store: Store, *, deep: bool, progress: Progress) -> dict[str, Any]:
    """Return the answer to ``verify`` for a store that was opened read-only, without a memory.

    Raises ``StoreLocked`` if another process began to write to the store meanwhile.
    """
    differences = []
    if store.boot.cut_records:
        differences.append(f"{store.boot.cut_records} records are missing: {store.boot.reason}")
    if deep:
        try:
            digest = rederive(store, pack_in_memory).digest()
            checkpoint = store.checkpoint()
            if checkpoint is not None and next(checkpoint.summaries(), None) is not None:
                if rederive(store, pack_in_memory, summaries=True).digest() != digest:
                    differences.append("the summaries of the checkpoint differ from its chunks")
        except (StoreCorrupt, MalformedFrame) as error:
            differences.append(f"the store leads to no state: {error.message}")
    # Runs last, so that it detects a writer that came during any of the checks.
    report = store.verify(previous_of=previous_hash_of, progress=progress)
    return _verify_answer(report, differences, deep=deep)


def _verify_answer(report: VerifyReport, differences: list[str], *, deep: bool) -> dict[str, Any]:
    problems = [*report.problems, *differences]
    return {
        "sound": not problems,
        "problems": problems,
        "records": report.records,
        "record_bytes": report.record_bytes,
        "markers": report.markers,
        "chunks": report.chunks,
        "quarantined": report.quarantined,
        "deep": deep,
    }


async def _with_progress(request: VerbRequest, start: Callable[[Progress], Awaitable[Any]]) -> Any:
    """Run work on the store's thread, and send its progress at most ten times a second."""
    latest: list[int] = []

    def note(done: int, total: int) -> None:
        latest[:] = (done, total)

    work = asyncio.ensure_future(start(note))
    try:
        while True:
            done, _ = await asyncio.wait({work}, timeout=_PROGRESS_PAUSE_S)
            if done:
                return work.result()
            if latest:
                await request.emit(list(latest))
    except asyncio.CancelledError:
        # The store's thread cannot be interrupted: the work ends there, and its result is dropped.
        work.add_done_callback(retrieve_error)
        raise


# ------------------------------------------------------------------ status


async def memory_status(
    memory: Memory,
    grant: Grant | None = None,
    *,
    brief: bool = False,
    footprint: Footprint | None = None,
) -> dict[str, Any]:
    """Return the part of ``crdtmem status --json`` that holds for every store, also without a node.

    Entries per space are limited to the spaces that ``grant`` covers. A ``brief`` status takes no
    longer with more spaces: it has no ``digests``, and only the fullest ``quotas``. A node passes
    the ``footprint`` that it has watched, which also knows the growth.
    """
    footprint = footprint or Footprint(memory)
    await footprint.measure()
    tasks = await counts_by_space(memory) or {}
    conflicts, of_files = await memory.slicer.run(_count_conflicts(memory, grant))
    conflicts += await count_open_files(memory, of_files) if of_files else 0
    runtime, engine = memory.runtime, memory.engine
    replica, epoch = engine.replica, engine.epoch
    state = replica.state
    first, second = state.digest()
    return {
        "context": str(replica.context),
        "vector": {f"{origin:016x}": last for origin, last in sorted(state.vector.items())},
        "digest": f"{first:016x}{second:016x}",
        **_spaces_status(replica, grant, brief=brief),
        "conflicts": conflicts,
        "member": epoch.is_member,
        "members": {f"{member:016x}": epoch.region_of(member) for member in sorted(epoch.members)},
        "names": {f"{member:016x}": epoch.name_of(member) for member in sorted(epoch.members)},
        "lag": {
            f"{member:016x}": epoch.lag(member, VersionVector(state.vector))
            for member in sorted(epoch.members - {replica.identity.replica})
        },
        # Whether all that this node knows of the members' acknowledgements is durable.
        "acknowledgements_kept": not epoch.has_news and replica.flight is None,
        "halted": replica.halted,
        "broken": _broken(runtime),
        "events": [
            {"name": alarm.name, "message": alarm.message, "at_us": alarm.at_us}
            for alarm in list(runtime.alarms)[-_EVENTS_SHOWN:]
        ],
        "packing": packing_status(state),
        "queues": {**replica.queues(), "subscriptions": len(runtime.subscriptions)},
        "tasks": worst_queues({name: held for name, held in tasks.items() if may_see(grant, name)}),
        "store": {
            "url": runtime.store.url,
            "path": runtime.store.where,
            "size_bytes": None if runtime.broken is not None else footprint.store_bytes,
        },
        "footprint": footprint.as_value(),
    }


def _count_conflicts(
    memory: Memory, grant: Grant | None
) -> Generator[None, None, tuple[int, list[Conflict]]]:
    """Update the census and count the open conflicts, in slices; return those of files as rows."""
    replica = memory.engine.replica
    yield from replica.census.catch_up()
    yield from replica.prepare_conflicts()
    count, forks, of_files = 0, set[tuple[str, str]](), list[Conflict]()
    places = replica.contested_places(None, memory.now_us(), among=partial(may_see, grant))
    for place in open_places(replica.memo, places):
        if place is not None and place.stands_alone:
            count += 1
        elif place is not None and is_row_of_file(place.conflict()):
            of_files.append(place.conflict())
        elif place is not None:
            count += len([*one_per_fork([place.conflict()], forks)])
        yield
    return count, of_files


def _spaces_status(replica: Replica, grant: Grant | None, *, brief: bool) -> dict[str, Any]:
    """Return the numbers of spaces and keys, and the digests and quotas by space.

    It takes one step, so that the digests belong to the context beside them.
    """
    census = replica.census
    names, covered = census.names(), None
    if grant is not None and grant.spaces:
        covered = [space for space in census.below(grant.spaces) if grant.sees(space)]
        names = [space for space in covered if space in names]
    hidden = {space for space in HIDDEN_SPACES if not may_see(grant, space)}
    left_out = [space for space in hidden if covered is None and space in names]
    limited = census.fullest(_QUOTAS_SHOWN if brief else None, covered)
    status = {
        "spaces": len(names) - len(left_out),
        "keys": census.keys(covered) - census.keys(left_out),
        "system_keys": census.keys(HIDDEN_SPACES - hidden),
        "quotas": {
            space_text(space): usage_of(replica.held_for_quota(space), replica.policy(space))
            for space in sorted(set(limited) - hidden)
        },
    }
    if not brief:
        digests = census.digests(space for space in names if space not in hidden)
        status["digests"] = {
            space_text(space): f"{first:016x}{second:016x}"
            for space, (first, second) in digests.items()
        }
    return status


def _broken(runtime: Runtime) -> dict[str, Any] | None:
    """Return the lasting failure of the store as a plain map."""
    error, trouble = runtime.mender.failure, runtime.mender.trouble
    if error is None:
        return None
    return {
        "code": error.code,
        "message": error.message,
        "hint": error.hint,
        "since_us": None if trouble is None else trouble.since_us,
        "failures": 0 if trouble is None else trouble.failures,
    }
