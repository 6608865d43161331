"""Rescues the quarantined writes of a short-lived member that has returned after its eviction.

No operator has decided that eviction, so none is needed to undo its damage. The rescue begins once
the store's former ids are evicted and every member knows the new one. Then the cuts are final, and
exactly one replica is the successor. Each start looks again, so a crash only interrupts it.

Left to an operator are forks, writes that the store made as a lasting member, and the writes of
other members: several stores may hold those, and would publish their events twice. So are all
writes until an eviction is closed (see ``eviction_votes``): before that, a member may run an older
version, which would take a rescued value for the latest.
"""

from __future__ import annotations

from typing import Final

from crdtmem.engine import Engine
from crdtmem.errors import CrdtmemError
from crdtmem.replica.effects import Alarm
from crdtmem.runtime.executor import Executor, Pause, Procedure
from crdtmem.runtime.rescue_writes import read_chains, write_again

_LOOK_US: Final = 250_000
_RETRY_US: Final = 10_000_000


class Rescuer:
    """The automatic rescue on one executor."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._procedure: Procedure[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether quarantined writes may still wait for their rescue."""
        return self._procedure is not None

    def start(self) -> None:
        """Begin anew with the executor's present engine, if its store has had another id."""
        executor, node = self._executor, self._executor.engine.node
        if self._procedure is not None:
            executor.give_up(self._procedure)
        if node.short_lived and node.predecessor is not None and not node.isolated:
            self._procedure = self._run(executor.engine)
            executor.start(self._procedure)

    def _run(self, engine: Engine) -> Procedure[None]:
        executor = self._executor
        while not executor.closed:
            yield Pause(_LOOK_US)
            if not _is_ready(engine):
                continue
            try:
                if engine.membership.evictions.closed:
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
        chains = yield from read_chains(executor, _origins(engine))
        own = [chain for chain in chains if not chain.is_fork]
        wanted = [(chain, lost) for chain in own for lost in chain.rescue.transactions]
        outcome = yield from write_again(executor, wanted, is_automatic=True)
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
    return epoch.is_member and epoch.is_stable(epoch.records[epoch.own].admissions[0])
