"""``CrdtSessionService`` in simulated regions, with cuts, kills and skewed clocks."""

from __future__ import annotations

from contextlib import asynccontextmanager
from itertools import groupby
from typing import Annotated, TypedDict

import pytest
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions, get_active_events
from google.adk.events.event_actions import EventCompaction
from google.adk.sessions.base_session_service import GetSessionConfig
from google.genai.types import FunctionResponse, ModelContent, Part
from hypothesis import Phase, given, settings
from hypothesis.strategies import sampled_from

from crdtmem import Forbidden, Merge, NotCovered, Policy, connect
from crdtmem.integrations.adk import CrdtMemory, CrdtSessionService
from crdtmem.testing import Regions
from crdtmem.testing.strategies import schedules
from tests.integrations.adk.shop import MAY, USER, Shop, said, texts


def in_regions(test):
    """Run a coroutine with two regions, and a service at each."""

    def run():
        with Regions("eu", "us") as regions:

            async def main():
                services = [CrdtSessionService(await connect(regions.url(one))) for one in regions]
                await test(regions, *services)

            regions.run(main())

    return run


async def heal(regions):
    regions.heal()
    await regions.converge()


async def part(regions, eu, us, state=None):
    """Create a session, cut the regions apart, and return each one's copy."""
    await eu.create_session(**MAY, state=state)
    await regions.converge()
    regions.cut("eu")
    return await eu.get_session(**MAY), await us.get_session(**MAY)


async def conflicts(memory):
    spaces = await memory.spaces(prefix="adk")
    return [one.key for space in spaces for one in await memory.space(*space).conflicts()]


async def summarise(service):
    session = await service.get_session(**MAY)
    summary = EventCompaction(
        start_timestamp=session.events[0].timestamp,
        end_timestamp=session.events[-1].timestamp,
        compacted_content=ModelContent("summary"),
    )
    event = Event(author="user", invocation_id="c", actions=EventActions(compaction=summary))
    await service.append_event(session, event)


@in_regions
async def test_state_merges_and_only_a_clash_is_listed(regions, eu, us):
    profile = {"city": "Oslo", "diet": "any", "name": "Ada"}
    here, there = await part(regions, eu, us, {"user:cart": ["tea"], "user:profile": profile})
    for service, session, item, field in (eu, here, "milk", "city"), (us, there, "eggs", "diet"):
        state = {
            "user:cart": ["tea", item],
            "user:profile": {**profile, field: "new"},
            "user:first": [item],
            "app:first": {item: 1},
            "notes": [item],
            "user:last": item,
        }
        await service.append_event(session, said(item, state=state))
        await regions.advance(10)
    await heal(regions)
    for service in eu, us:
        assert (await service.get_session(**MAY)).state == {
            "user:cart": ["tea", "milk", "eggs"],
            "user:profile": {"city": "new", "diet": "new", "name": "Ada"},
            "user:first": ["milk", "eggs"],
            "app:first": {"milk": 1, "eggs": 1},
            "notes": ["milk", "eggs"],
            "user:last": "eggs",
        }
    assert await conflicts(regions["eu"]) == ["user:last"]


@in_regions
async def test_sessions_created_apart_join_with_whole_invocations(regions, eu, us):
    regions.cut("eu")
    copies = {"eu": await eu.create_session(**MAY), "us": await us.create_session(**MAY)}
    for step, author in enumerate(["user", "clerk", "clerk"]):
        for name, service in ("eu", eu), ("us", us):
            await service.append_event(copies[name], said(f"{name}{step}", name, author=author))
            await regions.advance(10)
    await heal(regions)
    whole = ["eu0", "eu1", "eu2", "us0", "us1", "us2"]
    for service in eu, us:
        for count in range(1, 8):
            config = GetSessionConfig(num_recent_events=count)
            assert texts(await service.get_session(**MAY, config=config)) == whole[-count:]
    assert await conflicts(regions["eu"]) == []


@in_regions
async def test_session_is_found_before_it_has_arrived(regions, eu, us):
    regions.delay("eu", "us", 300)
    await Shop(eu).say("hello")
    assert texts(await us.get_session(**MAY)) == ["hello", "ok"]


@in_regions
async def test_unknown_session_costs_a_bounded_wait_in_a_cut(regions, eu, us):
    regions.cut("eu")
    before_ms = regions.elapsed_ms
    await Shop(eu).say("hello")
    assert regions.elapsed_ms - before_ms < 1_500


@in_regions
async def test_message_from_a_slow_clock_follows_and_escapes_the_summary(regions, eu, us):
    session = await eu.create_session(**MAY)
    await eu.append_events(session, [said("one", timestamp=100), said("two", timestamp=160)])
    await summarise(eu)
    await regions.converge()
    regions.skew("us", -60_000)
    await us.append_event(await us.get_session(**MAY), said("three", timestamp=130))
    shop = Shop(us)
    await shop.say("four")
    assert shop.prompts == [["summary", "three", "four"]]


