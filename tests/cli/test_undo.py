"""``crdtmem undo`` takes back a bad import."""

from __future__ import annotations

import json
from pathlib import Path

from crdtmem import connect_sync
from tests.cli.conftest import Run
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until


def test_bad_import_is_taken_back(ask: Run, node: NodeProcess, tmp_path: Path) -> None:
    ask("set", "shop", "price", "10", "--author", "ada")
    ask("set", "shop", "stock", "3", "--author", "ada")
    with connect_sync(node.url) as memory:
        since = str(memory.space("shop").register("stock").read().siblings[0].physical_us + 1)
    records = [
        {"space": ["shop"], "type": "register", "key": key, "operation": "set"}
        | {"arguments": [value], "author": "importer"}
        for key, value in (("price", -1), ("stock", -1), ("junk", -1))
    ]
    Path("bad.jsonl").write_text("\n".join(map(json.dumps, records)), "utf-8")
    ask("import", "bad.jsonl")
    ask("set", "shop", "stock", "4", "--author", "bob")

    given = "undo", "--author", "importer", "--since", since
    planned = ask(*given, "--dry-run")
    assert "would be undone: 2, left as they are: 1" in planned.err
    assert ask("get", "shop", "price").out == "-1\n"
    done = ask(*given, "--as", "ops")
    assert "left: bob has changed it since" in done.out
    values = [ask("get", "shop", key).out for key in ("price", "stock", "junk")]
    assert values == ["10\n", "4\n", "null\n"]
    (left,) = ask(*given, "--space", "shop", "--json").json["keys"]
    assert (left["key"], left["undone"]) == ("stock", [])


def test_writes_and_deletes_are_taken_back_across_an_erasure(ask: Run, node: NodeProcess) -> None:
    with connect_sync(node.url) as memory:
        memory.space("desk").put_many({"deleted": 1, "changed": 2})
        agent = memory.session(author="wild").space("desk")
        agent.delete("deleted")
        for name in ("alice", "bob"):
            memory.session(about=name).space("desk").put(name, "called")
        memory.erase("alice", reason="asked")
        memory.session(about="bob").space("desk").stream("calls").publish("called")
        agent.put("changed", 3)
        memory.erase("bob", reason="asked")
        memory.session(about="carol").space("calls").stream("calls").publish("called")
        memory.erase("carol", reason="asked")
        wait_until(lambda: all(one["complete"] for one in memory.erasures()), "erased bytes")

        done = ask("undo", "--author", "wild", "--since", "1h", "--json").json["keys"]
        assert [one["key"] for one in done] == ["changed", "deleted"]
        assert [memory.space("desk").get(key) for key in ("deleted", "changed")] == [1, 2]
        assert memory.space("desk").keys() == ["changed", "deleted"]
        printed = ask("changes").out
        assert "wild@" in printed
        assert "alice" not in printed
