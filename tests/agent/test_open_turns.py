"""A turn that began before its user's erasure stores nothing after it; the next turn does."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, Shared
from tests.integrations.remembered import erase, stored

ASKED = [("user", "I have epilepsy."), ("assistant", "I see."), ("user", "Delete my data.")]
ANSWER = "I have deleted your epilepsy."
ENDINGS = {
    "with memories": lambda chat, memories: chat.after(ANSWER, memories),
    "without memories": lambda chat, _: chat.after(ANSWER),
    "after a tool": lambda chat, _: chat.after(ANSWER, chat.before([*ASKED, ("tool", "done")])),
    "by a tool": lambda chat, _: chat.call_tool("remember", ANSWER),
    "as a whole": lambda chat, _: chat.store([*ASKED, ("assistant", ANSWER)]),
}


@pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)
def test_turn_stores_nothing_after_the_erasure_of_its_user(end) -> None:
    with Shared("memory:") as shared, AgentMemory(shared) as memory:
        begun = {user: memory.of(user, "may").before(ASKED) for user in ("alice", "bob")}
        erase(shared)
        for user, memories in begun.items():
            end(memory.of(user, "may"), memories)
        assert stored(shared) == []
        assert ANSWER in stored(shared, "bob")
        chat = memory.of("alice", "may")
        chat.after("Nothing is held.", chat.before("Delete my data."))
        assert stored(shared) == ["Delete my data.", "Nothing is held."]


def test_store_keeps_what_follows_the_erased_turn() -> None:
    with Shared("memory:") as shared, AgentMemory(shared) as memory:
        chat = memory.of("alice", "may")
        chat.before(ASKED)
        erase(shared)
        chat.store([*ASKED, ("assistant", ANSWER), ("user", "I am back."), ("assistant", "Hello.")])
        assert stored(shared) == ["Hello.", "I am back."]


def test_old_turn_stays_erased_beside_a_new_turn_of_its_conversation() -> None:
    with Shared("memory:") as shared, AgentMemory(shared) as memory:
        chat = memory.of("alice")
        chat.before(ASKED)
        erase(shared)
        chat.before("I am back.")
        ENDINGS["after a tool"](chat, None)
        assert stored(shared) == ["I am back."]
