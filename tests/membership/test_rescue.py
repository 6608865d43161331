"""Rescue of operations that an evicted replica wrote beyond its cut."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import ERASURE, SEEN
from crdtmem.errors import HistoryGap, LocalError
from crdtmem.membership.rescue import PART_DELTAS, Rescue, is_rescued
from crdtmem.replica.fact_move import FactMove
from crdtmem.replica.transaction import Operation, Transaction
from tests.membership.text_updates import UPDATES
from tests.support.depth import examples
from tests.support.erasure_sketches import ANN, record
from tests.support.kernel_node import KernelNode
from tests.support.stepped_cluster import Cluster, Node, act

PLACES = (
    ("register", "r"),
    ("multi_value", "v"),
    ("flag", "f"),
    ("flag_disable_wins", "g"),
    ("g_counter", "up"),
    ("counter", "n"),
    ("set", "s"),
    ("set_remove_wins", "t"),
    ("map", "m"),
    ("log", "l"),
    ("document", "d"),
    ("fact", "p"),
)
CHOICES: tuple[tuple[Any, ...], ...] = (
    ("register", "r", "set", 1),
    ("register", "r", "set", {"deep": [1, 2]}),
    ("register", "r", "delete"),
    ("multi_value", "v", "set", "x"),
    ("flag", "f", "enable"),
    ("flag", "f", "disable"),
    ("flag_disable_wins", "g", "enable"),
    ("flag_disable_wins", "g", "disable"),
    ("g_counter", "up", "increment", 3),
    ("g_counter", "up", "delete"),
    ("counter", "n", "increment", 5),
    ("counter", "n", "decrement", 2),
    ("counter", "n", "reset"),
    ("counter", "n", "delete"),
    ("set", "s", "add", 1),
    ("set", "s", "add", "1"),
    ("set", "s", "remove", 1),
    ("set", "s", "clear"),
    ("set_remove_wins", "t", "add", "x"),
    ("set_remove_wins", "t", "remove", "x"),
    ("map", "m", "set", ["a", "b"], 1),
    ("map", "m", "set", "plain", "text"),
    ("map", "m", "apply", "hits", "counter", "increment", 4),
    ("map", "m", "apply", "hits", "counter", "reset"),
    ("map", "m", "apply", "tags", "set", "add", "t"),
    ("map", "m", "apply", "trail", "log", "append", "step"),
    ("map", "m", "delete", "a"),
    ("map", "m", "delete"),
    ("log", "l", "append", "line"),
    ("log", "l", "extend", ["one", "two"]),
    ("log", "l", "delete"),
    ("document", "d", "update", UPDATES[0]),
    ("document", "d", "update", UPDATES[1]),
    ("document", "d", "update", UPDATES[2]),
    ("document", "d", "delete"),
    ("fact", "p", "write", {"claim": {"text": "one"}}),
    ("fact", "p", "write", {"claim": {"text": "two"}, "tags": {"t": True}, "metadata": {"m": 1}}),
    ("fact", "p", "write", {"claim": {"text": "one"}, "tags": {"t": False}, "metadata": {"m": 2}}),
    ("fact", "p", "write", {"claim": {"text": "two"}, "metadata": {"m": None}}),
    ("fact", "p", "delete"),
)
WORK = st.lists(st.lists(st.sampled_from(CHOICES), min_size=1, max_size=4), max_size=6)


def reading(node: Node) -> dict[str, Any]:
    found = {key: node.value(datatype, key) for datatype, key in PLACES}
    if found["p"] is not None:
        # Time and region of the claim differ after a rescue.
        said = ("text", "contested", "tags", "metadata")
        found["p"] = {name: found["p"][name] for name in said}
    return found


def do(node: Node, work: list[tuple[Any, ...]]) -> None:
    node.write(*(act(*choice) for choice in work))


def rejoin(cluster: Cluster, evicted: Node, name: str = "d") -> Node:
    successor = cluster.node(name)
    cluster["a"].admit(successor, predecessor=evicted.id)
    successor.pull(cluster["a"])
    cluster.sync("ab" + name)
    successor.stable()
    assert successor.epoch.successor(evicted.id) == successor.id
    return successor


def rescue_all(successor: Node, rescue: Rescue) -> int:
    """Rescue all lost transactions, and return how many were written."""
    written = 0
    for lost in rescue.transactions:
        for transaction in rescue.rescue(lost, successor.replica.state):
            written += not successor.commit(transaction.finalize(DEFAULT_LIMITS)).repeated
    return written


def lose(cluster: Cluster) -> Rescue:
    """Evict node c, whose last writes no other node holds, and return their ``Rescue``."""
    c = cluster["c"]
    cluster["a"].evict(c)
    cluster.sync("ab")
    return Rescue(c.id, cluster["a"].epoch.settled[c.id], c.log.get(c.id, []))


@pytest.mark.deep
@settings(
    max_examples=examples(60),
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(before=WORK, by_others=WORK, lost=WORK)
def test_rescue_restores_values_of_evicted_replica(
    before: list[list[Any]], by_others: list[list[Any]], lost: list[list[Any]]
) -> None:
    """Without concurrent writes, a rescue restores exactly the values of the evicted replica."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    for work in before:
        do(c, work)
    for work in by_others:
        do(a, work)
    cluster.sync()
    for work in lost:
        do(c, work)
    rescue = lose(cluster)
    expected = reading(c)
    d = rejoin(cluster, c)
    rescue_all(d, rescue)
    assert reading(d) == expected
    assert rescue_all(d, rescue) == 0
    cluster.sync("abd")
    assert reading(cluster["b"]) == expected


