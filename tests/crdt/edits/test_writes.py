"""What a write over siblings keeps: stubs, lineages, bases and entries that stay beside it."""

from __future__ import annotations

import random
from typing import Any

import pytest

from crdtmem.crdt.codec import freeze, pack
from crdtmem.crdt.edits import (
    MARKS,
    UNITES,
    RunMarks,
    are_marked,
    exported_marks,
    has_clash,
    marks_after,
    merged_value,
    plan_write,
)
from crdtmem.crdt.edits.stubs import MOST_STUBS
from crdtmem.crdt.entries import Entry, Stamp, pack_dot
from crdtmem.crdt.name_changes import CHANGES, changes_of_write, merge_dicts
from tests.crdt.edits.registers import NOTHING, Register, exchange, healed, parted

ANN = {"name": "Ann", "city": "Rome", "job": "cook", "phone": "123", "pet": "cat"}
LIMA, OSLO = {**ANN, "city": "Lima"}, {**ANN, "city": "Oslo"}


def entry(replica: int, order: int, value: Any, metadata: dict[str, Any] | None = None) -> Entry:
    stamp = Stamp(replica, order, order, metadata=metadata or {})
    return pack_dot(replica, order), freeze(value), stamp


def after(old: Entry, replica: int, order: int, value: Any) -> Entry:
    return entry(replica, order, value, {MARKS: marks_after(old, freeze(value), replica, order)})


def test_no_entry_keeps_what_is_removed_after_clash() -> None:
    register = healed(ANN, LIMA, OSLO)
    register.put({name: OSLO[name] for name in OSLO if name != "phone"}, 40)
    assert register.stubs == [{"city": "Lima"}]
    stored = repr([(value, stamp.metadata) for _, value, stamp in register.entries])
    assert "phone" not in stored
    assert "'123'" not in stored


def test_stub_shrinks_as_its_parts_are_rewritten() -> None:
    register = healed(ANN, {**LIMA, "job": "nurse"}, {**OSLO, "job": "pilot"})
    register.put(register.read(), 40)
    assert register.stubs == [{"city": "Lima", "job": "nurse"}]
    register.put({**register.read(), "job": "judge"}, 41)
    assert register.stubs == [{"city": "Lima"}]
    register.put({**register.read(), "city": "Lima"}, 42)
    assert len(register.entries) == 1


@pytest.mark.parametrize(
    ("text", "stubs"),
    [
        ("top\n# Health\n- peanuts\n- penicillin\n", ["- peanuts"]),
        ("# Health\n- penicillin\n", []),
        ("# Health\n- peanuts\n- aspirin\n", []),
    ],
)
def test_stub_of_line_ends_with_either_contested_line(text: str, stubs: list[str]) -> None:
    register = healed("# Health\n- none\n", "# Health\n- peanuts\n", "# Health\n- penicillin\n")
    register.put(register.read(), 40)
    register.put(text, 41)
    assert register.stubs == stubs


def test_stub_of_whole_ends_when_most_is_replaced() -> None:
    register = healed(NOTHING, {"a": 1}, ANN)
    register.put(OSLO, 40)
    assert register.stubs == [{"a": 1}]
    register.put({"name": "Bo"}, 41)
    assert register.stubs == []


def test_equal_stubs_of_two_regions_are_folded_to_same_one() -> None:
    eu, us = parted(ANN, LIMA, OSLO)
    exchange(eu, us)
    for now in (40, 50):
        eu.put({**eu.read(), "eu": now}, now)
        us.put({**us.read(), "us": now}, now + 1)
        exchange(eu, us)
    assert eu.read() == {**OSLO, "eu": 50, "us": 50}
    assert eu.stubs == [{"city": "Lima"}]


def test_stubs_of_latest_losers_stay_at_limit() -> None:
    registers = [Register(number) for number in range(1, 13)]
    registers[0].put(ANN, 1)
    exchange(*registers)
    for one in registers:
        one.put({**ANN, "city": one.replica}, 10 + one.replica)
    exchange(*registers)
    one.put(one.read(), 40)
    assert sorted(stub["city"] for stub in one.stubs) == [*range(12 - MOST_STUBS, 12)]


def test_clash_stays_listed_when_third_replica_removes_its_leader() -> None:
    eu, us = parted(ANN, LIMA, OSLO)
    eu.pull(us)
    eu.put(eu.read(), 40)
    us.put({name: ANN[name] for name in ANN if name != "city"}, 41)
    exchange(eu, us)
    eu.put({**eu.read(), "z": 1}, 42)
    assert eu.stubs == [{"city": "Lima"}]


