"""What a schema declares, on bare registers. The writers never know the schema."""

from __future__ import annotations

import copy
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.codec import freeze
from crdtmem.crdt.edits import alternatives_of
from tests.crdt.edits.registers import NOTHING, Register, exchange, healed

ATOMIC, MAX, MIN, SET = [{"x-merge": how} for how in ("atomic", "max", "min", "set")]
BY_ROW = {"x-merge-key": "row"}
STATUS = MAX | {"enum": ["pending", "running", "done"]}
CAT = {"properties": {"kind": {"const": "cat"}, "lives": MIN}, "required": ["kind"]}
DOG = {"properties": {"kind": {"const": "dog"}}, "required": ["kind"]}


def seat(row, owner="", *notes):
    return {"row": row, "owner": owner, "notes": [*notes]}


def money(amount, currency):
    return {"amount": amount, "currency": currency}


def pet(kind, lives, name):
    return {"kind": kind, "lives": lives, "name": name}


# The schema of a part, its base, the earlier and the later write, and what is read.
CERTAIN = {
    "atomic part of one writer": (
        ATOMIC, money(1, "EUR"), money(2, "EUR"), money(1, "EUR"), money(2, "EUR"),
    ),
    "atomic part changed alike": (
        ATOMIC, money(1, "EUR"), money(2, "EUR"), money(2, "EUR"), money(2, "EUR"),
    ),
    "maximum": (MAX, 1, 7, 3, 7),
    "maximum that one writer lowers": (MAX, 5, 2, 5, 2),
    "maximum that both lower": (MAX, 5, 2, 1, 2),
    "bytes as a text": ({"items": {"type": "string"}}, [b"a"], [b"a", b"\xff"], [], [b"\xff"]),
    "minimum": (MIN, 9.0, 2, 4.5, 2),
    "furthest status": (STATUS, "pending", "done", "running", "done"),
    "latest time in two zones": (
        MAX, None, "2027-01-10T09:00:00Z", "2027-01-10T10:00:00+02:00", "2027-01-10T09:00:00Z",
    ),
    "latest time with a fraction": (
        MAX, None, "2027-01-10T09:00:00.5Z", "2027-01-10T09:00:00Z", "2027-01-10T09:00:00.5Z",
    ),
    "optional maximum": ({"anyOf": [MAX | {"type": "integer"}, {"type": "null"}]}, None, 7, 3, 7),
    "new records with one key": (
        BY_ROW, [seat(1)], [seat(1), seat(2, "", "p")], [seat(2, "", "q"), seat(1)],
        [seat(2, "", "p", "q"), seat(1)],
    ),
    "fields of one record": (
        BY_ROW, [seat(1)], [seat(1, "Ann")], [seat(1, "", "q")], [seat(1, "Ann", "q")],
    ),
    "removal within a record": (
        BY_ROW, [seat(1, "", "x")], [seat(1)], [seat(1, "", "x", "y")], [seat(1, "", "y")],
    ),
    "record that both drop for different ones": (
        BY_ROW, [seat(1), seat(2)], [seat(2), seat(3)], [seat(2), seat(4)],
        [seat(2), seat(3), seat(4)],
    ),
    "one record replaced by two others": (
        BY_ROW, [seat(1), seat(2)], [seat(1), seat(5)], [seat(1), seat(6)],
        [seat(1), seat(6), seat(5)],
    ),
    "record replaced by one that the other adds": (
        BY_ROW, [seat(1, "", "x")], [seat(5, "", "x")], [seat(1, "", "x"), seat(5, "", "y")],
        [seat(5, "", "x", "y")],
    ),
    "record moved and edited": (
        BY_ROW, [seat(1), seat(2), seat(3)], [seat(3, "Ann"), seat(1), seat(2)],
        [seat(1), seat(2, "Bo"), seat(3)], [seat(3, "Ann"), seat(1), seat(2, "Bo")],
    ),
    "record whose only unique text changes": (
        {"x-merge-key": "code"},
        [{"code": "a", "title": "Write the report", "done": False}],
        [{"code": "a", "title": "Send it", "done": False}],
        [{"code": "a", "title": "Write the report", "done": True}],
        [{"code": "a", "title": "Send it", "done": True}],
    ),
    "maximum in new records": (
        BY_ROW | {"items": {"properties": {"row": {}, "n": MAX}}},
        [], [{"row": 1, "n": 4}], [{"row": 1, "n": 2}], [{"row": 1, "n": 4}],
    ),
    "atomic part whose set one writer only reorders": (
        ATOMIC | {"properties": {"roles": SET}},
        {"n": 1, "roles": ["a", "b"]}, {"n": 2, "roles": ["a", "b"]}, {"n": 1, "roles": ["b", "a"]},
        {"n": 2, "roles": ["a", "b"]},
    ),
    "removed record whose set the other only reorders": (
        {"additionalProperties": {"properties": {"roles": SET}}},
        {"bob": {"roles": ["a", "b"]}}, {}, {"bob": {"roles": ["b", "a"]}}, {},
    ),
    "maximum of booleans": (MAX, None, True, False, True),
    "endless maximum": (MAX | {"type": "number"}, 1.0, float("inf"), 2.0, float("inf")),
    "key under its alias": (
        {"x-merge-key": "seat_row", "items": {"x-merge-aliases": {"seat_row": "row"}}},
        [seat(1)], [seat(1, "Ann")], [seat(1, "", "q")], [seat(1, "Ann", "q")],
    ),
    "variant that has the value's fields": (
        {"anyOf": [{"properties": {"other": {}}}, CAT]},
        pet("cat", 9, "a"), pet("cat", 6, "a"), pet("cat", 8, "a"), pet("cat", 6, "a"),
    ),
    "variant of a union": (
        {"oneOf": [CAT, DOG]}, pet("cat", 9, "a"), pet("cat", 6, "b"), pet("cat", 8, "a"),
        pet("cat", 6, "b"),
    ),
}  # fmt: skip

