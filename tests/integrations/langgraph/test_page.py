"""The page about LangGraph runs as it stands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import ROOT
from tests.support.readme import run_page

# Uses the two nodes of the page: a graph is killed in one region and resumes in the other.
FAILOVER = """
```python file=trip.py
import os
import sys

from crdtmem.integrations.langgraph import CrdtSaver
from langgraph.graph import START, StateGraph


def choose(_):
    return "Oslo"


def book(city):
    if "die" in sys.argv:
        os.kill(os.getpid(), 9)
    return f"Grand, {city}"


with CrdtSaver(sys.argv[1]) as saver:
    builder = StateGraph(str).add_sequence([choose, book]).add_edge(START, "choose")
    graph, config = builder.compile(saver), {"configurable": {"thread_id": "trip"}}
    begun = graph.get_state(config).next
    print("goes on with", begun)
    print(graph.invoke(None if begun else "?", config, durability="sync"))
```
```console
$ python trip.py http://127.0.0.1:7480 die || true
...
$ crdtmem get notes seen --node us.sock --at-least "$(crdtmem set notes seen yes --node eu.sock)"
"yes"
$ python trip.py http://127.0.0.1:7481
goes on with ('book',)
Grand, Oslo
```
"""


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(300)  # It starts two nodes and eight programs.
def test_page_runs_and_killed_graph_resumes_in_other_region(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "langgraph.md").read_text(encoding="utf-8")
    assert run_page(page + FAILOVER, tmp_path) == 8
