"""A page whose read is slow answers at once, and shows its visitor the result later."""

from __future__ import annotations

import re
import threading
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.errors import NotCaughtUp
from crdtmem.node.http import server
from crdtmem.node.http.pages import slow_reads, subjects
from crdtmem.replica.subjects.mentions import MentionQuery, mentions
from tests.node.http.pages.held_searches import WORDS, Held, held_searches
from tests.node.http.pages.page_reader import Page, finished, look, press
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.waiting import eventually

PREVIEW = "/persons/erase?name=alice&words=miller"


async def _unfinished(served: Served, path: str, **headers: str) -> Page:
    answer = await served.ask("GET", path, headers=headers)
    assert (answer.status, answer.headers.get("refresh")) == (200, "1")
    page = Page(answer.value)
    assert "This page reloads itself" in page.text
    assert not page.tags["form"]
    assert "Miller called" not in page.text
    return page


async def _key(served: Served, *spaces: str) -> dict[str, Any]:
    async with await connect(served.node.readiness()["control"]) as owner:
        return await make_key(owner, "read", *spaces)


def test_slow_search_goes_on_once_and_is_shown_when_it_has_ended(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held = await held_searches(served)
        for _ in range(2):
            assert "Searching all data" in (await _unfinished(served, WORDS)).text
        policies = [
            (await served.ask("GET", path)).headers["content-security-policy"]
            for path in (WORDS, "/persons")
        ]
        assert policies[0] == policies[1]
        held.free.set()
        assert "Miller called" in (await look(served, WORDS)).text
        assert (held.calls, len(served.face.slow_reads)) == (1, 0)

    run(tmp_path, scene)


def test_further_pages_use_the_result_and_the_first_searches_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subjects, "_KEPT_ENTRIES", 60)

    async def scene(served: Served) -> None:
        held = await held_searches(served, 110)
        await _unfinished(served, WORDS)
        held.free.set()
        path, keys, calls = WORDS, [], []
        while path:
            page = await look(served, path)
            assert "110 entries" in page.text
            keys += re.findall(r"\bt\d{3}\b", page.text)
            calls.append(held.calls)
            path = page.links.get("More entries", "")
        assert keys == [f"t{number:03}" for number in range(110)]
        assert calls[:4] == [1, 1, 1, 2]
        await served.node.memory.space("team").put("new", "Miller wrote")
        assert "111 entries" in (await look(served, WORDS)).text

    run(tmp_path, scene)


