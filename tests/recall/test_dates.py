"""Tests which days a question names, and how recall ranks the facts of those days."""

# ruff: noqa: RUF001

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import Memory, Policy
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.crdt.units import DAY_US
from crdtmem.recall.dates import NEAR, OUTSIDE, WITHIN, named_periods
from crdtmem.recall.search import SearchService
from tests.recall.embedding_models import told
from tests.support.memories import fresh_url, with_memory


def us(day: str) -> int:
    return int(datetime.fromisoformat(f"{day}T12:00").replace(tzinfo=UTC).timestamp()) * 1_000_000


WEDNESDAY = us("2026-01-14")

NAMED = {
    ("2023-05-08", "2023-05-08"): (
        "on 8 May, 2023", "May 8th 2023", "2023-05-08", "am 8. Mai 2023", "8.5.2023",
        "le 8 mai 2023", "el 8 de mayo de 2023", "2023年5月8日", "２０２３年五月八号",
    ),
    ("2025-05-01", "2025-05-31"): (
        "last May", "in May last year", "im Mai letzten Jahres", "en mai dernier", "去年五月",
        "the last week of May 2025", "mayo de 2025",
    ),
    ("2023-05-01", "2023-07-31"): (
        "between May and July 2023", "von Mai bis Juli 2023", "from 2023-05-01 to 2023-07-31",
        "between May 2023 and 07/2023", "2023年5月到2023年7月",
    ),
    ("2021-01-01", "2023-12-31"): ("from 2021 to 2023",),
    ("2025-10-01", "2025-10-31"): ("in Oct last year", "3个月前发生了什么"),
    ("2023-05-25", "2023-05-25"): ("25/5/2023", "5/25/2023"),
    ("2026-01-14", "2026-01-14"): ("What happened today?", "What did I eat today?"),
    ("2025-06-01", "2025-08-31"): ("last summer", "summer 2025", "l’été dernier", "去年の夏"),
    ("2025-12-01", "2026-02-28"): ("this winter",),
    ("2023-01-01", "2023-12-31"): ("in 2023?", "2023年に", "three years ago"),
    ("2026-01-05", "2026-01-11"): (
        "LAST WEEK", "letzte Woche", "la semaine dernière", "la semana pasada", "上周", "先週",
    ),
    ("2025-12-01", "2025-12-31"): ("last month", "vor einem Monat", "上个月", "1ヶ月前"),
    ("2026-01-13", "2026-01-13"): ("yesterday", "gestern", "Qu’ai-je fait hier ?", "ayer", "昨天"),
    ("2026-01-09", "2026-01-09"): ("last Friday", "5 days ago", "il y a 5 jours", "hace 5 días"),
    ("2026-01-10", "2026-01-11"): ("last weekend",),
    ("2026-01-11", "2026-01-14"): ("in the past 3 days", "最近三天"),
}  # fmt: skip


@pytest.mark.parametrize(("days", "questions"), NAMED.items())
def test_question_names_its_period_in_each_language(days, questions):
    for question in questions:
        ((first, end),) = named_periods(question, WEDNESDAY).days
        found = [str(date(1970, 1, 1) + timedelta(day)) for day in (first, end - 1)]
        assert (*found,) == days, question


@pytest.mark.parametrize(
    "question",
    [
        "May I come?", "Who will march there?", "Did prices fall?", "Where is order #2023?",
        "Is version 1.2023 out?", "What do I do on Sunday?", "Was ist hier los?", "30 February",
        "What was the last day like?", "早上天气怎么样", "13月", "Il a été malade",
        "Where is the invoice? I need it today.",
    ],
)  # fmt: skip
def test_words_that_only_look_like_dates_name_no_period(question):
    assert named_periods(question, WEDNESDAY) is None


def test_month_without_a_year_is_that_of_every_year_and_has_a_margin():
    days = ["2019-04-29", "2019-04-30", "2019-05-31", "2024-05-01", "2024-06-07", "2024-06-08"]
    found = named_periods("in May", WEDNESDAY).nearness(np.array([*map(us, days)]))
    assert found.tolist() == [OUTSIDE, NEAR, WITHIN, WITHIN, NEAR, OUTSIDE]


_PARTS = [
    "in",
    "May",
    "last",
    "99",
    "0",
    "31",
    "2023",
    "years",
    "ago",
    "月",
    "十",
    "年",
    "日",
    "winter",
]


