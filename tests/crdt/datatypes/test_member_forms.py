"""A name of a map has one form, so a write that was accepted is read."""

from __future__ import annotations

import random
from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import pytest

from crdtmem import Policy, SyncMemory
from crdtmem.errors import ConditionFailed, Forbidden, InvalidValue
from crdtmem.testing import Regions

HOTEL = {"name": "Miramar", "rooms": {"single": 1, "double": 2}}


@pytest.fixture
def memory() -> Iterator[SyncMemory]:
    with SyncMemory.open("memory:") as opened:
        yield opened


def _parent(model: dict[str, Any], path: list[str]) -> dict[str, Any]:
    for name in path[:-1]:
        if type(model.get(name)) is not dict:
            model[name] = {}
        model = model[name]
    return model


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("writes", [1, 40])
@pytest.mark.parametrize("padding", [0, 70])
def test_writes_read_as_in_a_nested_dict(memory: SyncMemory, writes: int, padding: int) -> None:
    chance, tree = random.Random(writes), memory.space("s").map("k")
    model: dict[str, Any] = {f"p{number}": number for number in range(padding)}
    tree.update(model)
    for number in range(120 // writes + 5):
        with memory.transaction() as transaction:
            staged = transaction.space("s").map("k")
            for _ in range(writes):
                path = chance.choices("ab", k=chance.randint(1, 3))
                value = chance.choice([number, "x\ny", [1], {}, {"a": {"b": number}, "c": 1}])
                how = chance.randrange(3)
                if how == 0:
                    staged.apply(path, "register", "set", value)
                elif how == 1 and len(path) == 1:
                    staged.update({path[0]: value})
                else:
                    staged.set(path[0] if len(path) == 1 else path, value)
                _parent(model, path)[path[-1]] = deepcopy(value)
        assert (tree.get(), tree.get(path)) == (model, value)


@pytest.mark.parametrize("count", [1, 40, 600])
def test_update_replaces_nested_and_typed_members(memory: SyncMemory, count: int) -> None:
    tree = memory.space("s").map("k")
    tree.set(["n0", "below"], 1)
    tree.apply(["n0", "visits"], "counter", "increment", 2)
    tree.set(["n0x", "below"], 1)
    members = {f"n{number}": number for number in range(count)}
    tree.update(members)
    assert tree.get() == {**members, "n0x": {"below": 1}}


def test_gathered_write_replaces_a_path_of_its_own_transaction(memory: SyncMemory) -> None:
    with memory.transaction() as transaction:
        tree = transaction.space("s").map("k")
        tree.set("first", 0)
        tree.set(["hotel", "name"], "Miramar")
        for number in range(100):
            tree.set("hotel", number)
    assert memory.space("s").map("k").get() == {"first": 0, "hotel": 99}


def test_values_with_parts_get_marks_as_in_a_register(memory: SyncMemory) -> None:
    tree = memory.space("s").map("k")
    for _ in range(2):
        tree.update({"text": "a\nb", **{f"n{number}": "a" for number in range(40)}})
        tree.update({"list": [1]})
        tree.set("dict", HOTEL)
    tree.set(["dict", "name"], "Ritz")
    marked = [value for _, value, stamp in tree.read().entries if "$p" in stamp.metadata]
    assert marked == ["a\nb", (1,), {**HOTEL, "name": "Ritz"}]


def test_removal_within_a_dict_keeps_its_other_fields(memory: SyncMemory) -> None:
    tree = memory.space("s").map("k")
    tree.set("hotel", HOTEL)
    tree.remove(["hotel", "rooms", "single"])
    tree.remove(["hotel", "name", "absent"])
    assert tree.get() == {"hotel": {"name": "Miramar", "rooms": {"double": 2}}}


def test_typed_member_joins_a_dict_and_replaces_no_value(memory: SyncMemory) -> None:
    tree = memory.space("s").map("k")
    tree.set("hotel", HOTEL)
    for path in ("hotel", ["hotel", "name"], ["hotel", "name", "letters"]):
        with pytest.raises(InvalidValue, match="cannot become a counter"):
            tree.apply(path, "counter", "increment", 1)
    tree.apply(["hotel", "name"], "set", "discard", "x")
    assert tree.get() == {"hotel": HOTEL}
    tree.apply(["hotel", "rooms", "booked"], "counter", "increment", 3)
    rooms = {"single": 1, "double": 2, "booked": 3}
    assert tree.get() == {"hotel": {"name": "Miramar", "rooms": rooms}}
    with pytest.raises(InvalidValue, match="holds a counter"):
        tree.apply(["hotel", "rooms", "booked"], "set", "add", "x")
    tree.set(["hotel", "rooms", "booked", "by"], "Ada")
    assert tree.get(["hotel", "rooms"]) == {**rooms, "booked": {"by": "Ada"}}


def test_names_match_in_any_unicode_form(memory: SyncMemory) -> None:
    tree = memory.space("s").map("k")
    tree.set(["caf\u00e9", "a"], 1)
    tree.set("cafe\u0301", {"th\u00e9": 1})
    tree.set(["caf\u00e9", "the\u0301"], 2)
    assert tree.get() == {"caf\u00e9": {"th\u00e9": 2}}


def test_condition_covers_every_form_of_a_member(memory: SyncMemory) -> None:
    tree = memory.space("s").map("k")
    nothing = tree.read().observed
    tree.set("hotel", HOTEL)
    tree.set(["flight", "seat"], "4A")
    for path in (["hotel", "name"], ["flight"]):
        with pytest.raises(ConditionFailed):
            tree.set(path, "other", expect=nothing)
    stale = tree.read().observed
    tree.set(["hotel", "stars"], 4, expect=nothing)
    with pytest.raises(ConditionFailed):
        tree.set(["hotel", "name"], "Ritz", expect=stale)
    tree.set(["hotel", "name"], "Ritz", expect=tree.read().observed)
    tree.set("flight", "none", expect=tree.read().observed)
    assert tree.get() == {"hotel": {**HOTEL, "name": "Ritz", "stars": 4}, "flight": "none"}
    assert memory.space("s").conflicts() == []


def test_lower_trust_neither_changes_nor_hides_another_form(memory: SyncMemory) -> None:
    memory.space("s").set_policy(Policy(trust_ordered=True))
    high, low = (memory.session(trust=trust).space("s").map("k") for trust in (5, 1))
    high.set("hotel", HOTEL)
    high.set(["flight", "seat"], "4A")
    before = high.get()
    for path in (["hotel", "name"], ["hotel", "stars"], ["flight"]):
        with pytest.raises(Forbidden):
            low.set(path, "other")
    with pytest.raises(Forbidden):
        low.remove(["hotel", "name"])
    low.set(["flight", "meal"], "fish")
    assert high.get() == {**before, "flight": {"seat": "4A", "meal": "fish"}}


@pytest.mark.slow
def test_fields_of_a_dict_keep_their_expiry() -> None:
    with Regions("eu") as regions:
        tree, other, third = (regions.sync("eu").space("s").map(key) for key in "abc")
        tree.set("hotel", HOTEL)
        tree.set(["hotel", "rooms", "single"], 0, ttl_ms=1_000)
        tree.apply(["visits", "count"], "counter", "increment", 1)
        tree.set("visits", "many", ttl_ms=1_000)
        other.set("hotel", HOTEL, ttl_ms=1_000)
        other.set(["hotel", "stars"], 5)
        third.set("hotel", HOTEL, ttl_ms=1_000)
        third.remove(["hotel", "rooms"])
        assert other.get() == {"hotel": {**HOTEL, "stars": 5}}
        assert third.get() == {"hotel": {"name": "Miramar"}}
        regions.advance(2_000)
        assert tree.get() == {"hotel": {"name": "Miramar", "rooms": {"double": 2}}}
        assert (other.get(), third.get()) == ({"hotel": {"stars": 5}}, {})


@pytest.mark.sampled
@pytest.mark.parametrize(("erased", "left"), [("ada", {"guest": "Bob"}), ("bob", {"host": "Ada"})])
@pytest.mark.parametrize("is_marked", [False, True])
def test_fields_of_a_dict_keep_their_subjects(erased: str, left: Any, is_marked: bool) -> None:
    with Regions("eu", "us") as regions:
        eu = regions.sync("eu")
        eu.session(about=["ada"] if is_marked else []).space("s").map("k").set("v", {"host": "Ada"})
        eu.session(about=["bob"]).space("s").map("k").set(["v", "guest"], "Bob")
        regions.converge()
        eu.erase(erased, reason="asked")
        regions.converge()
        stays = {} if is_marked else {"host": "Ada"}
        assert regions.sync("us").space("s").map("k").get("v") == {**left, **stays}
