"""``undo`` gives back what places held before an author wrote there."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from copy import copy
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import Memory, Policy, SyncMemory
from crdtmem.api.undo.places import GAP_REASON
from crdtmem.api.undo.run import CUT
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed
from crdtmem.replica.transaction import Committed, Transaction
from tests.history.past_worlds import PastWorld
from tests.support.deeds import DEEDS, deed_of, value_of
from tests.support.waiting import eventually_answered, wait_until


@pytest.fixture(scope="module")
def memory() -> Iterator[SyncMemory]:
    """Yield an embedded memory; the tests of the command use a client."""
    with SyncMemory.open("memory:") as opened:
        yield opened


_PLAN = st.lists(st.tuples(st.booleans(), st.integers(0, 7), st.integers(0, 2)), max_size=5)


def _now(memory: Memory) -> int:
    """Return a time after all earlier writes and before all later ones."""
    moment = memory.now_us() + 1
    while memory.now_us() <= moment:
        pass
    return moment


@given(st.sampled_from(sorted(DEEDS)), _PLAN, _PLAN, _PLAN)
def test_undo_gives_the_state_without_the_author(
    datatype: str, first: Any, second: Any, third: Any
) -> None:
    async def run() -> None:
        async with (
            await Memory.open("memory:") as memory,
            await Memory.open("memory:") as without,
        ):
            moments: list[int] = []
            wrote = False
            for plan in (first, second, third):
                moments.append(_now(memory))
                for by_agent, which, n in plan:
                    late = len(moments) > 1
                    deed = deed_of(datatype, which, any_time=wrote and not by_agent)
                    if deed is None:
                        continue
                    author = "agent" if by_agent else "ada"
                    await deed(memory.session(author=author).space("s"), n)
                    wrote |= late and by_agent
                    if not (late and by_agent):
                        await deed(without.session(author=author).space("s"), n)
            _now(memory)
            ops = memory.session(author="ops")
            before = await value_of(memory, datatype)
            await ops.undo(author="agent", since=moments[1], dry_run=True)
            assert await value_of(memory, datatype) == before
            # First the last writes, then those before them: as if all had been undone at once.
            await ops.undo(author="agent", since=moments[2])
            undone = await ops.undo(author="agent", since=moments[1])
            if any(one.left for one in undone):
                assert datatype == "document"
                return
            assert await value_of(memory, datatype) == await value_of(without, datatype)
            for since in moments[1:]:
                again = await ops.undo(author="agent", since=since)
                assert [one.undone for one in again if one.undone] == []
            assert await value_of(memory, datatype) == await value_of(without, datatype)

    asyncio.run(run())


def test_write_during_an_undo_is_never_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            ada, agent, bob = (
                memory.session(author=name).space("s") for name in ("ada", "agent", "bob")
            )
            await ada.put_many({"city": "Rome", "days": 3})
            since = _now(memory)
            await agent.put_many({"city": "Oslo", "days": 9})
            ops = memory.session(author="ops")
            commit = ops.commit

            async def late(transaction: Transaction) -> Committed:
                monkeypatch.setattr(ops, "commit", commit)
                await bob.put("city", "Paris")
                return await commit(transaction)

            monkeypatch.setattr(ops, "commit", late)
            city, days = await ops.undo(author="agent", since=since)
            assert (city.undone, list(city.left)) == ((), ["bob has changed it since"])
            assert (days.undone, days.left) == ((None,), {})
            assert await ada.get_many(["city", "days"]) == ["Paris", 3]

    asyncio.run(run())


def test_undo_lists_what_the_history_no_longer_holds() -> None:
    async def run() -> None:
        world = await PastWorld.open()
        memory = world.memory
        ada, agent = (memory.session(author=name).space("s") for name in ("ada", "agent"))
        await ada.put_many({"old": 1, "later": 1})
        since = _now(memory)
        await agent.put("old", 2)
        await world.cut()
        await agent.put("later", 2)
        await agent.put("new", 2)
        undone = await memory.undo(author="agent", since=since)
        assert {one.key: (one.undone, one.left) for one in undone} == {
            "": ((), {CUT: (None,)}),
            "old": ((), {GAP_REASON: (None,)}),
            "later": ((None,), {}),
            "new": ((None,), {}),
        }
        assert await ada.get_many(["old", "later", "new"]) == [2, 1, None]
        await memory.close()

    asyncio.run(run())


def test_undo_by_two_nodes_at_a_time_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        world = await PastWorld.open()
        memory, other = world.memory, world.others[0]
        ada, agent = (memory.session(author=name).space("s") for name in ("ada", "agent"))
        await ada.counter("visits").increment(5)
        await ada.log("days").append("Monday")
        since = _now(memory)
        await agent.counter("visits").increment(3)
        await agent.log("days").pop()
        await world.note()
        await world.learn(1, 0)
        ops = memory.session(author="ops")
        commit = ops.commit

        async def twice(transaction: Transaction) -> Committed:
            twin = copy(transaction)
            twin.steps = [*transaction.steps]
            # The copy of the memory is the later one, which it has to take back.
            other.now_us = memory.now_us() - 5_000
            other.commit(twin.finalize(DEFAULT_LIMITS))
            return await commit(transaction)

        monkeypatch.setattr(ops, "commit", twice)
        await ops.undo(author="agent", since=since)
        await world.note()
        await world.join(1)

        async def is_settled() -> bool:
            return await ada.counter("visits").get() == 5 and len(await ada.log("days").get()) == 1

        await eventually_answered(is_settled, "one undo")
        assert await memory.undo(author="agent", since=since) == []
        await memory.close()

    asyncio.run(run())


def _moment() -> int:
    """Return a time after all earlier writes and before all later ones."""
    moment = time.time_ns() // 1_000 + 1
    while time.time_ns() // 1_000 <= moment:
        pass
    return moment


def test_undo_leaves_what_another_author_has_written_since(memory: SyncMemory) -> None:
    ada, bob, agent = (
        memory.session(author=name).space("plans") for name in ["ada", "bob", "agent"]
    )
    ada.put("city", "Rome")
    ada.map("trip").update({"days": 3, "hotel": "Miramar"})
    since = _moment()
    agent.put("city", "Oslo")
    agent.map("trip").update({"days": 9, "hotel": "Ritz"})
    bob.put("city", "Paris")
    bob.map("trip").set("days", 4)
    city, trip = memory.undo(author="agent", since=since, space="plans")
    reason = "bob has changed it since"
    assert (city.key, city.undone, city.left) == ("city", (), {reason: (None,)})
    assert (trip.key, trip.undone, trip.left) == ("trip", (["hotel"],), {reason: (["days"],)})
    assert ada.get("city") == "Paris"
    assert ada.map("trip").get() == {"days": 4, "hotel": "Miramar"}


def test_undo_removes_only_the_authors_value_beside_a_concurrent_one(memory: SyncMemory) -> None:
    agent, bob = (memory.session(author=name).space("beside") for name in ("agent", "bob"))
    since = _moment()
    agent.put("city", "Oslo")
    bob.register("city").set("Paris", observed=Observed(()))
    memory.undo(author="agent", since=since, space="beside")
    assert [one.value for one in bob.register("city").read().siblings] == ["Paris"]


def test_undo_needs_the_trust_of_the_author_and_gives_back_that_of_the_value(
    memory: SyncMemory,
) -> None:
    facts = memory.session(author="ada").space("trusted").facts.of(user="u")
    tea = facts.add("Likes tea.", key="drink").id
    since = _moment()
    agent = memory.session(author="agent", trust=5).space("trusted").facts.of(user="u")
    agent.add("Likes rum.", key="drink")
    (left,) = memory.undo(author="agent", since=since, space="trusted")
    assert list(left.left) == ["it was written with a trust of 5: undo it with at least that trust"]
    ops = memory.session(author="ops", trust=9)
    assert ops.undo(author="agent", since=since, space="trusted")[0].undone == ("claim",)
    back = facts.get(tea)
    assert back is not None
    assert (back.text, back.trust, back.contested) == ("Likes tea.", 0, False)
    facts.add("Likes milk.", key="drink")
    assert [fact.text for fact in facts.get_all()] == ["Likes milk."]


def test_undo_can_be_undone(memory: SyncMemory) -> None:
    ada, agent = (memory.session(author=name).space("again") for name in ("ada", "agent"))
    ada.counter("visits").increment(5)
    since = _moment()
    agent.put("city", "Oslo")
    agent.counter("visits").increment(3)
    agent.log("days").append("Monday")

    def held() -> tuple[object, ...]:
        return ada.get("city"), ada.counter("visits").get(), ada.log("days").get()

    undoing = _moment()
    memory.session(author="ops").undo(author="agent", since=since, space="again")
    assert held() == (None, 5, [])
    memory.undo(author="ops", since=undoing, space="again")
    assert held() == ("Oslo", 8, ["Monday"])
    memory.session(author="ops").undo(author="agent", since=since, space="again")
    assert held() == (None, 5, [])


def test_policy_of_the_author_is_taken_back(memory: SyncMemory) -> None:
    space = memory.session(author="ada").space("ruled")
    space.set_policy(Policy(resolver="union"))
    since = _moment()
    memory.session(author="agent").space("ruled").set_policy(Policy(quota_keys=1))
    memory.undo(author="agent", since=since)
    assert space.policy() == Policy(resolver="union")


def test_undo_leaves_the_offsets_of_a_kafka_group_and_restores_other_attributes() -> None:
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        stream = memory.session(author="ada").space("shop").stream("orders")
        stream.set("offsets billing", [[1, 0, 9, 9, ""]])
        stream.set("owner", "ada")
        memory.undo(author="ada", since=1)
        held = memory.space("shop").handle("stream", "orders").get()
        assert list(held["attributes"]) == ["offsets billing"]


def test_undone_event_is_answered_by_one_that_names_it(memory: SyncMemory) -> None:
    stream = memory.session(author="agent").space("events").stream("runs")
    since = _moment()
    bad = stream.publish({"tool": "pay"}, kind="call", key="run-7")
    for _ in range(2):
        memory.undo(author="agent", since=since, space="events")
    _, undo = stream.read().events
    assert (undo.kind, undo.key, undo.headers) == ("undo", "run-7", {"undoes": bad.dot})


@pytest.mark.parametrize(("editor", "path"), [("agent", "old.txt"), ("bob", "new.txt")])
def test_renamed_file_is_read_where_it_is_listed(
    memory: SyncMemory, editor: str, path: str
) -> None:
    memory.session(author="ada").space(editor).files.write("old.txt", "one\n")
    since = _moment()
    memory.session(author="agent").space(editor).files.rename("old.txt", "new.txt")
    memory.session(author=editor).space(editor).files.write("new.txt", "one\ntwo\n")
    memory.undo(author="agent", since=since, space=editor)
    files = memory.space(editor).files
    assert [file.path for file in files.list()] == [path]
    assert files.read(path) == ("one\n" if editor == "agent" else "one\ntwo\n")


@pytest.mark.parametrize("planted", [["bad"], ["bad", "worse"], [None]])
def test_undone_write_stays_away_when_an_earlier_author_is_undone(
    memory: SyncMemory, planted: list[str | None]
) -> None:
    name = f"both {planted}"
    ada, bob, eve = (memory.session(author=one).space(name) for one in ("ada", "bob", "eve"))
    ada.put("k", "first")
    since = _moment()
    bob.put("k", "second")
    for value in planted:
        eve.put("k", value) if value else eve.delete("k")
    for author, left in (("eve", "second"), ("bob", "first")):
        memory.session(author="ops").undo(author=author, since=since, space=name)
        assert ada.get("k") == left


def test_file_returns_with_its_record_or_stays_as_it_is(memory: SyncMemory) -> None:
    ada, agent, bob = (
        memory.session(author=name).space("files") for name in ["ada", "agent", "bob"]
    )
    for path in ("a.txt", "b.txt"):
        ada.files.write(path, "one\ntwo\n")
    since = _moment()
    for path in ("a.txt", "b.txt", "c.txt"):
        agent.files.write(path, "one\nBAD\n")
    bob.files.write("b.txt", "one\nBAD\nthree\n")
    memory.undo(author="agent", since=since, space="files")
    assert [file.path for file in ada.files.list()] == ["a.txt", "b.txt"]
    assert ada.files.read("a.txt") == "one\ntwo\n"
    assert ada.files.read("b.txt") == "one\nBAD\nthree\n"


@pytest.mark.parametrize("batch", [1, 64])
@pytest.mark.parametrize(
    ("deeds", "expected", "is_left"),
    [
        ("ada write a 1, bot delete a, ada write a 2", {"a": "2"}, True),
        ("ada write a 1, bot delete a, bot write a 2", {"a": "1"}, False),
        ("ada write a 1, bot delete a, ada write a 2, bot delete a", {"a": "2"}, True),
        ("ada write a 1, bot delete a, ada write a 2, ada rename a b", {"a": "1", "b": "2"}, False),
        ("ada write d 1, bot rename d e, ada write d/x 2", {"d/x": "2", "e": "1"}, True),
        ("ada write d/x 1, bot delete d, ada write d 2", {"d": "2"}, True),
        (
            "ada write a 1, ada write b 2, bot rename a c, bot rename b a, bot rename c b",
            {"a": "1", "b": "2"},
            False,
        ),
        (
            "ada write a 1, ada write b 2, bot delete b, bot rename a b, ada write a 3",
            {"a": "3", "b": "1"},
            True,
        ),
    ],
)
def test_file_returns_only_to_a_path_that_is_free_after_the_undo(
    memory: SyncMemory,
    monkeypatch: pytest.MonkeyPatch,
    batch: int,
    deeds: str,
    expected: dict[str, str],
    is_left: bool,
) -> None:
    for name in ("_FIRST_BATCH", "_LARGEST_BATCH"):
        monkeypatch.setattr(f"crdtmem.api.undo.run.{name}", batch)
    space, since = (f"{batch} {deeds}",), _moment()
    for author, method, *arguments in map(str.split, deeds.split(",")):
        getattr(memory.session(author=author).space(space).files, method)(*arguments)
    undone = memory.undo(author="bot", since=since, space=space)
    files = memory.space(space).files
    assert {file.path: files.read(file.path) for file in files.list()} == expected
    assert any("has taken the path" in why for one in undone for why in one.left) == is_left


def test_large_file_that_cannot_return_keeps_its_content(memory: SyncMemory) -> None:
    ada, bot = (memory.session(author=name).space("large").files for name in ("ada", "bot"))
    since, size = _moment(), DEFAULT_LIMITS.value_bytes
    ada.write("a", b"1" * size)
    bot.write("a", b"2" * size)
    bot.rename("a", "b")
    ada.write("a", "new")
    memory.undo(author="bot", since=since, space="large")
    assert (ada.read("a"), ada.read("b") == b"2" * size) == ("new", True)
    ada.rename("a", "c")
    memory.undo(author="bot", since=since, space="large")
    assert ada.read("a") == b"1" * size
    bot.write("a", b"3" * size)
    ada.rename("a", "d")
    memory.undo(author="bot", since=since, space="large")
    assert ada.read("d") == b"3" * size


@pytest.mark.slow
def test_undo_returns_no_value_that_has_expired_or_was_erased(memory: SyncMemory) -> None:
    ada = memory.session(author="ada", about="alice").space("gone")
    ada.put("street", "1 Main Street")
    ada.put("code", "1234", ttl_ms=1)
    since = _moment()
    agent = memory.session(author="agent").space("gone")
    agent.put_many({"street": "none", "code": "none"})
    memory.erase("alice", reason="asked")

    def is_gone() -> bool:
        # While the erased value is still in the history, the place is listed and left.
        memory.undo(author="agent", since=since, space="gone")
        return ada.keys() == []

    wait_until(is_gone, "empty places")


def test_result_lists_the_keys_that_were_restored_before_a_refusal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("crdtmem.api.undo.run._STEPS", 1)

    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            space, since = memory.space("team"), _now(memory)
            for key in "abc":
                await memory.session(author="agent").space("team").put(key, "bogus")
            session, commits = memory.session(), []
            commit = type(session).commit

            async def write_meanwhile(self: Any, transaction: Transaction) -> Committed:
                commits.append(transaction)
                if len(commits) == 2:
                    raise ConditionFailed("the key was written meanwhile")
                return await commit(self, transaction)

            monkeypatch.setattr(type(session), "commit", write_meanwhile)
            undone = await session.undo(author="agent", since=since)
            assert len(commits) == 4
            assert sorted(one.key for one in undone if one.undone) == ["a", "b", "c"]
            assert [await space.get(key) for key in "abc"] == [None] * 3

    asyncio.run(run())


@pytest.mark.parametrize("sets_attribute", [False, True])
def test_undo_of_events_skips_the_older_versions_of_a_long_stream(
    monkeypatch: pytest.MonkeyPatch, sets_attribute: bool
) -> None:
    monkeypatch.setattr("crdtmem.api.undo.keys._PAGE", 5)
    history, pages = Memory.history, []

    async def counted(*arguments: Any, **named: Any) -> Any:
        pages.append(await history(*arguments, **named))
        return pages[-1]

    async def run() -> None:
        async with await Memory.open("memory:") as memory:
            stream = memory.session(author="agent").space("team").stream("calls")
            for number in range(100):
                await stream.publish(number)
            await stream.set("owner", "ada")
            since = _now(memory)
            await stream.publish("bogus")
            await memory.session(author="ada").space("team").stream("calls").publish("sound")
            if sets_attribute:
                await stream.set("owner", "agent")
            bogus, _ = (await stream.read(last=2)).events

            monkeypatch.setattr(Memory, "history", counted)
            [undone] = await memory.undo(author="agent", since=since)
            assert set(undone.undone) == {bogus.dot, *["owner"] * sets_attribute}
            assert (await memory.read("team", "stream", "calls")).value["attributes"][
                "owner"
            ] == "ada"
            assert sets_attribute or sum(len(page.versions) for page in pages) < 20
            assert not any(one.undone for one in await memory.undo(author="agent", since=since))

    asyncio.run(run())
