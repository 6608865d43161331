"""The table of situations in which a framework's run says something other than its raw messages.

Each framework's ``test_situations.py`` plays the rows with that framework's own means.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

import pytest

from crdtmem import AgentMemory, ModelExtractor, Shared
from tests.integrations.remembered import stored
from tests.support.scripted_model import homes_and_pets

RAW, CLEAN, FACT = "I have a viper.", "I have a cat.", "The user has a cat."
"""``RAW`` is also the text of each order to a sub-agent, and of that agent's answer."""


class Refused(Exception):
    """Raised by a guard or by a model's content filter."""


def redact(text: str) -> str:
    """Return a text without the word that must not be remembered."""
    return text.replace("viper", "cat")


class Run(NamedTuple):
    """A user's message, the model's answer, and what else happens in the run."""

    text: str
    answer: str = "Fine."
    event: str = ""


_HELLO, _LEARNED = ["Fine.", "Hi"], ["Fine.", CLEAN, FACT]
SITUATIONS = {
    "input guard": ([Run(RAW, event="block input")], []),
    "output guard": ([Run("Hi", RAW, "block output")], []),
    "content filter": ([Run(RAW, event="model refuses")], []),
    "input redaction": ([Run(RAW, event="redact input")], _LEARNED),
    "output redaction": ([Run("Hi", RAW, "redact output")], ["Hi", CLEAN]),
    "store filter": ([Run(RAW, RAW, "store filter")], [CLEAN, CLEAN, FACT]),
    "sub-agent": ([Run("Hi", event="sub-agent")], _HELLO),
    "hand-off": ([Run("Hi", event="hand-off")], _HELLO),
    "edit": ([Run(RAW, "A viper!"), Run(CLEAN, event="resend")], _LEARNED),
    "edit back": ([Run(CLEAN), Run(RAW, event="resend"), Run(CLEAN, event="resend")], _LEARNED),
    "regeneration": ([Run(CLEAN, "A viper!"), Run(CLEAN, event="resend")], _LEARNED),
    "interrupt": ([Run("Hi", event="interrupt")], _HELLO),
}
"""The runs of one conversation of Alice, and all that is stored afterwards."""


def check_situation(name: str, play: Callable[[AgentMemory, Run], Any]) -> None:
    """Play a row. ``play`` returns the model's requests."""
    runs, expected = SITUATIONS[name]
    extractor = ModelExtractor.using(lambda _, question: homes_and_pets(question), "rule")
    keep = (lambda _, text: redact(text)) if runs[0].event == "store filter" else None
    with (
        Shared("memory:") as shared,
        AgentMemory(shared, extractor, store_filter=keep, timeout_ms=60_000) as memory,
    ):
        for run in runs:
            with nullcontext() if expected else pytest.raises(Refused):
                requests = play(memory, run)
            assert memory.wait_for_learning()
        assert stored(shared) == expected
        if len(runs) > 1:
            assert CLEAN in str(requests)
            assert "viper" not in str(requests)
