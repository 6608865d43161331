"""``CrdtSessionService`` at one node, beside ADK's own services."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from datetime import UTC, datetime

import pytest
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions, get_active_events
from google.adk.events.event_actions import EventCompaction
from google.adk.sessions import InMemorySessionService, Session
from google.adk.sessions.base_session_service import GetSessionConfig
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from google.genai.types import Content, ModelContent, Part

from crdtmem import InvalidValue, Memory
from crdtmem.integrations.adk import CrdtMemory, CrdtSessionService
from tests.integrations.adk.shop import MAY, USER, Shop, said, texts
from tests.support.shard_fleet import fleet_of

pytestmark = pytest.mark.anyio

NAMES = ["step", "a/b", "", "user:cart", "user:", "app:offer", "temp:draft"]
VALUES = [None, 1, True, 1.0, "a", "a\nb", [], [1, 1], ["b", "a"], {}, {"a": {"b": [2]}}, 2**70]


@pytest.fixture
async def memory():
    async with await Memory.open("memory:") as memory:
        yield memory


@pytest.fixture
async def sessions(memory):
    return CrdtSessionService(memory)


async def stored_text(memory):
    return str([one async for one in memory.export()])


async def play(service, seed):
    """Return the results of drawn calls; a time that the service has chosen is left out."""
    draw, results = random.Random(seed), []

    def shown(session):
        updated = session.last_update_time if session.last_update_time > 4e9 else None
        state = sorted((name, repr(value)) for name, value in session.state.items())
        events = [one.model_dump(mode="json") for one in session.events]
        return session.app_name, session.user_id, session.id, state, events, updated

    async def call(number):
        app, user = draw.choice(["shop", "shop", "bank"]), draw.choice(["ada", "ada", "b/ob"])
        place = {"app_name": app, "user_id": user}
        named = {**place, "session_id": draw.choice(["may", " may ", "é/%2F,"])}
        state = {name: draw.choice(VALUES) for name in draw.sample(NAMES, draw.randrange(4))}
        match draw.choice("ccaaaaggglud"):
            case "c":
                return shown(await service.create_session(**named, state=state))
            case "a":
                session = await service.get_session(**named)
                session = session or Session(id="may", **{**place, "user_id": "nobody"})
                for at in range(3):
                    event = said("hi", draw.choice("xy"), state, draw.choice(["user", "clerk"]))
                    event.id, event.timestamp = f"{number}.{at}", 5e9 + number + at / 4
                    event.partial = draw.random() < 0.2 or None
                    results.append((await service.append_event(session, event)).model_dump())
                return shown(session)
            case "g":
                config = GetSessionConfig(
                    num_recent_events=draw.choice([None, 0, 1, 4, 99]),
                    after_timestamp=draw.choice([None, None, 5e9 + number // 2]),
                )
                found = await service.get_session(**named, config=config)
                return found and shown(found)
            case "l":
                listed = await service.list_sessions(
                    app_name=app, user_id=draw.choice([user, None])
                )
                return [*map(shown, listed.sessions)]
            case "u":
                return await service.get_user_state(**place)
        return await service.delete_session(**named)

    for number in range(100):
        try:
            results.append(await call(number))
        except (AlreadyExistsError, SessionNotFoundError) as error:
            results.append(type(error))
    return results


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
async def test_drawn_calls_give_the_results_of_adks_services(sessions, tmp_path, seed):
    found = await play(sessions, seed)
    assert found == await play(InMemorySessionService(), seed)
    assert found == await play(SqliteSessionService(str(tmp_path / "adk.db")), seed)


async def test_unusual_values_return_as_from_adks_database(sessions, tmp_path):
    deep = []
    for _ in range(50):
        deep = [deep]
    state = {
        "deep": deep,
        "when": datetime(2027, 1, 1, tzinfo=UTC),
        "bytes": b"\xff\x00",
        "tuple": (1, {2: 3}),
        "user:blob": {"$blob": {"size": 1}},
        "n" * 2_000: 1,
        "line\nbreak": [1],
    }
    found = []
    for service in sessions, SqliteSessionService(str(tmp_path / "adk.db")):
        session = await service.create_session(**MAY)
        await service.append_event(session, said("hi", state=state, id="1", timestamp=5e9))
        found.append((await service.get_session(**MAY)).model_dump())
    assert found[0] == found[1]


@pytest.mark.slow
async def test_large_events_and_values_return_and_leave_with_their_session(memory, sessions):
    image = Part.from_bytes(data=random.Random(0).randbytes(5 << 20), mime_type="image/png")
    state = {"page": "x" * (5 << 20), **{f"part {n}": str(n) * 400_000 for n in range(10)}}
    session = await sessions.create_session(**MAY, state={"user:scan": "y" * (2 << 20)})
    event = said("look", state=state)
    event.content = Content(role="user", parts=[image])
    await sessions.append_event(session, event)
    found = await sessions.get_session(**MAY)
    assert (found.events == [event], found.state == session.state) == (True, True)
    await sessions.append_event(session, said("drop", state={"user:scan": "none"}))
    await sessions.delete_session(**MAY)
    assert await sessions.get_user_state(**USER) == {"scan": "none"}
    assert len(await stored_text(memory)) < 5_000


@pytest.mark.parametrize("first", [None, ["tea"], ["tea" * 300_000]], ids=["new", "small", "large"])
async def test_stale_copies_keep_each_others_changes(memory, sessions, first):
    may = await sessions.create_session(**MAY, state=first and {"user:cart": first})
    june = await sessions.create_session(**USER)
    for session, item in (may, "milk"), (june, "eggs"), (may, "rice"):
        cart = session.state.setdefault("user:cart", [])
        cart.append(item)
        await sessions.append_event(session, said(item, state={"user:cart": cart}))
    cart = (await sessions.get_user_state(**USER))["cart"]
    assert sorted(cart) == ["eggs", "milk", "rice", *(first or [])]


async def test_assigned_scalar_replaces_a_change_that_the_copy_lacks(sessions):
    may = await sessions.create_session(**MAY, state={"user:language": "en"})
    await sessions.create_session(**USER, state={"user:language": "de"})
    await sessions.append_event(may, said("English", state={"user:language": "en"}))
    assert await sessions.get_user_state(**USER) == {"language": "en"}


async def test_one_of_concurrent_creations_succeeds(sessions):
    calls = [sessions.create_session(**MAY) for _ in range(3)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert sum(isinstance(one, AlreadyExistsError) for one in results) == 2
    assert sum(isinstance(one, Session) for one in results) == 1


async def test_event_that_is_sent_again_is_read_once(sessions):
    session, event = await sessions.create_session(**MAY), said("hi")
    for copy in session.model_copy(deep=True), session, session:
        await sessions.append_event(copy, event)
    assert texts(session) == texts(await sessions.get_session(**MAY)) == ["hi"]


async def test_running_invocation_cannot_write_to_a_deleted_or_new_session(memory, sessions):
    running = await sessions.create_session(**MAY, state={"step": "secret"})
    await sessions.delete_session(**MAY)
    for _ in range(2):
        with pytest.raises(SessionNotFoundError):
            await sessions.append_event(running, said("secret", state={"user:a": "secret"}))
        await sessions.delete_session(**MAY)
        assert (await sessions.create_session(**MAY)).state == {}
    assert "secret" not in await stored_text(memory)


async def test_erasure_takes_one_users_sessions_and_stops_their_run(memory, sessions):
    state = {"user:a": ["secret"], "b": "secret" * 200_000, "app:offer": "tea"}
    running = await sessions.create_session(**MAY)
    await sessions.append_event(running, said("secret", state=state))
    await sessions.create_session(app_name="shop", user_id="bob", state={"user:a": 1})
    await memory.erase("ada", reason="asked")
    assert await sessions.get_session(**MAY) is None
    assert "ada" not in str(await memory.spaces())
    await sessions.create_session(**MAY)
    for text in "secret", "secret" * 200_000:
        with pytest.raises(SessionNotFoundError):
            await sessions.append_event(running, said(text, state={"user:a": ["secret", 2]}))
    assert "secret" not in await stored_text(memory)
    listed = (await sessions.list_sessions(app_name="shop")).sessions
    assert {one.user_id: one.state for one in listed} == {
        "ada": {"app:offer": "tea"},
        "bob": {"app:offer": "tea", "user:a": 1},
    }


@pytest.mark.slow
async def test_listings_and_events_span_pages(sessions, monkeypatch):
    monkeypatch.setattr("crdtmem.replica.select.selection.ITEMS_AT_MOST", 3)
    state = {f"{scope}{n}": n for scope in ("", "user:", "app:") for n in range(4)}
    made = [await sessions.create_session(**USER, state=state) for _ in range(4)]
    listed = (await sessions.list_sessions(**USER)).sessions
    assert [(one.id, one.state) for one in listed] == [(one.id, state) for one in made]
    session = await sessions.create_session(**MAY)
    await sessions.append_events(session, [said(str(n)) for n in range(210)])
    assert texts(await sessions.get_session(**MAY)) == texts(session)


async def test_recent_events_cost_one_short_page(memory, sessions, monkeypatch):
    session = await sessions.create_session(**MAY)
    await sessions.append_events(session, [said(str(n)) for n in range(30)])
    read_log, sizes = type(memory).read_log, []

    def counted(*args, last, **options):
        sizes.append(last)
        return read_log(*args, last=last, **options)

    monkeypatch.setattr(type(memory), "read_log", counted)
    found = await sessions.get_session(**MAY, config=GetSessionConfig(num_recent_events=2))
    assert (texts(found), sizes) == (["28", "29"], [3])


async def test_rewind_and_summary_act_as_with_adks_service(sessions):
    results = []
    for service in sessions, InMemorySessionService():
        shop = Shop(service)
        await shop.say("one")
        undone = (await shop.say("add tea"))[0].invocation_id
        await shop.runner.rewind_async(
            user_id="ada", session_id="may", rewind_before_invocation_id=undone
        )
        session = await service.get_session(**MAY)
        summary = EventCompaction(
            start_timestamp=session.events[0].timestamp,
            end_timestamp=session.events[1].timestamp,
            compacted_content=ModelContent("summary"),
        )
        event = Event(author="user", invocation_id="c", actions=EventActions(compaction=summary))
        await service.append_event(session, event)
        await shop.say("two")
        session = await service.get_session(**MAY)
        results.append((shop.prompts, len(get_active_events(session.events)), session.state))
    assert results[0] == results[1]
    assert results[0][0][-1] == ["summary", "two"]


async def test_service_and_plugin_share_one_url(tmp_path):
    url = f"sqlite:///{tmp_path}/agents.db"
    plugin = CrdtMemory(url)
    async with plugin.memory, CrdtSessionService(url) as sessions:
        shop = Shop(sessions, [plugin])
        await shop.say("I live in Oslo.")
        await shop.say("Where do I live?", "june")
        assert "I live in Oslo." in str(shop.prompts[-1])
        assert texts(await sessions.get_session(**MAY)) == ["I live in Oslo.", "ok"]


@pytest.mark.slow
async def test_sessions_survive_export_and_import(tmp_path):
    old, new = (f"sqlite:///{tmp_path}/{name}.db" for name in ("old", "new"))
    async with CrdtSessionService(old) as sessions:
        await sessions.create_session(**MAY, state={"deleted": 1})
        await sessions.delete_session(**MAY)
        for text in "add tea", "add milk":
            await Shop(sessions).say(text)
        large = said("large", state={"page": "x" * 2_000_000, "big": 2**70, "none": None})
        await sessions.append_event(await sessions.get_session(**MAY), large)
        exported = await sessions.get_session(**MAY)
    await (await Memory.open(new)).close()
    for verb, url in ("export", old), ("import", new):
        command = [sys.executable, "-m", "crdtmem", verb, tmp_path / "all.jsonl", f"--node={url}"]
        await asyncio.to_thread(subprocess.run, command, check=True)
    async with await Memory.open(new) as memory:
        sessions = CrdtSessionService(memory)
        is_same = await sessions.get_session(**MAY) == exported
        assert is_same
        await memory.erase("ada", reason="asked")
        assert "milk" not in await stored_text(memory)


async def test_users_of_one_app_lie_on_several_shards():
    async with fleet_of({"": [0], "adk/shop": [0, 1]}) as fleet:
        client = await fleet.client()
        sessions = CrdtSessionService(client)
        for user in "abcdef":
            session = await sessions.create_session(app_name="shop", user_id=user)
            state = {"app:users": [*session.state.get("app:users", []), user], "user:a": user}
            await sessions.append_event(session, said("hi", state=state))
        assert set(map(fleet.map.placement.owner, await client.spaces(prefix="adk"))) == {0, 1}
        await client.erase("f", reason="asked")
        with pytest.raises(SessionNotFoundError):
            await sessions.append_event(session, said("late"))
        listed = (await sessions.list_sessions(app_name="shop")).sessions
        expected = [{"app:users": [*"abcdef"], "user:a": user} for user in "abcde"]
        assert [one.state for one in listed] == expected


def test_space_as_one_text_is_refused():
    with pytest.raises(InvalidValue, match="one text"):
        CrdtSessionService("memory:", space="adk")