@settings(max_examples=examples(60), deadline=None, derandomize=True)
@given(lost=WORK, meanwhile=WORK)
def test_rescue_supersedes_no_later_write(
    lost: list[list[Any]], meanwhile: list[list[Any]]
) -> None:
    """A rescued register becomes a sibling of later writes, and supersedes none of them."""
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    for work in lost:
        do(c, work)
    rescue = lose(cluster)
    for work in meanwhile:
        do(a, work)
    cluster.sync("ab")
    table = a.replica.state.find(("notes",), 1)
    kept = table.slot("r") if table else None
    d = rejoin(cluster, c)
    rescue_all(d, rescue)
    after = d.replica.state.find(("notes",), 1)
    if kept is not None:
        assert after is not None
        held = after.slot("r")
        assert held is not None
        siblings = [held] if isinstance(held[0], int) else list(held)
        assert kept[0] in {entry[0] for entry in siblings}


def test_listing_shows_state_of_each_lost_write() -> None:
    cluster = Cluster("abc")
    c = cluster["c"]
    c.write(act("register", "r", "set", 1), author="ann")
    c.write(act("map", "m", "set", ["a", "b"], 2), act("set", "s", "remove", 9))
    rescue = lose(cluster)
    d = rejoin(cluster, c)
    listed = rescue.listing(d.replica.state)
    assert [(w.datatype, w.key, w.field, w.value, w.author, w.state) for w in listed] == [
        ("register", "r", "", 1, "ann", "lost"),
        ("register", "m", "a/b", 2, "", "lost"),
    ]
    (only,) = rescue.rescue(rescue.transactions[0], d.replica.state)
    d.commit(only.finalize(DEFAULT_LIMITS))
    assert [w.state for w in rescue.listing(d.replica.state)] == ["rescued", "lost"]
    assert is_rescued(d.replica.state, pack_dot(c.id, 1))
    held = d.replica.state.find(("notes",), 1)
    assert held is not None
    assert held.slots["r"][2].metadata["o"] == rescue.transactions[0].dot
    assert held.slots["r"][2].author == "ann"


def test_addition_stays_lost_beside_unobserved_removal() -> None:
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    c.write(act("set_remove_wins", "t", "add", "x"))
    rescue = lose(cluster)
    a.write(act("set_remove_wins", "t", "remove", "x"))
    d = rejoin(cluster, c)
    rescue_all(d, rescue)
    assert d.value("set_remove_wins", "t") == []


def test_rescued_reset_removes_only_observed_counts() -> None:
    cluster = Cluster("abc")
    a, c = cluster["a"], cluster["c"]
    a.write(act("counter", "n", "increment", 5))
    cluster.sync()
    c.write(act("counter", "n", "reset"))
    rescue = lose(cluster)
    a.write(act("counter", "n", "increment", 3))
    d = rejoin(cluster, c)
    rescue_all(d, rescue)
    assert d.value("counter", "n") == 3


def test_rescue_repeats_a_mint_and_skips_admissions() -> None:
    cluster = Cluster("abc")
    c = cluster["c"]
    c.write(act("bounded_counter", "b", "mint", 10))
    e = cluster.node("e")
    c.admit(e)
    rescue = lose(cluster)
    d = rejoin(cluster, c)
    rescue_all(d, rescue)
    assert d.value("bounded_counter", "b")["available"] == 10
    assert e.id not in d.epoch.records


def test_lost_rescue_is_rescued_once() -> None:
    cluster = Cluster("abce")
    a, c = cluster["a"], cluster["c"]
    c.write(act("counter", "n", "increment", 7))
    cluster["a"].evict(c)
    cluster.sync("abe")
    first = Rescue(c.id, 0, c.log[c.id])
    d = cluster.node("d")
    a.admit(d, predecessor=c.id)
    d.pull(a)
    cluster.sync("abde")
    assert rescue_all(d, first) == 1
    # Node d is evicted before any other node holds its rescue.
    a.evict(d)
    cluster.sync("abe")
    f = cluster.node("f")
    a.admit(f, predecessor=d.id)
    f.pull(a)
    cluster.sync("abef")
    f.stable()
    assert f.epoch.successor(c.id) == f.id
    second = Rescue(d.id, a.epoch.settled[d.id], d.log[d.id])
    assert rescue_all(f, second) == 1
    assert rescue_all(f, first) == 0, "the mark names the first origin"
    assert f.value("counter", "n") == 7


