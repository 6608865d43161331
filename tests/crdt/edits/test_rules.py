"""What two concurrent edits read as, rule by rule, and which parts stay listed."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import pytest

from crdtmem.crdt.codec import freeze, thaw
from crdtmem.crdt.edits import alternatives_of, three_way
from tests.crdt.edits.registers import NOTHING, Register, exchange, healed, parted


class Case(NamedTuple):
    base: Any
    earlier: Any
    later: Any
    read: Any
    stub: Any = NOTHING


def todo(text: str, status: str = "open") -> dict[str, str]:
    return {"content": text, "status": status}


def said(role: str, text: str) -> dict[str, str]:
    return {"role": role, "content": text}


def scores(*numbers: int) -> list[dict[str, int]]:
    return [{"score": number} for number in numbers]


ANN = {"name": "Ann", "city": "Rome", "allergies": []}
TASK = {"id": 7, "owner": "ann", "due": 1, "note": "call"}
FENCED = "a\n```\nx\n```\n\nb\n```\ny\n```\n\nc\n"

CASES = {
    "different names": Case(
        ANN,
        {**ANN, "allergies": ["nuts"]},
        {**ANN, "city": "Oslo"},
        {**ANN, "city": "Oslo", "allergies": ["nuts"]},
    ),
    "two cities": Case(
        ANN,
        {**ANN, "city": "Lima", "allergies": ["nuts"]},
        {**ANN, "city": "Oslo"},
        {**ANN, "city": "Oslo", "allergies": ["nuts"]},
        {"city": "Lima"},
    ),
    "one and true": Case(
        {**ANN, "n": 0}, {**ANN, "n": 1}, {**ANN, "n": True}, {**ANN, "n": True}, {"n": 1}
    ),
    "two addresses": Case(
        {"city": "Rome", "street": "A"},
        {"city": "Oslo", "street": "B", "door": 4711},
        {"city": "Rome", "street": "C"},
        {"city": "Rome", "street": "C"},
        {"city": "Oslo", "street": "B", "door": 4711},
    ),
    "lease taken and renewed": Case(
        {"owner": "us", "until": 1},
        {"owner": "eu", "until": 2},
        {"owner": "us", "until": 3},
        {"owner": "us", "until": 3},
        {"owner": "eu", "until": 2},
    ),
    "two orders": Case(
        {"id": 1, "items": []},
        {"id": 2, "items": ["a"]},
        {"id": 3, "items": ["b"]},
        {"id": 3, "items": ["b"]},
        {"id": 2, "items": ["a"]},
    ),
    "two creations": Case(NOTHING, {"a": 1}, {"b": 2}, {"b": 2}, {"a": 1}),
    "equal creations": Case(NOTHING, {"a": 1}, {"a": 1}, {"a": 1}),
    "two positions": Case(
        {"at": [1.0, 2.0], "n": 1},
        {"at": [5.0, 2.0], "n": 1},
        {"at": [1.0, 7.0], "n": 1},
        {"at": [1.0, 7.0], "n": 1},
        {"at": [5.0, 2.0]},
    ),
    "time of change": Case(
        {"a": 1, "b": 1, "updated_at": 1},
        {"a": 2, "b": 1, "updated_at": 2},
        {"a": 1, "b": 2, "updated_at": 3},
        {"a": 2, "b": 2, "updated_at": 3},
    ),
    "items without ids": Case(
        [todo("a"), todo("b")],
        [todo("a", "done"), todo("b"), todo("c")],
        [todo("a"), todo("b", "done"), todo("d")],
        [todo("a", "done"), todo("b", "done"), todo("c"), todo("d")],
    ),
    "item replaced and ticked": Case(
        [todo("a"), 1, 2],
        [todo("a", "done"), 1, 2],
        [todo("b"), 1, 2],
        [todo("b"), 1, 2],
        [todo("a", "done")],
    ),
    "two names of an item with an id": Case(
        [TASK], [{**TASK, "due": 2}], [{**TASK, "owner": "bo"}], [{**TASK, "due": 2, "owner": "bo"}]
    ),
    "one name of an item with an id": Case(
        [1, TASK],
        [1, {**TASK, "due": 2}],
        [1, {**TASK, "due": 3}],
        [1, {**TASK, "due": 3}],
        [{"id": 7, "due": 2}],
    ),
    "one item twice": Case(["a"], ["a", "nuts"], ["a", "nuts", "b"], ["a", "nuts", "b"]),
    "cleared and added": Case(["a", "b"], ["a", "b", "c"], [], ["c"]),
    "moved and changed": Case([1, 2, TASK], [TASK, 1, 2], [1, 5, TASK], [TASK, 1, 5]),
    "two moves": Case([1, 2, 3, 4], [2, 1, 3, 4], [1, 3, 2, 4], [1, 3, 2, 4], [2, 1, 3]),
    "record removed and edited": Case(
        {"x": {"a": 1, "b": 1}, "n": 1},
        {"x": {"a": 2, "b": 1}, "n": 1},
        {"n": 1},
        {"x": {"a": 2, "b": 1}, "n": 1},
        {},
    ),
    "two doses": Case(
        "# Dog\nGive 5 mg daily\n",
        "# Dog\nGive 2 mg daily\n",
        "# Dog\nGive 100 mg daily\n",
        "# Dog\nGive 100 mg daily\n",
        "Give 2 mg daily",
    ),
    "two doses and one new line": Case(
        "# Dog\nRex\nGive 5 mg daily\n",
        "# Dog\nRex\nGive 2 mg daily\nGive water\n",
        "# Dog\nRex\nGive 100 mg daily\nGive water\n",
        "# Dog\nRex\nGive 100 mg daily\nGive water\n",
        "Give 2 mg daily",
    ),
    "two allergies": Case(
        "# Health\n- none\n",
        "# Health\n- peanuts\n",
        "# Health\n- penicillin\n",
        "# Health\n- peanuts\n- penicillin\n",
        "- peanuts",
    ),
    "a line and a section": Case(
        "# Ann\n- tea\n",
        "# Ann\n- tea\n\n# Bob\n- beer\n",
        "# Ann\n- tea\n- nuts\n",
        "# Ann\n- tea\n- nuts\n\n# Bob\n- beer\n",
    ),
    "a line in a removed section": Case(
        "# Ann\n- tea\n# Bob\n- beer\n",
        "# Ann\n- tea\n# Bob\n- beer\n- nuts\n",
        "# Ann\n- tea\n",
        "# Ann\n- tea\n# Bob\n- nuts\n",
        "",
    ),
    "one block removed twice": Case(
        FENCED,
        "A\n```\nx\n```\n\nc\n",
        "a\n```\nx\n```\n\nc\nd\n",
        "A\n```\nx\n```\n\nc\nd\n",
    ),
    "a section above its namesake": Case(
        "Notes\n- a\n",
        "Notes\n- b\n\nNotes\n- a\n",
        "Monday\n- a\n",
        "Notes\n- b\n\nMonday\n- a\n",
    ),
    "one name of two items": Case(
        [TASK, {**TASK, "id": 8}],
        [{**TASK, "due": 2}, {**TASK, "id": 8, "due": 2}],
        [TASK, {**TASK, "id": 8}, 1],
        [{**TASK, "due": 2}, {**TASK, "id": 8, "due": 2}, 1],
    ),
    "two summaries": Case(
        "a one\n\na two\n",
        "b uno\n\nb dos\n\nb tres\n",
        "c eins\n",
        "c eins\n",
        "b uno\n\nb dos\n\nb tres\n",
    ),
    "JSON text with a name twice": Case(
        '{\n"a": 1,\n"z": 1\n}',
        '{\n"b": 1,\n"a": 1,\n"z": 1\n}',
        '{\n"a": 1,\n"b": 2,\n"z": 1\n}',
        '{\n"a": 1,\n"b": 2,\n"z": 1\n}',
        '{\n"b": 1,\n"a": 1,\n"z": 1\n}',
    ),
    "two chats with one reply": Case(
        [said("user", "hi")],
        [said("user", "hi"), said("bot", "Pay?"), said("user", "yes")],
        [said("user", "hi"), said("bot", "Book?"), said("user", "yes")],
        [
            said("user", "hi"),
            said("bot", "Pay?"),
            said("user", "yes"),
            said("bot", "Book?"),
            said("user", "yes"),
        ],
    ),
    "one item in two places": Case(["a"], ["nuts", "a"], ["a", "nuts"], ["nuts", "a", "nuts"], []),
    "one record by its name": Case(
        [{"name": "Eve", "notes": []}],
        [{"name": "Eve", "notes": ["nuts"]}],
        [{"name": "Eve", "notes": ["cello"]}],
        [{"name": "Eve", "notes": ["nuts", "cello"]}],
    ),
    "one new name": Case(
        [{"name": "Eve"}],
        [{"name": "Eve"}, {"name": "Dan", "age": 3}],
        [{"name": "Eve"}, {"name": "Dan", "pet": "cat"}],
        [{"name": "Eve"}, {"name": "Dan", "age": 3, "pet": "cat"}],
        [{"name": "Dan", "age": 3}],
    ),
    "an id that repeats": Case(
        [{"id": 1, "paid": 1}, {"id": 1, "paid": 2}],
        [{"id": 1, "paid": 1}, {"id": 1, "paid": 2}, {"id": 1, "paid": 4}],
        [{"id": 1, "paid": 1}, {"id": 1, "paid": 2}, {"id": 1, "paid": 3}],
        [{"id": 1, "paid": 1}, {"id": 1, "paid": 2}, {"id": 1, "paid": 4}, {"id": 1, "paid": 3}],
    ),
    "a ranking": Case(
        scores(9, 7, 3, 1), scores(9, 7, 4, 3, 1), scores(9, 7, 6, 3, 1), scores(9, 7, 6, 4, 3, 1)
    ),
    "seats": Case([0, 0, 2, 0, 0], [1, 0, 2, 0, 1], [1, 0, 2, 1, 0], [1, 0, 2, 1, 1]),
    "seats that seem shifted": Case(
        [1, 0, 1, 0, 0], [0, 1, 0, 0, 1], [1, 1, 1, 0, 0], [1, 1, 1, 0, 0], [0, 1, 0, 0, 1]
    ),
    "a window": Case([*"abc"], [*"bcx"], [*"bcy"], [*"bcy"], [*"bcx"]),
    "two items moved": Case([*"abcde"], [*"dabce"], [*"abdec"], [*"dabec"]),
    "a card in two columns": Case(
        {"todo": ["x"], "doing": [], "done": []},
        {"todo": [], "doing": ["x"], "done": []},
        {"todo": [], "doing": [], "done": ["x"]},
        {"todo": [], "doing": [], "done": ["x"]},
        {"todo": [], "doing": ["x"], "done": []},
    ),
    "one allergy of two people": Case(
        {"ann": [], "bob": []},
        {"ann": ["nuts"], "bob": []},
        {"ann": [], "bob": ["nuts"]},
        {"ann": ["nuts"], "bob": ["nuts"]},
    ),
    "the greater version": Case(
        {"a": 1, "version": 7},
        {"a": 2, "version": 9},
        {"a": 1, "version": 8},
        {"a": 2, "version": 9},
    ),
    "two versions of a program": Case(
        {"a": 1, "b": 1, "version": "1.0"},
        {"a": 1, "b": 1, "version": "2.0"},
        {"a": 1, "b": 1, "version": "1.1"},
        {"a": 1, "b": 1, "version": "1.1"},
        {"version": "2.0"},
    ),
    "a date line": Case(
        "Last updated: 2027-01-01\n\n- a\n",
        "Last updated: 2027-01-09\n\n- a\n- b\n",
        "Last updated: 2027-01-08\n\n- a\n- c\n",
        "Last updated: 2027-01-09\n\n- a\n- b\n- c\n",
    ),
    "other line ends": Case("a\nb\n", "a\nc\n", "\ufeffx\r\nb\r\n", "\ufeffx\r\nc\r\n"),
    "two appends to JSON": Case(
        "[\n 1\n]\n", "[\n 1,\n 2\n]\n", "[\n 1,\n 3\n]\n", "[\n 1,\n 2,\n 3\n]\n"
    ),
    "two tables of TOML": Case(
        "[[a]]\nb = 1\n",
        "[[a]]\nb = 1\n[[a]]\nb = 2\n",
        "[[a]]\nb = 1\n[[a]]\nb = 3\n",
        "[[a]]\nb = 1\n[[a]]\nb = 2\n[[a]]\nb = 3\n",
    ),
    "one key of YAML": Case(
        "a: 1\n", "b: 2\na: 1\n", "a: 1\nb: 3\n", "a: 1\nb: 3\n", "b: 2\na: 1\n"
    ),
    "one id of JSON Lines": Case(
        '{"id":1}\n{"id":2}\n',
        '{"id":3,"a":1}\n{"id":1}\n{"id":2}\n',
        '{"id":1}\n{"id":2}\n{"id":3,"a":2}\n',
        '{"id":1}\n{"id":2}\n{"id":3,"a":2}\n',
        '{"id":3,"a":1}',
    ),
    "two tasks done": Case(
        "# Open\n- a\n- b\n- c\n\n# Done\n- x\n",
        "# Open\n- b\n- c\n\n# Done\n- x\n- a\n",
        "# Open\n- a\n- b\n\n# Done\n- x\n- c\n",
        "# Open\n- b\n\n# Done\n- x\n- a\n- c\n",
    ),
    "a line below a new heading": Case(
        "# Open\n- a\n- b\n",
        "# Open\n- a\n- b\n- c\n",
        "# Open\n- a\n# Done\n- b\n",
        "# Open\n- a\n# Done\n- b\n- c\n",
        "",
    ),
    "a setting and a new block": Case(
        "al:\n  a: 1\n",
        "al:\n  a: 1\nbo:\n  a: 2\n",
        "al:\n  a: 1\n  admin: 1\n",
        "al:\n  a: 1\n  admin: 1\nbo:\n  a: 2\n",
    ),
    "a setting and a new table": Case(
        "[al]\na = 1\n",
        "[al]\na = 1\n[bo]\na = 2\n",
        "[al]\na = 1\nb = 1\n",
        "[al]\na = 1\nb = 1\n[bo]\na = 2\n",
    ),
    "a line below a replaced heading": Case(
        "# Ann\n- tea\n- figs\n",
        "# Ann\n- tea\n- figs\n- nuts\n",
        "# Bob\n- tea\n- figs\n",
        "# Bob\n- tea\n- figs\n- nuts\n",
        "",
    ),
    "a line below a ticked item": Case(
        "- [ ] call Bob\n  - at noon\n",
        "- [ ] call Bob\n  - at noon\n  - in Rome\n",
        "- [x] call Bob\n  - at noon\n",
        "- [x] call Bob\n  - at noon\n  - in Rome\n",
    ),
    "a summary and a new message": Case(
        [said("user", "a"), said("bot", "b")],
        [said("user", "a"), said("bot", "b"), said("user", "c")],
        [said("system", "summary")],
        [said("system", "summary"), said("user", "c")],
    ),
    "unseen: amount and currency": Case(
        {"amount": 100, "currency": "EUR"},
        {"amount": 120, "currency": "EUR"},
        {"amount": 100, "currency": "USD"},
        {"amount": 120, "currency": "USD"},
    ),
    "unseen: a move and a door code": Case(
        {"city": "Rome", "street": "A"},
        {"city": "Rome", "street": "A", "door": 4711},
        {"city": "Oslo", "street": "B"},
        {"city": "Oslo", "street": "B", "door": 4711},
    ),
    "unseen: both count": Case({"n": 5}, {"n": 6}, {"n": 6}, {"n": 6}),
}


def extended(value: Any, number: int) -> Any:
    if isinstance(value, dict):
        return {**value, "z": number}
    return [*value, number] if isinstance(value, list) else f"{value}line {number}\n"


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_siblings_read_by_rule_and_stub_outlives_puts(case: Case) -> None:
    register = healed(case.base, case.earlier, case.later)
    stubs = [] if case.stub is NOTHING else [case.stub]
    assert (register.read(), register.is_listed) == (case.read, bool(stubs))
    value = case.read
    for now in (40, 41, 42):
        value = extended(value, now)
        register.put(value, now)
        assert (register.read(), register.stubs) == (value, stubs)
    register.put(value, 50, settles=True)
    assert (register.read(), len(register.entries)) == (value, 1)


@pytest.mark.parametrize("name", [name for name in CASES if CASES[name].base is not NOTHING])
def test_three_way_follows_same_rules(name: str) -> None:
    base, earlier, later, read, stub = CASES[name]
    found = three_way(freeze(base), freeze(earlier), freeze(later))
    assert found == (freeze(read), stub is not NOTHING)


def test_uniting_values_merge_though_created_apart() -> None:
    earlier = {"content": "# Notes\n- a\n", "created_at": "1"}
    later = {"content": "# Notes\n- b\n", "created_at": "2"}
    register = healed(NOTHING, earlier, later, unites=True)
    assert register.read() == {"content": "# Notes\n- a\n- b\n", "created_at": "2"}
    assert not register.is_listed


def test_uniting_records_that_clash_stay_whole() -> None:
    later = {"city": "Oslo", "street": "B"}
    register = healed(NOTHING, {"city": "Rome", "door": 1}, later, unites=True)
    assert (register.read(), register.is_listed) == (later, True)


def test_line_that_both_sides_move_and_reword_is_listed_under_one_heading() -> None:
    text = "# Open\n- call Bob\n{}- buy milk\n\n# Waiting\n- a\n{}\n# Done\n- b\n{}"
    waiting = text.format("", "- pay the rent once Ann replies\n", "")
    done = text.format("", "", "- [x] pay the rent today\n")
    register = healed(text.format("- pay the rent\n", "", ""), waiting, done)
    assert (register.read(), register.is_listed) == (done, True)
    assert {side.value for side in alternatives_of(register.entries)[1].values()} == {waiting, done}


def test_side_of_a_lost_order_has_that_order_with_later_edits() -> None:
    a, b, c, d = [{"id": number, "title": f"task {number}"} for number in range(4)]
    register = healed([a, b, c], [b, a, c], [a, c, b])
    register.put([a | {"title": "new"}, c, b, d], 40)
    orders = [thaw(side.value) for side in alternatives_of(register.entries)[1].values()]
    assert orders == [[a | {"title": "new"}, c, b, d], [b, a | {"title": "new"}, c, d]]


def test_edit_of_a_named_record_leaves_the_conflict_of_its_other_field() -> None:
    eve = {"name": "Eve", "city": "Rome", "age": 30}
    register = healed([eve], [eve | {"city": "Bern"}], [eve | {"city": "Oslo"}])
    register.put([eve | {"city": "Oslo", "age": 31}], 40)
    parts = [side.parts for side in alternatives_of(register.entries)[1].values()]
    assert parts == [{(0, "city"): "Oslo"}, {(0, "city"): "Bern"}]


def test_move_that_two_of_three_siblings_share_is_read() -> None:
    first, second, third = regions = [Register(number) for number in (1, 2, 3)]
    first.put({"list": [*"abcd"], "n": 0}, 1)
    exchange(*regions)
    first.put({"list": [*"dabc"], "n": 0}, 2)
    second.pull(first)
    first.put({"list": [*"dabcx"], "n": 0}, 3)
    second.put({"list": [*"dybc"], "n": 0}, 4)
    third.put({"list": [*"abzcd"], "n": 0}, 5)
    exchange(*regions)
    assert first.read()["list"] == [*"dybzcx"]


@pytest.mark.parametrize(
    "values",
    [
        ([1, 2, 3], [2, 3, 4], [2, 3, 5]),
        (scores(9, 7, 3, 1), scores(9, 7, 4, 3, 1), scores(9, 7, 6, 3, 1)),
        (
            [{"name": "Eve"}],
            [{"name": "Eve"}, {"name": "Dan", "a": 1}],
            [{"name": "Dan", "b": 1}, {"name": "Eve"}],
        ),
    ],
    ids=["window", "ranking", "name"],
)
def test_array_in_json_text_that_would_break_is_read_from_the_latest(values: Any) -> None:
    texts = [json.dumps({"list": value}, indent=1) for value in values]
    register = healed(*texts)
    assert (register.read(), register.is_listed) == (texts[2], True)


def test_side_that_removed_a_section_has_neither_its_heading_nor_its_new_lines() -> None:
    ann, bob = "# Ann\n- tea\n", "# Bob\n- beer\n"
    register = healed(ann + bob, ann + bob + "- nuts\n- figs\n", ann)
    sides = [side.value for side in alternatives_of(register.entries)[1].values()]
    assert sides == [ann + "# Bob\n- nuts\n- figs\n", ann]


def task(number: int, title: str, *, done: bool = False) -> dict[str, Any]:
    return {"id": number, "title": title, "done": done}


def as_yaml(records: list[dict[str, Any]]) -> str:
    return "".join("- " + "  ".join(f"{k}: {v}\n" for k, v in r.items()) for r in records)


TASKS = [task(1, "milk"), task(2, "rent"), task(3, "bank")]
LAST_DONE = [*TASKS[:2], task(3, "bank", done=True)]
LAST_REPLACED = [*TASKS[:2], task(4, "hotel")]
MILK = {"task": "milk", "owner": "al", "done": False}
STRAY_EDITS = {
    "JSON": [json.dumps(tasks, indent=1) for tasks in (TASKS, LAST_DONE, LAST_REPLACED)],
    "YAML": [*map(as_yaml, (TASKS, LAST_DONE, LAST_REPLACED))],
    "removed block": [
        "al:\n  a: 1\nbo:\n  a: 2\n",
        "al:\n  a: 1\nbo:\n  a: 2\n  admin: 1\n",
        "al:\n  a: 1\n",
    ],
    "no id": [[MILK], [MILK | {"done": True}], [MILK | {"task": "rent"}]],
    "renumbered": [
        TASKS,
        [TASKS[0], task(2, "rent", done=True), TASKS[2]],
        [task(1, "rent"), task(2, "bank")],
    ],
    "columns as dicts": [
        {"todo": {"x": 1}, "doing": {}, "done": {}},
        {"todo": {}, "doing": {"x": 1}, "done": {}},
        {"todo": {}, "doing": {}, "done": {"x": 1}},
    ],
}


@pytest.mark.parametrize("values", STRAY_EDITS.values(), ids=STRAY_EDITS)
def test_edit_that_would_land_in_another_record_is_listed_and_not_read(values: Any) -> None:
    register = healed(*values)
    assert (register.read(), register.is_listed) == (values[2], True)


@pytest.mark.parametrize("write", [as_yaml, lambda tasks: json.dumps(tasks, indent=1)])
def test_edits_of_different_records_in_a_text_merge(write: Any) -> None:
    renamed, both = ([task(1, "oat milk"), *tasks[1:]] for tasks in (TASKS, LAST_DONE))
    register = healed(*map(write, (TASKS, LAST_DONE, renamed)))
    assert (register.read(), register.is_listed) == (write(both), False)


@pytest.mark.parametrize(
    "inner", ["[" * 1_000 + "]" * 1_000, '{"id": "\\ud800"}'], ids=["deep", "surrogate"]
)
def test_json_that_is_no_value_merges_as_plain_text(inner: str) -> None:
    texts = [f"[\n{first},\n{inner},\n{last}\n]" for first, last in ("00", "10", "02", "12")]
    assert healed(*texts[:3]).read() == texts[3]


def test_stub_that_a_concurrent_settlement_has_adopted_is_no_conflict() -> None:
    eu, us = parted(ANN, ANN | {"city": "Lima"}, ANN | {"city": "Oslo"})
    exchange(eu, us)
    eu.put(ANN | {"city": "Lima"}, 40, settles=True)
    us.put(us.read() | {"pet": "cat"}, 41)
    exchange(eu, us)
    assert (eu.read(), eu.is_listed) == (ANN | {"city": "Lima", "pet": "cat"}, False)
