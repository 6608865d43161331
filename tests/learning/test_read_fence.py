"""A learner stores nothing that its model has read before an erasure."""

from __future__ import annotations

import pytest

from crdtmem import AgentMemory, NewFact, Shared
from tests.integrations.remembered import stored

NAME, NEWS = "Nora Quillfeather", "She is in hospital."


class Resolving:
    """Replaces "she" by a name that it was shown, and erases a person during its first call."""

    name, version = "rule", ""

    def __init__(self, shared, erased):
        self.calls, self._shared, self._erased = 0, shared, erased

    async def extract(self, turn, before, known):
        if turn.text != NEWS:
            return []
        self.calls += 1
        if self.calls == 1:
            await self._shared.ask(self._erase)
        is_named = NAME in str([*map(str, (*before, *known))])
        return [NewFact(f"{NAME if is_named else 'A friend'} is in hospital.")]

    async def _erase(self, memory):
        places = await memory.mentions(self._erased)
        await memory.erase("p-9", reason="asked", places=places, derived=True)


@pytest.mark.parametrize("read_in", ["an earlier turn", "a known fact"])
@pytest.mark.parametrize(
    ("erased", "calls", "person"), [(NAME, 2, "A friend"), ("Somebody Else", 1, NAME)]
)
def test_model_is_asked_again_only_if_it_has_read_erased_text(read_in, erased, calls, person):
    with Shared("memory:") as shared:
        with AgentMemory(
            shared, extractor := Resolving(shared, erased), timeout_ms=60_000
        ) as memory:
            chat = memory.of("alice", "may")
            (chat.before if read_in == "an earlier turn" else chat.remember)(f"I know {NAME}.")
            assert memory.wait_for_learning()
            chat.before(NEWS)
            assert memory.wait_for_learning()
        assert extractor.calls == calls
        assert [one for one in stored(shared) if "know" not in one] == sorted(
            [f"{person} is in hospital.", NEWS]
        )
