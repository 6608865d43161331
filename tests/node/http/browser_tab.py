"""Opens a page in a real browser."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import AsyncIterator
from typing import Any

from tests.support.owner import owner_headers

# The browser asks its maker for nothing, and the tests for nothing but the nodes.
_FLAGS = (
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--disable-gpu", "--disable-quic", "--no-first-run",
)  # fmt: skip
# The mesh suspects a member for half a minute, and a dead one is an alarm after another half.
_PATIENCE_MS = 120_000


@contextlib.asynccontextmanager
async def open_tab(
    base: str,
    *,
    loses_nodes: bool = False,
    sends_token: bool = True,
    refusals: int = 0,
    **options: Any,
) -> AsyncIterator[Any]:
    """Yield a tab that may load from ``base`` only, and in which nothing may go wrong.

    With ``loses_nodes`` it may load from nodes too, and say that one does not answer.
    So many forms as ``refusals`` must be answered with the status 400.
    """
    from playwright.async_api import async_playwright

    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=_FLAGS
        )
        context = await browser.new_context(base_url=base, **options)
        context.set_default_timeout(_PATIENCE_MS)
        if sends_token:
            await context.set_extra_http_headers(owner_headers())
        tab = await context.new_page()
        asked: list[str] = []
        said: list[str] = []
        tab.on("request", lambda request: asked.append(request.url))
        tab.on("console", lambda message: said.append(message.text))
        tab.on("pageerror", lambda error: said.append(str(error)))
        yield tab
        await browser.close()
        if loses_nodes:
            said = [line for line in said if "net::ERR_" not in line]
        else:
            assert [url for url in asked if not url.startswith(base)] == []
        assert [line for line in said if "status of 400" not in line] == []
        assert len(said) == refusals
