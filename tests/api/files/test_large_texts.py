"""Texts that are blobs merge by lines up to a limit, and beyond it the loser is kept."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import AsyncMock

import pytest

from crdtmem import Conflict, Memory
from crdtmem.api.files import conflicts, merging, reader
from crdtmem.api.files.copies import Copies
from crdtmem.errors import HistoryGap
from crdtmem.node.handlers.store import memory_status
from crdtmem.testing import Regions
from tests.api.files.diverging import agreed, diverge, files_in


def issue(number: int, state: str = "open") -> str:
    return f'{{"id": {number}, "state": "{state}", "text": "{"word " * 2_200}"}}\n'


LEDGER = "".join(map(issue, range(100)))
SHORT = "".join(map(issue, range(94)))


def marked(text: str, state: str) -> str:
    return text.replace(issue(7), issue(7, state))


def counted(regions: Regions) -> int:
    return regions.run(memory_status(regions["eu"]))["conflicts"]


def earliest(conflict: Conflict) -> str:
    return min(conflict.siblings, key=lambda sibling: sibling["time_us"])["value"]


@pytest.fixture
def regions(monkeypatch: pytest.MonkeyPatch) -> Iterator[Regions]:
    monkeypatch.setattr(Memory, "moment", AsyncMock(side_effect=HistoryGap("expired", hint="")))
    with Regions("eu", "us") as opened:
        yield opened


def test_large_ledger_merges_and_is_not_listed(regions):
    diverge(regions, LEDGER, LEDGER + issue(100), marked(LEDGER, "done"))
    assert files_in(regions, "eu").read("a.md") == marked(LEDGER, "done") + issue(100)
    assert regions.sync("eu").conflicts() == []


@pytest.mark.slow
@pytest.mark.parametrize("added", [1, 9])
def test_ledger_merges_while_it_outgrows_a_value_and_afterwards(regions, added):
    new = "".join(map(issue, range(200, 200 + added)))
    diverge(regions, SHORT, SHORT + new, issue(300) + SHORT)
    merged = issue(300) + SHORT + new
    assert agreed(regions) == (merged, [])
    diverge(regions, None, marked(merged, "done"), merged + issue(400))
    assert agreed(regions) == (marked(merged, "done") + issue(400), [])


@pytest.mark.slow
def test_status_merges_a_large_text_only_once(regions, monkeypatch):
    diverge(regions, LEDGER, LEDGER + issue(100), marked(LEDGER, "done"))
    conflicts._is_open.clear()
    assert counted(regions) == 0
    monkeypatch.setattr(reader, "merge_editions", pytest.fail)
    assert counted(regions) == 0


@pytest.mark.slow
def test_clash_in_a_large_text_is_listed_by_line_and_settled_by_a_listed_side(regions):
    diverge(regions, LEDGER, marked(LEDGER, "done"), marked(LEDGER, "stuck") + issue(100))
    chosen = marked(LEDGER, "done") + issue(100)
    assert agreed(regions) == (marked(LEDGER, "stuck") + issue(100), [chosen])
    space = regions.sync("eu").space("notes")
    (conflict,) = space.conflicts()
    assert conflict.parts == {(7,): [issue(7, state)[:-1] for state in ("done", "stuck")]}
    assert conflict.siblings[0]["value"]["size"] == len(chosen)
    assert counted(regions) == 1
    space.files.settle(conflict, conflict.siblings[0]["value"])
    regions.converge()
    assert agreed(regions) == (chosen, [])


@pytest.mark.slow
def test_text_beyond_the_limit_gets_a_copy_and_can_be_chosen(regions, monkeypatch):
    for module in merging, conflicts:
        monkeypatch.setattr(module, "MERGED_BYTES", len(SHORT))
    earlier, later = LEDGER + issue(100), marked(LEDGER, "done")
    diverge(regions, LEDGER, earlier, later)
    assert agreed(regions) == (later, [earlier])
    space = regions.sync("eu").space("notes")
    assert space.settle(earliest, follow=False) == 1
    regions.converge()
    assert agreed(regions) == (earlier, [])


@pytest.mark.slow
def test_renames_keep_the_edits_of_a_large_text(regions):
    diverge(regions, LEDGER, LEDGER + issue(100), marked(LEDGER, "done"))
    eu, us = files_in(regions, "eu"), files_in(regions, "us")
    eu.rename("a.md", "b.md")
    regions.converge()
    regions.cut("eu")
    eu.write("b.md", eu.read("b.md") + issue(101))
    regions.advance(ms=10)
    us.rename("b.md", "a.md")
    regions.heal()
    regions.converge()
    assert agreed(regions) == (marked(LEDGER, "done") + issue(100) + issue(101), [])


@pytest.mark.slow
def test_folders_edit_of_a_large_text_merges_with_a_change_since(regions):
    diverge(regions, LEDGER)
    copies = Copies(regions["eu"].space("notes").files)
    base = regions.run(copies.fetch(["a.md"]))["a.md"].base
    diverge(regions, None, LEDGER + issue(100), issue(101) + LEDGER)
    regions.run(copies.write("a.md", marked(LEDGER, "done").encode(), base))
    fetched = regions.run(copies.fetch(["a.md"]))["a.md"]
    assert fetched.data.decode() == issue(101) + marked(LEDGER, "done") + issue(100)
