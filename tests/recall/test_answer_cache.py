"""Tests the answer cache: eviction, limits, and the end of answers."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.recall.answer_cache import OVERHEAD_BYTES, AnswerCache, CacheUsage, EncodedAnswer, Name

SPACE = ("team",)
EACH = OVERHEAD_BYTES + 1_000


def name(number: int, space: tuple[str, ...] = SPACE) -> Name:
    return space, b"%d" % number


def answer(number: int, size: int = 1_000, until_us: int | None = None) -> EncodedAnswer[int]:
    return EncodedAnswer(number, (b"%d" % number).ljust(size, b"."), 0, until_us)


def filled(cache: AnswerCache[int], numbers: range) -> None:
    for number in numbers:
        if cache.get(name(number), 0) is None:
            assert cache.put(name(number), cache.edition(SPACE), answer(number))


def test_used_answers_survive_many_single_questions() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    filled(cache, range(5))
    for _ in range(2):
        assert all(cache.get(name(number), 0) for number in range(5))
    filled(cache, range(5, 5_000))
    assert all(cache.holds(name(number), 0) for number in range(5))
    usage = cache.usage(SPACE)
    assert (usage.answers, usage.size_bytes) == (100, 100 * EACH)
    assert usage.evicted == 5_000 - 100


def test_answer_that_returns_soon_after_eviction_enters_main_queue() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    filled(cache, range(101))
    assert not cache.holds(name(0), 0)
    filled(cache, range(1))
    filled(cache, range(200, 280))
    assert cache.holds(name(0), 0)


def test_change_drops_answers_of_space_and_returns_used_questions() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    other = name(0, ("other",))
    assert cache.put(other, cache.edition(("other",)), answer(0))
    filled(cache, range(4))
    for number, uses in ((1, 2), (2, 3), (3, 1)):
        for _ in range(uses):
            cache.get(name(number), 0)
    begun = cache.edition(SPACE)
    assert cache.forget(SPACE) == [2, 1]
    assert not any(cache.holds(name(number), 0) for number in range(4))
    assert cache.holds(other, 0)
    assert not cache.put(name(1), begun, answer(1)), "it was begun before the change"
    assert cache.usage(SPACE).size_bytes == 0


def test_answer_is_returned_only_between_its_two_times() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    held = EncodedAnswer(0, b"x", 10, 20)
    for now_us, holds in ((9, False), (10, True), (19, True), (20, False)):
        assert cache.put(name(0), 0, held)
        assert (cache.get(name(0), now_us) is not None) == holds
    assert cache.usage(SPACE).as_value()["hit_rate"] == 0.5


def test_answer_larger_than_small_queue_is_not_cached() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    assert not cache.put(name(0), 0, answer(0, 11 * EACH))
    assert not AnswerCache[int](0).put(name(0), 0, answer(0, 0))


steps = st.lists(
    st.tuples(
        st.sampled_from(["get", "get", "put", "put", "put", "forget"]),
        st.integers(0, 30),
        st.integers(0, 3_000),
        st.sampled_from([None, 5, 50]),
    ),
    max_size=200,
)


@given(steps, st.integers(0, 40 * EACH))
def test_cache_returns_latest_answer_and_stays_within_limit(
    taken: list[tuple[str, int, int, int | None]], limit_bytes: int
) -> None:
    cache: AnswerCache[int] = AnswerCache(limit_bytes)
    latest: dict[Name, EncodedAnswer[int]] = {}
    hits = asked = 0
    for now_us, (step, number, size, until_us) in enumerate(taken):
        space = ("even", "odd")[number % 2]
        which = name(number, (space,))
        if step == "put":
            made = EncodedAnswer(number, b"%d." % now_us * (size // 3), now_us, until_us)
            if cache.put(which, cache.edition((space,)), made):
                latest[which] = made
        elif step == "get":
            found = cache.get(which, now_us)
            asked, hits = asked + 1, hits + (found is not None)
            assert found is None or found == latest[which].data
            assert found is None or latest[which].holds(now_us)
        else:
            cache.forget((space,))
            latest = {kept: made for kept, made in latest.items() if kept[0] != (space,)}
        held = [made for kept, made in latest.items() if cache.holds(kept, made.since_us)]
        usage = cache.usage()
        assert usage.size_bytes == sum(len(each.data) + OVERHEAD_BYTES for each in held)
        assert usage.size_bytes == cache.size_bytes <= limit_bytes
        assert usage.answers == len(held)
    assert cache.usage() == CacheUsage(
        usage.answers if taken else 0, cache.size_bytes, hits, asked - hits, cache.usage().evicted
    )


def test_cache_forgets_spaces_without_answers_and_refuses_their_late_answers() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    filled(cache, range(1))
    begun = cache.edition(("idle",))
    for number in range(10_000):
        cache.get(name(0, (f"s{number}",)), 0)
    assert len(cache.spaces()) < 3_000
    assert (cache.holds(name(0), 0), cache.usage().misses) == (True, 10_001)
    cache.forget(("idle",))
    assert not cache.put(name(0, ("idle",)), begun, answer(0))


def test_change_of_user_drops_answers_of_that_user_and_of_main_space_only() -> None:
    cache: AnswerCache[int] = AnswerCache(100 * EACH)
    spaces = SPACE, user_space(SPACE, "ada"), user_space(SPACE, "bob")
    for space in spaces:
        assert cache.put(name(0, space), cache.edition(space), answer(0))
    cache.forget(spaces[1])
    assert [cache.holds(name(0, space), 0) for space in spaces] == [False, False, True]
    cache.forget(SPACE)
    assert cache.usage(SPACE).answers == 0
