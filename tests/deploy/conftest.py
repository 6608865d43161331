"""Gives the tests that are marked ``containers`` the image of this tree."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.images import build
from tests.deploy.sandbox import sandbox


@pytest.fixture(scope="session")
def images() -> Iterator[Path]:
    """Return a store with the image of this tree; ``TESTED_IMAGES`` names one that stays."""
    kept = os.environ.get("TESTED_IMAGES")
    with sandbox(Path(kept).absolute() if kept else None, builds=True) as builder:
        build(builder)
        yield builder.images