def test_rewritten_part_is_read_beside_concurrent_unrelated_put() -> None:
    eu, us = parted(ANN, LIMA, OSLO)
    exchange(eu, us)
    eu.put({**ANN, "city": "Paris"}, 40)
    us.put({**OSLO, "z": 1}, 41)
    exchange(eu, us)
    assert eu.read() == {**ANN, "city": "Paris", "z": 1}


def test_edit_of_losing_address_does_not_enter_leading_one() -> None:
    oslo, rome = {"city": "Oslo", "street": "B"}, {"city": "Rome", "street": "C"}
    eu, us = parted({"city": "Rome", "street": "A"}, oslo, rome)
    us.pull(eu)
    eu.put({**oslo, "door": 4711}, 40)
    us.put(rome, 41, settles=True)
    exchange(eu, us)
    assert (eu.read(), eu.is_listed) == (rome, True)


def test_edit_of_leading_address_merges_with_its_choice() -> None:
    rome = {"city": "Rome", "street": "C"}
    eu, us = parted({"city": "Rome", "street": "A"}, {"city": "Oslo", "street": "B"}, rome)
    eu.pull(us)
    eu.put({**rome, "floor": 2}, 40, settles=True)
    us.put({**rome, "door": 4711}, 41)
    exchange(eu, us)
    assert (eu.read(), eu.is_listed) == ({**rome, "door": 4711, "floor": 2}, False)


def test_stub_is_read_when_nothing_else_is_left() -> None:
    register = healed(ANN, LIMA, OSLO)
    register.put(OSLO, 40)
    register.remove({register.entries[0][0]})
    assert (register.read(), register.is_listed) == ({"city": "Lima"}, True)
    register.put({"city": "Lima", "z": 1}, 41)
    assert (register.read(), register.is_listed) == ({"city": "Lima", "z": 1}, False)


def test_write_with_base_keeps_changes_since_and_lists_its_clash() -> None:
    register = Register(1)
    base = {**ANN, "notes": "# Dog\nGive 5 mg daily\n"}
    register.put(base, 1)
    register.put({**base, "job": "nurse", "notes": "top\n# Dog\nGive 2 mg daily\n"}, 2)
    register.put({**base, "notes": "# Dog\nGive 100 mg daily\n"}, 3, base=freeze(base))
    merged = {**base, "job": "nurse", "notes": "top\n# Dog\nGive 100 mg daily\n"}
    assert (register.read(), register.stubs) == (merged, [{"notes": "Give 2 mg daily"}])
    register.put({**merged, "notes": "# Dog\nGive 100 mg daily\n"}, 4)
    assert register.stubs == [{"notes": "Give 2 mg daily"}]
    register.put({**merged, "notes": "# Dog\nGive 7 mg daily\n"}, 5)
    assert register.stubs == []


def test_write_does_not_outdate_sibling_that_it_has_not_read() -> None:
    first = entry(1, 1, ANN)
    unread = after(after(first, 1, 2, LIMA), 1, 3, {**LIMA, "pet": "dog"})
    read = after(first, 2, 4, {**ANN, "job": "nurse"})
    for order in (5, 6):
        value = freeze({**ANN, "job": "nurse", "z": order})
        plan = plan_write(value, 1, order, order, [read], [unread])
        read = entry(1, order, value, {MARKS: plan.marks})
    assert merged_value([read, unread]) == {**LIMA, "pet": "dog", "job": "nurse", "z": 6}


def test_two_writes_of_one_transaction_have_two_names() -> None:
    first = entry(1, 1, ANN)
    second = after(first, 1, 1, LIMA)
    third = after(second, 1, 1, {**LIMA, "pet": "dog"})
    other = after(first, 2, 5, {**ANN, "job": "nurse"})
    assert merged_value([third, other]) == {**LIMA, "pet": "dog", "job": "nurse"}


def test_successor_of_uniting_entry_unites() -> None:
    ours = after(entry(1, 1, {"a": 1}, {UNITES: True}), 1, 2, {"a": 2})
    assert merged_value([ours, entry(2, 3, {"b": 1}, {UNITES: True})]) == {"a": 2, "b": 1}
    assert merged_value([ours, entry(2, 3, {"b": 1})]) == {"b": 1}


