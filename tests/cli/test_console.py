"""``crdtmem console`` serves the pages of a store, to the browser that has its address."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from yarl import URL

from crdtmem import Memory, attach
from crdtmem.node.http.console_server import serving_console
from simulations.desk.checkpoints import message, put_checkpoint
from tests.node.http.pages.crawler import crawl, searches
from tests.node.http.pages.furnished import furnish
from tests.node.http.pages.page_reader import Page
from tests.support.serving import Served, run
from tests.support.waiting import eventually


async def _start(folder: Path, *words: str) -> Any:
    command = sys.executable, "-m", "crdtmem", "console", "--json", *words
    return await asyncio.create_subprocess_exec(*command, cwd=folder, stdout=-1)


@asynccontextmanager
async def _console(folder: Path, *words: str) -> AsyncIterator[aiohttp.ClientSession]:
    """Yield a browser that has opened the console; the command must then end in order."""
    process = await _start(folder, *words)
    try:
        url = URL(json.loads(await process.stdout.readline())["url"])
        options = {"headers": {"Origin": str(url.origin())}, "raise_for_status": True}
        jar = aiohttp.CookieJar(unsafe=True)
        async with aiohttp.ClientSession(url.origin(), cookie_jar=jar, **options) as browser:
            for path in ("/", "/?secret=guess", "/v1/export"):
                assert (await browser.get(path, raise_for_status=False)).status == 403
            assert "Overview" in await (await browser.get(url.path_qs)).text()
            yield browser
    finally:
        process.terminate()
        await process.communicate()
    assert process.returncode == 0


async def _retry_failed_task(browser: aiohttp.ClientSession, memory: Any) -> None:
    tasks = memory.space("team").tasks
    (task,) = await tasks.list("failed")
    path, foreign = f"/tasks/team/{task.id}", {"Origin": "http://127.0.0.1:1"}
    refused = await browser.post(
        path, data={"do": "retry"}, headers=foreign, raise_for_status=False
    )
    assert (refused.status, (await tasks.get(task.id)).state) == (403, "failed")
    await browser.post(path, data={"do": "retry"})
    assert (await tasks.get(task.id)).state == "waiting"


@pytest.mark.deep
def test_console_shows_every_page_of_a_store_that_no_program_has_open(short_folder: Path) -> None:
    async def scene() -> None:
        async with Memory.open(f"sqlite:///{short_folder}/agents.db") as memory:
            await furnish(memory, "alice", "team")
        async with _console(short_folder) as browser:

            async def fetch(path: str) -> bytes:
                while True:
                    answer = await browser.get(URL(path, encoded=True))
                    data = await answer.read()
                    if "Refresh" not in answer.headers:
                        return data

            pages = await crawl(fetch, "/", *searches("alice", "team"))
            assert "The memory is ready." in pages["/"].text
            assert {"/activity", "/work", "/persons/erase?name=alice"} <= pages.keys()
            for path in ("/access", "/access/audit", "/access/revoke?id=1"):
                assert b"This store has no node, so it has no API keys" in await fetch(path)
            assert b"Lives in Oslo" in await fetch("/v1/export?about=alice")
            said = {"reason": "asked", "repeated": "alice"}
            await browser.post(
                "/persons/erase", data=pages["/persons/erase?name=alice"].fields | said
            )
            assert b"Oslo" not in await fetch("/facts/team")

    asyncio.run(scene())


@pytest.mark.slow
def test_console_changes_a_store_that_another_program_hosts(short_folder: Path) -> None:
    async def scene() -> None:
        async with attach(short_folder / "agents.db") as memory:
            await furnish(memory, "alice", "team")
            async with _console(short_folder, "agents.db") as browser:
                await _retry_failed_task(browser, memory)
                assert "This store has no node" in await (await browser.get("/access")).text()

    asyncio.run(scene())


@pytest.mark.slow
def test_console_without_a_node_corrects_and_deletes_a_fact(short_folder: Path) -> None:
    async def scene() -> None:
        async with attach(short_folder / "agents.db") as memory:
            facts = memory.space("team").facts.of(user="ann")
            name = (await facts.add("Ann is in Rome")).id
            async with _console(short_folder, "agents.db") as browser:

                async def send(action: str, **typed: str) -> str:
                    path = f"/facts/team/{name}/{action}"
                    while "Refresh" in (preview := await browser.get(path)).headers:
                        await preview.read()
                    fields = Page(await preview.read()).fields | typed
                    return await (await browser.post(path, data=fields)).text()

                assert "Ann is in Oslo" in await send("correct", text="Ann is in Oslo")
                assert "was deleted on" in await send("delete")
            assert await facts.get(name) is None

    asyncio.run(scene())


@pytest.mark.slow
def test_browser_gets_the_secret_only_for_a_path_that_no_other_server_knows(
    short_folder: Path,
) -> None:
    async def scene() -> None:
        jar, headers = aiohttp.CookieJar(unsafe=True), {"Accept": "text/html"}
        async with (
            attach(short_folder / "agents.db") as memory,
            serving_console(memory, 0) as address,
            aiohttp.ClientSession(cookie_jar=jar, headers=headers) as browser,
        ):
            await furnish(memory, "alice", "team")
            await put_checkpoint(memory, "team", "t", 1, messages=[message("human", "Hello")])
            first = (await browser.get(address)).url
            origin, base = str(first.origin()), first.path.removesuffix("/")
            assert not jar.filter_cookies(first.with_port(1).with_path("/any/page"))
            refused = await browser.get(origin + "/work")
            assert (refused.status, base in await refused.text()) == (403, False)
            async with aiohttp.request("GET", first) as without_cookie:
                assert without_cookie.status == 403

            async def fetch(path: str) -> bytes:
                while True:
                    answer = await browser.get(URL(origin + base + path, encoded=True))
                    data = await answer.read()
                    assert (answer.status, answer.headers["Referrer-Policy"]) == (
                        200,
                        "same-origin",
                    )
                    if "Refresh" not in answer.headers:
                        paths = re.findall(r'(?<!value)="(/[^"]*)', data.decode())
                        assert [one for one in paths if not one.startswith(f"{base}/")] == []
                        return data.replace(base.encode(), b"")

            pages = await crawl(fetch, "/", *searches("alice", "team"))
            assert "user Hello" in pages["/conversations/team,threads,t,-"].text
            (task,) = await memory.space("team").tasks.list("failed")
            url = f"{origin}{base}/tasks/team/{task.id}"
            sent = await browser.post(url, data={"do": "retry"}, headers={"Origin": origin})
            assert (sent.status, str(sent.url)) == (200, url)

    asyncio.run(scene())


@pytest.mark.slow
def test_change_of_a_store_that_a_node_serves_is_in_its_audit_log(short_folder: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "alice", "team")
        async with _console(short_folder, "node.db") as browser:
            await _retry_failed_task(browser, served.node.memory)
            assert "No API keys" in await (await browser.get("/access")).text()
        await eventually(lambda: served.node.audit.latest(1, "console: retry task"), "the record")

    run(short_folder, scene, store=f"sqlite:///{short_folder}/node.db")


@pytest.mark.slow
def test_console_names_a_missing_store_and_creates_none(short_folder: Path) -> None:
    async def scene() -> None:
        process = await _start(short_folder, "agnets.db")
        said, _ = await process.communicate()
        assert "there is no store agnets.db" in json.loads(said)["error"]["message"]
        assert process.returncode == 2

    asyncio.run(scene())
    assert list(short_folder.iterdir()) == []
