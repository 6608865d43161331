"""Finds the live workers of a queue by their claims, and the kinds of tasks that none asks for.

Workers do not register. A worker is *live* if it waits for a task, holds one, or has asked for one
in the last ``RECENT_US``: between two tasks it has neither a claim nor a lease. Requests reach
every replica, so each sees the workers of all regions.

Invariants: ``ClaimKeys`` holds keys and hashes, so names are read from entries that no erasure
concerns; a report reads a bounded number of registers, and says if that was too few.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Final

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
            worker = person_hash(repr((_name_in(request), request["kinds"])))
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


def _name_in(request: Record) -> str:
    return str(request.get(GIVEN_NAME) or request["worker"])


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
    only the kind of that task.
    """
    found: dict[tuple[str, tuple[str, ...], str], Counter[str]] = {}

    def counts_of(name: str, kinds: Iterable[str], replica: str) -> Counter[str]:
        return found.setdefault((name, tuple(kinds), replica), Counter())

    for number, key in enumerate(claims, 1):
        entries = live(key)
        if (request := _request_in(entries)) is not None:
            worker = _name_in(request), request["kinds"], request["from"]
            if is_open(request):
                if not is_abandoned(key, request):
                    counts_of(*worker)["waits"] += request["do"] == "claim"
            elif now_us - max(entry[2].physical_us for entry in entries) < RECENT_US:
                counts_of(*worker)
        if number % _SLICE == 0:
            yield
    for number, key in enumerate(claimed, 1):
        task = latest_task([entry[1] for entry in live(key)])
        if task is not None and task["state"] == "claimed" and task["until_us"] > now_us:
            request = _request_in(live(task["claim"].partition(" ")[0]))
            if request is None:
                counts_of(task["worker"], [task["kind"]], "")["holds"] += 1
            else:
                counts_of(_name_in(request), request["kinds"], request["from"])["holds"] += 1
        if number % _SLICE == 0:
            yield
    # Those that wait for a task or hold one come first.
    workers = sorted(found.items(), key=lambda item: (not item[1].total(), item[0]))
    return [
        {"name": name, "kinds": kinds, "replica": at, "waits": one["waits"], "holds": one["holds"]}
        for (name, kinds, at), one in workers
    ]


def workers_report(
    workers: Sequence[Record], due: Mapping[str, tuple[int, int]], now_us: int, *, is_whole: bool
) -> dict[str, Any]:
    """Return the first ``workers`` and ``kinds`` of a queue, and the numbers of all of them.

    ``due`` has for each kind the number of due tasks, and since when the next one waits. Kinds
    that wait without a worker come first, then those that are asked for and have no due task.
    """
    takers = Counter(kind for one in workers for kind in dict.fromkeys(one["kinds"]))
    of_all = sum(not one["kinds"] for one in workers)
    kinds: list[dict[str, Any]] = []
    for kind in sorted({*due, *takers}):
        count, since_us = due.get(kind, (0, now_us))
        row = {"kind": kind, "due": count, "waited_ms": max(now_us - since_us, 0) // 1_000}
        kinds.append({**row, "workers": takers[kind] + of_all})
    kinds.sort(key=lambda one: (one["workers"] > 0, one["due"] > 0, -one["waited_ms"]))
    shown = [{**one, "kinds": one["kinds"][:_MOST_LISTED]} for one in workers[:_MOST_LISTED]]
    return {
        "workers": shown, "worker_count": len(workers), "is_whole": is_whole,
        "kinds": kinds[:_MOST_LISTED], "kind_count": len(kinds),
    }  # fmt: skip
