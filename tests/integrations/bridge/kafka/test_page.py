"""The page about Kafka runs as it stands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import ROOT
from tests.support.readme import run_page
from tests.support.servers import Kafka


@pytest.mark.smoke
@pytest.mark.timeout(300)  # It may have to start the broker.
def test_page_runs(server: Kafka, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "kafka-bridge.md").read_text(encoding="utf-8")
    # Other tests share the broker, so this one has a prefix of its own.
    page = page.replace("--space team", "--space team --into page")
    page = page.replace("crdtmem.team.runs", "page.team.runs")
    page = page.replace("kafka://localhost:9092", f"kafka://localhost:{server.port}")
    assert run_page(page, tmp_path)
