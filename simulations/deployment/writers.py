"""Makes the writes of a deployment's workload, and times how long their callers wait.

Callers act independently, so the gaps are exponential. No write waits for an earlier one, so the
runs of all durabilities have the same writes at the same times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import CrdtmemError, DurabilityTimeout
from crdtmem.replica.transaction import Committed, Transaction
from crdtmem.testing.world.delays import Delays
from crdtmem.testing.world.measurement import Measurement
from simulations.deployment.agents import RecordedAgents, as_written_at
from simulations.deployment.description import Deployment
from simulations.deployment.fleet import Fleet
from simulations.executor import Ticket
from simulations.node import Machine
from simulations.workloads.bulky import noise
from simulations.world import SECOND

_THINKING_S: Final = 2
"""The time from a user's message to the agent's answer."""

_SPACE: Final = ("deployment",)

_Act = Callable[[Machine, Random], None]


class Writers:
    """The callers at all places. ``start`` schedules their writes; call ``close`` at the end."""

    def __init__(
        self, deployment: Deployment, durability: str, fleet: Fleet, measurement: Measurement
    ) -> None:
        self._deployment, self._durability = deployment, durability
        self._fleet, self._measurement = fleet, measurement
        self._end_us = fleet.kernel.now_us + round(deployment.duration * SECOND)
        self._keys = 0
        self._agents: RecordedAgents | None = None
        self.latencies = {place: Delays() for place in fleet.at}
        """By place, how long the calls took that succeeded."""
        self.timeouts = Counter[str]()
        """By place, the writes that are stored, but did not reach their durability in time."""
        self.refused = Counter[str]()
        """By place, the writes that were not acknowledged, since their node was down."""
        self.waiting = Counter[str]()
        """By machine, the callers that wait for an answer."""

    def start(self) -> None:
        """Schedule the first write of each kind at each place."""
        acts = {"writes": self._put, "turns": self._take_turn, "findings": self._share}
        for place, table in self._deployment.places().items():
            for (name, act), rate in zip(acts.items(), self._deployment.rates(table), strict=True):
                if rate:
                    self._act_later(place, act, rate, self._fleet.kernel.random(f"{name}/{place}"))

    def close(self) -> None:
        """End the agents."""
        if self._agents is not None:
            self._agents.close()

    def _act_later(self, place: str, act: _Act, rate: float, random: Random) -> None:
        kernel = self._fleet.kernel
        gap_s = min(random.expovariate(rate), self._deployment.duration)
        if (due_us := kernel.now_us + round(gap_s * SECOND)) < self._end_us:
            kernel.at(due_us, self._act, place, act, rate, random)

    def _act(self, place: str, act: _Act, rate: float, random: Random) -> None:
        self._act_later(place, act, rate, random)
        act(random.choice(self._fleet.at[place]), random)

    # ------------------------------------------------------------------ kinds of writes

    def _put(self, machine: Machine, random: Random) -> None:
        workload = self._deployment.workload
        self._keys += 1
        is_shared = random.random() * 100 < workload.shared_percent
        key = f"shared {random.randrange(workload.shared_keys)}" if is_shared else f"{self._keys}"
        transaction = Transaction(author=self._fleet.place_of[machine.name])
        transaction.put(_SPACE, REGISTER, key, noise(random, workload.value_bytes))
        self._commit(machine, transaction, key if is_shared else None)

    def _recorded(self) -> RecordedAgents:
        if self._agents is None:
            random = self._fleet.kernel.random("agents")
            self._agents = RecordedAgents(self._deployment.workload, random)
        return self._agents

    def _take_turn(self, machine: Machine, _random: Random) -> None:
        kernel = self._fleet.kernel
        asked, answered = self._recorded().turn(kernel.elapsed_us)
        self._replay(machine, asked)
        answer_us = min(kernel.now_us + _THINKING_S * SECOND, self._end_us)
        kernel.at(answer_us, self._replay, machine, answered)

    def _share(self, machine: Machine, _random: Random) -> None:
        self._replay(machine, self._recorded().finding(self._fleet.kernel.elapsed_us))

    def _replay(self, machine: Machine, recorded: list[Transaction]) -> None:
        for transaction in recorded:
            self._commit(machine, as_written_at(transaction, _vector_of(machine)), None)

    # ------------------------------------------------------------------ one call

    def _commit(self, machine: Machine, transaction: Transaction, shared_key: str | None) -> None:
        place, seen = self._fleet.place_of[machine.name], _vector_of(machine)
        began_us = self._fleet.kernel.now_us

        def written(done: Committed, error: CrdtmemError | None) -> None:
            if error is None:
                last = done.first + done.count - 1
                self._measurement.wrote(machine.name, last, seen, shared_key, last)
                self._await_durability(machine, done, began_us)

        # A call that its node's crash leaves without an answer stays counted here.
        self.refused[place] += 1
        machine.commit(transaction, written)

    def _await_durability(self, machine: Machine, done: Committed, began_us: int) -> None:
        answered = partial(self._answered, machine, began_us)
        self.waiting[machine.name] += 1
        if self._durability == "local":
            answered(None, None)
            return
        executor = machine.executor
        assert executor is not None, "only a running node answers a commit"

        def wait() -> None:
            now_us, vector = executor.steady_us(), done.context.vector
            left_us = began_us + self._deployment.timeout_ms * 1_000 - self._fleet.kernel.now_us
            given = Ticket(answered), vector, self._durability, now_us, now_us + left_us
            executor.attempt(lambda: executor.engine.await_durability(*given))

        executor.after(0, wait)

    def _answered(
        self, machine: Machine, began_us: int, _: Any, error: CrdtmemError | None
    ) -> None:
        place = self._fleet.place_of[machine.name]
        self.waiting[machine.name] -= 1
        if error is None:
            self.refused[place] -= 1
            self.latencies[place].add(self._fleet.kernel.now_us - began_us)
        elif isinstance(error, DurabilityTimeout):
            self.refused[place] -= 1
            self.timeouts[place] += 1


def _vector_of(machine: Machine) -> Any:
    return machine.engine.state.vector if machine.up else {}
