"""Prepares a folder in which the programs of the page on TypeScript find their packages."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.servers import typescript_packages


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with ``node_modules``, whose programs send nothing to a registry or to mem0."""
    (tmp_path / "node_modules").symlink_to(typescript_packages())
    monkeypatch.setenv("npm_config_offline", "true")
    monkeypatch.setenv("npm_config_update_notifier", "false")
    monkeypatch.setenv("MEM0_TELEMETRY", "false")
    return tmp_path