def test_uniting_and_plain_edit_of_one_ancestor_merge() -> None:
    first = entry(1, 1, ANN)
    plan = plan_write(freeze(LIMA), 1, 2, 2, [first], [], unites=True)
    siblings = [entry(1, 2, LIMA, {MARKS: plan.marks}), after(first, 2, 3, {**ANN, "z": 1})]
    assert (merged_value(siblings), has_clash(siblings)) == ({**LIMA, "z": 1}, False)


def test_unmarked_siblings_read_as_latest_whole() -> None:
    siblings = [entry(2, 5, LIMA), entry(1, 6, OSLO)]
    assert not are_marked(siblings)
    assert (merged_value(siblings), has_clash(siblings)) == (OSLO, True)


def test_marked_write_follows_siblings_with_changes_by_name() -> None:
    first = [entry(1, 1, ANN)]
    siblings = [
        entry(at, at, value, {CHANGES: changes_of_write(freeze(value), at, first, first, [])})
        for at, value in ((2, LIMA), (3, {**ANN, "pet": "dog"}))
    ]
    plan = plan_write(
        freeze({**ANN, "z": 1}), 1, 9, 9, siblings, [], base=freeze(ANN), by_name=merge_dicts
    )
    assert (plan.value, plan.marks[0], plan.stubs) == ({**LIMA, "pet": "dog", "z": 1}, 1, [])
    concurrent = after(siblings[1], 3, 10, {**ANN, "pet": "fish"})
    written = entry(1, 9, plan.value, {MARKS: plan.marks})
    assert merged_value([written, concurrent]) == {**LIMA, "pet": "fish", "z": 1}


def test_bulk_write_shares_marks_of_equal_changes() -> None:
    stamp, run = Stamp(1, 1, 1), RunMarks(2, 7)
    values = [
        ({"n": 1, "t": "a"}, {"n": 2, "t": "a"}),
        ({"n": 5, "t": "b"}, {"n": 6, "t": "b"}),
        ({"n": 1, "t": "a"}, {"n": True, "t": "a"}),
        ({"n": 1, "t": "a"}, {"n": 1, "t": "b"}),
        ({"n": 1, "t": (1,)}, {"n": 1, "t": (1, 2)}),
        ({"n": 1, "t": (7,)}, {"n": 1, "t": (7, 8)}),
        ({"n": 1, "t": (1,)}, {"n": 1, "t": (2, 1)}),
        ({"n": 1}, {"m": 1, "n": 1}),
    ]
    found = [run.after((1, old, stamp), new) for old, new in values]
    assert found == [{MARKS: marks_after((1, old, stamp), new, 2, 7)} for old, new in values]
    assert found[0] is found[1] is found[2]
    assert found[4] is found[5]


def test_shared_marks_describe_each_entry_of_bulk_write() -> None:
    chance, stamp, run = random.Random(1), Stamp(1, 1, 1), RunMarks(2, 7)

    def drawn(depth: int) -> Any:
        items = chance.choices("ab", k=chance.randint(0, 3))
        if depth:
            return {name: drawn(chance.randrange(depth)) for name in sorted(items)}
        return chance.choice([1, True, tuple(items), "\n".join(items)])

    for _ in range(600):
        old, new = (1, drawn(2), stamp), drawn(2)
        shared, own = entry(2, 7, new, run.after(old, new)), after(old, 2, 7, new)
        other = after(old, 3, 8, {**old[1], "z": 1})
        assert exported_marks(shared) == exported_marks(own)
        assert pack(merged_value([shared, other])) == pack({**new, "z": 1})


def test_one_variant_of_line_is_read_after_writers_chose_different_leaders() -> None:
    text = "# Dog\nGive {} mg daily\n# Cat\nTom\n# Fish\nNemo\n"
    eu, us = parted(text.format(1), text.format(2), text.format(100))
    asia = Register(3)
    asia.pull(eu)
    asia.put(asia.read().replace("Tom", "Max"), 40)
    asia.pull(us)
    us.pull(eu)
    asia.put(asia.read().replace("Max", "Leo"), 50)
    us.put(us.read().replace("Nemo", "Dory"), 60)
    assert ("2 mg" in asia.read(), "100 mg" in us.read()) == (True, True)
    exchange(asia, us)
    assert us.read() == text.format(100).replace("Tom", "Leo").replace("Nemo", "Dory")
    assert us.is_listed
