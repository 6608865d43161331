"""Two users share an agent with memories and a saver: see ``tests.support.two_users``."""

from __future__ import annotations

from functools import partial

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import wrap_model_call
from langchain_core.language_models import FakeListChatModel

from crdtmem.integrations.langchain import CrdtMemory
from crdtmem.integrations.langgraph import CrdtSaver
from tests.support.two_users import Site, check_two_users


class Model(FakeListChatModel):
    def bind_tools(self, tools, **_):
        return self


def visit(place, name, site: Site, user, text, memory=None):
    seen = []

    @wrap_model_call
    def watch(request, handler):
        seen.append((request.system_message, request.messages))
        return handler(request)

    model, saver = Model(responses=[f"You said: {text}"]), CrdtSaver(site.shared)
    agent = create_agent(
        model, middleware=[memory or CrdtMemory(site.agent), watch], checkpointer=saver
    )
    config = {"configurable": {"thread_id": f"thread {hash((user, text))}"}}
    config.setdefault(place, {})[name] = user
    return agent.invoke({"messages": text}, config), seen


def as_in_the_readme(site: Site, user, text):
    memory = CrdtMemory(site.node.url, place="message")
    with memory.memory:
        return visit("configurable", "user_id", site, user, text, memory)


@pytest.mark.slow
def test_users_stay_apart_and_an_erasure_takes_exactly_one(tmp_path):
    doors = {
        "configurable": partial(visit, "configurable", "user_id"),
        "metadata": partial(visit, "metadata", "user_id"),
        "signed in": partial(visit, "configurable", "langgraph_auth_user_id"),
        "readme": as_in_the_readme,
    }
    check_two_users(tmp_path, doors)
