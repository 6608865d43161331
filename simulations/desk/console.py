"""The operator, who opens the pages of the console while the desk works."""

from __future__ import annotations

import asyncio
import html
import re
from contextlib import suppress
from typing import Final

import aiohttp

from crdtmem.errors import CrdtmemError, UnknownName, Unreachable, error_from_code
from simulations.desk.app import CHATS, SPACE

THREADS: Final = f"/conversations/{SPACE}"
"""The list from which the operator goes on to a thread of LangGraph."""

OF_CUSTOMERS: Final = (
    f"/facts/{SPACE}", f"/tasks/{SPACE}?state=all", f"/events/{SPACE}?stream=calls",
    f"/runs/{SPACE}", "/conflicts", "/activity", THREADS,
)  # fmt: skip
"""The pages that name customers without being asked for one."""

DONE_TASKS: Final = f"/tasks/{SPACE}?state=done"
"""The list from which the operator goes on to a task."""

PAGES: Final = (
    *OF_CUSTOMERS, "/", "/cluster", "/work", "/budgets", "/access", "/access/audit", "/persons",
    "/spaces", DONE_TASKS,
    f"/spaces/{SPACE}", f"/values/{SPACE}", f"/runs/{SPACE}?key={{user}}",
    f"/recall/{SPACE}?user={{user}}&words=budget", "/users?name={user}", f"/conversations/{CHATS}",
)  # fmt: skip
"""What the operator opens; ``{user}`` stands for a customer."""

UNKNOWN_USER: Final = "No facts, threads or values of this user are held"

_TIMEOUT_S: Final = 30


async def open_listed_task(address: str, key: str, listed: str) -> str:
    """Return the page of the last task on the page ``listed``; an empty text if there is none."""
    # The task may have been removed or erased since.
    with suppress(UnknownName):
        for path in re.findall(rf'href="(/tasks/{SPACE}/[^"?]+)"', listed)[-1:]:
            return await open_page(address, key, path)
    return ""


def next_page(path: str, text: str) -> str:
    """Return where the operator goes on from a page: to a conversation, and on to a prompt."""
    target = "conversations" if path == f"/conversations/{CHATS}" else "prompts"
    found = re.search(rf'href="(/{target}/[^"#]*\?[^"#]*)', text)
    return html.unescape(found[1]) if found else ""


async def open_page(address: str, key: str, path: str, posted: object = None) -> str:
    """Return a page of a node, or the answer to ``posted``; raises as a client's call does."""
    url, headers = f"http://{address}{path}", {"Authorization": f"Bearer {key}"}
    method = "GET" if posted is None else "POST"
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                async with aiohttp.request(method, url, headers=headers, json=posted) as answer:
                    if not answer.ok:
                        problem = await answer.json(content_type=None)
                        break
                    if path.startswith("/v1/") and "X-Context" not in answer.headers:
                        raise AssertionError(f"the answer to {path} has no context")
                    if "Refresh" not in answer.headers:
                        return await answer.text()
                # The page is unfinished, and a browser would reload it.
                await asyncio.sleep(float(answer.headers["Refresh"]))
    except (aiohttp.ClientError, TimeoutError) as error:
        raise Unreachable(f"{path}: {error!r}") from error
    failed: CrdtmemError = error_from_code(problem["code"], f"{path}: {problem['detail']}", "", {})
    raise failed
