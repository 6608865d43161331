"""The states of a space's index, and what is kept in each."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from crdtmem.recall.indexed_spaces import IndexedSpaces, IndexState

TEAM = ("team",)


def _index(*, has_files: bool) -> Any:
    keeper = SimpleNamespace(has_files=has_files, is_small=not has_files, size_bytes=1)
    return SimpleNamespace(space=TEAM, keeper=keeper, is_visited=False)


def _state(spaces: IndexedSpaces) -> tuple[IndexState | None, bool, bool]:
    record = spaces.get(TEAM)
    return record.state if record else None, TEAM in spaces.open, TEAM in spaces.outdated


def test_change_while_an_index_closes_outdates_its_files_until_it_is_opened() -> None:
    spaces, index = IndexedSpaces(), _index(has_files=True)
    spaces.note_opened(index)
    spaces.note_closing(index)
    assert _state(spaces) == (IndexState.STORED, False, False)
    spaces.note_changed(TEAM)
    assert _state(spaces) == (IndexState.OUTDATED, False, True)
    spaces.note_opened(index)
    assert _state(spaces) == (IndexState.OPEN, True, False)


def test_outdated_files_keep_their_speakers() -> None:
    spaces = IndexedSpaces()
    spaces.note_files(TEAM, IndexState.STORED, ("ada",))
    spaces.note_changed(TEAM)
    assert spaces.with_closed_files()[TEAM].speakers == ("ada",)


def test_closed_index_without_files_has_a_record_only_during_its_rebuild() -> None:
    spaces, old, new = IndexedSpaces(), _index(has_files=False), _index(has_files=False)
    spaces.note_opened(old)
    spaces.set_replacement(TEAM, new)
    spaces.note_closing(old)
    assert spaces.replacements() == [new]
    spaces.set_replacement(TEAM, None)
    assert _state(spaces) == (None, False, False)


def test_rebuilt_index_stays_open_when_the_old_one_finishes_closing() -> None:
    spaces, old = IndexedSpaces(), _index(has_files=True)
    spaces.note_opened(old)
    spaces.note_closing(old)
    spaces.note_opened(_index(has_files=True))
    spaces.note_files(TEAM, IndexState.OUTDATED, ())
    assert _state(spaces) == (IndexState.OPEN, True, False)
