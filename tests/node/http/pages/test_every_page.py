"""Follows every link of the console: stored text stays text, and a key sees only its spaces."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

import pytest

from crdtmem.client.client import connect
from crdtmem.node.http.pages.table import PAGE_ROUTES
from crdtmem.node.http.routing import Router
from simulations.desk.checkpoints import message, put_checkpoint
from tests.node.http.pages.crawler import crawl, fetcher, searches
from tests.node.http.pages.furnished import furnish
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.waiting import eventually_answered

_EVIL = "<i>\"'><script>alert(1)</script>&{{7*7}}"
_ROUTER = Router(PAGE_ROUTES)


@pytest.mark.slow
@pytest.mark.parametrize("dots", [".", ".."])
def test_links_reach_a_space_and_keys_that_are_named_by_dots(dots: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, dots, dots)
        pages = await crawl(fetcher(served), "/")
        assert f"/spaces/%FF{dots}" in pages
        segments = {unquote(part) for path in pages for part in urlsplit(path).path.split("/")}
        assert dots not in segments

    run(tmp_path, scene)


@pytest.mark.slow
def test_stored_text_stays_text_on_every_page(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, _EVIL, (_EVIL,))
        said = [message("ai", _EVIL, name=_EVIL, tool_calls=[{"name": _EVIL, "args": _EVIL}])]
        state = {"messages": said, _EVIL: _EVIL, "odd": _EVIL.encode()}
        await put_checkpoint(served.node.memory.session(about=_EVIL), _EVIL, _EVIL, 1, **state)
        await served.node.memory.erase("nobody", reason=_EVIL, requested_by=_EVIL)
        async with await connect(served.node.readiness()["control"]) as owner:
            await make_key(owner, "read", _EVIL, name=_EVIL, author=_EVIL)
        space = quote(_EVIL, safe="")
        stranded = f"/budgets/{space}/reclaim?key={space}"
        pages = await crawl(fetcher(served), "/", stranded, *searches(_EVIL, space))
        showing = [path for path, page in pages.items() if _EVIL in page.text]
        reached = {_ROUTER.find("GET", path).route.name for path in showing}
        assert reached == {route.name for route in PAGE_ROUTES if route.method == "GET"}
        # The only elements `i` are the empty ones of bars.
        assert [path for path, page in pages.items() if page.italic] == []

    run(tmp_path, scene)


@pytest.mark.deep
@pytest.mark.parametrize("role", ["read", "write", "admin"])
def test_key_sees_the_same_pages_whatever_other_spaces_hold(role: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "ours", "team")
        async with await connect(served.node.readiness()["control"]) as owner:
            fetch = fetcher(served, **bearer(await make_key(owner, role, "team")))

        async def texts() -> dict[str, str]:
            pages = await crawl(fetch, "/", *searches("ours", "team"))
            # Contexts, ages and this test's own questions change by themselves.
            changing = r"now|[\d.]+ m?s( ago)?|\d+ min|\d\d:\d\d:\d\d"
            return {
                path: re.sub(changing, "", page.text)
                for path, page in pages.items()
                if not re.search("as_of=|^/activity|^/cluster", path)
            }

        async def is_task_overdue() -> bool:
            return bool(re.search(b"has waited for|No live worker", await fetch("/tasks/team")))

        # Pages gain notices once a task has waited for ten seconds.
        await eventually_answered(is_task_overdue, "notice about the waiting task")
        before = await texts()
        await furnish(served.node.memory, "theirs", "teamwork")
        await furnish(served.node.memory, "ours", "other", "team")
        after = await texts()
        assert after.keys() == before.keys()
        for path, text in before.items():
            assert after[path].split() == text.split(), path
        assert not re.search(b"theirs|teamwork|other /", await fetch("/activity"))
        offered = {
            word for word in ("Retry…", "Settle…") for text in before.values() if word in text
        }
        assert len(offered) == (0 if role == "read" else 2)
        assert not any("Erase…" in text or "Writes" in text for text in before.values())

    run(tmp_path, scene)


@pytest.mark.slow
def test_key_finds_its_spaces_between_thousands_of_others(tmp_path: Path) -> None:
    own = [("a", "team"), ("a", "team", "notes"), ("b",), ("b", "x"), ("c", "5", "team"), ("z",)]

    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            async with owner.transaction() as opened:
                others = [(label, str(number)) for label in "acd" for number in range(2_500)]
                for space in (*others, *own):
                    opened.space(*space).put("state", 1)
            wanted = {"name": "bot", "author": "bot", "spaces": own}
            key = (await owner.call("create_api_key", (wanted,)))["key"]
        async with await connect(served.node.readiness()["http"], key=key) as holder:
            assert [*map(tuple, await holder.call("spaces", (None, 100)))] == own

    run(tmp_path, scene)


@pytest.mark.slow
def test_key_is_refused_every_page_of_another_space(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "theirs", "other")
        pages = await crawl(fetcher(served), "/spaces/other", *searches("theirs", "other"))
        async with await connect(served.node.readiness()["control"]) as owner:
            headers = bearer(await make_key(owner, "admin", "team"))
        private = [path for path in pages if re.search("(/|space=)other|^/access|/erase", path)]
        assert len(private) > 40
        for path in private:
            assert (await served.ask("GET", path, headers=headers)).status == 403, path

    run(tmp_path, scene)
