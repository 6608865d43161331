"""The page about LangChain runs as it stands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import ROOT
from tests.support.readme import run_page


@pytest.mark.smoke
def test_page_runs(tmp_path: Path) -> None:
    assert run_page((ROOT / "docs" / "langchain.md").read_text(encoding="utf-8"), tmp_path) == 1
