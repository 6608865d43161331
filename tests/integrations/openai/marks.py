"""Marks for the Agents SDK's own behaviour."""

from __future__ import annotations

import pytest

repeats_run_sync = pytest.mark.filterwarnings(
    "ignore:asynchronous generator .* was scheduled after loop.shutdown_asyncgens:ResourceWarning"
)
"""For a test that calls ``Runner.run_sync`` more than once.

Each call ends with ``shutdown_asyncgens`` on a loop that the next call uses again. Every run of
the SDK starts generators, so asyncio warns from the second call on, also without crdtmem.
"""
