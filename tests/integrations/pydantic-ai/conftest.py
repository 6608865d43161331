"""Closes the event loop that ``run_sync`` of Pydantic AI leaves open."""

from tests.integrations.openai.conftest import default_loop  # noqa: F401
