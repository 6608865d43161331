"""The pages of spaces, files, streams, runs, tasks and load show what an operator looks for."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import Policy
from crdtmem.api.conflicts import open_conflicts
from crdtmem.crdt.version_vector import Observed
from crdtmem.node.health.load import STEP_US, LoadHistory
from crdtmem.node.http.pages.charts import charts_of
from crdtmem.replica.read_results import Conflict
from tests.node.http.pages.furnished import furnish
from tests.node.http.pages.page_reader import Page, look
from tests.support.serving import Served, run


async def _pages(served: Served, path: str | None, *more: str) -> list[Page]:
    pages = []
    while path is not None:
        data = (await served.ask("GET", path)).value
        pages.append(Page(data, scripts=data.count(b"<script>")))
        path = next(filter(None, map(pages[-1].links.get, more)), None)
    return pages


@pytest.mark.slow
def test_summary_counts_each_kind_of_data(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await furnish(memory, "mail", "team")
        await memory.space("team").set_policy(Policy(quota_keys=1_000, facts_per_user=True))
        await memory.space("team").facts.add("Lives in a space of its own.", user="bob")
        facts = memory.space("team").facts.of(user="bob")
        await facts.delete((await facts.add("Its labels outlast it.", tags=["pinned"])).id)
        text = (await look(served, "/spaces/team")).text
        for shown in ("4 facts", "2 files", "2 streams", "4 tasks 2 open, 1 failed", "1 budgets"):
            assert shown in text
        assert "keys of 1,000" in text
        await memory.space("jobs").tasks.add("only a task")
        listed = await look(served, (await look(served, "/spaces")).links["jobs / tasks"])
        assert "holds the task queue of jobs" in listed.text
        assert "/tasks/jobs" in listed.hrefs

    run(tmp_path, scene)


@pytest.mark.slow
def test_lists_show_each_row_once_across_their_pages(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        space, names = served.node.memory.space("team"), [f"n{at:02}x" for at in range(51)]
        for name in names:
            await space.put(name, 1)
            await space.register(name).set(2, observed=Observed())
            await space.stream(name).publish(1)
            await space.bounded_counter(name).mint(1)
            await space.tasks.add(name)
            await served.node.memory.space("disk").files.write(name, "text")
        for path, more in (
            ("/values/team", "values"), ("/events/team", "streams"), ("/work", "streams"),
            ("/budgets", "budgets"), ("/budgets/team", "budgets"), ("/tasks/team", "tasks"),
            ("/files/disk", "files"), ("/conflicts?space=team", "conflicts"),
        ):  # fmt: skip
            pages = await _pages(served, path, f"More {more}")
            assert len(pages) >= 3, path
            assert [word for page in pages for word in page.text.split() if word in names] == names

    run(tmp_path, scene)


@pytest.mark.slow
def test_few_budgets_among_many_spaces_are_listed_in_order(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with served.node.memory.transaction() as opened:
            for number in reversed(range(1_500)):
                opened.space("threads", f"{number:04}").put("key", 1)
                if number % 50 == 0:
                    opened.space("threads", f"{number:04}").bounded_counter("tokens").mint(1)
        await served.node.memory.space("threads", "0050").bounded_counter("tokens").delete()
        pages = await _pages(served, "/budgets", "More budgets")
        listed = [name for page in pages for name in page.links if name.startswith("threads")]
        assert listed == [f"threads / {number:04}" for number in (0, *range(100, 1_500, 50))]

    run(tmp_path, scene)


def test_renamed_file_is_found_by_its_present_path(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        space = served.node.memory.space("team")
        await space.put_many({f"key{at:04}": at for at in range(2_500)})
        await space.files.write("old/plan.md", "Buy milk")
        await space.files.rename("old/plan.md", "plans/week.md")
        first, second = await _pages(served, "/files/team", "Search further")
        assert "No files among these keys" in first.text
        assert "Buy milk" in (await look(served, second.links["plans/week.md"])).text
        assert "plans/week.md" in (await look(served, "/files/team?prefix=plans")).links
        assert "No files here" in (await look(served, "/files/team?prefix=old")).text
        assert "0+ files" in (await look(served, "/spaces/team")).text

    run(tmp_path, scene)


@pytest.mark.slow
def test_stream_shows_lag_members_and_rejections_and_filters_events(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "mail", "team")
        stream, path = served.node.memory.space("team").stream("mail"), "/events/team?stream=mail"
        async with await stream.subscribe("billing", shared=True, consumer="ann"):
            page = await look(served, path, scripts=1)
        assert "billing 4 " in page.text
        assert "ann in local, 32 buckets" in page.text
        assert "none: nobody handles its events" in page.text
        rejected = await look(served, page.links["see the rejected events"], scripts=1)
        assert "group: mail" in rejected.text
        for asked, count in (
            ("kind=call", 2),
            ("words=MAILMAIL", 1),
            ("key=x", 0),
            ("since=1h", 4),
        ):
            assert (await look(served, f"{path}&{asked}", scripts=1)).tags["li"] == count

    run(tmp_path, scene)


def test_run_shows_answers_undone_steps_and_what_was_known(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "mail", "team")
        page = await look(served, (await look(served, "/runs/team")).links["mail"])
        for shown in ("call by ada mail undone", "answers the call after", "not answered", "Lives"):
            assert shown in page.text
        latest = await look(served, "/runs/team?key=mail&last=1")
        assert "approval" not in latest.text
        assert "Earlier steps" in latest.links

    run(tmp_path, scene)


@pytest.mark.slow
def test_tasks_begin_with_failed_ones_and_are_searched(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        tasks = served.node.memory.space("team").tasks
        await tasks.add("call eve", max_claims=1)
        await tasks.release(await tasks.claim(), "no <answer>")
        async with served.node.memory.transaction() as opened:
            for number in range(600):
                await opened.space("team").tasks.add(f"mail {number}.")
        page = await look(served, (await look(served, "/work")).links["team"])
        assert "call eve failed 1 of 1 no <answer>" in page.text
        assert "600 waiting" in page.text
        found = await _pages(served, "/tasks/team?state=all&words=L+599.", "Search further")
        assert ["mail 599." in page.text for page in found] == [False, True]

    run(tmp_path, scene)


def test_records_of_a_queue_are_no_conflicts_to_settle(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").tasks.add("mail")
        queue = served.node.memory.space("team", "tasks")
        (key,) = await queue.keys()
        record = await queue.get(key)

        def is_open(space: tuple[str, ...], other: object) -> bool:
            siblings = [{"value": record}, {"value": other}]
            return any(open_conflicts([Conflict(space, "register", key, None, "", 1, siblings)]))

        assert not is_open(("team", "tasks"), {**record, "state": "cancelled"})
        assert is_open(("team", "tasks"), "written by another program")
        assert is_open(("team",), {**record, "state": "cancelled"})

    run(tmp_path, scene)


def test_person_shows_a_fact_with_a_predicate_as_a_sentence(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").facts.of(user="eve").set("eve", "likes", "tea")
        assert "eve likes tea" in (await look(served, "/persons?name=eve")).text

    run(tmp_path, scene)


def test_page_for_questions_says_why_the_prompt_lacks_a_hit(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts.of(user="eve")
        rome, oslo = await facts.add("Eve lives in Rome."), await facts.add("Eve lives in Oslo.")
        await facts.add("Eve keeps bees. " * 9)
        await facts.relate(oslo.id, "replaces", rome.id)
        page = await look(served, "/recall/team?words=Where+does+Eve+live%3F&user=eve&budget=20")
        left_out = " ".join(page.text.partition("Left out of the prompt")[2].split())
        assert "Eve lives in Rome. a verdict says that another fact replaces it" in left_out
        assert "Eve keeps bees. it does not fit into the budget" in left_out

    run(tmp_path, scene)


def test_charts_show_rates_and_the_longest_lag_of_each_step_for_an_hour() -> None:
    history = LoadHistory()
    for second in range(4_001):
        lag_us = 7_000_000 if second == 3_995 else 0
        if history.is_due(second * 1_000_000, lag_us):
            vector = {1: 20 * second, 2: 2 * second, 3: 3 * second}
            history.add(vector, 1, 1 << 30, second * 1_000_000, second * 1_000_000)
    assert len(history.samples) * STEP_US == 3_600_000_000
    writes, lag, memory = charts_of(history.samples, 4_000_000_000)
    assert [line.latest for line in writes.lines] == ["20/s", "5.0/s"]
    assert (lag.lines[0].highest, memory.lines[0].latest) == ("7 s", "1.0 GiB")
    assert lag.lines[0].points.startswith("0.0,100.0 ")
    assert lag.lines[0].points.endswith(" 100.0,20.0")
