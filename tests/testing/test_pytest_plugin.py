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
