"""Imported conversations become one user's turns, once, and stay deleted."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import AgentMemory, Memory, Policy
from crdtmem.agent import imported_turns
from crdtmem.agent.imported_turns import import_turns
from crdtmem.api.facts import Fact
from crdtmem.api.transfer.export import to_json
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.errors import InvalidValue, QuotaExceeded
from tests.api.transfer.importing.event_files import write_lines

APRIL_S = 1_680_516_000
ALLERGY = ("user", "I am allergic to peanuts.")
NOTED = ("assistant", "I will avoid them.")
HOME = ("user", "I live in Oslo.")


def chatgpt(name: str, *said: tuple[str, str], at_s: int | None = APRIL_S) -> dict[str, Any]:
    mapping = {
        f"{name}{at}": {
            "parent": f"{name}{at - 1}",
            "message": {
                "id": f"{name}{at}",
                "author": {"role": role},
                "create_time": at_s and at_s + at,
                "content": {"content_type": "text", "parts": [text]},
            },
        }
        for at, (role, text) in enumerate(said)
    }
    return {"id": name, "mapping": mapping, "current_node": [*mapping][-1]}


class Desk:
    """A memory with an agent, and a file to import."""

    def __init__(self, memory: Memory, folder: Path) -> None:
        self.memory, self.agent = memory, AgentMemory(memory)
        self.alice = memory.space("memories").facts.of(user="alice")
        self._path = folder / "conversations.json"

    async def load(self, *talks: Any, user: str = "alice") -> ImportTotals:
        self._path.write_text(json.dumps(talks), encoding="utf-8")
        return await import_turns(self.agent, user, read_events(self._path))

    async def turns(self) -> dict[str, Fact]:
        return {str(one): one for one in await self.alice.get_all()}


def play(folder: Path, scenario: Callable[[Desk], Awaitable[None]]) -> None:
    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            desk = Desk(memory, folder)
            async with desk.agent:
                await scenario(desk)

    asyncio.run(run())


def test_messages_become_turns_with_their_times_and_sessions(tmp_path: Path) -> None:
    async def scenario(desk: Desk) -> None:
        cited = ("assistant", f"{NOTED[1]} \ue200cite\ue202turn0search1\ue201")
        first = chatgpt("a", ("system", "Be kind."), ALLERGY, ("tool", "42"), cited)
        totals = await desk.load(first, chatgpt("b", HOME))
        assert (totals.events, totals.repeated, [*totals.skipped.values()]) == (3, 0, [2])
        assert {
            text: (one.source, one.session, one.valid_at_us)
            for text, one in (await desk.turns()).items()
        } == {
            ALLERGY[1]: ("turn:user", "a", (APRIL_S + 1) * 10**6),
            NOTED[1]: ("turn:assistant", "a", (APRIL_S + 3) * 10**6),
            HOME[1]: ("turn:user", "b", APRIL_S * 10**6),
        }
        for user in ("alice", "bob"):
            memories = await desk.agent.of(user, "c").abefore("Am I allergic?", store=False)
            assert ("peanuts" in memories.text) == (user == "alice")

    play(tmp_path, scenario)


@pytest.mark.slow
def test_newest_conversation_is_the_previous_one(tmp_path: Path) -> None:
    async def scenario(desk: Desk) -> None:
        old = [("user", f"My bean number {number} has grown well.") for number in range(42)]
        await desk.load(chatgpt("a", ALLERGY, at_s=APRIL_S + 999), chatgpt("b", *old))
        memories = await desk.agent.of("alice", "c").abefore("Where were we?", store=False)
        assert "peanuts" in memories.text

    play(tmp_path, scenario)


def test_import_that_a_quota_has_stopped_goes_on(tmp_path: Path) -> None:
    async def scenario(desk: Desk) -> None:
        talk, space = chatgpt("a", ALLERGY, NOTED, HOME), desk.memory.space("memories")
        await space.set_policy(Policy(quota_keys=2))
        with pytest.raises(QuotaExceeded, match=r"conversations\.json, item 1"):
            await desk.load(talk)
        await space.set_policy(Policy())
        assert (await desk.load(talk)).events == len(await desk.alice.get_all()) == 3

    play(tmp_path, scenario)


def test_long_message_is_stored_in_parts_and_attachment_is_not(tmp_path: Path) -> None:
    async def scenario(desk: Desk) -> None:
        text = " ".join(f"Sentence {number}." for number in range(400))
        messages = [
            {"uuid": "s", "sender": "system", "text": "Be kind."},
            {"uuid": "l", "sender": "human", "text": "x" * 1_000_001},
            {"uuid": "m", "sender": "human", "text": text,
             "attachments": [{"extracted_content": "I am a stranger."}]},
        ]  # fmt: skip
        totals = await desk.load({"uuid": "a", "chat_messages": messages})
        assert (totals.events, len(totals.skipped)) == (1, 2)
        assert "item 1: a message has 1,000,001" in totals.refused[0].message
        assert " ".join(sorted(await desk.turns())) == text
        assert len(await desk.turns()) == 2

    play(tmp_path, scenario)


def test_later_export_adds_only_new_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(imported_turns, "_MOST_MESSAGES", 1)

    async def scenario(desk: Desk) -> None:
        await desk.load(chatgpt("a", ALLERGY))
        for repeated in (1, 4):
            totals = await desk.load(chatgpt("a", ALLERGY, NOTED, HOME, HOME))
            assert (totals.events, totals.repeated) == (4, repeated)
            assert len(await desk.alice.get_all()) == 4
        assert (await desk.load(chatgpt("a", ALLERGY), user="bob")).repeated == 0

    play(tmp_path, scenario)


def test_forgotten_message_stays_out_with_its_new_answer(tmp_path: Path) -> None:
    async def scenario(desk: Desk) -> None:
        await desk.load(chatgpt("a", ALLERGY))
        await desk.agent.of("alice").aforget((await desk.turns())[ALLERGY[1]].id)
        totals = await desk.load(chatgpt("a", ALLERGY, NOTED, HOME))
        assert [*await desk.turns()] == [HOME[1]]
        assert (totals.events, totals.repeated, [*totals.skipped.values()]) == (2, 1, [1])

    play(tmp_path, scenario)


def test_purged_conversation_stays_out_of_a_memory_without_its_history(tmp_path: Path) -> None:
    async def scenario(desk: Desk) -> None:
        talks = chatgpt("a", ALLERGY, NOTED), chatgpt("b", HOME)
        await desk.load(*talks)
        await desk.alice.of(session="a").delete_all()
        async with await Memory.open("memory:", tune_gc=False) as copy:
            records = [to_json(one) async for one in desk.memory.export(("memories",))]
            await import_events(copy, read_events(write_lines(tmp_path / "a.jsonl", *records)), ())
            other = Desk(copy, tmp_path)
            async with other.agent:
                assert (await other.load(*talks)).repeated == 3
            assert [*await other.turns()] == [HOME[1]]

    play(tmp_path, scenario)


@pytest.mark.parametrize("at_s", [APRIL_S, None])
def test_erased_user_does_not_return(tmp_path: Path, at_s: int | None) -> None:
    async def scenario(desk: Desk) -> None:
        talk = chatgpt("a", ALLERGY, NOTED, at_s=at_s)
        for user in ("alice", "bob"):
            assert (await desk.load(talk, user=user)).events == 2
        await desk.memory.erase("alice", reason="asked")
        totals = await desk.load(talk)
        assert (totals.events, [*totals.skipped.values()]) == (0, [2])
        left = repr([one async for one in desk.memory.export(("memories",))])
        assert "alice" not in left
        assert left.count("peanuts") == 1

    play(tmp_path, scenario)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ({"text": "Tea at four."}, "is no message"),
        ({"role": "user", "content": "Hi", "user_id": "bob"}, "is a message of the user 'bob'"),
    ],
)
def test_what_is_not_the_users_message_ends_the_import(
    tmp_path: Path, line: dict[str, Any], reason: str
) -> None:
    async def scenario(desk: Desk) -> None:
        listed = {"messages": [{"role": "user", "content": HOME[1]}]}
        with pytest.raises(InvalidValue, match=f"item 2 {reason}.*; 0 events are written"):
            await desk.load(listed, line)
        assert [(await desk.load(listed)).repeated for _ in range(2)] == [0, 1]
        assert [*await desk.turns()] == [HOME[1]]

    play(tmp_path, scenario)
