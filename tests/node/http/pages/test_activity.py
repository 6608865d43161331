"""The page of activity shows who did what, escaped, and only in spaces that the reader may read."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.redaction import redact_batch
from tests.node.http.pages.page_reader import Page, finished, look
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_EVIL = "<script>alert(1)</script>\"'&{text}"


@pytest.mark.slow
def test_activity_shows_what_authors_did_in_spaces_of_reader(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        assert "Nothing was written" in (await look(served, "/activity", scripts=1)).text
        ada, bob = (memory.session(author=name).space("team", "a/b") for name in ("ada", "bob"))
        for number in range(12):
            await ada.put(f"key {number}", number)
        await memory.session(author="ada").space("team", "a/b", "tasks").put("plain", 1)
        async with memory.session(author="ada").transaction() as opened:
            for name in ("calls", "mails", "calls"):
                opened.space("team", "a/b").stream(name).publish("ring")
        await bob.facts.add("The sky is blue.")
        await ada.tasks.add("count the stars")
        task = await bob.tasks.claim()
        assert task is not None
        for _ in range(20):
            # No row shows these batches, but those before them.
            await bob.tasks.extend(task)
        await bob.tasks.done(task)
        await _write_and_redact(served)
        await memory.session(author=_EVIL).space("other").put(_EVIL, _EVIL)
        async with await connect(served.node.readiness()["control"]) as owner:
            reader = bearer(await make_key(owner, "read", "team", author="eve"))
            foreign = bearer(await make_key(owner, "read", "elsewhere"))
        asked = {"question": f"Which colour? {_EVIL}", "everybody": True}
        await served.good("POST", "/v1/spaces/team,a%2Fb/facts/recall", asked, **reader)

        page = await look(served, "/activity", scripts=1)
        rows = [
            f"{_EVIL} wrote key {_EVIL} of other",
            f"bob finished task {task.id} of team / a/b",
            f"bob claimed task {task.id} of team / a/b",
            f"ada wrote task {task.id} of team / a/b",
            "bob wrote a fact of team / a/b",
            "ada published 1 × mails of team / a/b",
            "ada published 2 × calls of team / a/b",
            "ada wrote key plain of team / a/b / tasks",
            "ada wrote 12 keys of team / a/b",
        ]
        recalled = f"eve recalled “Which colour? {_EVIL}” from team / a/b"
        assert _rows(page) == [recalled, *rows]
        assert "The sky is blue." in (await look(served, page.links["a fact"])).text
        assert "ring" in (await look(served, page.links["calls"], scripts=1)).text
        seen = await finished(served, "/activity", **reader)
        assert _rows(Page(seen.value, scripts=1)) == [recalled, *rows[1:]]
        hidden = await finished(served, "/activity", **foreign)
        assert _rows(Page(hidden.value, scripts=1)) == []

    run(tmp_path, scene)


def test_activity_calls_only_events_of_a_stream_published(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        ada, bob = (
            served.node.memory.session(author=name).space("team").stream("calls")
            for name in ("ada", "bob")
        )
        await ada.publish("ring")
        reader = await bob.subscribe("auditors")
        await reader.take()
        await reader.commit()
        await ada.cut((await ada.read()).cursor)
        assert _rows(await look(served, "/activity", scripts=1)) == [
            "ada cut stream calls of team",
            "bob committed a position in stream calls of team",
            "ada published 1 × calls of team",
        ]

    run(tmp_path, scene)


def test_activity_hides_what_names_an_erased_person(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        team = memory.session(author="alice", about="alice").space("team")
        await team.put("phone of alice", 1)
        await memory.session(author="alice").space("team").put("menu", "soup")
        asked = {"question": "Where is alice?", "everybody": True}
        await served.good("POST", "/v1/spaces/team/facts/recall", asked)
        assert len(_rows(await look(served, "/activity", scripts=1))) == 2
        await memory.erase("alice", reason="asked", replace=["alice"])
        (row,) = _rows(await look(served, "/activity", scripts=1))
        assert row.startswith("erased-")
        assert row.endswith("wrote key menu of team")

    run(tmp_path, scene)


async def _write_and_redact(served: Served) -> None:
    """Write to a space, and empty the batch as a policy that forgets does."""
    runtime = served.node.runtime
    await served.node.memory.space("forgotten").put("secret", 1)
    ordinal = await runtime.in_store(runtime.store.last_ordinal)
    # Only what all checkpoints cover can be rewritten, and the store keeps two.
    assert runtime.checkpointer is not None
    for _ in range(2):
        await runtime.perform(runtime.checkpointer.checkpoint())
    (record,) = await runtime.in_store(partial(runtime.store.read_ordinals, [ordinal]))
    redacted = redact_batch(record.data, {("forgotten",): set()})
    assert redacted is not None
    await runtime.in_store(partial(runtime.store.rewrite, {ordinal: redacted}))


def _rows(page: Page) -> list[str]:
    """Return the rows of a page without regions and times."""
    listed = page.text.partition("API key.")[2]
    rows = re.split(r"local, \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC", listed)[:-1]
    return [row.strip() for row in rows]


def test_pages_of_activity_show_each_write_and_recall_once(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        wanted = []
        for number in range(60):
            await served.node.memory.session(author=f"a{number}").space("team").put("key", number)
            asked = {"question": f"q{number}", "everybody": True}
            await served.good("POST", "/v1/spaces/team/facts/recall", asked)
            wanted += [
                f"a{number} wrote key key of team",
                f"no author recalled “q{number}” from team",
            ]
        pages = [await look(served, "/activity", scripts=1)]
        while older := pages[-1].links.get("Older activity"):
            pages.append(await look(served, older))
        assert [row for page in pages for row in _rows(page)] == wanted[::-1]
        assert max(len(_rows(page)) for page in pages) <= 40

    run(tmp_path, scene)


def test_activity_names_no_key_that_was_erased_by_its_place(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        team = memory.session(author="bot").space("team")
        await team.put_many({"mira@example.org": "called", "other": 1})
        await memory.session(about="mira").space("team").put("mira's note", 1)
        await team.delete("mira's note")
        await memory.erase("mira", reason="asked", places=await memory.mentions("mira@"))
        assert _rows(await look(served, "/activity", scripts=1)) == ["bot wrote key other of team"]

    run(tmp_path, scene)
