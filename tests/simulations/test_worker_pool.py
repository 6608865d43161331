"""Tests that every item comes back, even if its worker dies or hangs."""

from __future__ import annotations

import multiprocessing
import os
import signal

import pytest

from simulations.errors import SimulationError
from simulations.worker_pool import Lost, run_in_workers
from tests.simulations.work import Unloadable, die_of_two, hang_at_one, own_id, square

PLENTY_S = 100.0


def test_every_item_comes_back_once() -> None:
    found = list(run_in_workers(square, range(2), jobs=50, within_s=PLENTY_S))
    assert sorted(found) == [(0, 0), (1, 1)]
    assert not list(run_in_workers(square, [], jobs=1, within_s=PLENTY_S))


def test_worker_is_replaced_after_its_last_item(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("simulations.worker_pool._WORKER_ITEMS", 2)
    processes = [
        answer for _, answer in run_in_workers(own_id, range(4), jobs=1, within_s=PLENTY_S)
    ]
    first, second = processes[0], processes[-1]
    assert processes == [first, first, second, second]
    assert len({first, second, os.getpid()}) == 3


def test_item_of_dead_worker_is_lost_and_others_continue() -> None:
    found = dict(run_in_workers(die_of_two, range(1, 5), jobs=1, within_s=PLENTY_S))
    assert found == {
        1: -1,
        2: Lost(late=False, exit_code=-signal.SIGKILL),
        3: Lost(late=False, exit_code=1),
        4: -4,
    }


def test_late_worker_is_killed_and_others_continue() -> None:
    found = dict(run_in_workers(hang_at_one, range(1, 3), jobs=1, within_s=3.0))
    assert found == {1: Lost(late=True, exit_code=-signal.SIGKILL), 2: 2}


def test_closed_iterator_leaves_no_worker() -> None:
    before = set(multiprocessing.active_children())
    running = run_in_workers(hang_at_one, range(20), jobs=2, within_s=PLENTY_S)
    assert next(iter(running)) == (0, 0)
    assert len(set(multiprocessing.active_children()) - before) == 2
    running.close()  # type: ignore[attr-defined]
    assert set(multiprocessing.active_children()) <= before


def test_worker_that_cannot_start_raises_an_error() -> None:
    with pytest.raises(SimulationError, match="could not start"):
        list(run_in_workers(Unloadable(), range(3), jobs=1, within_s=PLENTY_S))