@in_regions
async def test_summary_hides_no_turn_of_another_region(regions, eu, us):
    await part(regions, eu, us)
    for service, text in (eu, "one"), (us, "two"), (eu, "three"):
        await Shop(service).say(text)
    await summarise(eu)
    await heal(regions)
    recent = await us.get_session(**MAY, config=GetSessionConfig(num_recent_events=1))
    assert recent.events[0].actions.compaction is None
    shop = Shop(us)
    await shop.say("four")
    await summarise(us)
    await shop.say("five")
    assert shop.prompts == [["one", "ok", "two", "ok", "three", "ok", "four"], ["summary", "five"]]


@pytest.mark.sampled
@pytest.mark.parametrize("is_reversed", [False, True])
@pytest.mark.parametrize(
    ("in_eu", "in_us", "active"),
    [
        ("-b", "c", "ac"),
        ("-b", "c -c d", "ad"),
        ("-a c", "-b d", "cd"),
        ("-b c", "-b d", "acd"),
    ],
)
def test_rewind_takes_back_only_what_it_has_seen(in_eu, in_us, active, is_reversed):
    @in_regions
    async def check(regions, eu, us):
        await eu.append_events(await eu.create_session(**MAY), [said("a"), said("b")])
        await regions.converge()
        regions.cut("eu")
        for service, steps in [(eu, in_eu), (us, in_us)][:: -1 if is_reversed else 1]:
            for step in steps.split():
                if step.startswith("-"):
                    await Shop(service).runner.rewind_async(
                        user_id="ada", session_id="may", rewind_before_invocation_id=step[1]
                    )
                else:
                    await service.append_event(await service.get_session(**MAY), said(step))
                await regions.advance(10)
        await heal(regions)
        events = get_active_events((await eu.get_session(**MAY)).events)
        assert sorted(one.invocation_id for one in events) == [*active]

    check()


def confirmation_of(events):
    (call,) = [one for event in events for one in event.get_function_calls()][-1:]
    answer = FunctionResponse(id=call.id, name=call.name, response={"confirmed": True})
    return Part(function_response=answer)


@in_regions
async def test_confirmation_applies_only_to_the_call_that_was_shown(regions, eu, us):
    await part(regions, eu, us)
    here, there = Shop(eu), Shop(us)
    first = confirmation_of(await here.say("pay 7"))
    small = confirmation_of(await here.say("pay 100"))
    large = confirmation_of(await there.say("pay 500"))
    with pytest.raises(ValueError, match=r"(?i)function call"):
        await there.say(small)
    await heal(regions)
    # The model has given both calls one id, and ADK then accepts only the later one.
    with pytest.raises(ValueError, match="arguments mismatch"):
        await there.say(small)
    assert here.paid + there.paid == []
    await there.say(first)
    assert here.paid + there.paid == ["7"]
    await here.say(large)
    assert (here.paid, there.paid) == (["500"], ["7"])


@in_regions
async def test_deletion_outlasts_a_cut_off_turn_and_removes_it(regions, eu, us):
    _, there = await part(regions, eu, us)
    await eu.delete_session(**MAY)
    await eu.append_event(await eu.create_session(**MAY), said("new"))
    await us.append_event(there, said("secret" * 200_000, "x", {"a": "secret", "user:kept": 1}))
    await heal(regions)
    found = await us.get_session(**MAY)
    assert (texts(found), found.state) == (["new"], {"user:kept": 1})
    await regions.converge()
    assert "secret" not in str([one async for one in regions["eu"].export()])


@in_regions
async def test_deletion_reaches_a_session_that_has_not_arrived(regions, eu, us):
    regions.cut("eu")
    await eu.create_session(**MAY)
    await us.delete_session(**MAY)
    await heal(regions)
    assert (await eu.list_sessions(**USER)).sessions == []


@in_regions
async def test_repeated_deletion_spares_a_session_created_since(regions, eu, us):
    await eu.create_session(**MAY)
    await eu.delete_session(**MAY)
    await regions.converge()
    regions.cut("eu")
    await eu.create_session(**MAY)
    await us.delete_session(**MAY)
    await heal(regions)
    assert await us.get_session(**MAY) is not None


@in_regions
async def test_deletions_in_both_regions_leave_no_conflict(regions, eu, us):
    await part(regions, eu, us)
    for service in eu, eu, us:
        await service.delete_session(**MAY)
        await service.create_session(**MAY, state={"by": "eu" if service is eu else "us"})
    await heal(regions)
    assert (await us.get_session(**MAY)).state == {"by": "eu"}
    assert await conflicts(regions["us"]) == []


@in_regions
async def test_erasure_takes_a_cut_off_turn(regions, eu, us):
    _, there = await part(regions, eu, us)
    await regions["eu"].erase("ada", reason="asked")
    await us.append_event(there, said("secret", state={"user:a": ["secret"], "app:b": 1}))
    await heal(regions)
    assert "secret" not in str([one async for one in regions["us"].export()])
    assert (await us.create_session(**MAY)).state == {"app:b": 1}


