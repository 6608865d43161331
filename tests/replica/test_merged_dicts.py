"""Dicts that several replicas change at once: no change of a name is hidden by another name's."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.api.transfer.export import export_records, from_json, to_json
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.frozen_views import FrozenViews
from tests.replica.exchanges import change, exchange, fleet
from tests.support.depth import examples
from tests.support.exported_records import record_transaction
from tests.support.kernel_node import NOW_US, SPACE, operation, puts

NAMES = "abc"


class Event(NamedTuple):
    """A change of one name: ``value`` is ``None`` for a removal."""

    name: str
    value: int | None
    rank: tuple[int, int]
    past: VersionVector


def expected(events: list[Event]) -> dict[str, int]:
    """Return, by name, the latest of the changes that no other change of the name had seen."""
    shown: dict[str, Event] = {}
    for event in events:
        seen = any(
            event is not other and event.name == other.name and other.past.covers(event.rank[1])
            for other in events
        )
        best = shown.get(event.name)
        if not seen and event.value is not None and (best is None or event.rank > best.rank):
            shown[event.name] = event
    return {name: event.value for name, event in sorted(shown.items()) if event.value is not None}


STEPS = st.lists(
    st.one_of(
        st.tuples(
            st.sampled_from(["change", "put"]),
            st.integers(0, 2),
            st.sampled_from(NAMES),
            st.booleans(),
            st.integers(-3, 3),
        ),
        st.tuples(st.just("join"), st.integers(0, 2), st.integers(0, 2)),
    ),
    max_size=25,
)


@settings(max_examples=examples(60))
@given(steps=STEPS, size=st.integers(2, 3))
def test_merged_dict_shows_latest_change_of_each_name_for_any_delivery_order(
    steps: list[Any], size: int
) -> None:
    nodes = fleet(size)
    nodes[0].put("k", {"kept": 0})
    exchange(nodes)
    events: list[Event] = []
    for number, (kind, index, *rest) in enumerate(steps):
        node = nodes[index % size]
        if kind == "join":
            node.join(nodes[rest[0] % size])
            continue
        name, removes, skew = rest
        node.now_us = NOW_US + 10 * number + 20 * skew
        value = dict(node.value("k"))
        if removes and name not in value:
            continue
        value[name] = number
        if removes:
            del value[name]
        past = node.replica.state.vector.copy()
        if kind == "put":
            node.put("k", value)
        else:
            change(node, name, value)
        entry = max(node.read("k").entries, key=lambda entry: entry[2].order)
        rank = (entry[2].physical_us, entry[0])
        events.append(Event(name, None if removes else number, rank, past))
    for _ in nodes:
        exchange(nodes)
    for node in (*nodes, nodes[0].restarted()):
        assert node.value("k") == {**expected(events), "kept": 0}
        assert node.digest == nodes[0].digest


def test_change_of_merged_dict_keeps_its_other_names() -> None:
    for resolver in ("merge", "latest", "keep_all", "most_trusted", "manual"):
        (node,) = fleet(1, resolver)
        node.put("k", {"a": 0, "b": 0, "gone": 0})
        change(node, "a", {"a": 1, "b": 0, "gone": 0})
        change(node, "b", {"a": 0, "b": 1, "gone": 0})
        node.commit(operation("register", "k", "change", ["gone"], {"a": 0, "b": 0}))
        assert [entry[1] for entry in node.read("k").entries] == [{"a": 1, "b": 1}]


def test_change_under_latest_merges_siblings_into_one_value() -> None:
    nodes = fleet(2, "latest")
    nodes[0].put("k", {"a": 0, "b": 0})
    exchange(nodes)
    change(nodes[0], "a", {"a": 1, "b": 0})
    change(nodes[1], "b", {"a": 0, "b": 1})
    exchange(nodes)
    change(nodes[0], "c", {"a": 0, "b": 1, "c": 1})
    reading = nodes[0].read("k")
    assert (reading.value, reading.contested) == ({"a": 1, "b": 1, "c": 1}, False)


def test_delete_that_meets_change_leaves_whole_dict() -> None:
    for resolver in ("merge", "latest"):
        nodes = fleet(2, resolver)
        nodes[0].put("k", {"a": 0, "b": 0})
        exchange(nodes)
        nodes[0].commit(operation("register", "k", "delete"))
        change(nodes[1], "a", {"a": 1, "b": 0})
        exchange(nodes)
        assert [node.value("k") for node in nodes] == [{"a": 1, "b": 0}] * 2
        # At one node the change comes after the delete, and carries the whole dict.
        nodes[0].commit(operation("register", "k", "delete"))
        change(nodes[0], "a", {"a": 2, "b": 0})
        assert nodes[0].value("k") == {"a": 2, "b": 0}


def test_value_written_last_is_shown_where_it_is_no_dict() -> None:
    nodes = fleet(2)
    nodes[0].put("k", {"a": 1})
    nodes[1].now_us += 1
    nodes[1].put("k", "text")
    exchange(nodes)
    assert [node.value("k") for node in nodes] == ["text", "text"]
    nodes[0].now_us += 2
    nodes[0].put("k", {"b": 1})
    assert nodes[0].value("k") == {"b": 1}


def test_members_of_map_merge_name_by_name() -> None:
    nodes = fleet(2)
    nodes[0].commit(operation("map", "m", "set", "trip", {"a": 0, "b": 0}))
    exchange(nodes)
    nodes[0].commit(operation("map", "m", "update", {"trip": {"a": 1, "b": 0}}))
    names = ["b"], {"a": 0, "b": 1}
    nodes[1].commit(operation("map", "m", "apply", "trip", "register", "change", *names))
    exchange(nodes)
    assert [node.value("m", "map") for node in nodes] == [{"trip": {"a": 1, "b": 1}}] * 2


def test_run_of_new_keys_needs_no_changes_and_later_run_has_them() -> None:
    (node,) = fleet(1)
    node.commit(puts({"a": {"x": 1}, "b": {"x": 1}}))
    assert [set(node.read(key).entries[0][2].metadata) for key in "ab"] == [set(), set()]
    node.commit(puts({"a": {"x": 1, "y": 1}, "b": {"x": 2}}))
    assert [set(node.read(key).entries[0][2].metadata) for key in "ab"] == [{"$n"}, {"$n"}]
    # Readers see neither form of it.
    assert node.read("a").siblings[0].metadata == {}


def test_export_keeps_merged_value_and_time_of_first_write() -> None:
    nodes = fleet(2)
    nodes[0].put("k", {"a": 0, "b": 0, "c": 0})
    exchange(nodes)
    nodes[1].now_us += 10
    change(nodes[1], "b", {"a": 0, "b": 1, "c": 0})
    nodes[0].now_us += 20
    change(nodes[0], "a", {"a": 1, "b": 0, "c": 0})
    nodes[0].commit(operation("register", "k", "change", ["c"], {"a": 1, "b": 0}))
    exchange(nodes)
    replica = nodes[0].replica
    views = FrozenViews(replica.state, replica.facts.users, replica.policy)
    records = list(filter(None, export_records(replica, views, NOW_US, [SPACE])))
    records = [from_json(json.loads(json.dumps(to_json(record)))) for record in records]
    (fresh,) = fleet(1)
    fresh.now_us = NOW_US + 10**9
    for record in records:
        if record["key"] == "k":
            fresh.commit(record_transaction([record], fresh.replica.limits))
    for node in (*nodes, fresh):
        assert node.value("k") == {"a": 1, "b": 1}
        assert node.read("k").created_us == NOW_US
    change(fresh, "b", {"a": 1})
    assert fresh.value("k") == {"a": 1}


def test_time_of_first_write_ends_with_delete() -> None:
    (node,) = fleet(1)
    node.put("k", {"a": 0})
    node.now_us += 5
    node.put("k", "text")
    assert node.read("k").created_us == NOW_US
    node.commit(operation("register", "k", "delete"))
    assert node.read("k").created_us is None
    node.put("k", {"a": 0})
    assert node.read("k").created_us == NOW_US + 5


def test_long_run_over_present_dicts_is_staged_in_slices() -> None:
    (node,) = fleet(1)
    keys = [f"k{number}" for number in range(1_200)]
    node.commit(puts({key: {"x": 0, "y": 0} for key in keys}))
    node.submit(puts({key: {"x": 1, "y": 0} for key in keys}))
    node.apply(node.replica.stage(node.now_us))
    slices = 1
    while node.replica.is_staging:
        node.apply(node.replica.stage(node.now_us))
        slices += 1
    assert slices > 4
    node.run()
    assert {str(node.value(key)) for key in keys} == {"{'x': 1, 'y': 0}"}


def malformed() -> Iterator[Any]:
    """Yield metadata that no node writes."""
    good = (1, (), (), ())
    yield from ("text", (), good[:3], (None, (), (), ()), (1, "", (), ()), (1, (1,), (), ()))
    yield from ((1, (), (0, 0, 0), ()), (1, (), (1,), ()), (1, (), (), (7,)), (1, (), (-1,), ()))


@pytest.mark.parametrize("said", [*malformed()], ids=repr)
def test_malformed_changes_count_as_none(said: Any) -> None:
    (node,) = fleet(1)
    options = {"metadata": {"$n": said, "o": "x"}, "observed": frozenset[int]()}
    node.commit(operation("register", "k", "set", {"a": 1}, **options))
    node.commit(operation("register", "k", "set", {"b": 1}, observed=frozenset()))
    assert node.value("k") == {"a": 1, "b": 1}