@given(
    st.lists(st.sampled_from([*_PARTS, " ", " ", "-", "."]) | st.text(max_size=2)).map("".join),
    st.integers(-(2**62), 2**62),
)
def test_any_question_at_any_time_names_bounded_periods_or_none(question, now_us):
    periods = named_periods(question, now_us)
    assert periods is None or all(first < end for first, end in periods.days)
    assert periods is None or len(periods.days) <= 2_000


DIARY = {
    "2025-03-03": "Ann repaired the bicycle.",
    "2025-05-12": "Ann painted the fence.",
    "2025-08-20": "Ann visited a cousin.",
    "2025-11-02": "Ann painted the hall.",
}


async def _diary(space, user="ann"):
    facts = space.facts.of(user=user)
    for day, text in DIARY.items():
        await facts.add(text, valid_at=f"{day}T12:00:00Z")
    return facts


def test_question_for_a_month_finds_its_facts_without_a_shared_word():
    async def body(memory: Memory) -> None:
        facts = await _diary(memory.space("diary"))
        for question in (
            "Can you tell me what happened in May, please?",
            "Show me everything between April and June 2025",
            "What did she do in May?",
            "Was hat sie im Mai gemacht?",
            "她五月做了什么",
        ):
            found = await facts.recall(question, min_score=0)
            assert str(found[0].fact) == DIARY["2025-05-12"], question
            assert found[0].parts["date"] > 0
        first = (await facts.recall("What did Ann paint in November?"))[0]
        assert str(first.fact) == DIARY["2025-11-02"]
        plain = await facts.recall("What did she do in May?", weights={"date": 0})
        assert not any("date" in hit.parts for hit in plain)
        assert not await facts.recall("Who won the football cup in May?", min_score=0)

    with_memory(fresh_url(), body)


def test_named_day_comes_before_the_days_after_it():
    async def body(memory: Memory) -> None:
        facts = memory.space("diary").facts.of(user="ann")
        for day, text in enumerate([*DIARY.values(), "Something happened at work."], 1):
            await facts.add(text, valid_at=f"2025-05-0{day}T12:00:00Z")
        for day, text in enumerate(DIARY.values(), 1):
            assert str((await facts.recall(f"What was on {day} May 2025?"))[0].fact) == text

    with_memory(fresh_url(), body)


def test_question_for_an_earlier_year_puts_no_update_first():
    async def body(memory: Memory) -> None:
        facts = memory.space("home").facts.of(user="ann")
        await facts.add("The rent is 700 euros.", valid_at="2023-02-01T00:00:00Z")
        await facts.add("The rent is now 900 euros.", valid_at="2025-02-01T00:00:00Z")
        assert "900" in str((await facts.recall("Rent?"))[0].fact)
        assert "700" in str((await facts.recall("Rent in 2023?"))[0].fact)

    with_memory(fresh_url(), body)


def test_dated_answer_is_equal_in_users_spaces_and_in_the_past():
    async def body(memory: Memory) -> None:
        await memory.space("apart").set_policy(Policy(facts_per_user=True))
        answers = []
        for space in (memory.space("apart"), memory.space("together")):
            for user in ("ann", "bea"):
                await _diary(space, user)
            found = await space.facts.recall("What happened in August?", everybody=True)
            past = await space.facts.recall(
                "What happened in August?", everybody=True, as_of=found.context
            )
            answers += [told(found), told(past)]
        assert answers[0][0][0] == DIARY["2025-08-20"]
        assert answers == answers[:1] * 4

    with_memory(fresh_url(), body)


def test_cached_answer_for_yesterday_ends_at_midnight():
    async def body(memory: Memory) -> None:
        await _diary(memory.space("diary"))
        times = [us("2025-05-13")]
        service = SearchService(memory.runtime, memory.recall_indexer, clock=lambda: times[-1])
        query = RecallQuery("What happened yesterday?", None)
        for _ in range(2):
            assert (await service.search(("diary",), query)).hits[0].fact["text"].endswith("fence.")
        assert service.usage().hits == 1
        times.append(us("2025-08-20") + DAY_US)
        assert (await service.search(("diary",), query)).hits[0].fact["text"].endswith("cousin.")

    with_memory(fresh_url(), body)
