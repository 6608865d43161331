"""Reads one section of a page whose sections need different environments."""

from __future__ import annotations

from tests.support.capabilities import ROOT


def section(page: str, heading: str) -> str:
    """Return the text under a second-level heading of a page in ``docs``."""
    _, found, rest = (ROOT / "docs" / page).read_text("utf-8").partition(f"\n## {heading}\n")
    assert found, f"{page} has no section {heading!r}"
    return rest.partition("\n## ")[0]