# The same, with the beginning of the complaint.
LISTED = {
    "atomic part": (ATOMIC, money(1, "EUR"), money(2, "EUR"), money(1, "USD"), money(1, "USD"), ""),
    "atomic text": (ATOMIC, "a\nb\nc", "x\nb\nc", "a\nb\nz", "a\nb\nz", ""),
    "maximum and nothing": (MAX, 1, 7, None, None, ""),
    "times with and without a zone": (
        MAX, None, "2027-01-10T09:00:00Z", "2027-01-10T08:00:00", "2027-01-10T08:00:00", "",
    ),
    "too many items": (
        {"maxItems": 2}, ["x"], ["x", "y"], ["x", "z"], ["x", "z"], "part: it has more",
    ),
    "too few items": ({"minItems": 1}, ["x", "y"], ["x"], ["y"], ["y"], "part: it has less"),
    "too long a text": (
        {"maxLength": 7}, "a\nb", "xxx\na\nb", "a\nb\nzzz", "a\nb\nzzz", "part: it is long",
    ),
    "fields that exclude each other": (
        {"not": {"required": ["card", "cash"]}}, {"n": 1}, {"n": 1, "card": 1}, {"n": 1, "cash": 1},
        {"n": 1, "cash": 1}, "part: ",
    ),
    "invalid change of the later writer": (
        {"type": "integer"}, 1, 1, "two", 1, "part: it is not of",
    ),
    "full list within a record": (
        BY_ROW | {"items": {"properties": {"row": {}, "notes": {"maxItems": 1}}}},
        [seat(1), seat(2)], [seat(1, "Ann", "p"), seat(2)], [seat(1, "", "q"), seat(2), seat(3)],
        [seat(1, "Ann", "q"), seat(2), seat(3)], "part.notes: it has more",
    ),
    "field of one record": (
        BY_ROW, [seat(1)], [seat(1, "Ann", "p")], [seat(1, "Bo")], [seat(1, "Bo", "p")], "",
    ),
    "edited record that the other replaces": (
        BY_ROW, [seat(1)], [seat(1, "Ann")], [seat(2)], [seat(1, "Ann"), seat(2)], "",
    ),
    "repeated key": (
        BY_ROW, [seat(1)], [seat(1), seat(2)], [seat(1), seat(1)], [seat(1), seat(1)], "",
    ),
    "tuple": (
        {"prefixItems": [{}, {}]}, ["Rome", "Oslo"], ["Oslo", "Rome"], ["Rome", "Paris"],
        ["Rome", "Paris"], "",
    ),
    "atomic part from which one writer only removes": (
        ATOMIC, ["a", "b"], ["a"], ["a", "b", "c"], ["a", "b", "c"], "",
    ),
    "clashes in most fields beside a maximum": (
        {"properties": {"best": MAX}}, *[dict.fromkeys(["best", "a", "b"], n) for n in (1, 9, 3)],
        {"best": 9, "a": 3, "b": 3}, "",
    ),
    "clash in new records beside a maximum": (
        BY_ROW | {"items": {"properties": {"row": {}, "n": MAX}}},
        [], [{"row": 1, "n": 4, "by": "a"}], [{"row": 1, "n": 2, "by": "b"}],
        [{"row": 1, "n": 4, "by": "b"}], "",
    ),
    "side that would be empty": (
        BY_ROW | {"minItems": 1}, [seat(1), seat(2)], [seat(2)], [seat(1, "Ann")],
        [seat(1, "Ann")], "part: it has less",
    ),
    "two variants of a union": (
        {"oneOf": [CAT, DOG]}, pet("cat", 9, "a"), pet("cat", 6, "a"), pet("dog", 9, "a"),
        pet("dog", 9, "a"), "",
    ),
}  # fmt: skip


