"""Rescues the quarantined writes of a short-lived member, and counts those that wait in any store.

No operator need have decided the eviction of such a member, so none is needed to undo its damage.
The rescue begins once the store's former ids are evicted and every present member knows the new
one. Then the cuts are final, and exactly one replica is the successor. A transaction waits until
the lost writes of other members that its writer had seen are rescued or discarded, so an answer
still follows its question. If such a member was short-lived and does not return, this node rescues
these writes too: with their operation ids, they count once if several nodes do so.
Each start looks again, so a crash only interrupts the rescue.

Left to an operator are forks, the writes of lasting members, and all other writes of other
members.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Final

from crdtmem.crdt.entries import SEQUENCE_BITS
from crdtmem.crdt.table import State
from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError
from crdtmem.membership.rescue import LostTransaction, is_rescued, lost_transactions
from crdtmem.replica.effects import Alarm
from crdtmem.runtime.executor import Executor, InStore, Pause, Procedure
from crdtmem.runtime.rescue_writes import (
    Chain,
    at_once,
    chains_to_rescue,
    ended_ids,
    quarantined_batches,
    read_chains,
    write_again,
)
from crdtmem.store import Store

_LOOK_US: Final = 250_000
_TURN_US: Final = 20_000
_ADOPT_US: Final = 30_000_000
"""How long another short-lived member may take to return and rescue its own writes."""

_RETRY_US: Final = 10_000_000

_Foreign = list[tuple[Chain, deque[LostTransaction]]]
"""The chains of other members, each with its transactions that none has waited for yet."""


class _Forks:
    """The quarantined transactions whose dots another history uses.

    Only the log tells them from those that have arrived again. It is read after pauses that double,
    because it may lack that part until the history is fetched, or for good.
    """

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._marks: list[list[int]] = []
        self._next_us, self._pause_us = 0, _LOOK_US
        self._is_reading = False
        self.is_due = False

    def count(self) -> int:
        """Return how many are known to wait for a rescue, and read the log if that is due."""
        executor = self._executor
        if self.is_due and not self._is_reading and executor.steady_us() >= self._next_us:
            self.is_due, self._is_reading = False, True
            executor.start(self._read())
        self._marks = [one for one in self._marks if not _are_rescued(executor.engine.state, one)]
        return len(self._marks)

    def _read(self) -> Procedure[None]:
        executor = self._executor
        try:
            chains = yield from chains_to_rescue(executor)
        except CrdtmemError as error:
            self.is_due = True
            _report_unreadable(executor, error)
        else:
            self.is_due |= any(chain.unclear for chain in chains)
            forks = [chain.rescue for chain in chains if chain.is_fork and not chain.unclear]
            self._marks = [o.marks for fork in forks for o in fork.transactions if o.has_data]
        finally:
            self._is_reading, self._pause_us = False, 2 * self._pause_us
            self._next_us = executor.steady_us() + self._pause_us


class Rescuer:
    """The automatic rescue on one executor."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._procedure: Procedure[None] | None = None
        # The first dot and the marks of each quarantined transaction that a client would miss.
        self._waiting: list[tuple[int, list[int]]] = []
        self._forks = _Forks(executor)
        self.is_held_back = False
        """Whether the rescue waits for that of another member's writes."""

    @property
    def is_running(self) -> bool:
        """Whether quarantined writes may still wait for their rescue."""
        return self._procedure is not None

    def waiting(self) -> int:
        """Return how many quarantined transactions have not arrived, and wait for a rescue."""
        engine = self._executor.engine
        state, ended = engine.state, ended_ids(engine)
        unrescued = [one for one in self._waiting if not _are_rescued(state, one[1])]
        self._waiting = [one for one in unrescued if not state.vector.covers(one[0])]
        in_use = {first >> SEQUENCE_BITS for first, _ in unrescued if state.vector.covers(first)}
        self._forks.is_due |= any(one in ended or one in engine.membership.lost for one in in_use)
        return (
            sum(first >> SEQUENCE_BITS in ended for first, _ in self._waiting) + self._forks.count()
        )

    def start(self) -> None:
        """Begin anew with the executor's present engine, if its store has had another id."""
        executor, node = self._executor, self._executor.engine.node
        if self._procedure is not None:
            executor.give_up(self._procedure)
        if node.predecessor is not None:
            executor.start(self._count())
        self.is_held_back = False
        if node.short_lived and node.predecessor is not None and not node.isolated:
            self._procedure = self._run(executor.engine)
            executor.start(self._procedure)

    def _count(self) -> Procedure[None]:
        try:
            self._waiting = yield InStore(partial(_quarantined, self._executor.store))
        except CrdtmemError as error:
            _report_unreadable(self._executor, error)

    def _run(self, engine: Engine) -> Procedure[None]:
        executor = self._executor
        while not executor.closed:
            yield Pause(_LOOK_US)
            if not _is_ready(engine):
                continue
            try:
                yield from self._rescue(engine)
                break
            except CrdtmemError as error:
                if not executor.closed and engine.replica.halted is None:
                    words = f"the rescue of quarantined writes will be repeated: {error}"
                    executor.alarm(Alarm("rescue", words, {"code": error.code}))
                yield Pause(_RETRY_US)
        self._procedure = None

    def _rescue(self, engine: Engine) -> Procedure[None]:
        """Write the lost transactions again, and report the result. Raises ``CrdtmemError``s."""
        executor = self._executor
        origins = _origins(engine)
        chains = yield from read_chains(executor, origins | engine.epoch.settled.keys())
        own = [chain for chain in chains if chain.origin in origins and not chain.is_fork]
        wanted = [(chain, lost) for chain in own for lost in chain.rescue.transactions]
        foreign = [
            (chain, deque(lost for lost in chain.rescue.transactions if lost.has_data))
            for chain in chains
            if chain.origin not in origins and not chain.is_fork
        ]
        before = partial(self._await_turn, chains, foreign, executor.steady_us() + _ADOPT_US)
        outcome = yield from write_again(executor, chains, wanted, before=before)
        if outcome.written:
            words = f"{outcome.written} quarantined transactions were written again"
            executor.alarm(Alarm("rescued", words, {"written": outcome.written}))
        if outcome.failed:
            dot, error = outcome.failed[0]
            words = (
                f"{len(outcome.failed)} transactions stay quarantined (see `crdtmem rescue list`), "
                f"such as {dot}: {error.message}"
            )
            executor.alarm(Alarm("rescue", words, {"failed": len(outcome.failed)}))

    def _await_turn(
        self, chains: list[Chain], foreign: _Foreign, adopts_us: int, lost: LostTransaction
    ) -> Procedure[None]:
        """Wait until the other members' transactions that one had seen are no longer lost."""
        executor, pause_us = self._executor, _TURN_US
        engine = executor.engine
        awaited: list[tuple[Chain, LostTransaction]] = []
        for chain, earlier in foreign:
            while earlier and earlier[0].last <= lost.seen.get(chain.origin, 0):
                awaited.append((chain, earlier.popleft()))
        while awaited := [one for one in awaited if one[0].rescue.is_lost(one[1], engine.state)]:
            if executor.steady_us() >= adopts_us and all(
                _is_orphan(engine, *one) for one in awaited
            ):
                # What is refused stays quarantined, as this node's own transactions would.
                yield from write_again(executor, chains, awaited, before=at_once)
                break
            self.is_held_back = pause_us == _LOOK_US
            yield Pause(pause_us)
            pause_us = min(2 * pause_us, _LOOK_US)
        self.is_held_back = False


