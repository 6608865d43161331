"""Moves facts in a cluster of three engines, while all write, are cut off, crash and move too.

The oracle knows nothing of moves. Each write names the entries that its region showed, and so
supersedes exactly these. At any moment a region must show the entries that its version vector
covers and no covered write has superseded, each once, with the dot, author, region and time of
the first write.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from random import Random
from typing import Any

import pytest

from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.facts.moves import MOVING
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.crdt.slices import finish
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica import fact_move
from crdtmem.replica.fact_move import FactMove, Step, Survey
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.transaction import Committed, Operation, Options, Transaction
from tests.support.depth import deep
from tests.support.engines import SPACE, EngineNode, World
from tests.support.seeds import seeds

_KEYS = [f"{user}/{number}" for user in ("ann", "bob", "cid") for number in range(3)]


class _Mover:
    """Drives one move on a node, as the runtime does, whenever ``advance`` is called."""

    def __init__(self, node: EngineNode) -> None:
        self.node, self.engine = node, node.engine
        run = FactMove(lambda: node.engine.replica, SPACE, lambda: node.world.now_us)
        self._steps: Generator[Step, Any, Survey] = run.steps()
        self._step: Step = None
        self.survey: Survey | None = None

    def advance(self) -> bool:
        """Take one step unless the last one is unfinished; return whether the move has ended."""
        node, step, answer = self.node, self._step, None
        if self.survey is not None:
            return True
        if isinstance(step, VersionVector):
            if not node.engine.epoch.stable_vector(node.engine.state.vector).dominates(step):
                return False
        elif step is not None:
            if not all(one in node.replies for one in map(_Ticket.of, step)):
                return False
            answer = [node.replies.pop(_Ticket.of(one)).result for one in step]
            assert None not in answer
        try:
            step = self._step = self._steps.send(answer)
        except StopIteration as done:
            self.survey = done.value
            return True
        for transaction in step if isinstance(step, list) else ():
            node.run(node.engine.submit(_Ticket.of(transaction), transaction, node.world.now_us))
        return False


class _Ticket(tuple[Transaction]):
    """The ticket of a transaction; the engine keeps the replies to a bare one for itself."""

    __slots__ = ()

    @classmethod
    def of(cls, transaction: Transaction) -> _Ticket:
        return cls((transaction,))


class _Trial:
    """One cluster, and what its writers have done."""

    def __init__(self, seed: int) -> None:
        self.random, self.world = Random(seed), World(seed)
        self.nodes = self.world.cluster("abc")
        if seed % 2:
            for node in self.nodes:
                node.engine.state.packing.allowance_bytes = 0
        self.movers: list[_Mover] = []
        # By key and dot: what an entry showed when it was written, and the writes that removed it.
        self.written: dict[str, dict[int, Any]] = {key: {} for key in _KEYS}
        self.removed_by: dict[int, list[int]] = {}
        self.reached = Counter[str]()

    def commit(self, node: EngineNode, operation: Operation, author: str = "") -> Committed:
        transaction = Transaction(author=author)
        transaction.add(operation)
        ticket = _Ticket.of(transaction.finalize(node.limits))
        node.run(node.engine.submit(ticket, transaction, self.world.now_us))
        self.world.until(lambda: ticket in node.replies, "an answer")
        reply = node.replies.pop(ticket)
        assert reply.error is None, reply.error
        committed: Committed = reply.result
        return committed

    def claims(self, node: EngineNode, key: str) -> dict[int, Any]:
        entries = node.engine.replica.read(SPACE, FACT, key, self.world.now_us).entries
        claims = [entry for entry in entries if type(entry[1]) is dict]
        shown = {dot: (v["text"], s.author, s.region, s.physical_us) for dot, v, s in claims}
        assert len(shown) == len(claims)
        return shown

    def write(self, node: EngineNode, key: str, *, deletes: bool = False) -> None:
        """Replace or delete the claims that a node shows."""
        seen, author = frozenset(self.claims(node, key)), self.random.choice(["ada", "bea"])
        text = f"text {self.reached.total()}"
        claim = {"claim": {"text": text, "user": key[:3]}, "tags": {"kept": True}}
        name, arguments = ("delete", ()) if deletes else ("write", (claim,))
        self.reached["write to a pending fact" if key in self.pending(node) else "write"] += 1
        done = self.commit(
            node, Operation(SPACE, FACT, key, name, arguments, Options(seen)), author
        )
        for dot in seen if done.count else ():
            self.removed_by.setdefault(dot, []).append(done.first)
        if not deletes:
            segments = [
                s for flight in node.flights[-3:] for b in flight.batches for s in b.segments
            ]
            (stamp,) = [s.stamp for s in segments if s.first == done.results[0]]
            self.written[key][done.results[0]] = text, author, node.name, stamp.physical_us

    def pending(self, node: EngineNode) -> set[str]:
        tables = [table for table in node.engine.state.tables.values() if table.datatype == FACT]
        return {key for one in tables for key, held in one.view().slots.items() if MOVING in held}

    def check(self, node: EngineNode) -> None:
        """Compare single reads, and a listing, with the oracle."""
        covers, expected = node.engine.state.vector.covers, set()
        for key, entries in self.written.items():
            live = {
                dot: shown
                for dot, shown in entries.items()
                if covers(dot) and not any(map(covers, self.removed_by.get(dot, ())))
            }
            assert self.claims(node, key) == live, (node, key)
            expected |= {key} if live else set()
        query = FactQuery(None, {"tags": "kept"})
        page = finish(node.engine.replica.find_facts(SPACE, query, lambda: self.world.now_us))
        assert sorted(key for key, _ in page.facts) == sorted(expected), node

    def reconnect(self) -> None:
        for index, node in enumerate(self.nodes):
            for other in self.nodes[:index]:
                if not any({*stream.ends} == {node, other} for stream in self.world.streams):
                    self.world.link(node, other)

    def act(self) -> None:
        """Do one random thing."""
        node, chance = self.random.choice(self.nodes), self.random.random()
        if chance < 0.2:
            # Most writes aim at facts that some region is moving.
            moving = sorted({key for other in self.nodes for key in self.pending(other)})
            self.write(node, self.random.choice(_KEYS + 4 * moving), deletes=chance < 0.08)
        elif chance < 0.24:
            self.world.cut(node)
        elif chance < 0.36:
            self.reconnect()
        elif chance < 0.38:
            self.reached["crash with pending copies"] += bool(self.pending(node))
            node.kill()
            node.start()
            self.movers = [mover for mover in self.movers if mover.node is not node]
        elif chance < 0.43:
            self.movers = [*self.movers[-2:], _Mover(node)]
        elif chance < 0.7:
            self.world.spend(self.random.choice([0.002, 0.01, 0.1, 0.3]))
        else:
            for mover in self.movers:
                for _ in range(self.random.randint(0, 12)):
                    mover.advance()
        self.check(node)


def _run(seed: int) -> Counter[str]:
    trial = _Trial(seed)
    first, world = trial.nodes[0], trial.world
    for key in _KEYS * 2:
        trial.write(trial.random.choice(trial.nodes), key)
    policy = Policy(facts_per_user=True).as_stored()
    trial.commit(first, Operation(SYSTEM_SPACE, REGISTER, policy_key(SPACE), "set", (policy,)))
    world.settle()
    trial.movers = [_Mover(node) for node in trial.nodes[:2]]
    for _ in range(70):
        trial.act()
    trial.reconnect()
    last = _Mover(first)
    while not last.advance():
        world.spend(0.1)
    world.settle()
    assert last.survey == Survey()
    for node in trial.nodes:
        trial.check(node)
        assert not trial.pending(node)
        in_main = node.engine.state.table(SPACE, FACT).slots
        assert not any(trial.claims(node, key) for key in in_main)
        assert node.engine.state.digest() == first.engine.state.digest()
    return trial.reached


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(2, of=deep(100, usually=12)))
def test_each_region_shows_what_it_would_without_moves(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fact_move, "WINDOW", 4)
    _run(seed)
