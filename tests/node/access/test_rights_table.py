"""The table of rights: what must hold in every row."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem.node.access.rules import RULES
from tests.node.access.rights_table import Row, rows_of_routes, rows_of_verbs
from tests.support.serving import Served, serving

pytestmark = pytest.mark.slow

_CELLS = {"rwa", "-wa", "--a", "---"}
"""Each role includes the rights of those before it."""


def run(folder: Path, scene: Callable[[Served], Awaitable[None]], **settings: Any) -> None:
    """Play a scene that sends thousands of requests, within the time-out of the test alone."""

    async def play() -> None:
        async with serving(folder, **settings) as served:
            await scene(served)

    asyncio.run(play())


def test_no_route_is_open_to_a_key_in_a_foreign_space(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        rows, unclear = await rows_of_routes(served)
        assert not unclear
        assert {cell for row in rows for cell in row.cells} <= _CELLS
        in_spaces = [row for row in rows if "{space}" in row.name]
        assert len(in_spaces) > 80
        assert [row for row in in_spaces if row.cells[1] != "---"] == []
        writes = [row for row in in_spaces if row.name.startswith(("PUT ", "DELETE ", "PATCH "))]
        assert [row for row in writes if row.cells[0] not in ("-wa", "--a")] == []
        declared = [
            f"{route.method} {route.path}" for route in served.face.router.routes if route.writes
        ]
        for_writers = [row.name for row in rows if row.cells[2] == "-wa"]
        # A route that may write, and does not say so, would parse the body of a key that may not.
        unsaid = [name for name in for_writers if name not in declared and name[:4] == "POST"]
        assert unsaid == []
        admin = [row for row in rows if "/v1/admin/" in row.name]
        assert {row.cells for row in admin} == {("---", "---", "--a")}

    run(tmp_path, scene)


def test_table_has_a_row_for_every_verb(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        rows = await rows_of_verbs(served, tmp_path)
        assert {cell for row in rows for cell in row.cells} <= _CELLS
        # The node would end.
        assert {row.name for row in rows} == RULES.keys() - {"stop"}
        assert Row("read", ("rwa", "---", "rwa")) in rows
        assert Row("commit", ("-wa", "---", "-wa")) in rows

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db", mesh__plain_text=False)
