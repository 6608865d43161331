"""Fixtures for the tests of the client."""

from __future__ import annotations

import pytest

from tests.support.depth import interfaces


@pytest.fixture(params=interfaces("unix", "websocket"))
def carrier(request: pytest.FixtureRequest) -> str:
    """Return each kind of connection to a node: socket and WebSocket."""
    return str(request.param)
