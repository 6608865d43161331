"""An undo, a list of conflicts and a change feed of a spread space cover its groups."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory, attach_sync, connect
from crdtmem.crdt.facts.user_groups import group_of
from crdtmem.crdt.version_vector import Observed
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import node_of
from tests.support import inside, serving
from tests.support.capabilities import needs
from tests.support.keyed import make_key
from tests.support.memories import fresh_url, with_memory
from tests.support.owner import owner_session
from tests.support.processes import crdtmem
from tests.support.shard_fleet import changes_until, fleet_of

APP = ("app",)
USERS = [f"user{number}" for number in range(8)]
GROUPS = sorted({group_of(APP, user) for user in USERS})
OUTSIDE = [("app", "other"), ("other",)]

Scene = Callable[[Any], Awaitable[None]]


@pytest.fixture(
    params=["embedded", *[pytest.param(one, marks=pytest.mark.slow) for one in ("node", "shards")]]
)
def play(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[Scene], None]:
    """Play a scene with an embedded memory, a node's client, or a client of a divided space."""

    async def at_node(scene: Scene) -> None:
        url = f"unix://{tmp_path}/n/sock"
        async with inside.started(inside.settings_of(tmp_path, "n")), connect(url) as client:
            await scene(client)

    async def on_shards(scene: Scene) -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            assert {*map(fleet.map.placement.owner, GROUPS)} == {0, 1}
            await scene(await fleet.client())

    if request.param == "embedded":
        return lambda scene: with_memory(fresh_url(), scene)
    return lambda scene: inside.run(
        lambda: (at_node if request.param == "node" else on_shards)(scene)
    )


async def texts(memory: Any) -> list[str]:
    return sorted(map(str, await memory.space("app").spread_facts.get_all(everybody=True)))


async def dispute(memory: Any, *spaces: tuple[str, ...]) -> None:
    for space in spaces:
        for city in ("Rome", "Oslo"):
            await memory.space(*space).register("city").set(city, observed=Observed(()))


async def plant(memory: Any) -> None:
    for user in USERS:
        await memory.session(author="bad").space("app").spread_facts.of(user=user).add("Planted.")


async def undo_restores_groups(memory: Any) -> None:
    bad, since = memory.session(author="bad"), memory.now_us()
    for user in USERS[:2]:
        await memory.space("app").spread_facts.of(user=user).add("True.")
    await plant(memory)
    await bad.space("app").spread_facts.of(user=USERS[0]).delete_all()
    for space in (APP, *OUTSIDE):
        await bad.space(*space).put("plan", "free")
    preview = await memory.undo(author="bad", since=since, space="app", dry_run=True)
    assert {one.space for one in preview} == {APP, *GROUPS}
    assert await texts(memory) == ["Planted."] * 7 + ["True."]
    assert not any(one.left for one in await memory.undo(author="bad", since=since, space="app"))
    assert await texts(memory) == ["True."] * 2
    assert [await memory.space(*one).get("plan") for one in (APP, *OUTSIDE)] == [
        None,
        "free",
        "free",
    ]


def test_undo_restores_the_groups_and_no_other_space(play: Callable[[Scene], None]) -> None:
    play(undo_restores_groups)