def in_record(schema, base, earlier, later):
    """Return the register after two writes of a part, each with another edit beside it."""
    rest = {"name": "Alice", "city": "Rome", "allergies": []}
    return healed(
        rest | {"part": base},
        rest | {"part": earlier, "allergies": ["nuts"]},
        rest | {"part": later, "city": "Oslo"},
        schema={"properties": {"part": schema}},
    )


def around(part):
    return {"name": "Alice", "city": "Oslo", "allergies": ["nuts"], "part": part}


@pytest.mark.parametrize("name", CERTAIN)
def test_declared_merge_is_read_without_a_conflict(name):
    *case, read = CERTAIN[name]
    register = in_record(*case)
    assert (register.read(), register.is_listed) == (around(read), False)
    register.put(register.read(), 40)
    assert (register.read(), register.stubs) == (around(read), [])


@pytest.mark.parametrize("name", LISTED)
def test_part_is_read_whole_and_listed_while_the_rest_merges(name):
    *case, read, complaint = LISTED[name]
    register = in_record(*case)
    assert (register.read(), register.is_listed) == (around(read), True)
    _, sides = alternatives_of(register.entries, (), register.schemas)
    said = max(side.complaint for side in sides.values())
    assert said.startswith(complaint)
    assert bool(said) == bool(complaint)
    assert {path[0] for side in sides.values() for path in side.parts} == {"part"}
    register.put(register.read() | {"name": "Al"}, 40)
    assert register.is_listed


@pytest.mark.parametrize("schema", [SET, {"uniqueItems": True}])
@pytest.mark.parametrize(
    ("base", "earlier", "later", "read"),
    [
        ("ab", "cbne", "dnb", "bcden"),
        ("abc", "cab", "bca", "abc"),
        ("abc", "cb", "abd", "bd"),
        (["tag-1"], ["tag-2"], ["tag-3"], ["tag-2", "tag-3"]),
        ([1, 2, 3], [2, 3, 4], [1, 2, 5], [2, 4, 5]),
        ([1, 2, 3], [3, 2, 9], [1, 2], [2, 9]),
        ([1, 2], [1, 7], [1, 8], [1, 7, 8]),
    ],
)
def test_set_has_each_item_once(schema, base, earlier, later, read):
    register = in_record(schema, [*base], [*earlier], [*later])
    assert (sorted(register.read()["part"]), register.is_listed) == ([*read], False)


def test_item_that_is_added_to_a_set_again_outlives_a_concurrent_removal():
    eu, us = Register(1, schema=SET), Register(2, schema=SET)
    eu.put(["a", "b"], 10)
    us.pull(eu)
    eu.put(["b"], 20)
    eu.put(["a", "b"], 21)
    us.put(["b", "c"], 30)
    exchange(eu, us)
    assert sorted(us.read()) == ["a", "b", "c"]


def test_maximum_of_values_that_were_created_apart():
    register = healed(NOTHING, 7, 3, schema=MAX)
    assert (register.read(), register.is_listed) == (7, False)


@pytest.mark.parametrize("more", [{}, {"id": 7}], ids=["no field", "one field of three"])
def test_schema_that_describes_no_version_is_ignored(more):
    schema = ATOMIC | {"properties": {"id": {}}, "required": ["sku"]}
    versions = {"a": 0, "b": 0}, {"a": 1, "b": 0}, {"a": 0, "b": 1}
    register = healed(*[version | more for version in versions], schema=schema)
    assert (register.read(), register.is_listed) == ({"a": 1, "b": 1} | more, False)


