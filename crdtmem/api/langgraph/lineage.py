"""Finds the checkpoints that a thread's branches end in, and the bases from which they are joined.

Beside its ``parent``, a record names the leaves that it has taken in:

- ``joined``: all their values are in its state.
- ``left``: its run went back in time, and left them on purpose.
- ``quoted``: only their messages are in its state. They stay leaves for their other values.

Branches are joined in three ways, as git joins commits: several bases are first joined to one.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from crdtmem.api.langgraph.leaves import RANK, Leaves
from crdtmem.api.langgraph.threads import START, Namespace, Record, StoredCheckpoint, Threads
from crdtmem.crdt.own_records import THREADS

JOINED, LEFT, QUOTED = "joined", "left", "quoted"

BEGAN: Final = "began"
"""In the first record of a run: a text that only runs with the same answer share.

It is empty for a run that goes on without an answer, as after a crash.
"""

MOST_WALKED: Final = 20_000
"""The most checkpoints that a search for a base visits; beyond them the base is unknown."""

_MOST_NESTED: Final = 50
"""The most bases that are joins in turn; beyond them the base is unknown."""

_PAGE: Final = 32
_UUID_LETTERS: Final = 36
_OLDER, _NEWER, _BOTH, _BELOW = 1, 2, 3, 4


class NoBase(Enum):
    """Why two branches have no common checkpoint."""

    BEGAN_APART = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, eq=False)
class Join:
    """The join of two branches, which are checkpoints by their ids, or joins."""

    base: Join | str | NoBase
    older: Join | str
    newer: str


class Ends(NamedTuple):
    """The whole checkpoints that the branches of a namespace end in, the oldest first."""

    checkpoints: list[StoredCheckpoint]
    leaves: Leaves


def rank_of(checkpoint_id: str, record: Mapping[str, Any] | None) -> int:
    """Return the rank of a checkpoint; without one, the time in its id, which is a UUID 6."""
    if record is not None and type(rank := record.get(RANK)) is int:
        return rank
    digits = checkpoint_id[:8] + checkpoint_id[9:13] + checkpoint_id[15:18]
    is_timed = len(checkpoint_id) == _UUID_LETTERS and not digits.strip("0123456789abcdef")
    return int(digits, 16) if is_timed else 0


def _only_notes_input(record: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint has the state that its run began with, beside the input."""
    return record.get("metadata", {}).get("source") == "input" and START in record.get("tips", ())


