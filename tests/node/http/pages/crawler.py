"""Follows the links and forms of the console to all its pages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from urllib.parse import urlencode, urlsplit

from tests.node.http.pages.page_reader import Page, finished
from tests.support.serving import Served


async def crawl(fetch: Callable[[str], Awaitable[bytes]], *paths: str) -> dict[str, Page]:
    """Return all pages that the links of some pages lead to."""
    pages, waiting = {}, list(paths)
    for path in waiting:
        data = await fetch(path)
        pages[path] = page = Page(data, scripts=data.count(b"<script>// "))
        links = [urlsplit(href)._replace(fragment="").geturl() for href in page.hrefs]
        waiting += [
            link
            for link in dict.fromkeys(links)
            if link.startswith("/") and link not in waiting and link != "/docs"
            if not link.startswith("/v1/") and "as_of=" not in path
        ]
    return pages


def fetcher(served: Served, **headers: str) -> Callable[[str], Awaitable[bytes]]:
    async def fetch(path: str) -> bytes:
        answer = await finished(served, path, **headers)
        assert answer.status == 200, (path, answer.value)
        return answer.value

    return fetch


def searches(text: str, space: str) -> list[str]:
    """Return the addresses that only a form leads to."""
    words = urlencode({"words": text})
    return [
        f"/recall/{space}?{words}", f"/facts/{space}?{words}", f"/tasks/{space}?{words}",
        f"/persons?{urlencode({'name': text})}", f"/spaces?{urlencode({'name': space})}",
        f"/events/{space}?{words}&{urlencode({'stream': text})}",
    ]  # fmt: skip
