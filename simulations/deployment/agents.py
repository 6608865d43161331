"""Records the transactions that a real ``AgentMemory`` makes for turns and findings.

A simulated machine has an engine, but no event loop for an agent. So one agent with default
settings runs beside the world, on a memory of its own, and the machines commit what it submits.
Contexts in these transactions grow with the cluster, so each machine puts in its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from random import Random
from typing import Any, Final

from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.crdt.version_vector import Context
from crdtmem.replica.effects import Effect
from crdtmem.replica.transaction import Operation, Transaction
from crdtmem.testing.regions import Regions
from simulations.deployment.description import Workload
from simulations.deployment.english import english

_REGION: Final = "agents"
_TURNS_OF_A_USER: Final = 20
_TURNS_OF_A_CONVERSATION: Final = 5
_CONTEXT_PREFIX: Final = "c1."


class RecordedAgents:
    """Makes turns and findings. Close it after use."""

    def __init__(self, workload: Workload, random: Random) -> None:
        self._workload, self._random = workload, random
        self._regions = regions = Regions(_REGION, seed=random.getrandbits(32))
        self._chats = AgentMemory(regions.shared(_REGION))
        self._team = AgentMemory(regions.shared(_REGION), team="staff")
        self._submitted: list[Transaction] = []
        self._turns = self._findings = 0
        engine: Any = regions[_REGION].engine
        submit = engine.submit

        def record(
            ticket: Any, transaction: Transaction, *given: Any, **named: Any
        ) -> list[Effect]:
            self._submitted.append(_copy(transaction, None))
            effects: list[Effect] = submit(ticket, transaction, *given, **named)
            return effects

        engine.submit = record

    def close(self) -> None:
        """End the agents and their memory."""
        self._chats.close()
        self._team.close()
        self._regions.close()

    def turn(self, elapsed_us: int) -> tuple[list[Transaction], list[Transaction]]:
        """Return the transactions for a user's message, and those for the agent's answer."""
        self._advance(elapsed_us)
        user, conversation = (
            self._turns // n for n in (_TURNS_OF_A_USER, _TURNS_OF_A_CONVERSATION)
        )
        self._turns += 1
        chat = self._chats.of(f"user-{user:06}", f"conversation-{conversation:06}")
        memories = chat.before(english(self._random, self._workload.message_bytes))
        asked = self._take()
        chat.after(english(self._random, self._workload.answer_bytes), memories)
        return asked, self._take()

    def finding(self, elapsed_us: int) -> list[Transaction]:
        """Return the transactions for a finding on a new topic."""
        self._advance(elapsed_us)
        self._findings += 1
        text = english(self._random, self._workload.finding_bytes)
        self._team.of(author="assistant").share(text, topic=f"stock of item {self._findings:06}")
        return self._take()

    def _advance(self, elapsed_us: int) -> None:
        """Keep up with the world's time, since operation ids and facts carry their date."""
        self._regions.advance(max(0, elapsed_us / 1_000 - self._regions.elapsed_ms))
        self._submitted.clear()

    def _take(self) -> list[Transaction]:
        taken, self._submitted = self._submitted, []
        return taken


def as_written_at(recorded: Transaction, vector: Mapping[int, int]) -> Transaction:
    """Return a recorded transaction as an agent makes it whose node holds ``vector``."""
    return _copy(recorded, str(Context(vector)))


def _copy(recorded: Transaction, context: str | None) -> Transaction:
    def own(value: Any) -> Any:
        if isinstance(value, str):
            return context if context and value.startswith(_CONTEXT_PREFIX) else value
        if isinstance(value, Mapping):
            return {key: own(one) for key, one in value.items()}
        if isinstance(value, tuple | list):
            return (tuple if isinstance(value, tuple) else list)(map(own, value))
        return value

    copy = Transaction(
        author=recorded.author,
        trust=recorded.trust,
        operation_id=recorded.operation_id,
        metadata=own(recorded.metadata),
    )
    copy.id_keeping, copy.digest = recorded.id_keeping, recorded.digest
    for step in recorded.steps:
        assert isinstance(step, Operation), "an agent writes facts and events, not plain registers"
        copy.add(replace(step, arguments=own(step.arguments)))
    return copy
