"""Reads a node's pages and submits their forms, as a browser does."""

from __future__ import annotations

import html.parser
import re
from collections import Counter
from urllib.parse import urlencode

from yarl import URL

from tests.support.serving import Answer, Served
from tests.support.waiting import eventually_answered

_VOID = {"meta", "input"}


class Page(html.parser.HTMLParser):
    """The links, fields and text of a page; every element has to be closed."""

    def __init__(self, data: bytes, scripts: int = 0) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: Counter[str] = Counter()
        self.links: dict[str, str] = {}
        self.fields: dict[str, str] = {}
        self.first_fields: dict[str, str] = {}
        self.buttons: dict[str, str] = {}
        self.radios: list[str] = []
        self.hrefs: list[str] = []
        self.italic = ""
        self.text = ""
        self.feed(data.decode())
        # As a browser shows it, except in preformatted text.
        self.text = re.sub(r"\s*\n\s*", " ", self.text)
        assert self.open == []
        assert not set(self.tags) & {"link", "img", "iframe", "object"}
        assert self.tags["script"] == scripts

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = dict(attrs)
        assert not any(name.startswith("on") or name == "src" for name in given)
        self.tags[tag] += 1
        if tag not in _VOID:
            self.open.append(tag)
        if tag == "a":
            self._href = str(given["href"])
            self.hrefs.append(self._href)
        if tag == "button":
            self._action = given.get("formaction") or ""
        if tag == "textarea":
            self._area = str(given["name"])
            self.fields[self._area] = ""
        if tag == "input" and given.get("type") == "radio":
            self.radios.append(str(given["value"]))
        elif tag == "input" and given.get("type") != "checkbox":
            self.fields[str(given["name"])] = given.get("value") or ""
            self.first_fields.setdefault(str(given["name"]), given.get("value") or "")

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag
        self.text += "\n" if tag in ("td", "th") else ""

    def handle_data(self, data: str) -> None:
        if not {"style", "script"} & set(self.open):
            self.text += data
        if "i" in self.open:
            self.italic += data
        if "textarea" in self.open:
            self.fields[self._area] += data
        if "a" in self.open:
            self.links[data] = self._href
        if "button" in self.open:
            self.buttons[data] = self._action


async def finished(served: Served, path: str, **headers: str) -> Answer:
    """Fetch a page, and again for as long as it says that it is unfinished."""

    async def fetch() -> Answer | None:
        answer = await served.ask("GET", path, headers=headers)
        return None if "refresh" in answer.headers else answer

    return await eventually_answered(fetch, f"finished page {path}")


async def look(served: Served, path: str, status: int = 200, scripts: int = 0) -> Page:
    """Open a page as a browser does."""
    answer = await finished(served, path, Accept="text/html,*/*;q=0.8")
    assert answer.status == status, answer
    assert answer.headers["content-type"] == "text/html; charset=utf-8"
    policy = answer.headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "frame-ancestors 'none'" in policy
    return Page(answer.value, scripts)


async def press(served: Served, path: str, fields: dict[str, str], **headers: str) -> Answer:
    """Send a form as a browser does that is on a page of the node."""
    named = {
        "Origin": served.base,
        "Content-Type": "application/x-www-form-urlencoded",
        **headers,
    }
    url = URL(served.base + path, encoded=True)
    data = urlencode(fields).encode()
    async with served.session.post(url, data=data, headers=named, allow_redirects=False) as answer:
        found = {name.lower(): value for name, value in answer.headers.items()}
        is_problem = answer.content_type == "application/problem+json"
        return Answer(answer.status, found, await answer.json() if is_problem else None)
