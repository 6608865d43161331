"""Months of real conversation, remembered turn by turn from three regions at once."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import pytest

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.memory.memory import Memory
from tests.support.regions import Regions, in_regions

pytestmark = pytest.mark.needs_data

TOGETHER = 150
"""So many turns are said before the regions hear of each other again."""


class Turn(NamedTuple):
    """One turn of a recorded conversation."""

    conversation: str
    session: str
    name: str
    speaker: str
    text: str
    said_at: datetime

    @property
    def source(self) -> str:
        return f"{self.conversation}/{self.name}"


def turns_of(folder: Path, conversations: str) -> Iterator[Turn]:
    """Yield every turn of some recorded conversations."""
    for path in sorted(folder.glob(f"locomo/{conversations}.events.jsonl")):
        for event in read_events(path):
            body = event.body
            said_at = datetime.strptime(f"{body['session_time']} +0000", "%I:%M %p on %d %B, %Y %z")
            yield Turn(
                event.source,
                str(body["session"]),
                body["id"],
                body["speaker"],
                body["text"],
                said_at,
            )


def facts_of(memory: Memory, turn: Turn, author: str) -> Facts:
    space = memory.session(author=author).space("conversations")
    return space.facts.of(user=turn.conversation, session=turn.session)


async def remember(memory: Memory, turn: Turn, author: str) -> str:
    """Remember a turn, with where it comes from; returns the fact's id."""
    facts = facts_of(memory, turn, author)
    made = await facts.add(turn.text, key=turn.name, valid_at=turn.said_at, source=turn.source)
    return made.id


async def all_of(memory: Memory) -> list[Fact]:
    facts = memory.space("conversations").facts
    return [fact async for fact in facts.every(everybody=True)]


def timeless(facts: list[Fact]) -> list[dict[str, object]]:
    """Return facts as plain values, which compare equal in every region."""
    return [fact.as_value() for fact in facts]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("conversations", "count"), [("conv-26", 419), pytest.param("*", 2_960, marks=pytest.mark.deep)]
)
def test_conversations_reach_all_regions_without_false_conflicts(
    shared_data: Path, conversations: str, count: int
) -> None:
    turns = list(turns_of(shared_data, conversations))
    assert len(turns) == count
    # Some turns are noted by a second agent too, in another region.
    noted = {turn.source for turn in turns[::10]}

    async def speak(regions: Regions) -> dict[str, Turn]:
        known: dict[str, Turn] = {}
        for start in range(0, len(turns), TOGETHER):
            part = list(enumerate(turns[start : start + TOGETHER], start))
            said = [remember(regions[n % 3], turn, turn.speaker) for n, turn in part]
            said += [
                remember(regions[(n + 1) % 3], turn, "archivist")
                for n, turn in part
                if turn.source in noted
            ]
            names = await asyncio.gather(*said)
            known.update(zip(names, (turn for _, turn in part), strict=False))
            await regions.exchange()
        return known

    async def check_all(regions: Regions, known: dict[str, Turn]) -> None:
        first, *others = [await all_of(memory) for memory in regions.memories]
        for other in others:
            assert timeless(other) == timeless(first)
        assert {fact.id for fact in first} == known.keys()
        for fact in first:
            turn = known[fact.id]
            assert (fact.text, fact.source) == (turn.text, turn.source)
            assert (fact.user, fact.session) == (turn.conversation, turn.session)
            assert fact.valid_at_us == microseconds(turn.said_at)
            also = {"archivist"} if turn.source in noted else set()
            assert set(fact.authors) == {turn.speaker} | also
            assert not fact.contested
        counts = Counter(turn.conversation for turn in turns)
        for conversation, count in counts.items():
            facts = regions[2].space("conversations").facts.of(user=conversation)
            assert len([fact async for fact in facts.every()]) == count

    async def body(regions: Regions) -> None:
        known = await speak(regions)
        assert len(known) == len(turns)
        await check_all(regions, known)
        names = sorted(known)
        disputed, corrected, agreed = names[::37], names[1::37], names[2::37]
        for number, memory in enumerate(regions.memories[:2]):
            editor = f"editor {number}"
            for name in disputed:
                facts = facts_of(memory, known[name], editor)
                await facts.update(name, text=f"as {editor} heard it")
            for name in agreed:
                await facts_of(memory, known[name], editor).update(name, text="as all heard it")
        for name in corrected:
            await facts_of(regions[2], known[name], "editor 2").update(name, text="corrected")
        await regions.exchange()
        for memory in regions.memories:
            contested = await memory.space("conversations").facts.conflicts(everybody=True)
            assert sorted(fact.id for fact in contested) == disputed
            for fact in contested:
                assert {claim.author for claim in fact.claims} == {"editor 0", "editor 1"}
                assert {claim.source for claim in fact.claims} == {known[fact.id].source}

    in_regions(body)
