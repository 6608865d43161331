"""A follower writes the values again that read differently under a new policy, and only these."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from crdtmem import Memory, Policy, connect, testing
from crdtmem.integrations.bridge import follower, policy_watch, target_writer
from crdtmem.integrations.bridge.follower import Follower
from crdtmem.integrations.bridge.target import Selection, TargetPart, TargetPosition
from tests.integrations.bridge import retried_events
from tests.integrations.bridge.policy_changes import change_policies
from tests.integrations.bridge.systems import Dicts
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually

LISTS = Policy(resolver="keep_all")
SPACES = ("other", "team", "team/notes", "team/own", "team/own/below")


class Crash(Exception):
    """Ends a follower."""


class Watched(Dicts):
    """A target that notes what is written, and keeps its position as JSON."""

    def __init__(self) -> None:
        super().__init__()
        self.spaces: set[str] = set()
        self.events = 0
        self.after_keys: Callable[[], Awaitable[None]] | None = None

    async def begin(self) -> TargetPosition | None:
        return self.position and TargetPosition.of(json.loads(json.dumps(self.position.as_value())))

    async def write(self, part: TargetPart, position: TargetPosition) -> Any:
        refused = await super().write(part, position)
        self.spaces |= {"/".join(one.space) for one in part.keys}
        self.events += sum(len(one.events) for one in part.events)
        if part.keys and self.after_keys is not None:
            action, self.after_keys = self.after_keys, None
            await action()
        return refused

    async def follow(self, memory: Any, *spaces: tuple[str, ...]) -> list[str]:
        """Run a new follower until it has caught up; return the spaces that it has written."""
        self.spaces = set()
        await Follower(memory, self, Selection(spaces)).run(once=True)
        return sorted(self.spaces)

    def listed(self) -> list[str]:
        """Return the spaces whose register is held as a list."""
        return [one for one in SPACES if self.held.get((f"{one}/register/k", "")) == [1]]


async def filled(memory: Memory) -> Watched:
    for name in SPACES:
        await memory.space(*name.split("/")).put("k", 1)
    await memory.space("team").stream("s").publish("once")
    await memory.space("team", "own").set_policy(Policy(resolver="latest"))
    return Watched()


async def crash() -> None:
    raise Crash


@pytest.mark.slow
def test_follower_rewrites_every_datatype_after_each_kind_of_policy_change() -> None:
    target = Watched()

    async def read() -> list[tuple[str, Any]]:
        return [("events", target.events)]

    retried_events.play(lambda scene: change_policies(scene, lambda: target), lambda: target, read)


def test_follower_rewrites_only_the_affected_spaces_after_a_restart() -> None:
    async def body(memory: Memory) -> None:
        target, team = await filled(memory), memory.space("team")
        await target.follow(memory)
        await team.set_policy(LISTS)
        assert await target.follow(memory) == target.listed() == ["team", "team/notes"]
        await team.set_policy(Policy(resolver="keep_all", quota_keys=50))
        await memory.space("other").set_policy(Policy(history_days=9))
        assert await target.follow(memory) == []
        await team.set_policy(Policy(resolver="keep_all", below=False))
        assert (await target.follow(memory), target.listed()) == (["team/notes"], ["team"])
        assert target.events == 1

    with_memory(fresh_url(), body)


def test_follower_rewrites_a_space_that_an_older_follower_wrote_under_another_policy() -> None:
    async def body(memory: Memory) -> None:
        target = await filled(memory)
        await memory.space("other").set_policy(LISTS)
        await target.follow(memory)
        left_behind = target.position.as_value()["known_of"]
        await memory.space("other").set_policy(Policy())
        await target.follow(memory)
        # The position has advanced, while ``known_of`` has stayed as it was.
        target.position = TargetPosition.of(target.position.as_value() | {"known_of": left_behind})
        await memory.space("other").set_policy(LISTS)
        assert (await target.follow(memory), target.listed()) == (sorted(SPACES), ["other"])
        assert await target.follow(memory) == []

    with_memory(fresh_url(), body)


def test_follower_rewrites_a_selected_space_when_a_policy_above_comes_and_is_undone() -> None:
    async def body(memory: Memory) -> None:
        target, notes = await filled(memory), ("team", "notes")
        await target.follow(memory, notes)
        await memory.session(author="eve").space("team").set_policy(LISTS)
        assert await target.follow(memory, notes) == target.listed() == ["team/notes"]
        await memory.undo(author="eve", since=0)
        assert (await target.follow(memory, notes), target.listed()) == (["team/notes"], [])

    with_memory(fresh_url(), body)


@pytest.mark.sampled
@pytest.mark.parametrize("spaces", [(), ("team/notes",)])
def test_follower_with_a_read_key_rewrites_values_after_a_policy_change(spaces: Any) -> None:
    async def body(regions: testing.Regions) -> None:
        memory = regions["eu"]
        target = await filled(memory)
        key = await regions.create_key("bridge", role="read", spaces=spaces)
        async with connect(regions.url("eu"), key=key) as client:
            await target.follow(client)
            await memory.space("team").set_policy(LISTS)
            assert await target.follow(client) == target.listed()
            assert target.listed() == list(spaces or ("team", "team/notes"))
            assert await target.follow(client) == []

    with testing.Regions("eu") as regions:
        regions.run(body(regions))


def test_follower_rewrites_values_while_it_runs_without_any_other_write(monkeypatch: Any) -> None:
    monkeypatch.setattr(follower, "RENEWED_S", 0.02)

    async def body(memory: Memory) -> None:
        target = await filled(memory)
        following = asyncio.create_task(Follower(memory, target).run())
        try:
            await eventually(lambda: target.position and not target.position.is_copying, "copy")
            target.spaces.clear()
            await memory.space("team").set_policy(LISTS)
            await eventually(lambda: target.listed() == ["team", "team/notes"], "new values")
            assert (target.spaces, target.events) == ({"team", "team/notes"}, 1)
        finally:
            following.cancel()
            await asyncio.wait([following])

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("is_first_copy", [False, True])
@pytest.mark.parametrize(("then", "listed"), [(LISTS, ["team", "team/notes"]), (Policy(), [])])
def test_follower_finishes_the_spaces_after_a_crash_amid_a_policy_change(
    monkeypatch: Any, is_first_copy: bool, then: Policy, listed: list[str]
) -> None:
    monkeypatch.setattr(target_writer, "PAGE", 1)

    async def body(memory: Memory) -> None:
        target, team = await filled(memory), memory.space("team")
        if not is_first_copy:
            await target.follow(memory, ("team",))
        await team.set_policy(LISTS)
        target.after_keys = crash
        with pytest.raises(Crash):
            await target.follow(memory, ("team",))
        assert target.listed() == ["team"]
        await team.set_policy(then)
        await target.follow(memory, ("team",))
        assert (target.listed(), target.events) == (listed, 1)

    with_memory(fresh_url(), body)


def test_follower_rewrites_a_value_of_a_policy_that_came_and_went_during_its_copy(
    monkeypatch: Any,
) -> None:
    monkeypatch.setattr(target_writer, "PAGE", 1)

    async def body(memory: Memory) -> None:
        target, below = await filled(memory), memory.space("team", "own", "below")

        async def change_back_once_written() -> None:
            if target.listed():
                await below.set_policy(Policy())
                raise Crash
            await below.set_policy(LISTS)
            target.after_keys = change_back_once_written

        target.after_keys = change_back_once_written
        with pytest.raises(Crash):
            await target.follow(memory)
        assert (await target.follow(memory), target.listed()) == (["team/own/below"], [])

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_position_stays_small_and_finds_a_change_among_many_policies() -> None:
    async def body(memory: Memory) -> None:
        target = await filled(memory)
        async with memory.transaction() as transaction:
            for number in range(3 * policy_watch._MOST_ENTRIES):
                transaction.space(f"t{number}").set_policy(Policy(resolver="maximum"))
                transaction.space(f"t{number}").put("k", 1)
        await target.follow(memory)
        assert len(json.dumps(target.position.as_value())) < 7_000
        await memory.space("other").set_policy(LISTS)
        assert len(await target.follow(memory)) < 10
        assert (target.listed(), await target.follow(memory)) == (["other"], [])

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("known_of", [None, Selection((("team",),)).as_value()])
def test_position_with_policies_stays_readable_for_older_followers(known_of: Any) -> None:
    known = "" if known_of is None else "c"
    plain = TargetPosition("c", is_copying=True, known=known, known_of=known_of)
    position = TargetPosition("c", 1, None, True, {}, known, known_of, policies={"abcd": "e"})
    stored = json.loads(json.dumps(position.as_value()))
    assert stored.keys() == plain.as_value().keys()
    assert Selection.of(stored["known_of"]) == Selection.of(known_of or Selection().as_value())
    assert TargetPosition.of(stored) == position