class Lineage:
    """The ancestry of a namespace's checkpoints, whose records are read as they are needed."""

    def __init__(self, threads: Threads, namespace: Namespace) -> None:
        self._threads, self._namespace = threads, namespace
        self._space = threads.space(THREADS, namespace)
        self._records: dict[str, Record | None] = {}
        self._plans: dict[tuple[tuple[str, ...], tuple[str, ...]], Join | str] = {}
        self.planned: set[str] = set()
        """The checkpoints whose states the plans need."""
        self.walked: set[str] = set()
        """The checkpoints that a later search has to find, to come to the same bases."""

    async def ends(self) -> Ends:
        """Return the leaves, or for one that has lost content its nearest whole ancestor."""
        threads, namespace = self._threads, self._namespace
        leaves, greatest = await threads.leaves(namespace), await threads.greatest(namespace)
        named = {one.id for one in leaves.living.values()}
        if not (named or greatest):
            return Ends([], leaves)
        for key in {*greatest} - named if named else ():
            # A checkpoint without a rank has written no leaf.
            if RANK not in (await self._space.get(key) or {RANK: 0}):
                named.add(key)
        found = {one.id: one for key in sorted(named) if (one := await self._whole(key))}
        if not found:
            return Ends([*filter(None, [await threads.load(namespace, None)])], leaves)
        for key in [*found] if len(found) > 1 else ():
            if await self._bases(found.keys() - {key}, key, (JOINED, LEFT)) == [key]:
                del found[key]
        return Ends(sorted(found.values(), key=lambda one: self._order(one.id)), leaves)

    async def _whole(self, checkpoint_id: str) -> StoredCheckpoint | None:
        key, tried = checkpoint_id, set[str]()
        while key and key not in tried and len(tried) < MOST_WALKED:
            if (stored := await self._threads.load(self._namespace, key)) is not None:
                self._records[key] = stored.record
                return stored
            tried.add(key)
            key = (await self._record(key) or {}).get("parent", "")
        return None

    async def plan(self, ids: Sequence[str], *, of_messages: bool) -> Join | str:
        """Return how checkpoints are joined, of which the last one leads."""
        return await self._plan(ids, (JOINED, LEFT, *[QUOTED] * of_messages), _MOST_NESTED)

    async def _plan(self, ids: Sequence[str], links: tuple[str, ...], room: int) -> Join | str:
        if (known := self._plans.get((tuple(ids), links))) is not None:
            return known
        plan: Join | str = ids[0]
        self.planned.update(ids)
        for at, newer in enumerate(ids[1:], 1):
            bases = await self._bases(ids[:at], newer, links)
            base: Join | str | NoBase
            if not bases:
                base = await self._stand_in(ids[at - 1], newer, of_messages=QUOTED in links)
            elif len(bases) > 1:
                base = self._stored_join(bases) or NoBase.UNKNOWN
                if base is NoBase.UNKNOWN and room:
                    base = await self._plan(bases, links, room - 1)
            else:
                base = await self._after_repeated_run(bases[0], ids[at - 1], newer)
            self.planned.update([base] if isinstance(base, str) else ())
            plan = Join(base, plan, newer)
        self._plans[tuple(ids), links] = plan
        return plan

    def _stored_join(self, ids: Sequence[str]) -> str | None:
        """Return a checkpoint that has joined just some others, and has only noted an input."""
        found = [
            key
            for key in self.walked
            if _only_notes_input(record := self._records[key] or {})
            and {record.get("parent"), *record.get(JOINED, ())} == {*ids}
        ]
        return max(found, default=None)

    async def _bases(self, older: Collection[str], newer: str, links: Sequence[str]) -> list[str]:
        """Return the newest common ancestors of a checkpoint and any of some others, in order."""
        sides: dict[str, int] = {}
        waiting: list[tuple[int, str]] = []
        found: list[str] = []

        async def reach(key: str, side: int) -> None:
            if side & ~sides.get(key, 0):
                sides[key] = side | sides.get(key, 0)
                heapq.heappush(waiting, (-rank_of(key, await self._record(key)), key))

        for key in older:
            await reach(key, _OLDER)
        await reach(newer, _NEWER)
        while any(sides[key] < _BELOW for _, key in waiting) and len(sides) < MOST_WALKED:
            _, key = heapq.heappop(waiting)
            self.walked.add(key)
            side = sides[key]
            if side == _BOTH:
                found.append(key)
                side |= _BELOW
            record = self._records[key] or {}
            others = [other for link in links for other in record.get(link, ())]
            for parent in filter(None, [record.get("parent"), *others]):
                await reach(parent, side)
        held = [key for key in {*found} if sides[key] == _BOTH and self._records[key] is not None]
        return sorted(held, key=self._order)

    async def path(self, base: str | None, end: str) -> list[str]:
        """Return a checkpoint's stored line of parents after ``base``, and itself."""
        found: dict[str, None] = {}
        lowest = -1 if base is None else self._order(base)[0]
        key = end
        while key and key != base and key not in found and len(found) < MOST_WALKED:
            if (record := await self._record(key)) is None or rank_of(key, record) < lowest:
                break
            found[key] = None
            key = record.get("parent") or ""
        return [*reversed(found)]

    async def _after_repeated_run(self, base: str, older: str, newer: str) -> str:
        """Return a base from which a run that both branches have resumed alike counts once.

        That is the last checkpoint of the run that has got less far.
        """
        runs: list[list[str]] = []
        answers = set[str]()
        for end in (older, newer):
            path = await self.path(base, end)
            records = [self._records[key] or {} for key in path]
            if not records or records[0].get("parent") != base or RANK not in records[0]:
                return base
            answers.add(records[0].get(BEGAN, ""))
            later = [at for at, record in enumerate(records) if at and BEGAN in record]
            runs.append(path[: min(later, default=None)])
        return min(runs, key=len)[-1] if len(answers) == 1 else base

    async def _stand_in(self, older: str, newer: str, *, of_messages: bool) -> str | NoBase:
        """Return what takes the place of a base that is not stored.

        If one region has pruned the base, the other one's first checkpoint after it has only noted
        an input, and still has the base's values. Messages need no base, and none is guessed.
        """
        roots = [(await self.path(None, end) or [end])[0] for end in (older, newer)]
        first, second = records = [self._records.get(root) or {} for root in roots]
        if not (first.get("parent") or second.get("parent")):
            return NoBase.BEGAN_APART
        inputs = [*map(_only_notes_input, records)]
        if of_messages or not (first.get("parent") and second.get("parent")) or sum(inputs) != 1:
            return NoBase.UNKNOWN
        return roots[inputs.index(True)]

    def _order(self, key: str) -> tuple[int, str]:
        return rank_of(key, self._records.get(key)), key

    async def _record(self, key: str) -> Record | None:
        """Return a record; those with the next lower ids are read along, as they come next."""
        if key not in self._records:
            keys = [key, *await self._space.keys(reverse=True, after=key, limit=_PAGE)]
            for one, record in zip(keys, await self._space.get_many(keys), strict=True):
                self._records.setdefault(one, record)
        return self._records[key]
