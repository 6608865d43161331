"""What is erased of a subject, on replicas that write at the same time."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pycrdt
import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.document import COMPACT_AT_COUNT
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import (
    ERASURE,
    author_token,
    place_hash,
    pseudonym_of,
    record_value,
    subject_hash,
)
from crdtmem.errors import ConditionFailed
from crdtmem.replica.transaction import Operation, Transaction
from tests.support.engines import PATIENCE_US, SPACE, EngineNode, World

_REGISTER = DATATYPES["register"].code
_SECRET = bytes(range(32))


def _write(node: EngineNode, datatype: str, key: str, name: str, *arguments: Any) -> None:
    """Queue a write about Alice."""
    _submit(node, Operation(SPACE, DATATYPES[datatype].code, key, name, arguments), ("alice",))


def _submit(
    node: EngineNode, operation: Operation, about: tuple[str, ...] = (), **waits: Any
) -> object:
    """Queue a write, and return its ticket; it waits until ``after`` has arrived."""
    transaction = Transaction(metadata={SUBJECTS: about} if about else {})
    transaction.add(operation)
    now_us, ticket = node.world.now_us, object()
    waits["deadline_us"] = now_us + PATIENCE_US
    node.run(node.engine.submit(ticket, transaction.finalize(DEFAULT_LIMITS), now_us, **waits))
    return ticket


def _erase(node: EngineNode, identity: str, places: tuple[bytes, ...] = ()) -> None:
    value = record_value(_SECRET, "alice", places, "asked", "dpo", node.world.now_us)
    _submit(node, Operation(ERASURES_SPACE, _REGISTER, ERASURE + identity, "set", (value,)))


def _held(node: EngineNode) -> dict[str, set[str]]:
    """Return the keys of a node by datatype."""
    tables = node.engine.state.in_space.get(SPACE, {})
    return {str(code): set(table.slots) for code, table in tables.items() if table.slots}


def _settle(world: World, nodes: list[EngineNode]) -> None:
    def is_settled() -> bool:
        states = [node.engine.state for node in nodes]
        return (
            all(state.vector == states[0].vector for state in states)
            and all(state.digest() == states[0].digest() for state in states)
            and not any(node.engine.eraser.has_work for node in nodes)
        )

    world.until(is_settled, "equal states")


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(12))
def test_writes_survive_only_where_the_erasure_was_known(seed: int) -> None:
    world = World(seed)
    nodes = world.cluster("abc")
    random = Random(seed)
    expected: set[str] = set()
    eraser: EngineNode | None = None
    erased_at = random.randrange(10, 30)
    for step in range(60):
        node = random.choice(nodes)
        if step == erased_at:
            _erase(node, "one")
            eraser = node
            continue
        if random.random() < 0.15:
            world.cut(node)
        elif random.random() < 0.15:
            for other in nodes:
                if other is not node and not any(
                    {node, other} == set(stream.ends) for stream in world.streams
                ):
                    world.link(node, other)
        key = f"k{step}"
        if node is eraser or node.engine.replica.erased.erasures:
            expected.add(key)
        datatype, name = random.choice([("register", "set"), ("set", "add"), ("log", "append")])
        _write(node, datatype, key, name, "Alice lives here")
        world.spend(random.choice([0, 0.001, 0.01, 0.1]))
    for index, node in enumerate(nodes):
        for other in nodes[:index]:
            world.cut(node, other)
            world.link(node, other)
    world.settle()
    _settle(world, nodes)
    for node in nodes:
        assert set().union(*_held(node).values()) == expected
    assert expected


def _letter(key: str) -> Operation:
    return Operation(SPACE, _REGISTER, key, "set", ("a text",))


def test_write_that_waited_for_the_erasure_stays() -> None:
    world = World()
    one, other = world.cluster("ab")
    world.cut(one)
    _erase(one, "one")
    world.spend(0.1)
    _submit(other, _letter("written by who knew"), ("alice",), after=one.engine.state.vector)
    world.spend(0.1)
    world.link(one, other)
    world.settle()
    _settle(world, [one, other])
    assert _held(one) == _held(other) == {str(_REGISTER): {"written by who knew"}}


def test_write_that_waits_since_before_the_erasure_is_refused() -> None:
    world = World()
    one, other, away = world.cluster("abc")
    world.cut(away)
    awaited = away.put("awaited", 1).context.vector
    late = _submit(other, _letter("too late"), ("alice",), after=awaited)
    kept = _submit(other, _letter("of Bob"), ("bob",), after=awaited)
    _erase(one, "one")
    world.until(lambda: other.engine.replica.erased.erasures, "erasure")
    world.link(away, one)
    world.link(away, other)
    world.settle()
    _settle(world, [one, other, away])
    assert isinstance(other.replies[late].error, ConditionFailed)
    assert other.replies[kept].error is None
    assert _held(one) == {str(_REGISTER): {"awaited", "of Bob"}}


@pytest.mark.parametrize("seed", range(3))
def test_author_stays_only_where_the_erasure_was_known(seed: int) -> None:
    world = World(seed)
    nodes = world.cluster("abc")
    random = Random(seed)
    knew: dict[str, bool] = {}
    erased_at = random.randrange(10, 20)
    for step in range(40):
        node = random.choice(nodes)
        if step == erased_at:
            value = record_value(_SECRET, "alice", (), "asked", "dpo", world.now_us, ["alice"])
            _submit(node, Operation(ERASURES_SPACE, _REGISTER, ERASURE + "one", "set", (value,)))
        elif random.random() < 0.2:
            world.cut(node)
        transaction = Transaction(author="alice")
        transaction.add(_letter(f"k{step}"))
        knew[f"k{step}"] = step == erased_at or bool(node.engine.replica.erased.erasures)
        now_us = world.now_us
        node.run(node.engine.submit(object(), transaction.finalize(DEFAULT_LIMITS), now_us))
        world.spend(random.choice([0, 0.001, 0.01, 0.1]))
    for index, node in enumerate(nodes):
        for other in nodes[:index]:
            world.cut(node, other)
            world.link(node, other)
    world.settle()
    _settle(world, nodes)
    pseudonym = pseudonym_of(_SECRET, author_token("alice"))
    for node in nodes:
        slots = node.engine.state.table(SPACE, _REGISTER).slots
        authors = {key: entry[2].author for key, entry in slots.items()}
        assert authors == {key: "alice" if known else pseudonym for key, known in knew.items()}


def test_first_write_of_a_newcomer_stays() -> None:
    world = World()
    members = world.cluster("ab")
    _erase(members[0], "one")
    _settle(world, members)
    newcomer = world.node("c", peers=2).start()
    _submit(newcomer, _letter("early"), ("alice",))
    for member in members:
        world.link(newcomer, member)
    world.until(lambda: newcomer.engine.epoch.is_member, "member")
    world.settle()
    _settle(world, [*members, newcomer])
    assert _held(members[0]) == {str(_REGISTER): {"early"}}


def test_removals_fit_the_smallest_batches() -> None:
    world = World()
    nodes = world.cluster("ab", limits=replace(DEFAULT_LIMITS, batch_deltas=10))
    for number in range(45):
        _write(nodes[0], "register", f"letter {number}", "set", "Alice lives here")
    world.settle()
    _erase(nodes[1], "one")
    world.settle()
    _settle(world, nodes)
    assert _held(nodes[0]) == _held(nodes[1]) == {}


def test_untagged_writes_go_by_their_place() -> None:
    world = World()
    one, other = world.cluster("ab")
    key, kept = ("letter of Alice", "letter of Bob")
    for name in (key, kept):
        _submit(one, Operation(SPACE, _REGISTER, name, "set", ("text",)))
    world.settle()
    world.cut(one)
    _submit(other, Operation(SPACE, _REGISTER, key, "set", ("a later text",)))
    _erase(one, "one", (place_hash(_SECRET, SPACE, _REGISTER, key),))
    world.spend(0.1)
    world.link(one, other)
    world.settle()
    _settle(world, [one, other])
    assert _held(one) == _held(other) == {str(_REGISTER): {kept}}


def test_counters_keep_their_totals() -> None:
    world = World()
    (node,) = world.cluster("a")
    _submit(node, Operation(SPACE, DATATYPES["counter"].code, "visits", "increment", (3,)))
    _erase(node, "one")
    world.until(lambda: node.engine.replica.erased.erasures, "erasure")
    _settle(world, [node])
    assert node.get("visits", "counter") == 3
    assert all(not entry[2].metadata for *_, entry in node.engine.state.entries() if entry[1])


def test_compacted_documents_keep_their_subjects() -> None:
    world = World()
    (node,) = world.cluster("a")
    text = pycrdt.Text()
    document = pycrdt.Doc({"text": text})
    for number in range(COMPACT_AT_COUNT):
        before = document.get_state()
        text += f"Alice {number}. "
        _write(node, "document", "draft", "update", document.get_update(before))
    world.until(lambda: _updates(node) == COMPACT_AT_COUNT, "updates")
    world.until(lambda: _updates(node) == 1, "compaction")
    _erase(node, "one")
    world.until(lambda: not _held(node), "erasure")


def _updates(node: EngineNode) -> int:
    table = node.engine.state.find(SPACE, DATATYPES["document"].code)
    return 0 if table is None else len(table.slots.get("draft", ()))


def test_name_is_hashed_once_however_many_erasures_there_are(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(1)
    (node,) = world.cluster("a")
    for number in range(20):
        _erase(node, str(number))
    _settle(world, [node])
    hashed: list[str] = []

    def count(secret: bytes, name: str) -> bytes:
        hashed.append(name)
        return subject_hash(secret, name)

    monkeypatch.setattr("crdtmem.replica.subjects.erased.subject_hash", count)
    _submit(node, Operation(SPACE, _REGISTER, "seat", "set", ("Bob",)), ("bob",))
    world.until(lambda: bool(hashed), "a look for erasures")
    assert hashed == ["bob"]


@pytest.mark.parametrize("seed", range(5))
def test_write_whose_answer_covers_the_erasure_stays(seed: int) -> None:
    world = World(seed)
    one, other = world.cluster("ab")
    _erase(one, "one")
    tickets: dict[str, object] = {}
    while not other.engine.replica.erased.seen_by("one").get(other.id):
        key = f"k{len(tickets)}"
        tickets[key] = _submit(other, _letter(key), ("alice",))
        world.step()
    _settle(world, [one, other])
    dot = one.engine.replica.erased.erasures["one"].dot
    answers = {key: other.replies[ticket] for key, ticket in tickets.items()}
    stay = {key for key, answer in answers.items()
            if answer.error is None and answer.result.context.vector.covers(dot)}  # fmt: skip
    assert any(isinstance(answer.error, ConditionFailed) for answer in answers.values())
    assert _held(one) == _held(other)
    assert stay <= _held(one).get(str(_REGISTER), set())