def test_result_goes_only_to_the_key_that_asked(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held = await held_searches(served, 30)
        ours, theirs = bearer(await _key(served, "team")), bearer(await _key(served, "other"))
        await _unfinished(served, WORDS, **ours)
        held.free.set()
        for path in (WORDS, f"{WORDS}&first=25"):
            assert "0 entries" in Page((await finished(served, path, **theirs)).value).text
            assert "30 entries" in Page((await finished(served, path, **ours)).value).text

    run(tmp_path, scene)


def test_search_ends_with_its_key(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held, key = await held_searches(served), await _key(served, "team")
        await _unfinished(served, WORDS, **bearer(key))
        await eventually(lambda: held.waiting, "search")
        await press(served, "/access/revoke", {"id": key["id"]})
        await eventually(lambda: not (held.waiting or len(served.face.slow_reads)), "end")

    run(tmp_path, scene)


@pytest.mark.parametrize("is_shown", [False, True])
@pytest.mark.parametrize("is_asked_again", [False, True])
def test_erasure_drops_searches_and_results(
    is_shown: bool, is_asked_again: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_asked_again:
        # The request itself has to notice the erasure.
        monkeypatch.setattr(slow_reads, "_CHECK_S", 3_600)

    async def scene(served: Served) -> None:
        held = await held_searches(served, 60)
        await _unfinished(served, WORDS)
        await eventually(lambda: held.waiting, "search that has found the entries")
        if is_shown:
            held.free.set()
            assert "60 entries" in (await look(served, WORDS)).text
        assert len(served.face.slow_reads) == 1
        await served.node.memory.erase("bob", reason="asked")
        held.free.set()
        if is_asked_again:
            assert "Miller called" not in (await look(served, f"{WORDS}&first=25")).text
        await eventually(lambda: not len(served.face.slow_reads), "end of the result")

    run(tmp_path, scene)


def test_erasure_is_offered_only_on_a_whole_result_and_searches_again(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held, memory = await held_searches(served, 30), served.node.memory
        assert "Erase for good" not in (await _unfinished(served, PREVIEW)).text
        held.free.set()
        page, said = await look(served, PREVIEW), {"reason": "asked", "repeated": "alice"}
        assert "Erase 30 entries" in page.text
        await memory.space("team").put("new", "Miller wrote")
        refusal = await press(served, "/persons/erase", page.fields | said)
        assert refusal.code == "condition_failed"
        page = await look(served, PREVIEW)
        assert "Erase 31 entries" in page.text
        assert (await press(served, "/persons/erase", page.fields | said)).status == 303
        assert await memory.space("team").keys() == []

    run(tmp_path, scene)


def test_error_of_a_slow_search_is_shown_once(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held = await held_searches(served)
        await _unfinished(served, PREVIEW)
        held.error = NotCaughtUp("this node still fetches older events")
        held.free.set()
        assert (await finished(served, PREVIEW)).code == NotCaughtUp.code
        held.error = None
        assert "Erase 1 entry" in (await look(served, PREVIEW)).text

    run(tmp_path, scene)


def test_slow_searches_are_bounded_in_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slow_reads, "_MOST", 5)

    async def scene(served: Served) -> None:
        held, key = await held_searches(served), bearer(await _key(served, "team"))
        for number in range(4):
            await _unfinished(served, f"{WORDS}{number}")
        assert (await served.ask("GET", WORDS)).code == "overloaded"
        await _unfinished(served, WORDS, **key)
        assert (await served.ask("GET", f"{WORDS}0", headers=key)).code == "overloaded"
        assert (held.calls, len(served.face.slow_reads)) == (2, 5)
        await served.face.close()
        await eventually(lambda: not (held.waiting or len(served.face.slow_reads)), "end")

    run(tmp_path, scene)


@pytest.mark.parametrize("limit", ["_UNASKED_US", "_KEPT_US"])
def test_slow_searches_are_bounded_in_lifetime(
    limit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        held = await held_searches(served, 30)
        await _unfinished(served, WORDS)
        if limit == "_KEPT_US":
            held.free.set()
            await look(served, WORDS)
        assert len(served.face.slow_reads) == 1
        monkeypatch.setattr(slow_reads, limit, 0)
        await eventually(lambda: not (held.waiting or len(served.face.slow_reads)), "end")

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("path", "shown"), [("/spaces/team", "1 open"), ("/tasks/team", "mail"), ("/work", "team")]
)
def test_page_does_not_wait_for_the_index_of_tasks(path: str, shown: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").tasks.add({}, kind="mail")
        held = Held(served.node.memory.task_reads, "counts")
        page = await _unfinished(served, path)
        assert "Counting the tasks" in page.text
        assert ("Quotas" in page.text) == (path == "/spaces/team")
        held.free.set()
        assert shown in (await look(served, path)).text

    run(tmp_path, scene)


def test_activity_does_not_wait_for_the_index_of_the_log(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.session(author="ada").space("team").put("city", "Rome")
        held = Held(served.node.memory.histories, "gaps")
        assert "Reading the log" in (await _unfinished(served, "/activity")).text
        held.free.set()
        assert "ada" in (await look(served, "/activity", scripts=1)).text

    run(tmp_path, scene)


def test_search_for_words_pauses_after_few_keys(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await held_searches(served, 250)
        parts = mentions(served.node.memory.engine.state, MentionQuery(words="miller"))
        assert [len(part) for part in parts if part] == [100, 100, 50]

    run(tmp_path, scene)


@pytest.mark.slow
def test_summary_counts_only_its_own_queue(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with served.node.memory.transaction() as opened:
            for name in ("other", *["team"] * 2_100):
                await opened.space(name).tasks.add({})
        held = Held(served.node.memory.task_reads, "counts")
        held.free.set()
        assert "2,100 open" in (await look(served, "/spaces/team")).text
        assert held.calls == 1

    run(tmp_path, scene)


@pytest.mark.slow
def test_node_sorts_its_spaces_in_slices_before_the_first_page(short_folder: Path) -> None:
    names = [(f"s{number * 7 % 1_300}",) for number in range(1_300)]

    async def fill(served: Served) -> None:
        users = served.node.memory.engine.replica.facts.users
        async with served.node.memory.transaction() as opened:
            for name in names:
                opened.space(*name).put("state", 1)
        assert names[0] in users.shown()

    async def restarted(served: Served) -> None:
        users = served.node.memory.engine.replica.facts.users
        await eventually(lambda: users._shown and not users._unordered, "sorted spaces")
        assert await served.node.memory.spaces() == sorted(names)
        # As after a snapshot, which has no work in the background.
        users._shown = None
        assert next(users.order_spaces(), "end") is None
        assert not users.is_ordered()
        await served.node.memory.space("s1", "new").put("state", 1)
        async with await connect(served.node.readiness()["control"]) as owner:
            listed = await owner.call("spaces", (None, 500))
        assert [*map(tuple, listed)] == sorted([*names, ("s1", "new")])[:500]

    for scene in (fill, restarted):
        run(short_folder, scene, store=f"sqlite:///{short_folder}/node.db")


def test_page_of_a_problem_is_not_rendered_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "render", lambda *_, **__: b"%d" % threading.get_ident())

    async def scene(served: Served) -> None:
        assert int((await look(served, "/nowhere", 404)).text) != threading.get_ident()

    run(tmp_path, scene)