def test_undo_covers_the_groups_without_the_index(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unknown(*_: object) -> tuple[list[Any], None]:
        return [], None

    monkeypatch.setattr(Memory, "written_keys", unknown)
    with_memory(fresh_url(), undo_restores_groups)


def test_undo_lists_and_keeps_own_spaces_with_names_of_groups() -> None:
    async def scene(memory: Memory) -> None:
        bad, since = memory.session(author="bad"), memory.now_us()
        await bad.space(*GROUPS[0]).put("plan", "free")
        stranger = next(user for user in USERS if group_of(APP, user) != GROUPS[1])
        await bad.space(*GROUPS[1]).facts.of(user=stranger).add("Stays.")
        listed = await memory.undo(author="bad", since=since, space="app")
        assert [(one.space, one.undone, len(one.left)) for one in listed] == [
            (space, (), 1) for space in GROUPS[:2]
        ]
        assert await memory.space(*GROUPS[0]).get("plan") == "free"
        assert await texts(memory) == ["Stays."]
        await memory.undo(author="bad", since=since, space=GROUPS[1])
        assert await texts(memory) == []

    with_memory(fresh_url(), scene)


def test_conflicts_include_those_of_the_groups(play: Callable[[Scene], None]) -> None:
    async def scene(memory: Any) -> None:
        await dispute(memory, APP, *GROUPS, *OUTSIDE)
        assert [one.space for one in await memory.space("app").conflicts()] == [APP, *GROUPS]
        assert [one.space for one in await memory.conflicts("app", groups=False)] == [APP]
        await memory.space("app").settle(lambda conflict: "Lima", follow=False)
        assert [one.space for one in await memory.conflicts("app")] == GROUPS

    play(scene)


async def feed_has_groups(memory: Any) -> None:
    async with (
        await memory.changes("app") as feed,
        await memory.changes("app", groups=False) as own,
    ):
        began = feed.cursor
        for space in (*OUTSIDE, *GROUPS, APP):
            await memory.space(*space).put("plan", "free")
        assert sorted(one.space for one in await changes_until(feed, len(GROUPS) + 1)) == [
            APP,
            *GROUPS,
        ]
        assert (await changes_until(own, 1))[0].space == APP
    await memory.space(*GROUPS[0]).put("later", 1)
    async with await memory.changes("app", after=feed.cursor) as resumed:
        assert (await changes_until(resumed, 1))[0].key == "later"
    async with await memory.changes("app", after=began) as again:
        assert {one.space for one in await changes_until(again, len(GROUPS) + 2)} == {APP, *GROUPS}


def test_feed_has_the_changes_of_the_groups_and_resumes(play: Callable[[Scene], None]) -> None:
    play(feed_has_groups)


@pytest.mark.slow
def test_feed_keeps_the_groups_that_a_split_moves() -> None:
    async def scene() -> None:
        async with fleet_of({"": [0]}) as fleet:
            client = await fleet.client()
            async with await client.changes("app") as feed:
                for key, split in (("a", None), ("b", (0, 1)), ("c", (1, 2))):
                    if split:
                        await fleet.split(*split, APP)
                    for space in (*OUTSIDE, *GROUPS):
                        await client.space(*space).put(key, 1)
                    found = await changes_until(feed, len(GROUPS))
                    assert sorted((one.space, one.key) for one in found) == [
                        (g, key) for g in GROUPS
                    ]

    inside.run(scene)


@pytest.mark.slow
def test_groups_are_covered_at_a_node_of_the_previous_release(tmp_path: Path) -> None:
    async def scene() -> None:
        async with connect(old.url, timeout_ms=60_000) as client:
            await undo_restores_groups(client)
            await dispute(client, *GROUPS)
            assert [one.space for one in await client.conflicts("app")] == GROUPS
            await client.space(*APP).put("plan", "paid")
            await feed_has_groups(client)

    needs("releases")
    with node_of(PREVIOUS_RELEASE, tmp_path, "--region=old") as old:
        inside.run(scene)


@pytest.mark.slow
def test_key_for_the_space_undoes_its_groups_on_all_shards() -> None:
    async def scene() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            owner = await fleet.client()
            since = owner.now_us()
            await plant(owner)
            client = await fleet.client(key=(await make_key(owner, "admin", "app"))["key"])
            assert len(await client.undo(author="bad", since=since, space="app")) == len(USERS)
            assert await texts(owner) == []

    inside.run(scene)


@pytest.mark.slow
@pytest.mark.parametrize("shards", [[0], [0, 1]])
def test_http_covers_the_groups(shards: list[int]) -> None:
    async def scene() -> None:
        async with fleet_of({"": [0], "app": shards}, http__listen="127.0.0.1:0") as fleet:
            client = await fleet.client()
            since, base = client.now_us(), fleet.nodes[0, "eu"].readiness()["http"]
            async with owner_session(base_url=base, raise_for_status=True) as http:
                async with http.get("/v1/changes?space=app") as answer, asyncio.timeout(30):
                    events, seen = serving.events_of(answer.content), set()
                    await anext(events)
                    await dispute(client, *OUTSIDE, APP, *GROUPS)
                    while len(seen) <= len(GROUPS):
                        changes = (await anext(events))["data"].get("changes", ())
                        seen |= {tuple(one["space"]) for one in changes}
                    assert seen == {APP, *GROUPS}
                pages, query = [], {"space": "app", "limit": "3"}
                while query.get("cursor", True):
                    page = await (await http.get("/v1/conflicts", params=query)).json()
                    pages.append([tuple(one["space"]) for one in page["conflicts"]])
                    query["cursor"] = page["cursor"]
                listed = [APP, *GROUPS]
                assert pages == [listed[at : at + 3] for at in range(0, len(listed), 3)]
                own = await (await http.get("/v1/conflicts?space=app&groups=false")).json()
                assert len(own["conflicts"]) == 1
                shown = await (await http.get("/conflicts?space=app")).text()
                assert all(group[-1] in shown for group in GROUPS)
                await plant(client)
                body = {"author": "bad", "since": since, "space": ["app"]}
                assert (await (await http.post("/v1/undo", json=body)).json())["count"] == len(
                    USERS
                )
            assert await texts(client) == []

    inside.run(scene)


@pytest.mark.slow
def test_commands_cover_the_groups_of_a_space_that_is_empty_itself(tmp_path: Path) -> None:
    with attach_sync(store := f"sqlite:///{tmp_path}/app.db") as memory:
        facts = memory.session(author="bad").space("app").spread_facts.of(user="alice")
        facts.add("Planted.")
        for command in ("changes", "undo --author bad --since 1h"):
            done = crdtmem(*command.split(), "--space", "app", "--node", store)
            assert "app/users-17" in done.stdout
            assert "empty" not in done.stderr
        assert facts.count() == 0