@in_regions
async def test_values_near_the_limits_of_depth_and_size_pass_a_client(regions, eu, us):
    session = await eu.create_session(**MAY)
    for leaf in "ab":
        state, deep = {f"text {n}": [leaf * 500_000] for n in range(6)}, leaf
        for depth in range(36):
            state[f"deep {depth}"] = deep = {"a": deep}
        await eu.append_event(session, said(leaf, state=state))
        is_same = (await eu.get_session(**MAY)).state == state
        assert is_same


@in_regions
async def test_limited_keys_read_and_write_one_app(regions, eu, us):
    services = {}
    for role in "read", "write":
        key = await regions.create_key(role, role=role, spaces=["adk/shop"])
        services[role] = CrdtSessionService(await connect(regions.url("eu"), key=key))
    _, there = await part(regions, services["write"], us)
    await Shop(services["write"]).say("add tea")
    await services["write"].delete_session(**MAY)
    await us.append_event(there, said("late"))
    await heal(regions)
    assert await services["read"].get_session(**MAY) is None
    assert await services["read"].get_user_state(**USER) == {"cart": ["tea"]}
    assert (await services["write"].list_sessions(app_name="shop")).sessions == []
    with pytest.raises(Forbidden):
        await services["write"].create_session(app_name="bank", user_id="ada")


def test_unreplicated_turn_stops_only_its_session():
    with Regions("eu", "us") as regions:

        async def main():
            sessions = CrdtSessionService(await connect(regions.url("eu"), regions.url("us")))
            shop = Shop(sessions)
            await shop.say("one", "june")
            await regions.converge()
            regions.cut("eu")
            await shop.say("lost")
            regions.crash("eu")
            with pytest.raises(NotCovered):
                await sessions.get_session(**MAY)
            await shop.say("two", "june")
            assert shop.prompts[-1] == ["one", "ok", "two"]

        regions.run(main())


@pytest.mark.slow
@settings(deadline=None, derandomize=True, max_examples=25, phases=[Phase.generate])
@given(schedules("eu", "us", actions=sampled_from(["may", "may", "may", "june", "delete"])))
def test_every_acknowledged_message_is_in_its_session_once(schedule):
    """Only the session "june" is ever deleted."""
    with schedule.regions() as regions:

        @asynccontextmanager
        async def start(region):
            plugin = CrdtMemory(regions.url(region))
            async with plugin.memory, CrdtSessionService(regions.url(region)) as sessions:
                yield Shop(sessions, [plugin])

        async def handle(shop, request):
            if request.action == "delete":
                return await shop.sessions.delete_session(**USER, session_id="june")
            try:
                return await shop.say(f"add {request.number}", request.action)
            except AlreadyExistsError:
                return None  # Another request has created the session since this one looked.
            except SessionNotFoundError:
                assert request.action == "june"
                return None
            except RuntimeError as error:
                # ADK wraps the errors of a plugin, and the kit has to see an outage as one.
                raise error.__cause__ or error from None

        async def read(region, name):
            sessions = CrdtSessionService(regions[region])
            return await sessions.get_session(**USER, session_id=name)

        requests = schedule.run(regions, handle, start=start)
        was_deleted = any(one.action == "delete" for one in requests)
        for name in "may", "june":
            here, there = (regions.run(read(region, name)) for region in regions)
            assert here == there
            events = here.events if here else []
            runs = [[*run] for _, run in groupby(events, lambda one: one.invocation_id)]
            assert len(runs) == len({one.invocation_id for one in events})
            for request in requests:
                if request.action != name or not request.result:
                    continue
                own = [
                    run for run in runs if run[0].content.parts[0].text == f"add {request.number}"
                ]
                if own or not (was_deleted and name == "june"):
                    (run,) = own
                    assert (
                        run[1].get_function_calls()[0].id == run[2].get_function_responses()[0].id
                    )
                    assert [one.id for one in run[1:]] == [one.id for one in request.result]
                    assert here.state["user:cart"].count(str(request.number)) == 1


def test_schema_of_the_app_says_how_each_name_merges():
    tags = Annotated[list[str], Merge("set")]
    state = TypedDict("state", {"best": Annotated[int, Merge("max")], "user:tags": tags})

    @in_regions
    async def scene(regions, eu, us):
        await regions["eu"].space("adk", MAY["app_name"]).set_policy(Policy(schema=state))
        sessions = await part(regions, eu, us, {"best": 1, "user:tags": ["a", "b"]})
        deltas = {"best": 7, "user:tags": ["c", "b"]}, {"best": 3, "user:tags": ["b", "a", "c"]}
        for service, session, delta in zip((eu, us), sessions, deltas, strict=True):
            actions = EventActions(state_delta=delta)
            await service.append_event(session, Event(author="clerk", actions=actions))
            await regions.advance(1_000)
        await heal(regions)
        read = (await us.get_session(**MAY)).state
        assert (read["best"], sorted(read["user:tags"])) == (7, ["b", "c"])
        assert await conflicts(regions["us"]) == []
        # This copy of the session has seen neither the other region's write nor the merge.
        stale = Event(author="clerk", actions=EventActions(state_delta={"best": 5}))
        await us.append_event(sessions[1], stale)
        assert (await us.get_session(**MAY)).state["best"] == 7

    scene()