@pytest.mark.parametrize("schema", [BY_ROW, None])
def test_record_that_two_of_three_writers_add_hides_no_other_record(schema):
    registers = [Register(number, schema=schema) for number in (1, 2, 3)]
    registers[0].put([], 10)
    exchange(*registers)
    for at, (register, row) in enumerate(zip(registers, (1, 2, 2), strict=True)):
        register.put([{"id": row, "row": row}], 20 + at)
    exchange(*registers)
    assert [record["row"] for record in registers[0].read()] == [1, 2]
    assert not registers[0].is_listed


def test_side_that_a_later_write_has_made_invalid_has_a_complaint():
    versions = [seat(1), seat(2)], [seat(1)], [seat(1), seat(2, "Ann")]
    register = healed(*versions, schema=BY_ROW | {"minItems": 1})

    def complaints():
        _, sides = alternatives_of(register.entries, (), register.schemas)
        return {len(side.value): side.complaint for side in sides.values()}

    assert complaints() == {1: "", 2: ""}
    register.put([seat(2, "Ann")], 40)
    assert complaints() == {0: "it has less than 1 item", 1: ""}


@pytest.mark.parametrize(
    "more",
    [{}, {"note": None}, {"buyer": "", "remark": ""}, {"note": 1, "_id": 7}],
    ids=["missing field", "invalid field", "renamed field", "invalid and further field"],
)
def test_markers_hold_for_a_value_of_another_version_of_the_model(more):
    fields = {"price": ATOMIC, "buyer": {}, "note": {"type": "string"}}
    schema = {"properties": fields, "required": ["note"]}
    prices = money(1, "EUR"), money(5, "EUR"), money(1, "JPY")
    register = healed(*[{"price": price} | more for price in prices], schema=schema)
    assert (register.read()["price"], register.is_listed) == (prices[-1], True)


def test_put_of_the_same_value_does_not_contest_an_atomic_one():
    register = healed(money(1, "EUR"), money(2, "EUR"), money(1, "EUR"), schema=ATOMIC)
    assert (register.read(), register.is_listed) == (money(2, "EUR"), False)


@pytest.mark.parametrize("schema", [None, {"properties": {"seats": BY_ROW}}])
def test_record_stays_removed_if_the_other_writer_has_only_merged_it(schema):
    def cart(a, b):
        return {"note": "", "seats": [{"id": 1, "row": 1, "a": a, "b": b}]}

    eu, us = healed(cart(0, 0), cart(1, 0), cart(0, 1), schema=schema), Register(2, schema=schema)
    us.pull(eu)
    us.sequence = 9
    us.put({"note": "", "seats": []}, 40)
    eu.put(cart(1, 1) | {"note": "later"}, 50)
    exchange(eu, us)
    assert (us.read(), us.is_listed) == ({"note": "later", "seats": []}, False)


@pytest.mark.parametrize(("seen", "read"), [(1, "aby"), (2, "ab")])
def test_item_that_two_writers_add_stays_until_a_removal_has_seen_both(seen, read):
    ap, eu, us = registers = [Register(replica, schema=SET) for replica in (1, 2, 3)]
    ap.put(["a"], 10)
    exchange(*registers)
    ap.put(["a", "y"], 20)
    eu.put(["a", "y"], 30)
    for adder in (ap, eu)[:seen]:
        us.pull(adder)
    us.put(["a"], 40)
    eu.pull(ap)
    eu.put(["y", "b", "a"], 50)
    exchange(*registers)
    assert (sorted(us.read()), us.is_listed) == ([*read], False)


def test_write_with_a_base_leads_though_it_fails_the_schema():
    register = Register(1, schema={"properties": {"a": {"type": "integer"}, "b": {}}})
    register.put({"a": 0, "b": 1}, 10)
    register.put({"a": "x", "b": 0}, 20, base=freeze({"a": 0, "b": 0}))
    assert (register.read(), register.is_listed) == ({"a": "x", "b": 0}, True)


def test_declaration_comes_before_the_rule_for_stamps():
    versions = [{"version": number, "a": 0, "b": 0} for number in (5, 2, 3)]
    assert healed(*versions).read()["version"] == 3
    assert healed(*versions, schema={"properties": {"version": MIN}}).read()["version"] == 2
    assert healed(*versions, schema={"properties": {"version": ATOMIC}}).is_listed


