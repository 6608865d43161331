"""Concurrent edits of a text read the same for every reader, and a clash leaves one copy."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import permutations
from typing import Any
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem import Memory, connect
from crdtmem.api.files import Files
from crdtmem.api.files.copies import Copies
from crdtmem.api.files.paths import conflict_path
from crdtmem.api.files.reader import FileReader
from crdtmem.api.files.records import content_hash
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.errors import HistoryGap
from crdtmem.testing import Regions
from tests.api.files.diverging import agreed, diverge, files_in
from tests.api.transfer.importing.event_files import write_lines
from tests.support.old_files import without_editions

ANN, BOB = "## Ann\n- likes tea\n", "## Bob\n- drinks beer\n"
CARE = "# Rex\nGive 5 mg each day.\nWalk at noon.\n"
SETTINGS = '{\n"host": "db"\n}\n'
NOTES = "# Notes\nAnn likes tea. She lives in Rome.\nBob drinks beer.\nEnd of notes.\n"

# The base, the earlier edit, the later one, their merge, and whether they clash.
CASES = {
    "lines": (CARE, CARE.replace("5", "2"), CARE.replace("noon", "six"),
              CARE.replace("5", "2").replace("noon", "six"), False),
    "dose": (CARE, CARE.replace("5", "2"), CARE.replace("5", "100"),
             CARE.replace("5", "100"), True),
    "words of one sentence": (CARE, CARE.replace("5", "2"), CARE.replace("day", "hour"),
                              CARE.replace("day", "hour"), True),
    "sentences": (NOTES, NOTES.replace("tea", "coffee"), NOTES.replace("Rome", "Oslo"),
                  NOTES.replace("tea", "coffee").replace("Rome", "Oslo"), False),
    "added sentence": ("I like tea.\n", "I like coffee.\n", "I like tea. Bob does not.\n",
                       "I like coffee. Bob does not.\n", False),
    "sentences without blanks": ("安は茶が好き。東京に住む。\n", "安は酒が好き。東京に住む。\n",
                                 "安は茶が好き。大阪に住む。\n",
                                 "安は酒が好き。大阪に住む。\n", False),
    "sentence in a replaced line": ("Bob is here.\n", "Carl joined us.\n",
                                    "Bob is here. Nuts are deadly.\n",
                                    "Bob is here. Nuts are deadly.\n", True),
    "sentence in a removed line": (
        NOTES, NOTES.replace("Bob drinks beer.\n", "").replace("Rome", "Oslo"),
        NOTES.replace("beer.", "beer. Nuts are deadly."),
        NOTES.replace("Rome", "Oslo").replace("beer.", "beer. Nuts are deadly."), True),
    "note in a removed section": (ANN + BOB, ANN + BOB + "- allergic\n", ANN,
                                  ANN + "## Bob\n- allergic\n", True),
    "json": (SETTINGS, '{\n"port": 1,\n"host": "db"\n}\n', '{\n"port": 2,\n"host": "db"\n}\n',
             '{\n"port": 2,\n"host": "db"\n}\n', True),
}  # fmt: skip
each_case = pytest.mark.parametrize("case", CASES.values(), ids=CASES)


@pytest.fixture
def regions(either_sync: None) -> Iterator[Regions]:
    with Regions("eu", "us", "ap") as opened:
        yield opened


@pytest.fixture
def no_history(monkeypatch: pytest.MonkeyPatch) -> None:
    gap = HistoryGap("the history has expired", hint="")
    monkeypatch.setattr(Memory, "moment", AsyncMock(side_effect=gap))


def check(regions: Regions, case: tuple[Any, ...]) -> None:
    _, earlier, later, merged, clashes = case
    text, copies = agreed(regions)
    assert text == merged
    losers = [[earlier], [later]]
    assert copies in (losers if clashes else [[]])
    assert merged not in copies


@pytest.mark.sampled
@each_case
def test_regions_merge_alike_without_history(regions, no_history, case):
    diverge(regions, *case[:3])
    check(regions, case)


def test_file_without_editions_has_the_entries_that_0_7_0_stored(regions):
    with without_editions():
        for text in "one\n", "one\ntwo\n":
            files_in(regions, "eu").write("a.md", text)
    record = {"exists": True, "moves": 0, "path": "a.md", "size": 8, "text": True}
    stored = [(entry["type"], *entry["arguments"]) for entry in regions.sync("eu").export()]
    assert stored == [
        ("register", record | {"hash": "c3f9c8c283a2b1f2f1896f27a01cbe3c"}),
        ("document", bytes.fromhex("010184a1898c80e3a0090004010474657874046f6e650a00")),
        ("document", bytes.fromhex("0101c88add868c9036008484a1898c80e3a009030474776f0a00")),
    ]


@each_case
def test_edits_without_editions_merge_from_history(regions, case):
    with without_editions():
        diverge(regions, *case[:3])
    check(regions, case)


def test_concurrent_edits_without_editions_are_listed_until_the_next_edit(regions):
    with without_editions():
        diverge(regions, *CASES["dose"][:3])
    space = regions.sync("eu").space("notes")
    assert len(space.conflicts()) == 1
    space.files.write("a.md", CARE)
    assert space.conflicts() == []


@each_case
def test_reading_edits_without_editions_leaves_the_file_as_it_is(regions, case):
    with without_editions():
        diverge(regions, *case[:3])
    files = files_in(regions, "eu")
    before = files.history("a.md")
    files.read("a.md"), files.view("a.md"), files.list()
    assert files.history("a.md") == before


def test_lines_that_three_regions_added_without_editions_keep_the_order_of_the_document(regions):
    texts = [f"{CARE}{line}\n" for line in ("Bring the dog.", "Call Ann.", "Water the roses.")]
    for number, order in enumerate(permutations(texts)):
        with without_editions():
            diverge(regions, f"Day {number}\n{CARE}", *[f"Day {number}\n{text}" for text in order])
        space = regions.sync("eu").space("notes")
        (file,) = space.files.list()
        assert space.files.read("a.md") == space.document(file.id).get()["text"]


@pytest.mark.sampled
@each_case
def test_repeated_write_with_base_merges_like_regions(regions, case):
    base, earlier, later, *_ = case
    files = files_in(regions, "eu")
    files.write("a.md", base)
    files.write("a.md", earlier)
    for _ in range(2):
        files.write("a.md", later, base=base)
    regions.converge()
    check(regions, case)


@pytest.mark.sampled
@each_case
def test_repeated_write_of_a_copy_merges_like_regions(regions, case):
    base, earlier, later, *_ = case
    files, copies = files_in(regions, "eu"), Copies(regions["eu"].space("notes").files)
    files.write("a.md", base)
    fetched = regions.run(copies.fetch(["a.md"]))["a.md"]
    files.write("a.md", earlier)
    for _ in range(2):
        regions.run(copies.write("a.md", later.encode(), fetched.base))
    regions.converge()
    check(regions, case)


@pytest.mark.parametrize("name", ["dose", "sentences", "note in a removed section"])
def test_reader_with_read_only_key_gets_merge_at_replaced_node(regions, name):
    base, earlier, later, merged, clashes = CASES[name]
    key = regions.create_key("viewer", role="read")
    diverge(regions, base, earlier, later)
    regions.lose("ap")
    regions.converge()

    async def read() -> None:
        async with connect(regions.url("ap"), key=key) as client:
            space = client.space("notes")
            assert await space.files.read("a.md") == merged
            assert (await Copies(space.files).fetch(["a.md"]))["a.md"].data == merged.encode()
            assert len(await space.files.list()) == 1
            assert len(await space.conflicts()) == clashes

    regions.run(read())


def test_listing_makes_the_copy_and_its_deletion_ends_the_listed_conflict(regions):
    base, earlier, later, *_ = CASES["dose"]
    diverge(regions, base, earlier, later)
    space = regions.sync("ap").space("notes")
    assert len(space.conflicts()) == 1
    copy = conflict_path("a.md", content_hash(earlier))
    assert {one.path for one in space.files.list()} == {"a.md", copy}
    assert len(space.conflicts()) == 1
    space.files.delete(copy)
    assert space.conflicts() == []
    regions.converge()
    assert agreed(regions) == (later, [])


def test_three_doses_leave_one_copy_of_each_loser(regions, no_history):
    texts = [CARE.replace("5", dose) for dose in "123"]
    diverge(regions, CARE, *texts)
    assert agreed(regions) == (texts[2], texts[:2])


def test_criss_cross_edits_after_a_clash_add_no_copy(regions, no_history):
    base, earlier, later, *_ = CASES["dose"]
    diverge(regions, base, earlier, later)
    diverge(regions, None, f"One.\n{later}", f"{later}Two.\n", later.replace("noon", "six"))
    text = f"One.\n{later}Two.\n".replace("noon", "six")
    assert agreed(regions) == (text, [earlier])


def test_json_files_created_apart_stay_whole(regions):
    texts = '{\n"port": 1\n}\n', '{\n"port": 2\n}\n'
    diverge(regions, None, *texts)
    text, copies = agreed(regions)
    assert (json.loads(text), copies) == ({"port": 2}, [texts[0]])


def test_first_editions_of_an_older_file_merge(regions, no_history):
    with without_editions():
        files_in(regions, "eu").write("a.md", "draft\n")
        files_in(regions, "eu").write("a.md", CARE)
    regions.converge()
    diverge(regions, None, *CASES["lines"][1:3])
    check(regions, CASES["lines"])


def test_edit_without_edition_is_not_lost_beside_one(regions):
    base, earlier, later, *_ = CASES["lines"]
    diverge(regions, "draft\n", base)
    regions.cut("eu")
    with without_editions():
        files_in(regions, "eu").write("a.md", earlier)
    files_in(regions, "us").write("a.md", later)
    regions.heal()
    regions.converge()
    check(regions, CASES["lines"])


def test_undo_of_one_side_leaves_the_other(regions):
    base, earlier, later, *_ = CASES["lines"]
    diverge(regions, base)
    regions.cut("eu")
    regions.sync("eu").session(author="bot").space("notes").files.write("a.md", earlier)
    files_in(regions, "us").write("a.md", later)
    regions.heal()
    regions.converge()
    check(regions, CASES["lines"])
    regions.sync("eu").undo(author="bot", since=0)
    regions.converge()
    assert agreed(regions) == (later, [])


def test_undo_counts_beside_a_concurrent_edit(regions):
    base, earlier, later, merged, _ = CASES["lines"]
    diverge(regions, "draft\n", base)
    regions.sync("eu").session(author="bot").space("notes").files.write("a.md", earlier)
    regions.converge()
    regions.cut("eu")
    regions.sync("eu").undo(author="bot", since=0)
    files_in(regions, "us").write("a.md", merged)
    regions.heal()
    regions.converge()
    assert agreed(regions) == (later, [])


def exported(regions: Regions) -> list[dict[str, Any]]:
    return [*regions.sync("eu").export()]


def test_export_keeps_a_clash_that_nobody_has_read(regions, tmp_path):
    diverge(regions, *CASES["dose"][:3])
    write_lines(tmp_path / "all.jsonl", *map(to_json, exported(regions)))
    with Regions("eu") as other:
        other.run(import_events(other["eu"], read_events(tmp_path / "all.jsonl"), ("notes",)))
        check(other, CASES["dose"])


def test_export_holds_no_removed_line(regions):
    diverge(regions, f"{CARE}Phone 555123\n", CARE, f"Hello.\n{CARE}Phone 555123\n")
    assert "555123" not in repr(exported(regions))
    assert files_in(regions, "eu").read("a.md") == f"Hello.\n{CARE}"


def test_copy_is_about_the_persons_of_its_file(regions):
    base, earlier, later, *_ = CASES["dose"]
    regions.sync("eu").session(about=["ann"]).space("notes").files.write("a.md", base)
    diverge(regions, base, earlier, later)
    agreed(regions)
    reader = FileReader(regions["eu"], ("notes",), None)
    (copy,) = regions.run(reader.at(conflict_path("a.md", content_hash(earlier))))
    assert copy.about == regions.run(reader.at("a.md"))[0].about != frozenset()


STEPS = st.lists(
    st.tuples(st.sampled_from(["eu", "us", "ap"]), st.sampled_from("+~-=/"), st.integers(0, 9)),
    max_size=12,
)


@pytest.mark.slow
@settings(deadline=None)
@given(STEPS)
def test_random_edits_converge_and_lose_or_invent_no_line(steps):
    written, removed = {f"line {one}" for one in "abcd"}, set()
    with Regions("eu", "us", "ap") as regions:
        diverge(regions, "".join(f"{line}\n" for line in sorted(written)))
        for number, (name, kind, at) in enumerate(steps):
            files: Files = files_in(regions, name)
            if kind == "/":
                regions.cut(name)
            elif kind == "=":
                regions.heal()
                regions.converge()
            else:
                lines = str(files.read("a.md")).splitlines()
                at %= len(lines) + 1
                end, new = at + (kind != "+"), [f"line {number}"] * (kind != "-")
                removed |= {*lines[at:end]}
                written |= {*new}
                lines[at:end] = new
                files.write("a.md", "".join(f"{line}\n" for line in lines))
        regions.heal()
        regions.converge()
        text, copies = agreed(regions)
    lines = text.splitlines()
    assert len(lines) == len({*lines})
    assert {*lines} <= written
    assert written - removed <= {*lines, *"".join(copies).splitlines()}
