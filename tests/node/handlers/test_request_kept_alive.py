"""A client that waits for a long search gets empty parts."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from crdtmem.node.handlers import request as requests


def test_long_query_is_preceded_by_empty_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "KEEP_ALIVE_S", 0)

    async def scene() -> None:
        parts: asyncio.Queue[Any] = asyncio.Queue()

        async def query() -> list[Any]:
            return [await parts.get(), await parts.get()]

        request: Any = SimpleNamespace(emit=parts.put)
        assert await requests.kept_alive(request, query()) == [[], []]

    asyncio.run(scene())
