"""An undo in a merged text file leaves only lines that were written, and every losing version."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from crdtmem import Memory
from crdtmem.errors import HistoryGap
from crdtmem.testing import Regions
from tests.api.files.diverging import agreed, contents, diverge, files_in
from tests.support.old_files import without_editions

BASE = "# Care\nDose is 2 mg.\nWalk at noon.\n\nEnd\n"
LOSER, WINNER = BASE.replace("2", "3"), BASE.replace("2", "5")

ACTIONS = {
    "read": lambda files: files.read("a.md"),
    "list": lambda files: files.list(),
    "edit": lambda files: files.str_replace("a.md", "End", "Bad"),
    "delete": lambda files: files.delete("a.md"),
    "rename": lambda files: files.rename("a.md", "b.md"),
}


@pytest.fixture
def regions(either_sync: None) -> Iterator[Regions]:
    with Regions("eu", "us", "ap") as opened:
        yield opened


def files_of_bad(regions: Regions) -> Any:
    return regions.sync("ap").session(author="bad").space("notes").files


def undo(regions: Regions, since: int = 0) -> None:
    regions.converge()
    regions.sync("ap").undo(author="bad", since=since)
    regions.converge()


def expire_history(monkeypatch: pytest.MonkeyPatch) -> None:
    gap = HistoryGap("the history has expired", hint="")
    monkeypatch.setattr(Memory, "moment", AsyncMock(side_effect=gap))


@pytest.mark.parametrize("action", ACTIONS)
def test_undo_after_a_clash_keeps_winner_and_copy(regions, monkeypatch, action):
    diverge(regions, BASE, LOSER, WINNER)
    ACTIONS[action](files_of_bad(regions))
    undo(regions)
    expire_history(monkeypatch)
    assert agreed(regions) == (WINNER, [LOSER])


def test_undo_after_a_clash_without_editions_keeps_winner_and_copy(regions):
    with without_editions():
        diverge(regions, BASE, LOSER, WINNER)
        ACTIONS["edit"](files_of_bad(regions))
    undo(regions)
    assert agreed(regions) == (WINNER, [LOSER])


def test_repeated_undo_keeps_winner_and_copy(regions):
    diverge(regions, BASE, LOSER, WINNER)
    for _ in range(2):
        ACTIONS["edit"](files_of_bad(regions))
        undo(regions)
    undo(regions)
    assert agreed(regions) == (WINNER, [LOSER])


def test_restored_clash_survives_a_rename(regions):
    diverge(regions, BASE, LOSER, WINNER)
    files_of_bad(regions).read("a.md")
    undo(regions)
    files_in(regions, "eu").rename("a.md", "b.md")
    assert files_in(regions, "eu").read("b.md") == WINNER


def test_undo_of_a_reader_keeps_the_copy_after_a_later_edit(regions):
    diverge(regions, BASE, LOSER, WINNER)
    files_of_bad(regions).read("a.md")
    regions.converge()
    files_in(regions, "eu").str_replace("a.md", "noon", "six")
    undo(regions)
    assert agreed(regions) == (WINNER.replace("noon", "six"), [LOSER])


@pytest.mark.parametrize("action", ["read", "edit"])
def test_undo_keeps_a_merge_that_another_reader_wrote_too(regions, action):
    diverge(regions, BASE, LOSER, WINNER)
    regions.cut("ap")
    ACTIONS[action](files_of_bad(regions))
    regions.advance(ms=10)
    files_in(regions, "eu").read("a.md")
    regions.heal()
    undo(regions)
    assert agreed(regions) == (WINNER, [LOSER])


@pytest.mark.parametrize("has_history", [True, False])
def test_restored_clash_merges_with_a_concurrent_edit(regions, monkeypatch, has_history):
    diverge(regions, BASE, LOSER, WINNER)
    ACTIONS["edit" if has_history else "read"](files_of_bad(regions))
    regions.converge()
    regions.cut("eu")
    files_in(regions, "eu").str_replace("a.md", "noon", "six")
    regions.sync("ap").undo(author="bad", since=0)
    regions.heal()
    regions.converge()
    if not has_history:
        expire_history(monkeypatch)
    assert agreed(regions) == (WINNER.replace("noon", "six"), [LOSER])


def test_undo_deletes_the_copy_of_the_text_that_it_restores(regions):
    diverge(regions, BASE, LOSER)
    files_of_bad(regions).write("a.md", WINNER, base=BASE)
    assert len(files_of_bad(regions).list()) == 2
    undo(regions)
    assert agreed(regions) == (LOSER, [])


def test_undo_deletes_a_file_that_is_only_named_like_a_copy(regions):
    diverge(regions, BASE)
    files_of_bad(regions).write("a (conflict 012345).md", "Bad\n")
    undo(regions)
    assert agreed(regions) == (BASE, [])


def clash_with_bad(regions: Regions, *, wins: bool) -> None:
    """Let ``bad`` and ``good`` change one line at once; ``WINNER`` is the later text."""
    diverge(regions, BASE)
    regions.cut("ap")
    good = regions.sync("eu").session(author="good").space("notes").files
    order = [good, files_of_bad(regions)]
    for files, text in zip(order if wins else order[::-1], (LOSER, WINNER), strict=True):
        regions.advance(ms=10)
        files.write("a.md", text)
    regions.heal()
    regions.converge()


@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("wins", [True, False])
def test_undo_of_one_side_of_a_clash_leaves_the_other(regions, wins, reads):
    clash_with_bad(regions, wins=wins)
    if reads:
        files_of_bad(regions).read("a.md")
    undo(regions)
    assert agreed(regions) == (LOSER if wins else WINNER, [])


@pytest.mark.parametrize("wins", [True, False])
def test_reader_of_a_clash_does_not_block_the_undo_of_one_side(regions, wins):
    clash_with_bad(regions, wins=wins)
    regions.sync("us").session(author="reader").space("notes").files.read("a.md")
    undo(regions)
    assert agreed(regions) == (LOSER if wins else WINNER, [])


def test_undo_keeps_a_conflict_copy_that_another_author_has_edited(regions):
    clash_with_bad(regions, wins=False)
    (copy,) = {*contents(files_in(regions, "us"))} - {"a.md"}
    files_in(regions, "us").str_replace(copy, "End", "Checked")
    undo(regions)
    assert agreed(regions) == (WINNER, [LOSER.replace("End", "Checked")])


@pytest.mark.parametrize("reads", [True, False])
def test_undo_of_both_sides_of_a_clash_restores_the_document(regions, reads):
    clash_with_bad(regions, wins=True)
    (file,) = regions.sync("eu").space("notes").files.as_of(regions.sync("eu").joined()).list()
    if reads:
        files_in(regions, "us").read("a.md")
    undo(regions)
    regions.sync("eu").undo(author="good", since=0)
    assert regions.run(regions["eu"].space("notes").files.reader.text(file.id)) == BASE


@pytest.mark.parametrize("wins", [True, False])
def test_undo_of_an_edit_after_a_settled_clash_makes_no_new_line(regions, wins):
    clash_with_bad(regions, wins=wins)
    files_in(regions, "us").read("a.md")
    regions.converge()
    since = regions.sync("ap").now_us()
    ACTIONS["edit"](files_of_bad(regions))
    undo(regions, since)
    assert agreed(regions) == (WINNER, [LOSER])