def test_rescue_refuses_count_without_earlier_total() -> None:
    cluster = Cluster("abc")
    c = cluster["c"]
    c.write(act("counter", "n", "increment", 7))
    cluster.sync()
    c.write(act("counter", "n", "reset"))
    cluster.sync()
    c.write(act("counter", "n", "increment", 1))
    c.write(act("counter", "n", "increment", 1))
    rescue = lose(cluster)
    d = rejoin(cluster, c)
    lonely = Rescue(c.id, rescue.cut, c.log[c.id][-1:])
    with pytest.raises(HistoryGap):
        lonely.rescue(lonely.transactions[0], d.replica.state)
    assert rescue_all(d, rescue) == 2
    assert d.value("counter", "n") == 2


def test_large_transaction_is_rescued_in_parts() -> None:
    cluster = Cluster("abc")
    c = cluster["c"]
    transaction = Transaction()
    count = 2 * PART_DELTAS + 1
    for index in range(count):
        transaction.put(("notes",), 1, f"k{index}", index)
    c.commit(transaction.finalize(DEFAULT_LIMITS))
    rescue = lose(cluster)
    d = rejoin(cluster, c)
    assert rescue_all(d, rescue) == 3
    assert rescue_all(d, rescue) == 0
    assert d.value("register", f"k{count - 1}") == count - 1


def test_refused_operation_leaves_no_rescue_mark() -> None:
    cluster = Cluster("abc")
    c = cluster["c"]
    c.write(act("register", "r", "set", 1))
    rescue = lose(cluster)
    d = rejoin(cluster, c)
    (transaction,) = rescue.rescue(rescue.transactions[0], d.replica.state)
    transaction.add(Operation(("notes",), 1, "r", "set", (object(),)))
    with pytest.raises(LocalError):
        d.commit(transaction.finalize(DEFAULT_LIMITS))
    assert not is_rescued(d.replica.state, pack_dot(c.id, 1))


def _move(node: Node) -> None:
    """Move the facts to their users' spaces, as if each step were stable at once."""
    steps = FactMove(
        lambda: node.replica, act("fact", "p", "delete").space, node.cluster.tick
    ).steps()
    with suppress(StopIteration):
        step = next(steps)
        while True:
            step = steps.send([*map(node.commit, step)] if isinstance(step, list) else None)


def test_writes_to_facts_are_rescued_across_a_move_and_the_lost_move_is_not() -> None:
    cluster = Cluster()
    a, c = cluster["a"], cluster["c"]
    for key in "pqrs":
        a.write(act("fact", key, "write", {"claim": {"text": "one", "user": "ann"}}))
    cluster.sync()
    c.write(act("fact", "p", "delete"))
    _move(c)
    c.write(act("fact", "q", "delete"))
    c.write(
        act("fact", "r", "write", {"claim": {"text": "two", "user": "ann"}, "tags": {"t": True}})
    )
    rescue = lose(cluster)
    listed = [(one.key, one.field) for one in rescue.listing(a.replica.state)]
    assert listed == [("p", "claim"), ("q", "claim"), ("r", "claim"), ("r", "tag:t")]
    _move(a)
    d = rejoin(cluster, c)
    assert rescue_all(d, rescue) == 3
    p, q, r, s = [d.value("fact", key) for key in "pqrs"]
    assert (p, q, r["text"], r["tags"], r["contested"], s["text"]) == (
        None, None, "two", ["t"], False, "one",
    )  # fmt: skip


def test_erasure_during_a_rescue_takes_what_the_origin_wrote_before_seeing_it() -> None:
    origin, node = KernelNode(2), KernelNode()
    for key, about in ("marked", ANN), ("named", {}), ("plain", {}):
        origin.put(key, 1, metadata=about)
    origin.put(f"{SEEN}e {2:016x}", True, space=ERASURES_SPACE)
    origin.put("returned", 1, metadata=ANN)
    origin.put("imported", 1, metadata=ANN | {"o": "1:1"})
    rescue = Rescue(2, 0, origin.log)
    before = {one.key for one in rescue.listing(node.replica.state)}
    node.put(ERASURE + "e", record((REGISTER, "named")), space=ERASURES_SPACE)
    assert before - {one.key for one in rescue.listing(node.replica.state)} == {
        "marked",
        "named",
        "imported",
    }
