"""What the merge promises after any history of writes and syncs."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.codec import pack, thaw
from crdtmem.crdt.edits import MARKS, is_stub, merged_value
from crdtmem.crdt.edits.stubs import MOST_STUBS
from tests.crdt.edits.histories import BASE, History, atoms
from tests.crdt.edits.registers import Register
from tests.support.depth import examples

SEEDS = st.integers(0, 2**32)
FEW = settings(max_examples=examples(300))


def stored_atoms(register: Register) -> set[str]:
    """Return what a reader is shown, and what the listed conflict holds."""
    listed = [entry[1] for entry in register.entries] if register.is_listed else []
    return {*atoms(register.read()), *atoms(listed)}


@FEW
@given(SEEDS)
def test_any_order_of_siblings_reads_alike_and_invents_nothing(seed: int) -> None:
    history = History(seed)
    register = history.play()
    entries, found = register.entries, pack(merged_value(register.entries))
    for _ in range(3):
        history.random.shuffle(entries)
        assert pack(merged_value(entries)) == found
    read = atoms(register.read())
    assert set(read) <= history.written
    assert register.is_listed or len(read) == len(set(read))


@FEW
@given(SEEDS)
def test_changes_of_own_parts_are_all_read_without_clash(seed: int) -> None:
    history = History(seed)
    alive, own = set(atoms(BASE)), {one: set[str]() for one in history.replicas}
    for one, now in history.writers():
        before = one.read()
        value = history.edited(before, own[one], f"own{one.replica}")
        added, removed = {*atoms(value)} - {*atoms(before)}, {*atoms(before)} - {*atoms(value)}
        own[one] |= added
        alive = (alive | added) - removed
        one.put(value, now)
    assert sorted(atoms(history.replicas[0].read())) == sorted(alive)


@FEW
@given(SEEDS)
def test_what_nobody_rewrote_is_read_or_held_by_listed_entry(seed: int) -> None:
    history, ended = History(seed), set[str]()
    for one, now in history.writers():
        before = one.read()
        value = history.edited(before)
        ended |= {*atoms(before)} - {*atoms(value)}
        # A write to a part may decide a clash there, also against what the writer was not shown.
        for name in {*before, *value}:
            if before.get(name) != value.get(name):
                held = atoms([entry[1].get(name, "") for entry in one.entries])
                ended |= {*held} - {*atoms(before)}
        one.put(value, now)
        if len(one.stubs) == MOST_STUBS:
            return
    register = history.replicas[0]
    assert history.written - ended <= stored_atoms(register)
    register.put({**register.read(), "other": "x"}, 1000)
    if len(register.stubs) < MOST_STUBS:
        assert history.written - ended <= stored_atoms(register)


@FEW
@given(SEEDS)
def test_marks_hold_no_text_and_settling_leaves_one_entry(seed: int) -> None:
    history = History(seed)
    register = history.play()
    register.put(register.read(), 1000)
    assert sum(not is_stub(entry) for entry in register.entries) == 1
    marks = repr([entry[2].metadata[MARKS] for entry in register.entries])
    assert not [word for word in history.written if repr(word) in marks]
    register.put(value := register.read(), 1001, settles=True)
    assert [thaw(entry[1]) for entry in register.entries] == [value]


@FEW
@given(SEEDS)
def test_imported_siblings_merge_alike_also_with_later_edits(seed: int) -> None:
    history = History(seed)
    register = history.play()
    imported = register.imported(9, 500)
    assert (imported.read(), imported.is_listed) == (register.read(), register.is_listed)
    edits = [history.edited(register.read()) for _ in range(2)]
    for source in (register, imported):
        eu, us = Register(11), Register(12)
        for at, one in enumerate((eu, us)):
            one.pull(source)
            one.put(edits[at], 600 + at)
        source.pull(eu)
        source.pull(us)
    assert (imported.read(), imported.is_listed) == (register.read(), register.is_listed)
