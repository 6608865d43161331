"""Two users share an agent with memories: see ``tests.support.two_users``."""

from __future__ import annotations

import pytest
from pydantic_ai import Agent, ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel

from crdtmem.integrations.pydantic_ai import CrdtMemory
from tests.support.two_users import Site, check_two_users


def visit(site: Site, user, text):
    seen = []

    def respond(messages, info):
        seen.append((messages, info.instructions))
        return ModelResponse([TextPart(f"You said: {text}")])

    agent = Agent(FunctionModel(respond), capabilities=[CrdtMemory(site.agent)])
    agent.run_sync(text, user_id=user)
    return seen


@pytest.mark.slow
def test_users_stay_apart_and_an_erasure_takes_exactly_one(tmp_path):
    check_two_users(tmp_path, {"run": visit})
