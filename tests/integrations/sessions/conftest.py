"""Gives each test of sessions a home that no machine has."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import needs


@pytest.fixture(autouse=True)
def _homes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    needs("git")
    monkeypatch.setenv("HOME", str(tmp_path / "nobody"))
