"""Marks for a provider's cache stand before the memories, within the provider's rules."""

from __future__ import annotations

import copy
from dataclasses import dataclass

import pytest

from crdtmem import Memories
from crdtmem.agent import mark_in, openai_mark, with_breakpoints

CLAUDE = {"cache_control": {"type": "ephemeral"}}
GPT = {"prompt_cache_breakpoint": {"mode": "explicit"}}
BESIDE = Memories("Likes tea.", place="message")


def talk(*roles):
    return [{"role": role, "content": f"Text {at}"} for at, role in enumerate(roles)]


def marked(messages):
    return [at for at, one in enumerate(messages) if mark_in([one])]


@pytest.mark.parametrize(("mark", "places"), [(CLAUDE, [7]), (GPT, [4, 6])])
def test_history_is_marked_in_a_copy(mark, places):
    turn = "user", "assistant"
    messages = talk("system", *turn, "user", *turn, *turn, "user", "user")
    given = copy.deepcopy(messages)
    assert marked(BESIDE.added_to(messages, cache_mark=mark)) == places
    assert messages == given


@pytest.mark.parametrize("mark", [CLAUDE, GPT])
def test_first_message_and_system_prompt_get_no_mark(mark):
    assert marked(BESIDE.added_to(talk("system", "user"), cache_mark=mark)) == []
    history = talk("user", "assistant", "user")
    assert marked(Memories("Likes tea.").added_to(history, cache_mark=mark)) == []


def test_thought_and_empty_answer_get_no_mark():
    messages = talk("user", "assistant", "assistant", "user")
    messages[1]["content"], messages[2]["content"] = [{"type": "thinking", "thinking": "Hm."}], " "
    assert marked(with_breakpoints(messages, 3, CLAUDE)) == [0]


@pytest.mark.parametrize(("elsewhere", "places"), [(2, [1]), (3, [])])
def test_anthropics_limit_counts_marks_within_results_of_tools(elsewhere, places):
    result = {"type": "tool_result", "content": [{"type": "text", "text": "Rain.", **CLAUDE}]}
    messages = [*talk("user", "assistant", "user"), {"role": "user", "content": [result]}]
    assert marked(with_breakpoints(messages, 2, CLAUDE, elsewhere=elsewhere)[:3]) == places


@pytest.mark.parametrize(
    ("model", "options", "is_marked"),
    [
        ("gpt-5.6-terra", None, True), ("openai/gpt-6", None, True), ("gpt-5.10", None, True),
        ("gpt-5.5", None, False), ("gpt-4.1", None, False), ("gpt-35-turbo", None, False),
        ("deployment", {"ttl": "30m"}, True), ("gpt-6", {"mode": "explicit"}, False),
    ],
)  # fmt: skip
def test_only_models_with_automatic_breakpoints_get_openais_mark(model, options, is_marked):
    assert openai_mark(model, options) == (GPT if is_marked else None)


@dataclass
class Said:
    role: str
    content: str


class Plain:
    role, content = "developer", "Be brief."


def test_memories_extend_a_system_message_of_any_type():
    memories, text = Memories("Likes tea."), "Be brief.\n\nLikes tea."
    assert memories.added_to([Said("system", "Be brief.")]) == [Said("system", text)]
    assert memories.added_to(["Hi", Plain()])[1:] == [{"role": "developer", "content": text}]
