"""An audit tells what was known, decided, approved and undone under a key."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.crdt.streams.event import EventsRead
from crdtmem.errors import NotCaughtUp
from crdtmem.history.time_travel import HistoryReader
from tests.support.memories import fresh_url, with_memory


def test_audit_shows_what_was_known_approved_and_undone() -> None:
    async def scene(memory: Memory) -> None:
        facts = memory.session(author="crm").space("air").facts.of(user="eve")
        await facts.add("Eve flies economy.", key="cabin")
        calls = memory.session(author="ada").space("air", "runs").stream("calls")
        basis = await facts.assemble("Which cabin?", budget_tokens=50)
        call = await calls.publish({"tool": "book"}, kind="call", key="run-7", basis=basis)
        await facts.add("Eve flies business.", key="cabin")
        boss = memory.session(author="bob").space("air", "runs").stream("calls")
        approval = await boss.publish("yes", kind="approval", answers=call.dot)
        await boss.publish("by phone", kind="note", answers=approval.dot)
        await calls.publish({"tool": "refund"}, kind="call", key="run-7", undoes=call.dot)
        await calls.publish({"tool": "book"}, kind="call", key="run-8")
        await memory.space("air", "runs").stream("mail").publish("Sent", key="run-7")
        told = await memory.space("air", "runs").audit("run-7")
        assert [event["stream"] for event in told] == ["calls"] * 4 + ["mail"]
        booked, approved, _, refund, mail = told
        assert booked["known"] == [f"Eve flies economy. (crm, {booked['known'][0][-17:-1]})"]
        assert booked["answered_by"] == [approved["said"]] == ["approval by bob@local: yes"]
        assert booked["undone_by"] == [refund["said"]]
        assert approved["answered_by"] == ["note by bob@local: by phone"]
        assert (refund["answered_by"], refund["undone_by"], mail["known"]) == ([], [], [])

    with_memory(fresh_url(), scene)


def test_audit_names_what_cannot_be_read_of_a_basis() -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        context = str(await memory.joined())
        for basis, known in (
            ({"context": context, "facts": ["f", 5]}, ["f: not in this", "5: not in this"]),
            ({"context": "c1.x", "facts": ["f"]}, ["f: "]),
            ({"facts": ["f"]}, ["f: "]),
            ({"context": context, "facts": 5}, []),
            ("text", []),
        ):
            await stream.publish(1, key="k", headers={"basis": basis})
            (*_, event) = await memory.space("a").audit("k")
            assert len(event["known"]) == len(known)
            assert all(map(str.startswith, event["known"], known, strict=False))

    with_memory(fresh_url(), scene)


def test_audit_is_refused_while_older_events_are_missing() -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("a").stream("s").publish(1, key="k")
        read = memory.read_events

        async def lacking(*place: Any, **more: Any) -> EventsRead:
            page = await read(*place, **more)
            return EventsRead(page.events, page.cursor, ended=False, lacking=True)

        memory.read_events = lacking  # type: ignore[method-assign]
        with pytest.raises(NotCaughtUp):
            await memory.space("a").audit("k")

    with_memory(fresh_url(), scene)


def test_audit_reads_only_the_streams_with_its_key(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(memory: Memory) -> None:
        for number in range(20):
            await memory.space("a").stream(f"s{number}").publish(number, key=f"run {number % 10}")
        read, asked = memory.read_events, set[str]()

        async def noted(space: Any, stream: str, **more: Any) -> EventsRead:
            asked.add(stream)
            return await read(space, stream, **more)

        monkeypatch.setattr(memory, "read_events", noted)
        told = await memory.space("a").audit("run 7")
        assert [event["value"] for event in told] == [7, 17]
        assert asked == {"s7", "s17"}

    with_memory(fresh_url(), scene)


def test_audit_lists_every_fact_and_event_that_the_prompt_had_with_its_marks() -> None:
    async def scene(memory: Memory) -> None:
        space = memory.session(author="ada").space("desk")
        facts, stream = space.facts.of(user="ann"), space.stream("calls")
        texts = "Ann lived in Bern.", "Ann lives in Rome.", "Ann lives in Oslo."
        bern, rome, oslo = [(await facts.add(text)).id for text in texts]
        await facts.relate(rome, "replaces", bern)
        await facts.relate(oslo, "conflicts", rome)
        await stream.publish("Ann called.", key="run-1")
        await stream.publish("Bob called.", key="run-2")
        other = await space.stream("mail").publish("Cem wrote.")
        events = [*(await stream.read()).events, *(await space.stream("mail").read()).events]
        basis = await facts.assemble("Was Bern first?", budget_tokens=300, events=events)
        await stream.publish("Sent.", key="run-1", basis=basis)
        await facts.delete(oslo)
        *known, ann, bob, elsewhere = (await space.audit("run-1"))[-1]["known"]
        assert sorted([(one[:18], one.rpartition(" ")[2]) for one in known]) == [
            (texts[0], "outdated"), (texts[2], "contested"), (texts[1], "contested"),
        ]  # fmt: skip
        assert [ann, bob] == [f"event by ada@local: {name} called." for name in ("Ann", "Bob")]
        assert elsewhere == f"the event {other.dot}"

    with_memory(fresh_url(), scene)


def test_audit_reads_each_fact_of_a_basis_at_most_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each fact of a chain of replacements names the others by its verdicts."""
    reads, read = [], Memory.read

    def counted(memory: Memory, *arguments: Any, **options: Any) -> Any:
        reads.append(arguments)
        return read(memory, *arguments, **options)

    async def scene(memory: Memory) -> None:
        space = memory.space("desk")
        facts = space.facts.of(user="ada")
        ids = [(await facts.add(f"The budget is {number} euros.")).id for number in range(8)]
        for at, later in enumerate(ids):
            for earlier in ids[max(0, at - 3) : at]:
                await facts.relate(later, "replaces", earlier)
        await space.stream("calls").publish(1, key="run", basis=await facts.recall("Budget?"))
        monkeypatch.setattr(Memory, "read", counted)
        (event,) = await space.audit("run")
        assert [line.endswith("outdated") for line in event["known"]].count(True) == 7
        assert len(ids) <= len(reads) <= 2 * len(ids)

    with_memory(fresh_url(), scene)


