"""The page about Redis runs as it stands, and the report in ``docs/bridges.md`` is its output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import ROOT
from tests.support.readme import blocks, run_page
from tests.support.servers import Redis, program


@pytest.mark.smoke
@pytest.mark.timeout(300)  # It starts a node and eleven commands.
@pytest.mark.usefixtures("keys")
def test_page_runs(server: Redis, tmp_path: Path) -> None:
    client = Path(program("redis-server")).with_name("redis-cli")
    page = (ROOT / "docs" / "redis.md").read_text(encoding="utf-8")
    page = page.replace("redis://localhost:6379", server.url)
    assert run_page(page.replace("$ redis-cli", f"$ {client} -s {server.socket}"), tmp_path)


@pytest.mark.smoke
def test_report_on_page_about_bridges_has_lines_that_page_about_redis_checks() -> None:
    def report_of(name: str) -> list[str]:
        found = blocks((ROOT / "docs" / name).read_text(encoding="utf-8"))
        (report,) = [block.text for block in found if ", mended" in block.text]
        return [line for line in report.splitlines() if ", mended" in line or "verified" in line]

    assert report_of("bridges.md") == report_of("redis.md")
