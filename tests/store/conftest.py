"""The fixture that runs a test with each store engine."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from crdtmem.store import ENGINES
from tests.support.store_places import Place, place_of

_ENGINES = [
    # Each test makes a schema of its own, which takes a while.
    pytest.param(name, marks=pytest.mark.slow if name == "postgresql" else ())
    for name in sorted(ENGINES)
]


@pytest.fixture(params=_ENGINES)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    """Yield a place for a store, once per engine; its store is closed at the end."""
    found = place_of(request.param, tmp_path)
    yield found
    if found.store is not None:
        found.store.close()
