"""The page on MCP does what it shows."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import ROOT
from tests.support.readme import run_page


@pytest.mark.slow
@pytest.mark.smoke
def test_page_on_mcp_runs(tmp_path: Path) -> None:
    assert run_page((ROOT / "docs" / "mcp.md").read_text(encoding="utf-8"), tmp_path) > 0
