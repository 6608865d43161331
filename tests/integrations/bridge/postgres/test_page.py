"""The queries of the page about PostgreSQL find what they promise."""

from __future__ import annotations

import re
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.postgres import open_target
from tests.support.capabilities import ROOT, needs
from tests.support.memories import fresh_url, with_memory
from tests.support.postgres_server import Postgres, rows


@pytest.mark.smoke
def test_queries_of_page_find_facts(server: Postgres, tables: Any) -> None:
    needs("micromamba")
    page = (ROOT / "docs" / "postgres.md").read_text(encoding="utf-8")
    (join,) = re.findall(r"```sql\n(.*?)```", page, re.DOTALL)
    (program,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    tables.execute("CREATE TABLE customers(id text PRIMARY KEY, name text, plan text)")
    tables.execute("INSERT INTO customers VALUES ('ada', 'Ada Miller', 'gold')")

    async def body(memory: Memory) -> None:
        facts = memory.space("support").facts
        await facts.add("prefers mail", user="ada")
        await facts.add("drives a lorry", user="bob")
        target = open_target(server.url, into="", name="memory", vectors="static")
        await Follower(memory, target).run(once=True)

    with_memory(fresh_url(), body)
    assert [row[:2] for row in rows(tables, join)] == [("Ada Miller", "prefers mail")]
    shown: dict[str, Any] = {}
    exec(program, shown)
    assert rows(tables, shown["QUERY"], *shown["parameters"])[0] == "prefers mail"
