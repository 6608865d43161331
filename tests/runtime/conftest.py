"""The fixture that runs a test with each executor."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.runtime.executor_sites import SITES, Body, On
from tests.support.waiting import Scenario


@pytest.fixture(params=sorted(SITES))
def on(request: pytest.FixtureRequest, tmp_path: Path) -> On:
    """Return a function that runs a test's body with each executor."""

    async def run(body: Body) -> None:
        site = SITES[request.param](tmp_path)
        await site.open()
        async with asyncio.timeout(Scenario.limit_s):
            await body(site)
        await site.close()

    return lambda body: asyncio.run(run(body))
