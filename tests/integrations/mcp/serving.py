"""Starts MCP servers as agents do, and talks to them with the SDK's own client over stdio."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, TextIO

from mcp import Client, StdioServerParameters
from mcp.client.stdio import stdio_client

from tests.support.capabilities import ROOT

TIMEOUT_S = 120


def run(body: Callable[[], Awaitable[None]]) -> None:
    """Run a test's coroutine, within a time-out for busy machines."""

    async def bounded() -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await body()

    asyncio.run(bounded())


@asynccontextmanager
async def connected(
    *arguments: str,
    command: str = sys.executable,
    mode: str = "auto",
    environment: dict[str, str] | None = None,
    folder: Path | None = None,
    **more: Any,
) -> AsyncIterator[Client]:
    """Start a server, ``crdtmem mcp`` by default, and yield a client of it."""
    start = list(arguments)
    if command == sys.executable:
        start = ["-m", "crdtmem", "mcp", *arguments]
    given = StdioServerParameters(
        command=command,
        args=start,
        env={**os.environ, "PYTHONPATH": str(ROOT), **(environment or {})},
        cwd=folder,
    )
    with _nowhere() as log:
        async with Client(stdio_client(given, errlog=log), mode=mode, **more) as client:  # type: ignore[arg-type]
            yield client


def _nowhere() -> TextIO:
    return Path(os.devnull).open("a", encoding="utf-8")


def text_of(result: Any) -> str:
    """Return the text of a result."""
    (part,) = result.content
    return str(part.text)


async def result_of(client: Client, tool: str, **arguments: Any) -> Any:
    """Call a tool, and return its structured result, which must not be an error."""
    result = await client.call_tool(tool, arguments)
    assert not result.is_error, text_of(result)
    json.dumps(result.structured_content)
    return result.structured_content
