"""The page of persons shows what is held of one, and how far erasures are."""

from __future__ import annotations

from pathlib import Path

from crdtmem.client.client import connect
from tests.node.http.pages.page_reader import finished, look
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_EVIL = "<script>alert(1)</script>"


def test_page_of_persons_shows_entries_and_erasures(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        assert "Nobody was erased yet" in (await look(served, "/persons")).text
        await memory.session(about="alice").space("team").put(_EVIL, f"lives in Oslo {_EVIL}")
        await memory.space("tickets").put("t1", "Alice Miller called")
        page = await look(served, "/persons?name=alice")
        assert f"lives in Oslo {_EVIL}" in page.text
        assert "found by about" in page.text
        assert "Alice Miller called" in (await look(served, "/persons?words=MILLER")).text
        for path in ("/persons", "/persons/erase"):
            both = (await look(served, f"{path}?name=alice&words=miller")).text
            assert "Alice Miller called" in both
            assert "lives in Oslo" in both
        await memory.erase("alice", reason=f"asked {_EVIL}", requested_by="dpo")
        page = await look(served, "/persons?name=alice")
        assert "0 entries" in page.text
        assert f"asked {_EVIL}" in page.text
        assert "requested by dpo" in page.text
        async with await connect(served.node.readiness()["control"]) as owner:
            reader = bearer(await make_key(owner, "read", "team"))
        answer = await finished(served, "/persons?words=miller", **reader)
        assert answer.status == 200
        assert "Alice Miller called" not in str(answer.value)
        assert "Only a key of an operator" in str(answer.value)

    run(tmp_path, scene)
