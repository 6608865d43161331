"""Rules for the console: its pages show what the model holds, and its forms change that."""

from __future__ import annotations

import re
from urllib.parse import urlencode
from urllib.request import Request

from crdtmem.node.http.pages.parts import path_to, space_in_url
from tests.node.http.pages.page_reader import Page
from tests.product_model.answers import outline
from tests.product_model.calls import MEMORY
from tests.product_model.doors.http import Http
from tests.product_model.doors.mcp import STREAM
from tests.product_model.rules.facts import add_fact
from tests.product_model.rules.work import add, check_tasks, claim
from tests.product_model.step import Step, rule
from tests.support.owner import open_as_owner
from tests.support.waiting import wait_until


def open_page(step: Step, path: str, **form: str) -> Page:
    """Open a page of the step's node, or send its form; no page may show erased data."""
    base = step.product.door(Http, step.region).http
    request = Request(base + path, urlencode(form).encode() if form else None, {"Origin": base})

    def fetch() -> bytes:
        nonlocal request
        with open_as_owner(request, timeout=60) as answer:
            # A browser reloads the page to which a form has led, and sends the form once.
            request = Request(answer.url)
            return b"" if "Refresh" in answer.headers else answer.read()

    data = wait_until(fetch, f"finished page {path}")
    step.product.trace.append(f"  page {path} {form or ''}")
    page = Page(data, scripts=data.count(b"<script>"))
    step.product.check_not_erased(page.text, f"the page {path}")
    return page


def _listed(step: Step, path: str | None, more: str) -> str:
    """Return the text of a page and of those that follow it."""
    text = ""
    while path is not None:
        page = open_page(step, path)
        text, path = text + page.text, page.links.get(more)
    return text


@rule
def read_console(step: Step) -> None:
    """Open the pages of a space, and compare their counts and facts with the model."""
    step.key, space = None, step.labels
    add_fact(step, "The console is open.")
    held = step.model.facts(space, step.user)
    facts = _listed(step, path_to("facts", space, user=step.user), "Older facts")
    for texts in held.values():
        assert any(text[:40] in facts for text in texts) or " lives_in " in texts[0], (texts, facts)
    user = open_page(step, path_to("users", name=step.user, space=space_in_url(space))).text
    assert "The console is open." in user, user
    summary, overview = open_page(step, path_to("spaces", space)).text, open_page(step, "/")
    # The facts of the model are in English, with names and tags; all nodes are alike.
    assert "Note:" not in summary + overview.text
    counted = step.read(step.space.facts.count(everybody=True))
    own = [len(stored)] if (stored := step.model.stored_facts(space, step.user)) else []
    scopes = step.read(MEMORY.call("fact_scopes", (space, 1_000)))
    assert [row[2] for row in scopes if tuple(row[:2]) == ("user", step.user)] >= own, scopes
    unforked = step.read(MEMORY.call("stream_attributes", (space, STREAM, ("fork",), True)))
    assert not any(unforked[:2]), unforked
    # The labels of a deleted fact keep its key until they are collected, which the page must hide.
    assert step.read(MEMORY.call("contents", (space,)))["fact"] >= counted
    assert re.search(rf"\b{counted} facts .* {len(step.model.tasks[space])} tasks", summary), (
        summary
    )
    for name in ("values", "files", "events", "runs", "conversations", "tasks", "budgets"):
        open_page(step, path_to(name, space))
    has_failed = any(task.state == "failed" for task in step.model.tasks[space].values())
    is_listed = path_to("tasks", space, state="failed") in overview.hrefs
    assert is_listed == has_failed or "Not checked: tasks" in overview.text, overview.text
    for path in ("/conflicts", "/work", "/budgets", "/access", "/access/audit", "/persons"):
        open_page(step, path)
    _listed(step, "/activity", "Older activity")
    step.read(MEMORY.call("queues", (space,)), view=len)
    step.read(MEMORY.call("activity", (space, 0, 0)), view=len)
    step.read(MEMORY.call("load", ()), view=lambda _: None, role="operator")


@rule
def change_task_in_console(step: Step) -> None:
    """Cancel a new task by its page, and perhaps retry it; the pages show its worker, if any."""
    step.key = None
    name = add(step)
    task, attempts = step.model.tasks[step.labels][name], "No worker has claimed it."
    if step.one_of(True, False):
        claim(step, name)
        step.cluster.settle()
        workers = open_page(step, path_to("tasks", step.labels)).text
        assert f"{task.kind} holds 1 task" in workers or "25 of " in workers, workers
        attempts = f"1 cancelled {step.author}"
    for do in step.one_of(("cancel",), ("cancel", "retry")):
        page = open_page(step, path_to("tasks", step.labels, name), do=do)
        assert attempts in page.text, page.text
        step.cluster.settle()
        task.state, task.was_retried = ("waiting", True) if do == "retry" else ("cancelled", False)
        check_tasks(step, step.labels)
        assert f"console: {do} task" in open_page(step, "/access/audit?words=console").text
    step.write(MEMORY.call("record", ("settle", "space shop", "done")), role="operator")
    step.read(MEMORY.call("api_keys", (True,)), view=outline, role="operator")
