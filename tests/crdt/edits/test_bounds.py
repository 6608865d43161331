"""The limits of marks and merges, and marks that somebody has damaged."""

from __future__ import annotations

import random
import subprocess
import sys
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.codec import freeze, pack
from crdtmem.crdt.edits import (
    MARKS,
    exported_marks,
    forget_merges,
    has_clash,
    is_stub,
    marks_after,
    merged_value,
    merging,
    plan_write,
    three_way,
)
from crdtmem.crdt.edits.marking import MOST_CHANGED
from crdtmem.crdt.edits.reading import MOST_CACHED, MOST_MERGED_BYTES
from crdtmem.crdt.edits.stored import MOST_LEVELS, MOST_REPLICAS, SPARE_BYTES
from crdtmem.crdt.edits.stubs import MOST_PATH_BYTES
from crdtmem.crdt.entries import Stamp
from tests.crdt.edits.histories import History
from tests.crdt.edits.registers import Register, exchange, healed, parted
from tests.support.depth import examples

JUNK: list[Any] = [
    None,
    True,
    0,
    -1,
    1,
    63,
    2**64 - 1,
    -(2**63),
    1.5,
    "a",
    "x" * 40_000,
    b"",
    (),
    {},
    (1, 2),
]


def marks_bytes(register: Register) -> int:
    return max(len(pack(stamp.metadata.get(MARKS))) for _, _, stamp in register.entries)


@pytest.mark.parametrize("size", [6_000, 2 * MOST_CHANGED])
def test_shuffled_list_has_small_marks_and_clashes_alone(size: int) -> None:
    numbers = [*range(size)]
    shuffled = random.Random(1).sample(numbers, size)
    base = {"list": numbers, "a": 1, "b": 1}
    register = healed(base, {**base, "list": shuffled}, {**base, "a": 2})
    assert marks_bytes(register) < 200
    assert (register.read(), register.is_listed) == ({**base, "list": shuffled, "a": 2}, False)
    register = healed(base, {**base, "list": numbers[1:], "a": 2}, {**base, "list": shuffled})
    register.put(register.read(), 40)
    assert register.read() == {**base, "list": shuffled, "a": 2}
    assert register.stubs == [{"list": numbers[1:]}]


def test_edits_merge_again_after_marks_were_coarsened() -> None:
    shuffled = random.Random(1).sample(range(6_000), 6_000)
    eu, us = Register(1), Register(2)
    eu.put(sorted(shuffled), 1)
    eu.put(shuffled, 2)
    us.pull(eu)
    eu.put(shuffled[1:], 3)
    us.put([*shuffled, "x"], 4)
    exchange(eu, us)
    assert (eu.read(), eu.is_listed) == ([*shuffled[1:], "x"], False)


def test_stub_of_many_contested_names_has_limited_marks() -> None:
    base = {f"name {at:020}": 0 for at in range(3_000)}
    half = [*base][:1_400]
    eu, us = parted(base, base, base)
    for start in (0, 700):
        eu.put(eu.read() | dict.fromkeys(half[start : start + 700], 1), 40 + start)
        us.put(us.read() | dict.fromkeys(half[start : start + 700], 2), 41 + start)
    exchange(eu, us)
    eu.put(eu.read(), 2_000)
    (marks,) = [entry[2].metadata[MARKS] for entry in eu.entries if is_stub(entry)]
    assert len(pack(marks)) < MOST_PATH_BYTES + 100
    # Choosing this side must not replace the dict by its contested names.
    assert eu.stubs == [base | dict.fromkeys(half, 1)]


def test_edits_at_both_ends_of_long_text_merge() -> None:
    lines = [f"line {at}" for at in range(12_000)]
    ends, middle = ["top", *lines, "end"], [*lines[:50], *lines[51:]]
    found = three_way(*["\n".join(one) for one in (lines, ends, middle)])
    assert found == ("\n".join(["top", *middle, "end"]), False)


def nested(leaf: Any, levels: int) -> Any:
    return nested([{"id": 1, "in": leaf}], levels - 2) if levels else leaf


def test_parts_below_deepest_marks_clash_but_merge_with_base() -> None:
    values = [nested(leaf, MOST_LEVELS + 8) for leaf in ([1, 2], [2], [1, 2, 3], [2, 3])]
    register = healed(*values[:3])
    assert (register.read(), register.is_listed) == (values[2], True)
    register.put(register.read(), 40)
    assert three_way(*map(freeze, values[:3])) == (freeze(values[3]), False)


@pytest.mark.parametrize("options", [{}, {"settles": True}])
def test_marks_name_limited_replicas_and_late_sibling_is_listed(options: dict[str, bool]) -> None:
    late, register = Register(1), Register(2)
    late.put({"n": 0, "late": 0}, 1)
    register.pull(late)
    late.put({"n": 0, "late": 1}, 2)
    for replica in range(2, 3 * MOST_REPLICAS):
        register.replica = replica
        register.put({"n": replica, "late": 0}, 10 + replica, **options)
        assert len(register.entries[0][2].metadata[MARKS][4]) <= MOST_REPLICAS
    register.pull(late)
    register.put(register.read(), 1_000)
    assert register.stubs == [{"n": 0, "late": 1}]