def test_clash_in_a_record_stays_listed_while_its_other_fields_are_edited():
    register = healed([seat(1)], [seat(1, "Ann")], [seat(1, "Bo")], schema=BY_ROW)
    register.put([seat(1, "Bo", "window")], 40)
    assert register.is_listed
    register.put([seat(1, "Cleo", "window")], 50)
    assert not register.is_listed


def test_guessed_marks_merge_nothing_without_a_schema():
    versions = [[{"row": 1, "a": a, "b": b}] for a, b in ((0, 0), (1, 0), (0, 1))]
    register = healed(*versions)
    assert (register.read(), register.is_listed) == (versions[-1], True)
    assert healed(*versions, schema=BY_ROW).read() == [{"row": 1, "a": 1, "b": 1}]


# ------------------------------------------------------------------ histories

SCHEMA = {
    "properties": {
        "tags": SET, "ids": {"uniqueItems": True}, "best": MAX, "price": ATOMIC,
        "last": {"maxItems": 3},
        "seats": BY_ROW | {"items": {"properties": {"row": {}, "notes": SET, "visits": MAX}}},
    }
}  # fmt: skip
FIRST = {
    "tags": ["a", "b"], "ids": [1, 2, 3], "best": 0, "price": money(0, 0), "last": ["p"],
    "seats": [{"row": row, "notes": [], "visits": 0} for row in (1, 2, 3)],
}  # fmt: skip


def edited(draw: random.Random, value: Any, time: int, names: list[str]) -> Any:
    """Return an edit of one of some names; each number and text that it adds is new."""
    value, name = copy.deepcopy(value), draw.choice(names)
    part = value[name]
    if name in ("tags", "ids"):
        part += [f"tag {time}" if name == "tags" else time] * draw.randrange(2)
        draw.shuffle(part)
        del part[: draw.randrange(2)]
    elif name == "best":
        value[name] += draw.randrange(1, 9)
    elif name == "price":
        part["amount"], part["currency"] = time, -time
    elif name == "last":
        value[name] = [*part, str(time)][-3:]
    else:
        for _ in range(draw.randint(1, 2)):
            row = draw.choice([time, *[record["row"] for record in part], draw.randint(4, 6)])
            record = next((record for record in part if record["row"] == row), None)
            if record is None:
                record = {"row": row, "notes": [], "visits": 0}
                part.insert(draw.randint(0, len(part)), record)
            elif draw.random() < 0.2:
                part.remove(record)
            record["notes"] = [*{*record["notes"][draw.randrange(2) :], f"note {time}"}]
            record["notes"].sort()
            record["visits"] += 1
    return value


def new_items(value: Any) -> set[Any]:
    notes = [(record["row"], note) for record in value["seats"] for note in record["notes"]]
    return {*value["tags"], *value["ids"], *notes}


def run_history(seed: int, names: list[str]) -> tuple[Register, set[Any], set[Any]]:
    """Return a converged register, the items that were written, and those that were removed."""
    draw = random.Random(seed)
    registers = [Register(replica, schema=SCHEMA) for replica in (1, 2, 3)]
    registers[0].put(FIRST, 10)
    exchange(*registers)
    written, removed = new_items(FIRST), set()
    for time in range(20, 20 + draw.randint(2, 16)):
        register = draw.choice(registers)
        if draw.random() < 0.4:
            register.pull(draw.choice(registers))
        before = register.read()
        assert register.schemas[0].accepts(freeze(before))
        assert before["price"]["amount"] == -before["price"]["currency"]
        assert len({record["row"] for record in before["seats"]}) == len(before["seats"])
        register.put(after := edited(draw, before, time, names), time)
        assert register.read() == after
        written |= new_items(after)
        removed |= new_items(before) - new_items(after)
    exchange(*registers)
    assert all(register.read() == registers[0].read() for register in registers)
    return registers[0], written, removed


@pytest.mark.property
@given(st.integers(0, 2**32), st.lists(st.sampled_from([*FIRST]), min_size=1))
def test_every_read_is_valid_and_nothing_is_lost_or_revived_unlisted(seed, names):
    register, written, removed = run_history(seed, names)
    assert register.is_listed or new_items(register.read()) == written - removed


@pytest.mark.property
@given(st.integers(0, 2**32))
def test_sets_and_maxima_never_conflict(seed):
    register, written, removed = run_history(seed, ["tags", "ids", "best"])
    assert (new_items(register.read()), register.is_listed) == (written - removed, False)
