"""The page about LangGraph runs as it stands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import ROOT
from tests.support.readme import run_page


@pytest.mark.smoke
@pytest.mark.timeout(300)  # It starts two nodes and eight programs.
def test_page_runs(tmp_path: Path) -> None:
    assert run_page((ROOT / "docs" / "langgraph.md").read_text(encoding="utf-8"), tmp_path) == 8
