"""Celery on Redis, set up to do the same job as crdtmem's tasks, and as fast as its manual allows.

A task is acknowledged after it has run, and its result is stored. The manual advises a large
prefetch for short tasks, so each slot reserves 64, although a crdtmem worker reserves none. The
producer has no result backend: with one, it would subscribe to the result of each task.

Run as a program, this module is the worker: ``python -m tests.bench.celery_peer SOCKET POOL N``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final

from celery import Celery
from celery.signals import worker_ready
from redis import Redis

from tests.support.waiting import wait_until

_TASK: Final = "echo"
_RESULTS_DB: Final = 1


@contextmanager
def celery_load(socket: str, value: Any, producers: int) -> Iterator[Callable[[int], None]]:
    """Yield a function that adds a number of tasks, and waits until their results are stored."""
    added = 0

    def add_and_wait(tasks: int) -> None:
        nonlocal added
        added += tasks
        for _ in threads.map(lambda _: app.send_task(_TASK, [value]), range(tasks)):
            continue
        wait_until(lambda: results.dbsize() == added, "results of Celery")

    with (
        Celery(broker=f"redis+socket://{socket}", broker_pool_limit=producers) as app,
        Redis(unix_socket_path=socket, db=_RESULTS_DB) as results,
        ThreadPoolExecutor(producers) as threads,
    ):
        yield add_and_wait


def _work(socket: str, pool: str, concurrency: str) -> None:
    app = Celery(
        broker=f"redis+socket://{socket}",
        backend=f"redis+socket://{socket}?virtual_host={_RESULTS_DB}",
        task_acks_late=True,
        worker_prefetch_multiplier=64,
    )
    app.task(name=_TASK)(_echo)
    worker_ready.connect(_say_ready)
    quiet = "--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=error"
    app.worker_main(["worker", f"--pool={pool}", f"--concurrency={concurrency}", *quiet])


def _say_ready(**_: Any) -> None:
    # Celery redirects ``sys.stdout`` to its log.
    print("the worker is ready", file=sys.__stdout__, flush=True)


def _echo(value: Any) -> Any:
    return value


if __name__ == "__main__":
    _work(*sys.argv[1:])
