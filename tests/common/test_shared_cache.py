"""A cache that threads share keeps its bound, and stays usable after a fork."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

from crdtmem.common.shared_cache import SharedCache


def test_setting_renews_a_key_and_reading_does_not() -> None:
    cache = SharedCache[str, int](2)
    cache["a"], cache["b"], cache["a"] = 1, 2, 3
    assert cache.get("b") == 2
    cache["c"] = 4
    assert [cache.get(key) for key in "abc"] == [3, None, 4]


def test_threads_that_evict_each_others_keys_keep_the_bound() -> None:
    cache = SharedCache[int, int](4)

    def work(step: int) -> None:
        for number in range(2_000):
            cache[number * step % 9] = 1
            assert cache.get(number % 9, 1) == cache.pop(number % 7, 1) == 1

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(work, (1, 2, 4, 5)))
    finally:
        sys.setswitchinterval(interval_s)
    assert len(cache) <= 4


def test_child_keeps_the_values_unless_another_thread_held_the_lock() -> None:
    cache = SharedCache[str, int](2)
    cache["a"] = 1
    cache.after_fork()
    assert cache.get("a") == 1
    with ThreadPoolExecutor(1) as thread:
        thread.submit(cache._lock.acquire).result()
        cache.after_fork()
    cache["b"] = 2
    assert (cache.get("a"), cache.get("b")) == (None, 2)