def _are_rescued(state: State, marks: list[int]) -> bool:
    return all(is_rescued(state, one) for one in marks)


def _report_unreadable(executor: Executor, error: CrdtmemError) -> None:
    words = f"the quarantined writes cannot be read: {error}"
    executor.alarm(Alarm("quarantine", words, {"code": error.code}))


def _is_orphan(engine: Engine, chain: Chain, lost: LostTransaction) -> bool:
    """Return whether a transaction is of a short-lived member that has not returned."""
    record = engine.epoch.records.get(chain.origin)
    is_short_lived = record is not None and record.is_short_lived
    return is_short_lived and chain.rescuer(engine.epoch, lost) == engine.replica_id


def _quarantined(store: Store) -> list[tuple[int, list[int]]]:
    return [
        (lost.first, lost.marks)
        for batches in quarantined_batches(store).values()
        for lost in lost_transactions(batches.values())
        if lost.has_data
    ]


def _origins(engine: Engine) -> set[int]:
    """Return the store's former ids, except those of lasting members.

    An id has no record if its admission lay beyond the cut of its sponsor.
    """
    records = engine.epoch.records
    former = engine.membership.former_ids().union(engine.node.earlier_ids)
    return {one for one in former if one not in records or records[one].is_short_lived}


def _is_ready(engine: Engine) -> bool:
    """Return whether the former ids are evicted, and all members know this replica."""
    epoch, replica = engine.epoch, engine.replica
    if not replica.writable or replica.halted is not None or _origins(engine) & epoch.members:
        return False
    epoch.stable_vector(engine.state.vector)
    return epoch.is_member and epoch.is_known_to_present(epoch.records[epoch.own].admissions[0])
