"""deepagents' summary of one region hides no turn of another from the model."""

from __future__ import annotations

import pytest
from deepagents import create_deep_agent
from deepagents.backends import StateBackend
from deepagents.middleware.summarization import SummarizationMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult

from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.testing import Regions

WORDS = [f"word{number}x" for number in range(12)]


class Echo(BaseChatModel):
    """Answers "?", and the request for a summary, with all the words in its prompt."""

    @property
    def _llm_type(self):
        return "echo"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, **options):
        prompt = " ".join(one.text for one in messages)
        answer = "Noted." if messages[-1].text in WORDS else " ".join(filter(prompt.count, WORDS))
        return ChatResult(generations=[ChatGeneration(message=AIMessage(answer))])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("turns", [(1, 6), (6, 1), (5, 6)])
def test_prompt_has_the_turns_of_both_regions_after_summaries(turns):
    def agent(name):
        limits = {"trigger": ("messages", 7), "keep": ("messages", 2)}
        summaries = SummarizationMiddleware(Echo(), backend=StateBackend(), **limits)
        saver = CrdtSaver(regions.shared(name))
        return create_deep_agent(Echo(), middleware=[summaries], checkpointer=saver)

    def say(graph, text):
        return graph.invoke({"messages": text}, config)["messages"][-1].text

    config, words = {"configurable": {"thread_id": "t"}}, iter(WORDS)
    with Regions("eu", "us") as regions:
        eu, us = map(agent, regions)
        say(eu, next(words))
        regions.converge()
        regions.cut("eu")
        for graph, count in zip((eu, us), turns, strict=True):
            for _ in range(count):
                say(graph, next(words))
        regions.heal()
        regions.converge()
        assert say(us, "?").split() == WORDS[: 1 + sum(turns)]
        assert us.checkpointer.get_tuple(config).checkpoint["channel_values"][
            "_summarization_event"
        ]