def test_audit_reads_the_bases_of_several_events_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """At a busy node each read of the past mostly waits."""
    running, most, read = set(), [0], Memory.read

    async def counted(memory: Memory, *arguments: Any, **options: Any) -> Any:
        running.add(options["as_of"])
        most.append(len(running))
        try:
            return await read(memory, *arguments, **options)
        finally:
            running.discard(options["as_of"])

    async def scene(memory: Memory) -> None:
        space = memory.space("desk")
        facts = space.facts.of(user="ada")
        for number in range(20):
            await facts.add(f"The budget is {number} euros.", key="budget")
            await space.stream("calls").publish(1, key="run", basis=await facts.recall("Budget?"))
        monkeypatch.setattr(Memory, "read", counted)
        monkeypatch.setattr("crdtmem.api.streams.audit._FACTS_AT_ONCE", 16)
        known = [event["known"][0] for event in await space.audit("run")]
        assert [int(line.split()[3]) for line in known] == [*range(20)]
        assert max(most) == 16

    with_memory(fresh_url(), scene)


def test_audit_finds_the_time_of_a_basis_once_for_all_its_expiring_facts(monkeypatch):
    asked, time_of = [], HistoryReader._time_of

    def counted(reader, vector):
        asked.append(vector)
        return time_of(reader, vector)

    async def scene(memory: Memory) -> None:
        space = memory.space("desk")
        facts = space.facts.of(user="ada")
        for number in range(5):
            await facts.add(f"Budget {number} is spent.", ttl_ms=3_600_000)
        await space.stream("calls").publish(1, key="run", basis=await facts.recall("Budget?"))
        monkeypatch.setattr(HistoryReader, "_time_of", counted)
        (event,) = await space.audit("run")
        assert [line[:6] for line in event["known"]] == ["Budget"] * 5
        assert len(asked) == 1

    with_memory(fresh_url(), scene)
