"""A write that has replaced one copy of a retried operation has replaced all its copies."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.errors import StoreError
from crdtmem.replica import late_copies
from crdtmem.replica.late_copies import FOLLOWED
from tests.replica.retried_sequences import SEQUENCES, put, siblings
from tests.support.depth import examples
from tests.support.engines import EngineNode, World
from tests.support.stepped_cluster import Cluster, Node, act


@pytest.mark.parametrize("is_frozen", [True, False], ids=["frozen node", "lost answer"])
@pytest.mark.parametrize("name", SEQUENCES)
def test_late_copy_never_shows_after_the_clients_next_write(name: str, is_frozen: bool) -> None:
    (datatype, *retried), following, shown = SEQUENCES[name]
    cluster = Cluster("abc")
    a, b, c = cluster.nodes.values()
    if not is_frozen:
        a.write(act(datatype, "k", *retried), retry=b"op")
    b.write(act(datatype, "k", *retried), retry=b"op")
    b.write(act(datatype, "k", *following), retry=b"next")
    if is_frozen:
        a.write(act(datatype, "k", *retried), retry=b"op")
    context = b.vector.copy()
    for node in (a, b, c):
        publish = node.replica.persisted

        def checked(*given: Any, node: Node = node, publish: Any = publish) -> Any:
            effects = publish(*given)
            if node.vector.dominates(context):
                assert node.value(datatype, "k") == shown
            return effects

        node.replica.persisted = checked  # type: ignore[method-assign]
    c.pull(a)
    c.pull(b)
    cluster.sync()
    assert [node.value(datatype, "k") for node in (a, b, c)] == [shown] * 3


@pytest.mark.parametrize("is_frozen", [True, False])
def test_counter_stays_reset_whichever_copy_is_the_first(is_frozen: bool) -> None:
    cluster = Cluster("ab")
    a, b = cluster.nodes.values()
    a.write(act("counter", "n", "increment", 100))
    for node in (b, a) if is_frozen else (a, b):
        node.write(act("counter", "n", "increment", 5), retry=b"op")
    b.write(act("counter", "n", "reset"))
    cluster.sync()
    assert a.value("counter", "n") == b.value("counter", "n") == 100


def test_counter_stays_at_zero_if_each_copy_was_reset() -> None:
    cluster = Cluster("ab")
    for node in cluster.nodes.values():
        node.write(act("counter", "n", "increment", 5), retry=b"op")
        node.write(act("counter", "n", "reset"), retry=b"reset")
    cluster.sync()
    assert cluster["a"].value("counter", "n") == 0


def test_copies_that_nothing_has_replaced_stay_beside_a_concurrent_value() -> None:
    cluster = Cluster("abc")
    put(cluster["a"], "draft", retry=b"op")
    put(cluster["b"], "draft", retry=b"op")
    put(cluster["c"], "other")
    cluster.sync()
    assert siblings(cluster["a"]) == ["draft", "draft", "other"]


def test_replacement_that_arrives_after_both_copies_removes_the_other_copy() -> None:
    cluster = Cluster("abc")
    a, b, c = cluster.nodes.values()
    put(b, "draft", retry=b"op")
    c.pull(b)
    put(a, "draft", retry=b"op")
    cluster.sync("ab")
    put(c, "approved")
    a.pull(c)
    assert siblings(a) == ["approved"]


def test_only_the_replaced_key_of_a_transaction_loses_its_copy() -> None:
    cluster = Cluster("ab")
    a, b = cluster.nodes.values()
    for node in (a, b):
        node.write(act("register", "k", "set", 1), act("register", "l", "set", 1), retry=b"op")
    put(b, 2)
    cluster.sync()
    assert (siblings(a), siblings(a, "l")) == ([2], [1, 1])


def test_write_that_observed_one_copy_replaces_both_when_none_is_followed() -> None:
    cluster = Cluster("ab")
    a, b = cluster.nodes.values()
    seen = put(b, "draft", retry=b"op")
    put(a, "draft", retry=b"op")
    cluster.sync()
    b.replica.copies.forget_settled(b.stable().covers)
    assert not b.replica.copies.followed
    b.write(act("register", "k", "set", "approved", observed=frozenset({seen})))
    assert siblings(b) == ["approved"]


def test_late_copy_stays_if_it_alone_has_merged_another_name_of_a_dict() -> None:
    cluster = Cluster("ab")
    a, b = cluster.nodes.values()
    b.write(act("register", "k", "change", ["state"], {"state": "draft"}), retry=b"op")
    b.write(act("register", "k", "change", ["price"], {"price": 3}))
    a.write(act("register", "k", "change", ["owner"], {"owner": "sales"}))
    a.write(act("register", "k", "change", ["state"], {"state": "draft"}), retry=b"op")
    cluster.sync()
    a.write(act("register", "k", "change", ["seen"], {"seen": True}))
    assert a.value("register", "k").keys() == {"state", "price", "owner", "seen"}


def test_latest_of_two_writes_that_replaced_each_other_stays() -> None:
    cluster = Cluster("ab")
    for name, values in (("b", "xy"), ("a", "yx")):
        for value in values:
            put(cluster[name], value, retry=value.encode())
    cluster.sync()
    assert siblings(cluster["a"]) == siblings(cluster["b"]) == ["y"]


@pytest.mark.parametrize(
    ("datatype", "put_old", "removal", "put_new", "shown"),
    [
        ("register", ("set", "old"), ("delete",), ("set", "new"), "new"),
        ("set", ("add", 1), ("clear",), ("add", 2), [2]),
        ("set_remove_wins", ("add", 1), ("remove", 1), ("add", 1), [1]),
        ("flag", ("enable",), ("disable",), ("enable",), True),
        ("log", ("append", "old"), ("delete",), ("append", "new"), ["new"]),
    ],
)
def test_late_copy_of_a_removal_spares_the_write_that_followed_its_first_copy(
    datatype: str, put_old: Any, removal: Any, put_new: Any, shown: Any
) -> None:
    cluster = Cluster("ab")
    a, b = cluster.nodes.values()
    b.write(act(datatype, "k", *put_old))
    cluster.sync()
    steps = [(removal, b"1"), (put_new, b"2")]
    for node, ordered in ((b, steps), (a, steps[::-1])):
        for step, identity in ordered:
            node.write(act(datatype, "k", *step), retry=identity)
    cluster.sync()
    assert a.value(datatype, "k") == b.value(datatype, "k") == shown


def test_value_is_put_back_after_three_nodes_have_each_removed_a_part_of_a_cycle() -> None:
    cluster = Cluster("abcdef")
    a, b, c, *readers = cluster.nodes.values()
    for node, values in ((a, "xy"), (b, "yz"), (c, "zx")):
        for value in values:
            put(node, value, retry=value.encode())
    for reader, pair in zip(readers, ((a, b), (b, c), (c, a)), strict=True):
        for node in pair:
            reader.pull(node)
    assert [siblings(reader) for reader in readers] == [["z"], ["x"], ["y"]]
    cluster.sync()
    assert all(set(siblings(node)) == {"z"} for node in cluster.nodes.values())


STEPS = st.lists(
    st.tuples(st.sampled_from("wwp"), st.integers(0, 3), st.integers(0, 3)), max_size=24
)


@settings(max_examples=examples(150), deadline=None, derandomize=True)
@given(steps=STEPS)
def test_retries_in_any_order_leave_a_value_and_none_that_was_plainly_replaced(steps: Any) -> None:
    cluster = Cluster("abcd")
    nodes = list(cluster.nodes.values())
    replaced: set[tuple[int, int]] = set()
    for kind, at, number in steps:
        node = nodes[at]
        if kind == "p":
            node.pull(nodes[number])
        elif node.replica.operations.find(identity := bytes([number])) is None:
            replaced |= {(earlier, number) for earlier in siblings(node)}
            put(node, number, retry=identity)
    cluster.sync()
    for _ in nodes:
        replaced |= {(one, last) for one, x in replaced for y, last in replaced if x == y}
    written = {number for kind, _, number in steps if kind == "w"}
    # The writes that nothing has replaced, or only writes that they have replaced in turn.
    last = {one for one in written if all((y, one) in replaced for x, y in replaced if x == one)}
    shown = set(siblings(nodes[0]))
    assert all(siblings(node) == siblings(nodes[0]) for node in nodes)
    assert shown <= last
    assert all(any(one == kept or (one, kept) in replaced for kept in shown) for one in last)


# ---------------------------------------------------------------------- with engines and stores


def write(node: EngineNode, value: str, retry: bytes | None = None, key: str = "k") -> None:
    ticket = node.operate("register", key, "set", value, retry=retry)
    node.world.until(lambda: ticket in node.replies, "answer")


def test_copy_is_still_removed_after_a_restart_and_then_forgotten() -> None:
    world = World()
    a, b, c = world.cluster("abc")
    world.cut(a)
    write(b, "draft", b"op")
    world.until(lambda: c.get("k") == "draft", "the first copy")
    world.cut(b)
    write(c, "approved")
    write(a, "draft", b"op")
    world.link(a, b)
    world.until(lambda: a.engine.state.vector == b.engine.state.vector, "both copies")
    a.kill()
    world.link(a.start(), c)
    world.until(lambda: a.engine.state.vector.dominates({c.id: c.engine.state.vector[c.id]}), "c")
    assert a.get("k") == "approved"
    world.link(a, b)
    world.until(lambda: not a.engine.replica.copies.followed, "the end of following")
    write(a, "later")
    assert FOLLOWED not in a.store.metadata()


def test_copy_is_removed_after_the_commit_that_brought_it_has_failed() -> None:
    world = World()
    a, b = world.cluster("ab")
    world.cut(a)
    write(b, "draft", b"op")
    write(b, "approved")
    write(a, "draft", b"op")
    land, failures = b._land, [StoreError("the disk is full")]

    def fail_once(engine: Any, flight: Any) -> None:
        if flight.batches and failures:
            b.run(engine.persist_failed(flight, failures.pop()))
        else:
            land(engine, flight)

    b._land = fail_once  # type: ignore[method-assign]
    dot = a.engine.state.vector[a.id]
    world.link(a, b)
    world.until(lambda: b.engine.state.vector.get(a.id, 0) >= dot, "the late copy")
    assert not failures
    assert b.get("k") == "approved"


@pytest.mark.slow
def test_more_copies_than_are_followed_at_once_are_all_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(late_copies, "MOST_OPERATIONS", 3)
    world = World()
    a, b = world.cluster("ab")
    world.cut(a)
    keys = [f"k{number}" for number in range(300)]
    for key in keys:
        write(b, "draft", key.encode(), key)
        write(b, "approved", None, key)
    for key in keys[:20]:
        write(a, "draft", key.encode(), key)
    for key in keys[20:]:
        a.operate("register", key, "set", "draft", retry=key.encode())
    world.spend(1)
    world.link(a, b)
    world.settle()
    assert {node.get(key) for node in (a, b) for key in keys} == {"approved"}
