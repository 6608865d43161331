"""Runs ``program.py`` at two nodes, and evicts the second of them in between."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

from tests.compatibility.released_node import joining, node_of, run_python
from tests.compatibility.stores import since

PROGRAM = Path(__file__).with_name("program.py")


def write_all(node: Any, release: str, *, program: str, second: str) -> dict[str, str]:
    """Write all that a release can at a running node of the region ``eu``; return the notes.

    ``program`` is the version of the writer, and ``second`` that of the node which is evicted.
    """
    python = partial(run_python, program, node.folder)
    second_node = partial(node_of, second, node.folder / "lost", "--region=us")
    with second_node(joining(node)) as lost:
        notes = json.loads(python(PROGRAM, release, "before", node.url, lost.url))
    if since(release, "0.8.0"):
        for phase, flag in (("apart", "--isolated"), ("healed", joining(node))):
            with second_node(flag) as lost:
                python(PROGRAM, release, phase, node.url, lost.url)
    python("-m", "crdtmem", "evict", lost.ready["replica"], "--force", "--yes", "--node", node.url)
    python(PROGRAM, release, "after", node.url)
    if since(release, "0.8.0"):
        python(PROGRAM, release, "crash", node.url)
    return notes | {"replica": node.ready["replica"], "evicted": lost.ready["replica"]}
