"""A killed writer loses no acknowledged record, and leaves whole transactions."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from crdtmem.errors import StoreLocked
from crdtmem.store import open_store
from tests.store.kill_rounds import check, kill_in_rounds
from tests.store.processes import kill, start_writer, write_and_die
from tests.store.writer import A, B
from tests.support.depth import deep


@pytest.mark.slow
def test_store_survives_kill_at_random_moments(tmp_path: Path) -> None:
    kill_in_rounds(f"sqlite:///{tmp_path}/store.db", rounds=4, seed=2)


@pytest.mark.deep
@pytest.mark.timeout(1200)
def test_store_survives_kill_at_many_random_moments(tmp_path: Path) -> None:
    kill_in_rounds(f"sqlite:///{tmp_path}/store.db", rounds=deep(60, usually=24), seed=3)


def test_store_opens_after_kill_before_first_write(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    kill(start_writer(url, count=1))
    store = open_store(url)
    check(store, 0)
    store.close()


def test_second_process_cannot_open_store(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    writer: subprocess.Popen[str] = start_writer(url, count=5)
    for read_only in (False, True):
        with pytest.raises(StoreLocked) as caught:
            open_store(url, read_only=read_only)
        assert str(writer.pid) in caught.value.hint
        assert caught.value.details["pid"] == writer.pid
    writer.communicate("")
    assert writer.returncode == 0
    store = open_store(url)
    assert store.boot.clean
    assert store.boot.continuous
    assert store.heads() == {A: 5, B: 5}
    store.close()


def test_lock_ends_with_its_process(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    write_and_die(url, 3)
    store = open_store(url)
    assert check(store, 3) == 3
    store.close()
