"""Leaves out the tests that need another environment than this one."""

from __future__ import annotations

import os
from pathlib import Path

from tests.integrations.environments import environment_of

CHOSEN = os.environ.get("TESTED_INTEGRATION", "")


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Ignore the folders of the other environments: the libraries of each conflict with others."""
    return True if environment_of(collection_path) not in ("", CHOSEN) else None
