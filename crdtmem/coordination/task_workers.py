"""Finds the live workers of a queue by their claims, and the kinds of tasks that none asks for.

Workers do not register. A worker is *live* if it waits for a task, holds one, or has asked for one
in the last ``RECENT_US``: between two tasks it has neither a claim nor a lease. Requests reach
every replica, so each sees the workers of all regions.

Invariants: ``ClaimKeys`` holds keys and hashes, so names are read from entries that no erasure
concerns; a report reads a bounded number of registers, and says if that was too few.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.coordination.task_queues import Due
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.entries import Entry
from crdtmem.replica.tasks import (
    GIVEN_NAME,
    Record,
    asks_for_task,
    is_open,
    latest_request,
    latest_task,
    person_hash,
    person_of_claim,
    with_verified_worker,
)

RECENT_US: Final = 10_000_000

MOST_READ: Final = 1_000
"""The most open claims, and the most claimed tasks, that one report reads."""

_MOST_ENDED: Final = 64
_MOST_LISTED: Final = 25
_SLICE: Final = 100


class ClaimKeys:
    """By space, the keys of the open claims, and of each worker's latest claim that has ended."""

    def __init__(self) -> None:
        self.open: dict[SpaceName, dict[str, None]] = {}
        self.ended: dict[SpaceName, dict[str, str]] = {}

    def note(self, place: SpaceKey, request: Record | None) -> None:
        """Note the present request of a register, or that it has none."""
        space, key = place
        if request is not None and not asks_for_task(request):
            return
        if request is not None and is_open(request):
            self.open.setdefault(space, {})[key] = None
            return
        waiting, ended = self.open.get(space, {}), self.ended.setdefault(space, {})
        waiting.pop(key, None)
        if request is not None:
            worker = person_hash(repr(tuple(_worker_of(request))))
            ended.pop(worker, None)
            ended[worker] = key
            if len(ended) > _MOST_ENDED:
                del ended[next(iter(ended))]
        elif key in ended.values():
            del ended[next(worker for worker in ended if ended[worker] == key)]
        if not waiting:
            self.open.pop(space, None)
        if not ended:
            del self.ended[space]


class _Worker(NamedTuple):
    name: str
    kinds: tuple[str, ...]
    replica: str = ""
    person: str = ""


def _worker_of(request: Record) -> _Worker:
    name = str(request.get(GIVEN_NAME) or request["worker"])
    return _Worker(name, tuple(request["kinds"]), request["from"], person_of_claim(request) or "")


def _request_in(entries: Iterable[Entry]) -> Record | None:
    return latest_request([with_verified_worker(value, stamp) for _, value, stamp in entries])


def live_workers(
    live: Callable[[str], list[Entry]],
    is_abandoned: Callable[[str, Record], bool],
    claims: Sequence[str],
    claimed: Sequence[str],
    now_us: int,
) -> Generator[None, None, list[dict[str, Any]]]:
    """Return the workers behind the keys of some claims and claimed tasks, a slice at a time.

    Each has a ``name``, its ``kinds``, which are empty for all, the ``replica`` at which it asks,
    and the numbers of tasks for which it ``waits`` and that it ``holds``. A claim is kept for ten
    minutes: of a worker that has held a task for longer, ``replica`` is empty, and ``kinds`` has
    only the kind of that task. ``person`` is the hash to which its claim is restricted, if any.
    """
    found: dict[_Worker, Counter[str]] = {}

    def counts_of(worker: _Worker) -> Counter[str]:
        return found.setdefault(worker, Counter())

    for number, key in enumerate(claims, 1):
        entries = live(key)
        if (request := _request_in(entries)) is not None:
            worker = _worker_of(request)
            if is_open(request):
                if not is_abandoned(key, request):
                    counts_of(worker)["waits"] += request["do"] == "claim"
            elif now_us - max(entry[2].physical_us for entry in entries) < RECENT_US:
                counts_of(worker)
        if number % _SLICE == 0:
            yield
    for number, key in enumerate(claimed, 1):
        task = latest_task([entry[1] for entry in live(key)])
        if task is not None and task["state"] == "claimed" and task["until_us"] > now_us:
            request = _request_in(live(task["claim"].partition(" ")[0]))
            worker = _worker_of(request) if request else _Worker(task["worker"], (task["kind"],))
            counts_of(worker)["holds"] += 1
        if number % _SLICE == 0:
            yield
    # Those that wait for a task or hold one come first.
    workers = sorted(found.items(), key=lambda item: (not item[1].total(), item[0]))
    return [
        {**worker._asdict(), "waits": one["waits"], "holds": one["holds"]}
        for worker, one in workers
    ]


def workers_report(
    workers: Sequence[Record], due: Mapping[str, Due], now_us: int, *, is_whole: bool
) -> dict[str, Any]:
    """Return the first ``workers`` and ``kinds`` of a queue, and the numbers of all of them.

    The ``workers`` of a kind may take its next task; ``for_others`` ask for the kind, but only for
    other persons. Kinds that wait without a worker come first, then those that are asked for and
    have no due task. The report has no hash of a person.
    """
    # By kind, or ``None`` for all kinds: the number of workers for each person, and for any.
    takers: defaultdict[str | None, Counter[str]] = defaultdict(Counter)
    for one in workers:
        for wanted in {*one["kinds"]} or {None}:
            takers[wanted][one["person"]] += 1
    of_all = takers.pop(None, Counter())
    all_count = of_all.total()
    kinds: list[dict[str, Any]] = []
    for kind in sorted({*due, *map(str, takers)}):
        count, since_us, persons = due.get(kind, Due(0, now_us))
        asking = able = takers[kind].total() + all_count
        if persons:
            able = sum(takers[kind][person] + of_all[person] for person in ("", *persons))
        row = {"kind": kind, "due": count, "waited_ms": max(now_us - since_us, 0) // 1_000}
        kinds.append({**row, "workers": able, "for_others": asking - able})
    kinds.sort(key=lambda one: (one["workers"] > 0, one["due"] > 0, -one["waited_ms"]))
    shown = [
        {**one, "kinds": one["kinds"][:_MOST_LISTED], "person": bool(one["person"])}
        for one in workers[:_MOST_LISTED]
    ]
    return {
        "workers": shown, "worker_count": len(workers), "is_whole": is_whole,
        "kinds": kinds[:_MOST_LISTED], "kind_count": len(kinds),
    }  # fmt: skip
