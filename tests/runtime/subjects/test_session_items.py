"""An erasure finds a person's unmarked items of a session by the person's turns."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.integrations.transcripts import Transcript
from tests.api.erasures import is_erasure_complete
from tests.support.inside import run
from tests.support.waiting import eventually_answered

CALL = {"type": "function_call", "arguments": "insulin"}


def _user(text: Any) -> dict[str, Any]:
    return {"role": "user", "content": text}


def _answer(text: str) -> dict[str, Any]:
    return {"role": "assistant", "content": text}


def _session(memory: Memory, name: str) -> Transcript:
    return Transcript(memory, memory.session(), ("sessions",), name)


async def _turn(memory: Memory, user: str, session: str, text: str) -> None:
    await memory.space("memories").facts.of(user=user, session=session).add(text, source=USER_TURN)


@pytest.mark.slow
def test_erasure_takes_the_bytes_of_the_persons_turns_from_a_shared_session(tmp_path: Path) -> None:
    result = {"type": "function_call_output", "output": "insulin" * 200_000}
    adas = [_user([{"type": "input_text", "text": "insulin?"}]), CALL, result, _answer("insulin!")]
    bobs = [_user("tennis?"), _answer("tennis!")]

    async def scene() -> None:
        async with Memory.open(tmp_path / "agents.db") as memory:
            await _session(memory, "group").extend([*bobs, *adas, *bobs])
            await _turn(memory, "ada", "group", "insulin?")
            listed = await memory.mentions(about="ada")
            assert len([one for one in listed if one.space == ("sessions",)]) == len(adas)
            await memory.erase("ada", reason="asked")
            assert await _session(memory, "group").last() == bobs * 2
            await eventually_answered(lambda: is_erasure_complete(memory), "erased bytes")

    run(scene)
    stored = b"".join([path.read_bytes() for path in tmp_path.iterdir() if path.is_file()])
    assert (b"insulin" in stored, b"tennis" in stored) == (False, True)


@pytest.mark.parametrize(
    ("session", "items", "kept"),
    [
        ("other", [_user("Yes"), _answer("Ok")], [0, 1]),
        ("group", [_user("Yes"), _answer("Ok"), _user("Yes"), _answer("Ok")], [0, 1, 2, 3]),
        ("group", [_user("Bob's"), _user("Yes"), _answer("For Bob")], [0, 2]),
        ("group", [_user("Yes"), _answer("Ok"), _user("Bob's" * 60_000), _answer("Bob")], [2, 3]),
    ],
    ids=["another session", "said by two", "overlapping runs", "large message"],
)
def test_items_that_may_be_another_users_stay(
    session: str, items: list[Any], kept: list[int]
) -> None:
    async def scene() -> None:
        async with Memory.open("memory:") as memory:
            await _session(memory, session).extend(items)
            await _turn(memory, "ada", "group", "Yes")
            await memory.erase("ada", reason="asked")
            assert await _session(memory, session).last() == [items[at] for at in kept]

    run(scene)