def test_merge_over_size_limit_reads_as_latest_whole() -> None:
    large = "x" * (MOST_MERGED_BYTES // 2)
    register = healed({"n": 1}, {"n": 1, "a": large}, {"n": 1, "b": large})
    register.put(register.read(), 40)
    assert (register.read(), register.stubs) == ({"n": 1, "b": large}, [{"n": 1, "a": large}])


def test_few_large_merges_are_remembered_until_forgotten() -> None:
    text = "line\n" * 300
    first, *others = [
        healed(text, f"{at}\n{text}", f"{text}end\n").entries for at in range(MOST_CACHED + 1)
    ]
    value = merged_value(first)
    assert merged_value(first[::-1]) is value
    forget_merges()
    assert (again := merged_value(first)) is not value
    assert len({merged_value(entries) for entries in others}) == MOST_CACHED
    assert merged_value(first) is not again


def damaged(marks: Any, chance: random.Random) -> Any:
    """Return marks with one item replaced, removed or repeated."""
    if type(marks) not in (tuple, dict) or not marks or chance.random() < 0.1:
        return chance.choice(JUNK)
    if type(marks) is dict:
        name = chance.choice([*marks])
        return {**marks, name: damaged(marks[name], chance)}
    at = chance.choice([chance.randrange(len(marks)), len(marks) - 1])
    times = chance.choice([0, 2, *[1] * 20])
    item = damaged(marks[at], chance) if times == 1 else marks[at]
    return (*marks[:at], *[item] * times, *marks[at + 1 :])


@settings(max_examples=examples(300))
@given(st.integers(0, 2**32))
def test_damaged_marks_are_read_and_overwritten(seed: int) -> None:
    history = History(seed)
    register = history.play()
    value = freeze(history.edited(register.read()))
    for dot, held, stamp in register.entries:
        metadata = {MARKS: damaged(stamp.metadata.get(MARKS), history.random)}
        broken = dot, held, Stamp(stamp.replica, stamp.order, stamp.physical_us, metadata=metadata)
        entries = [*(register.held | {dot: broken}).values()]
        assert merged_value(entries) == merged_value(entries[::-1])
        plan = plan_write(value, 1, 900, 900, entries, [], base=held)
        written = [plan.marks, marks_after(broken, value, 1, 900), exported_marks(broken)]
        for marks in (*written, *[stub.marks for stub in plan.stubs]):
            assert len(pack(marks)) < SPARE_BYTES + 100


@pytest.mark.parametrize("marks", [*JUNK[:10], (1, 2, 0, False, (1,), (0,), 64, 64)])
def test_entry_with_malformed_marks_clashes_as_whole(marks: Any) -> None:
    earlier, (dot, value, _) = healed({"a": 1}, {"a": 2}, {"a": 1, "b": 1}).entries
    entries = [earlier, (dot, value, Stamp(2, 30, 30, metadata={MARKS: marks}))]
    assert (merged_value(entries), has_clash(entries)) == (value, True)


def test_import_does_not_load_diff_library() -> None:
    program = "import sys, crdtmem.crdt.edits; sys.exit('rapidfuzz' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_dict_of_long_names_keeps_merging_beyond_the_spare_bytes() -> None:
    eu, us = parted({}, {}, {})
    for turn in range(4):
        for side, register in enumerate((eu, us)):
            names = [f"https://example.com/{side}/{turn}/{at:060}" for at in range(100)]
            register.put(register.read() | dict.fromkeys(names, 1), 40 + 2 * turn + side)
        exchange(eu, us)
    assert marks_bytes(eu) > SPARE_BYTES
    assert (len(eu.read()), eu.is_listed) == (800, False)


def test_long_log_of_repeated_lines_merges_at_both_ends() -> None:
    lines = random.Random(1).choices(["ok", "miss", "retry"], k=8_000)
    texts = ["\n".join(own) for own in (lines, [*lines[1:], "full"], [*lines[1:], "expired"])]
    assert three_way(*texts) == ("\n".join([*lines[1:], "full", "expired"]), False)


def test_merge_of_long_lists_weighs_only_the_members_near_a_change(monkeypatch) -> None:
    weighed, row = [], merging._row
    monkeypatch.setattr(merging, "_row", lambda *a, **k: weighed.append(a[0]) or row(*a, **k))
    ids = tuple(range(20_000))
    assert three_way(ids, (-1, *ids), (*ids[:9_000], *ids[9_001:], -2)) == (
        (-1, *ids[:9_000], *ids[9_001:], -2),
        False,
    )
    assert len(weighed) < 16
