"""Reads what the memory adapter of an agent framework has stored."""

from __future__ import annotations

from crdtmem import Shared


def stored(shared: Shared, user: str = "alice") -> list[str]:
    """Return the texts of a user's turns and facts, sorted."""
    facts = shared.run(lambda memory: memory.space("memories").facts.of(user=user).get_all())
    return sorted(fact.text for fact in facts)


def assert_answer_rests_on_oslo(shared: Shared, conversation: str) -> None:
    """Assert that the audit of a conversation's only answer names the fact, and its turn."""
    (event,) = shared.run(lambda memory: memory.space("memories").audit(conversation))
    assert event["said"].endswith("All right.")
    (known,) = [line for line in event["known"] if line.startswith("The user lives in Oslo.")]
    assert "learned from: I moved to Oslo." in known


def erase(shared: Shared) -> None:
    """Erase Alice."""
    shared.run(lambda memory: memory.erase("alice", reason="asked in the chat"))


def erasing_tool(shared: Shared):
    """Return an agent's tool that erases Alice."""

    async def delete_my_data() -> str:
        """Erase the user."""
        return await shared.ask(lambda memory: memory.erase("alice", reason="asked in the chat"))

    return delete_my_data


def tea_drinker(memory, **scope):
    """Store that Alice drinks tea, and return the id of that fact."""
    chat = memory.of("alice", **scope)
    chat.remember("The user drinks tea.")
    return chat.find("tea")[0].id


def assert_same_in_all_calls(shared: Shared, texts: list[str]) -> None:
    """Check the memories of a turn that remembers "Likes juice." and then forgets the tea."""
    first, second, third = texts
    assert "drinks tea" in first
    assert first == second == third
    assert stored(shared) == ["A drink?", "All right.", "Likes juice."]


_REQUEST, _REST = "Scratch what I told you about my epilepsy.", "I live in Oslo."
SCRATCH = f"{_REQUEST} {_REST}"
"""A message that asks to forget in words that no list of phrases has."""


def forgetting_epilepsy(memory, **scope) -> dict[str, str]:
    """Store that Alice has epilepsy, and return the arguments of ``forget`` for ``SCRATCH``."""
    chat = memory.of("alice", **scope)
    chat.remember("The user has epilepsy.")
    return {"memory_id": chat.find("epilepsy")[0].id, "request": _REQUEST}


def assert_request_is_not_stored(shared: Shared, schema: dict) -> None:
    """Check the schema of ``forget`` that a model got, and what is stored of ``SCRATCH``."""
    assert [*schema["properties"]] == schema["required"] == ["memory_id", "request"]
    texts = " ".join(stored(shared))
    assert "epilepsy" not in texts, texts
    assert _REST in texts, texts
