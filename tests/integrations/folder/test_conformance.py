"""The program passes the checks of folders, over one memory and two; they find faulty programs."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from crdtmem.api.files import reader
from crdtmem.integrations.folder import conformance, disk
from crdtmem.integrations.folder.conformance import CHECKS, STORE_CHECKS, Machine, tree
from tests.integrations.folder.machines import shared_memory, two_machines
from tests.support.capabilities import needs
from tests.support.depth import HUNTING

_SLOW = {"killed_program_loses_no_word", "thousands_of_notes_arrive_and_merge"}
"""The slowest checks; that of random changes kills the program too."""


@pytest.fixture(
    params=[pytest.param(one, marks=pytest.mark.slow if one in _SLOW else ()) for one in CHECKS]
)
def name(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if not HUNTING:
        monkeypatch.setattr(conformance, "_NOTES", 500)
    found = str(request.param)
    if found.startswith("git"):
        needs("git")
    return found


@pytest.mark.deep
def test_folders_of_one_memory(name: str) -> None:
    CHECKS[name](two_machines)


@pytest.mark.slow
def test_folders_of_two_regions(name: str) -> None:
    CHECKS[name](lambda: two_machines("eu", "us"))


@pytest.mark.deep
def test_folders_without_exchange_of_names(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "_rename_call", None)
    CHECKS[name](two_machines)


@pytest.mark.slow
@pytest.mark.parametrize("name", STORE_CHECKS)
def test_folders_outlive_their_memory(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # Writes that were lost never arrive.
    monkeypatch.setattr(reader, "_CATCH_UP_MS", 1)
    STORE_CHECKS[name](shared_memory)


class Copier:
    """Makes the other folder like this one: the last program to run wins."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.other = root

    def sync(self, steps: int | None = None) -> int | None:
        wanted, found = tree(self.root), tree(self.other)
        if wanted == found:
            return 0
        shutil.rmtree(self.other)
        shutil.copytree(self.root, self.other)
        return 1


class Restless(Copier):
    """Writes all files again, although nothing has changed."""

    def sync(self, steps: int | None = None) -> int | None:
        changes = super().sync(steps)
        for path, data in tree(self.root).items():
            (self.other / path).unlink()
            (self.other / path).write_bytes(data)
        return changes


def faulty(
    kind: type[Copier], place: Path
) -> Callable[[], AbstractContextManager[Sequence[Machine]]]:
    @contextmanager
    def make() -> Iterator[Sequence[Machine]]:
        one, two = kind(place / "one"), kind(place / "two")
        one.other, two.other = two.root, one.root
        for machine in (one, two):
            machine.root.mkdir()
        yield one, two

    return make


def test_checks_find_lost_words_and_echoes(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="lost"):
        CHECKS["edits_of_both_sides_are_kept"](faulty(Copier, tmp_path))
    (tmp_path / "again").mkdir()
    with pytest.raises(AssertionError, match="instead of"):
        CHECKS["changes_of_one_side_arrive_as_they_are"](faulty(Restless, tmp_path / "again"))
