"""Runs pytest on a project that has enabled the plugin."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import sys
import pytest

def test_defaults(regions):
    assert (regions.names, regions.seed) == (("eu", "us", "ap"), 0)
    assert "hypothesis" not in sys.modules

@pytest.mark.crdtmem_regions("paris", "tokyo")
@pytest.mark.parametrize("regions", [4, 5], indirect=True)
def test_seeds(regions):
    regions.cut("paris")
    assert regions.seed == 4

class TestOwnFixture:
    @pytest.fixture
    def regions(self):
        return "mine"

    def test_fails(self, regions):
        raise KeyError(regions)
"""


@pytest.mark.slow
def test_only_failure_with_the_fixture_gets_report_and_picture(tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['crdtmem.testing.pytest_plugin']")
    options = ["--strict-markers", "--disable-plugin-autoload", "--basetemp=temporary", "-Werror"]
    printed = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    ).stdout  # fmt: skip
    assert "2 failed, 2 passed in" in printed
    assert "KeyError: 'mine'" in printed
    assert re.search(r"Regions\('paris', 'tokyo', seed=5\)\n.* cut\('paris'\)", printed)
    (picture,) = re.findall(r"Timeline: (.*)", printed)
    assert "<svg" in Path(picture).read_text(encoding="utf-8")


ASYNC_TESTS = """
import asyncio
import pytest
from crdtmem import connect

@pytest.fixture
def anyio_backend():
    return "asyncio"

async def write_and_read(regions):
    async with connect(regions.url("eu")) as eu, connect(regions.url("us")) as us:
        regions.cut("eu")
        await eu.space("trip").put("city", "Rome")
        await regions.advance(60_000)
        assert await us.space("trip").get("city") is None
        regions.heal()
        await regions.converge()
        assert await us.space("trip").get("city") == "Rome"

@pytest.mark.{mark}
async def test_on_the_loop_of_the_other_plugin(regions):
    await write_and_read(regions)
    assert regions.sync("us").space("trip").get("city") == "Rome"

@pytest.mark.{mark}
@pytest.mark.crdtmem_virtual_time
async def test_in_virtual_time(regions):
    await write_and_read(regions)
    await asyncio.sleep(300)
    assert (await regions.create_key("app")).startswith("crdtmem_")
    assert await regions["us"].space("trip").get("city") == "Rome"

{unmarked}
async def test_without_a_mark(regions):
    async def check():
        raise KeyError("of a task")

    asyncio.create_task(check())
    await regions["eu"].space("trip").put("city", "Rome")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mark", "mode"), [("asyncio", "strict"), ("anyio", "strict"), ("asyncio", "auto")]
)
def test_async_tests_run_beside_other_plugins(tmp_path: Path, mark: str, mode: str) -> None:
    unmarked = "@pytest.mark.crdtmem_virtual_time" if mode == "auto" else ""
    (tmp_path / "test_app.py").write_text(ASYNC_TESTS.format(mark=mark, unmarked=unmarked))
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['crdtmem.testing.pytest_plugin']")
    options = ["--strict-markers", "--disable-plugin-autoload", "--basetemp=temporary"]
    options += ["-ppytest_asyncio.plugin", "-panyio.pytest_plugin", f"--asyncio-mode={mode}"]
    printed = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    ).stdout  # fmt: skip
    assert "1 failed, 2 passed in" in printed, printed
    assert "test_without_a_mark - KeyError: 'of a task'" in printed
