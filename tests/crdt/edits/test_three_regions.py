"""What a merge and its conflict promise for drawn edits that often meet, in three regions."""

from __future__ import annotations

import json
import re
from collections import Counter
from copy import deepcopy
from random import Random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.edits import ABSENT, MARKS, alternatives_of, is_stub, stretches
from crdtmem.crdt.edits.stored import _decoded
from tests.crdt.edits.registers import Register, exchange
from tests.support.depth import examples

SEEDS = st.integers(0, 2**32)
NEW_WORDS = ["amber", "birch", "cedar", "dune", "elm", "fern", "gorse", "heath"]
"""So few that two regions often write the same one."""


def words_in(value: Any) -> Counter[str]:
    """Count the drawn words, which are in lower case; names of fields are not."""
    return Counter(
        re.findall(r"\b[a-z]{3,}\b", json.dumps(value).replace("\\n", " ").replace("\\r", " "))
    )


def first_value(size: int) -> dict[str, Any]:
    def row(name: str) -> list[str]:
        return [name + chr(97 + at // 26) + chr(97 + at % 26) for at in range(size)]

    return {
        "Open": row("task"),
        "Done": row("past"),
        "People": [{"name": name, "Notes": [], "City": "Rome"} for name in row("who")],
        "Cards": [{"id": name, "City": "Rome"} for name in row("card")],
        "Text": "\n".join(["# One", *row("line"), "", "# Two", *row("verse"), ""]),
        "Json": json.dumps(row("item"), indent=1),
        "Ledger": "".join(json.dumps({"id": name, "City": "Rome"}) + "\n" for name in row("entry")),
    }


def edit_members(draw: Random, members: list[Any], new: Any, changed: Any) -> None:
    """Insert ``new``, or remove, move or change a member near the ends, where writers meet."""
    places = [*range(len(members))]
    at, to = (draw.choice(places[:3] + places[-3:] or [0]) for _ in range(2))
    action = draw.choice(["add", "add", "remove", "move", "change"]) if members else "add"
    if action == "remove":
        del members[at]
    elif action == "move":
        members.insert(to, members.pop(at))
    elif action == "change" and changed:
        members[at] = changed(members[at])
    elif new is not None:
        members.insert(at + draw.randrange(2), new)


def edited(draw: Random, before: dict[str, Any]) -> dict[str, Any]:
    """Return a value after one edit, which repeats no word within a list or a text."""
    value, name, city = deepcopy(before), draw.choice([*before]), draw.choice(["Oslo", "Bern"])
    word = draw.choice([w for w in NEW_WORDS if w not in words_in(value[name])] or [None])
    reworded, moved_house = word and (lambda _: word), lambda record: record | {"City": city}
    if name in ("Open", "Done"):
        other = value["Done" if name == "Open" else "Open"]
        if other and other[0] not in value[name] and draw.random() < 0.3:
            value[name].append(other.pop(0))
        else:
            edit_members(draw, value[name], word, reworded)
    elif name == "People":
        edit_members(
            draw, value[name], word and {"name": word, "Notes": [], "City": city}, moved_house
        )
    elif name == "Cards":
        edit_members(draw, value[name], word and {"id": word, "City": city}, moved_house)
    elif name == "Json":
        edit_members(draw, items := json.loads(value[name]), word, reworded)
        value[name] = json.dumps(items, indent=1)
    elif name == "Ledger":
        records = [*map(json.loads, value[name].splitlines())]
        edit_members(draw, records, word and {"id": word, "City": city}, moved_house)
        value[name] = "".join(json.dumps(record) + "\n" for record in records)
    else:
        lines = value[name].splitlines()
        edit_members(draw, lines, word and draw.choice([word, f"# {word}"]), reworded)
        value[name] = draw.choice(["\n", "\n", "\r\n"]).join([*lines, ""])
    return value


def play(seed: int) -> tuple[dict[str, Any], list[dict[str, Any]], Register]:
    """Return a first value, each region's last one, and the register after they have met."""
    draw = Random(seed)
    base, regions = first_value(draw.choice([3, 3, 24])), [*map(Register, (1, 2, 3))]
    regions[0].put(base, 1)
    exchange(*regions)
    for now in range(10, 10 + draw.randint(3, 16)):
        region = draw.choice(regions)
        region.put(edited(draw, region.read()), now)
    sides = [region.read() for region in regions]
    exchange(*regions)
    return base, sides, regions[0]


def assert_valid(value: dict[str, Any]) -> None:
    assert type(json.loads(value["Json"])) is list
    for records in (value["Cards"], [*map(json.loads, value["Ledger"].splitlines())]):
        assert len({record["id"] for record in records}) == len(records)
        assert all("City" in record for record in records)
    assert len({person["name"] for person in value["People"]}) == len(value["People"])


@settings(max_examples=examples(600))
@given(SEEDS)
@example(23807)
def test_merge_has_no_word_more_often_than_its_sides_justify(seed: int) -> None:
    base, sides, register = play(seed)
    merged = register.read()
    assert_valid(merged)
    for name, part in merged.items():
        for word, count in (
            words_in(part).items() if name not in ("People", "Cards", "Ledger") else ()
        ):
            writers = sum(word in words_in(side[name]) for side in sides)
            assert count <= (1 if word in words_in(base[name]) and writers else writers) or (
                # Each of two writers has removed it, and added it again later.
                register.is_listed and count <= writers
            ), word
            assert count == 1 or register.is_listed or name == "Text", word
    if not register.is_listed:
        assert all(word in NEW_WORDS for word in {*merged["Open"]} & {*merged["Done"]})
        assert {w for side in sides for w in words_in(side)} - {*words_in(base)} <= {
            *words_in(merged)
        }


@settings(max_examples=examples(600))
@given(SEEDS, st.booleans())
def test_choice_of_any_side_changes_only_contested_parts(seed: int, is_folded: bool) -> None:
    _, sides, register = play(seed)
    if is_folded:
        register.put(register.read() | {"Later": "added"}, 100)
        for entry in register.entries:
            assert is_stub(entry) or _decoded(entry, entry[2].metadata[MARKS])
    merged, (_, alternatives) = register.read(), alternatives_of(register.entries)
    written = {word for side in (*sides, merged) for word in words_in(side)}
    for choice, parts, _ in alternatives.values():
        assert bool(parts) == register.is_listed
        chosen, expected = thaw(choice), words_in(merged)
        assert_valid(chosen)
        assert {*words_in(chosen)} <= written
        for path, part in parts.items():
            expected.subtract(words_in(part_at(merged, path)))
            expected.update(words_in("" if part is ABSENT else thaw(part)))
        assert +expected == words_in(chosen)
        contested = {path[0] if path else name for path in parts for name in merged}
        assert all(chosen[name] == merged[name] for name in merged.keys() - contested)
    if register.is_listed:
        assert len({pack(choice) for choice, _, _ in alternatives.values()} | {pack(merged)}) > 1


def part_at(value: Any, path: tuple[Any, ...]) -> Any:
    for step in path:
        value = (value.split("\n") if type(value) is str else value)[step]
    return value


@settings(max_examples=examples(300))
@given(SEEDS)
def test_shared_stretches_merge_as_their_members_would(seed: int) -> None:
    _, _, register = play(seed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stretches, "LEAST_MEMBERS", 3)
        by_stretch = alternatives_of(register.entries)
        patch.setattr(stretches, "LEAST_MEMBERS", 1_000)
        assert alternatives_of(register.entries) == by_stretch
