"""Decisions about tasks and rights end, and do not outlive the erasure of their sources."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from crdtmem.coordination.decisions import entries_of
from crdtmem.crdt.datatypes.bounded import rights_request
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import ERASURE, persons_of, place_hash, record_value
from crdtmem.errors import ConditionFailed
from crdtmem.replica.tasks import STATES, new_request, new_task
from tests.coordination.requests import queue_set
from tests.support.engines import SPACE, EngineNode, World

_TASKS, _RIGHTS = (*SPACE, "tasks"), (*SPACE, "rights")
_SECRET = bytes(range(32))


def _erase(node: EngineNode, *places: bytes) -> None:
    value = record_value(_SECRET, "mira", places, "asked", "dpo", node.world.now_us)
    queue_set(node, ERASURES_SPACE, ERASURE + "one", value)


def _change(worker: EngineNode, home: EngineNode, do: str, **given: Any) -> object:
    request = new_request(do, worker.id, home=f"{home.id:016x}", task="task/1", **given)
    return queue_set(worker, _TASKS, f"request/{do}", request)


def _claim(worker: EngineNode, *about: str) -> None:
    queue_set(
        worker, _TASKS, "request/claim", new_request("claim", worker.id, for_ms=9_000), *about
    )


def _written(node: EngineNode) -> list[Entry]:
    """Return all values that a node has ever written to the registers of tasks."""
    return [
        (dot, value, segment.stamp)
        for flight in node.flights
        for batch in flight.batches
        for segment in batch.segments
        if segment.space == _TASKS and segment.values is not None
        for dot, _, _, value, _ in segment.deltas()
    ]


def test_decisions_and_requests_carry_the_persons_of_their_task() -> None:
    world = World()
    home, worker = world.cluster("ab")
    queue_set(home, _TASKS, "task/1", new_task("call", home.id), "mira")
    world.spend(0.1)
    _claim(worker, "kai")
    world.spend(0.1)
    for do, told in (("release", {"error": "SECRET"}), ("done", {"result": "SECRET"})):
        _change(worker, home, do, **told)
        world.spend(0.1)
    (task,) = entries_of(worker.engine.state, (_TASKS, "task/1"))
    assert (task[1]["state"], persons_of([task])) == ("done", {"mira", "kai"})
    holding = [entry for entry in _written(worker) if "SECRET" in repr(entry[1])]
    assert [persons_of([entry]) for entry in holding] == [{"mira", "kai"}] * 4


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(40))
def test_nothing_of_a_task_is_written_after_its_erasure_was_met(seed: int) -> None:
    world, random = World(seed), Random(seed)
    nodes = world.cluster("ab")
    home, worker, eraser = nodes[0], random.choice(nodes), random.choice(nodes)
    is_marked = seed % 4 > 0
    queue_set(home, _TASKS, "task/1", new_task("SECRET", home.id), *(["mira"] if is_marked else []))
    world.spend(0.1)
    steps = [
        lambda: _claim(worker),
        lambda: _change(worker, home, "release", error="SECRET" if is_marked else "no"),
        lambda: _change(worker, home, "done", result="SECRET" if is_marked else None),
    ]
    places = [] if is_marked else [place_hash(_SECRET, _TASKS, 1, "task/1")]
    steps.insert(random.randrange(4), lambda: _erase(eraser, *places))
    for step in steps:
        step()
        world.spend(random.choice([0, 0, 0.0005, 0.0015, 0.004, 0.02]))
    world.spend(3)
    for node in nodes:
        erased, state = node.engine.replica.erased, node.engine.state
        assert state.digest() == home.engine.state.digest()
        assert "SECRET" not in repr([table.slots for table in state.tables.values()])
        for dot, value, stamp in _written(node):
            is_erased = erased.erasure_by_subject(dot, stamp, state.vector) is not None
            is_erased |= erased.erasure_by_place(_TASKS, 1, "task/1", None, dot) is not None and (
                "state" in value
            )
            assert is_erased or "SECRET" not in repr(value)


def test_result_of_an_erased_task_is_refused_before_it_is_written() -> None:
    world = World()
    home, worker = world.cluster("ab")
    queue_set(home, _TASKS, "task/1", new_task("call", home.id), "mira")
    _claim(worker)
    world.spend(0.1)
    _erase(home)
    world.spend(0.1)
    ticket = _change(worker, home, "done", result="SECRET", number=1)
    world.spend(0.1)
    assert isinstance(worker.replies[ticket].error, ConditionFailed)
    assert "SECRET" not in repr(_written(worker))


# ---------------------------------------------------------------------- any value

_KEYS = ("task/1", "task/2", "request/1", "request/2", "request/1 0")
_REPLICAS = st.sampled_from(["a", "a", "b", "b", "", "nobody"])
_NUMBERS = st.sampled_from([0, 0, 1, 2, (1 << 20) - 1, (1 << 30) - 1, (1 << 52) - 1])
_FIELDS: dict[str, st.SearchStrategy[Any]] = {
    **dict.fromkeys(("home", "from", "to", "of"), _REPLICAS),
    **dict.fromkeys(("round", "terms", "claims", "max_claims", "until_us", "amount"), _NUMBERS),
    "number": _NUMBERS,
    "for_ms": st.sampled_from([0, 1, 1_000]),
    "do": st.sampled_from(["claim", "extend", "done", "release"]),
    "state": st.sampled_from(["waiting", *STATES]),
    "task": st.sampled_from([*_KEYS, ""]),
    "claim": st.sampled_from([f"{key} 0" for key in _KEYS]),
    "key": st.sampled_from(["tokens", "tokens", ""]),
    "tried": st.sampled_from([[], [{}]]),
    "error": st.sampled_from(["", "no"]),
}
_WRITES = st.tuples(st.sampled_from("ab"), st.sampled_from(_KEYS), st.fixed_dictionaries(_FIELDS))


def _count_writes(node: EngineNode) -> int:
    return sum(node.engine.state.vector.values())


@settings(max_examples=40, deadline=None)
@given(st.lists(_WRITES, min_size=1, max_size=5))
@example([("a", "request/1", {"do": "release", "home": "a", "task": "request/1", "number": 0})])
def test_deciders_rest_whatever_clients_write(writes: list[tuple[str, str, Any]]) -> None:
    """Each value is a task, a request about one, and a request for rights at once."""
    world = World()
    nodes = world.cluster("ab")
    ids = {node.name: f"{node.id:016x}" for node in nodes}
    for node in nodes:
        node.operate("bounded_counter", "tokens", "mint", 8)
    for name, key, drawn in writes:
        value = {**rights_request("", 0), **new_request("claim", 0), **new_task(1, 0), **drawn}
        value |= {at: ids.get(value[at], value[at]) for at in ("home", "from", "to", "of")}
        for space in (_TASKS, _RIGHTS):
            queue_set(world.nodes[name], space, key, value)
        world.spend(0.002)
    world.spend(15)
    before = _count_writes(nodes[0])
    world.spend(15)
    assert _count_writes(nodes[0]) == before < 200


@pytest.mark.slow
def test_claim_is_not_passed_back_and_forth_for_a_task_that_cannot_be_granted() -> None:
    world = World()
    home, worker = world.cluster("ab")
    # It fits its register only while it names no claim.
    queue_set(home, _TASKS, "task/1", new_task("x" * (DEFAULT_LIMITS.value_bytes - 125), home.id))
    _claim(home)
    world.spend(0.1)
    assert entries_of(worker.engine.state, (_TASKS, "task/1"))[0][1]["state"] == "waiting"
    queue_set(worker, _TASKS, "request/2", new_request("claim", worker.id, for_ms=9_000))
    before = _count_writes(worker)
    world.spend(30)
    assert _count_writes(worker) - before < 25
    queue_set(home, _TASKS, "task/2", new_task("mow", home.id))
    world.spend(0.1)
    assert entries_of(worker.engine.state, (_TASKS, "task/2"))[0][1]["state"] == "claimed"
