"""The first page and the pages of work show what needs attention, and who works on it."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from crdtmem import AgentMemory, Team
from crdtmem.api.tasks.tasks import claim_for_person
from crdtmem.client.client import connect
from crdtmem.coordination.task_workers import ClaimKeys
from crdtmem.crdt.table_index import JOBS_LABEL
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import Unreachable
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.pages import attention
from crdtmem.node.http.pages.attempts import attempts_in
from crdtmem.node.http.pages.cluster import cluster_state
from crdtmem.node.http.pages.parts import Viewer, render
from crdtmem.node.http.pages.spaces import ListedSpaces
from crdtmem.replica.tasks import CANCELLED, SPACE_LABEL, new_request, new_task, person_hash
from tests.node.http.pages.held_searches import Held
from tests.node.http.pages.page_reader import Page, finished, look
from tests.support.inside import cluster, settings_of, started
from tests.support.inside import run as run_nodes
from tests.support.keyed import bearer, make_key
from tests.support.owner import owner_session
from tests.support.serving import Served, run
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import (
    eventually,
    eventually_answered,
    set_clock_ahead,
    set_machine_clock_wrong,
)

_GREEN = b'class="notice good"'
_WELL = "No task has failed or is stuck, no conflict is open, no group is stuck."


async def _overview(served: Served) -> tuple[Page, bool]:
    data = (await finished(served, "/")).value
    return Page(data, scripts=1), _GREEN in data


@asynccontextmanager
async def _waiting(memory: Any, space: str, **asked: Any) -> AsyncIterator[None]:
    """Let a worker wait for a task until the block ends."""
    claim = asyncio.create_task(memory.space(space).tasks.claim(timeout_ms=600_000, **asked))
    try:
        yield
    finally:
        claim.cancel()
        await asyncio.gather(claim, return_exceptions=True)


def test_overview_is_green_only_while_nothing_needs_attention(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        team = served.node.memory.space("team")

        async def is_well() -> bool:
            page, is_green = await _overview(served)
            return is_green and _WELL in page.text

        async def shown(text: str) -> str:
            page, is_green = await _overview(served)
            assert (is_green, _WELL in page.text) == (False, False)
            return page.links[text]

        await eventually_answered(is_well, "green page")
        task = await team.tasks.add("mail", max_claims=1)
        await team.tasks.release(await team.tasks.claim(), "full")
        assert await shown("1 failed task") == "/tasks/team?state=failed"
        await team.tasks.cancel(task)
        await team.put("city", "Rome")
        await team.register("city").set("Oslo", observed=Observed())
        assert await shown("1 open conflict") == "/conflicts"
        await team.put("city", "Bern")
        await team.stream("orders").publish(1)
        await (await team.stream("orders").subscribe("billing", shared=True)).close()
        unattended = "The group “billing” of “orders” has events and no live consumer"
        assert await shown(unattended) == "/events/team?stream=orders"
        billing = await team.stream("orders").subscribe("billing", shared=True, max_attempts=1)
        await billing.take()
        await billing.commit()
        await eventually_answered(is_well, "green page")
        await team.stream("orders").publish(2)
        await billing.fail((await billing.take())[0], "no amount", retry_ms=0)
        await billing.close()
        assert "A group rejected an event of “orders”" in (await _overview(served))[0].text

    run(tmp_path, scene)


def test_overview_names_what_it_has_not_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        team = served.node.memory.space("team")
        monkeypatch.setattr(attention, "_STREAMS", 1)
        for name in "ab":
            await team.stream(name).publish(1)
        await team.tasks.add("mail")
        held = Held(served.node.memory.task_reads, "counts")
        data = (await served.ask("GET", "/")).value
        assert (b"Checking tasks" in data, _GREEN in data) == (True, False)
        held.error = Unreachable("a shard is away")
        held.free.set()
        page, is_green = await _overview(served)
        assert "Not checked: tasks (a shard is away); the streams after the first 1." in page.text
        assert not is_green

    run(tmp_path, scene)


def test_overview_is_not_green_beside_a_warning() -> None:
    def is_green(*alarms: Any) -> bool:
        state = cluster_state([], {"reasons": [], "alarms": alarms})
        empty = dict.fromkeys(("away", "shards", "charts", "unfinished"))
        state["spaces"] = ListedSpaces([], "")
        return _GREEN in render(
            "overview", checks=[], language_notes=[], viewer=Viewer(), now_us=0, **empty, **state
        )

    assert (is_green(), is_green({"severity": "warning"})) == (True, False)


def test_tree_folds_a_branch_with_many_spaces(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        threads = [("graph", kind, f"t{at}", "-") for kind in ("a", "b") for at in range(10)]
        async with served.node.memory.transaction() as opened:
            for space in (*threads, *[(f"team{at:02}",) for at in range(22)], ("z",), ("z", "x")):
                opened.space(*space).put("key", 1)
        page, _ = await _overview(served)
        assert ("graph 20 spaces below" in page.text, page.tags["details"]) == (True, 1)
        assert (page.links["z"], page.links["x"]) == ("/spaces/z", "/spaces/z,x")
        assert page.links["t9 / -"] == "/spaces/graph,b,t9,-"
        assert "More spaces" not in page.links
        assert "Conversations" in (await look(served, page.links["graph"])).links

    run(tmp_path, scene)


def test_mistyped_kind_is_seen_beside_the_live_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        for kind in ("email", "email", "print", "print"):
            await memory.space("team").tasks.add({}, kind=kind)
        await memory.space("team").tasks.claim(kinds=["print"], worker="pia", for_ms=3_600_000)
        hint = "No live worker asks for 2 tasks of the kind “email”, but one asks for “emial”"
        async with (
            _waiting(memory, "team", kinds=["emial"], worker="bob"),
            _waiting(memory, "taem"),
        ):
            await eventually(lambda: len(memory.task_reads.awaited_queues()) == 2, "both claims")
            queue, work = await look(served, "/tasks/team"), await look(served, "/work")
            for shown in (hint, "bob at ", "emial waits for 1 task", "print holds 1 task"):
                assert (shown in queue.text, shown in work.text) == (True, True), shown
            assert "emial none 1" in queue.text
            assert "all kinds waits for 1 task taem" in work.text
            set_clock_ahead(monkeypatch, 11_000)
            assert hint in (await _overview(served))[0].links
        set_clock_ahead(monkeypatch, 700_000)
        text = (await look(served, "/tasks/team")).text
        assert "pia print, and perhaps others holds 1 task" in text
        assert "bob" not in text

    run(tmp_path, scene)


def test_worker_for_one_person_hides_no_task_about_another(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, stuck = served.node.memory, "“mail” is about a person for whom no live worker asks"
        team, asked = memory.space("team").tasks, {"kinds": (), "for_ms": 3_600_000}
        for person in ("kim", "kim", "lou"):
            await memory.session(about=person).space("team").tasks.add({}, kind="mail")
        await claim_for_person(team, "kim", timeout_ms=60_000, **asked)
        text = (await look(served, "/tasks/team")).text
        assert ("all kinds, for one person holds 1 task" in text, stuck in text) == (True, False)
        await claim_for_person(team, "kim", timeout_ms=60_000, **asked)
        text = (await look(served, "/tasks/team")).text
        assert (stuck in text, "only for other persons" in text) == (True, True)
        report = await memory.task_reads.workers(("team", SPACE_LABEL))
        assert person_hash("kim") not in repr(report)
        await team.add({}, delay_ms=3_600_000)
        assert "team 0 2, 1 not due yet" in (await look(served, "/work")).text
        await team.add({}, kind="fax", priority=1)
        await team.claim(for_ms=3_600_000)
        assert stuck not in (await look(served, "/tasks/team")).text

    run(tmp_path, scene)


def test_overview_finds_a_task_that_stays_claimed_while_its_home_is_away(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> None:
        overdue = "1 task still claimed after the lease: the home is away"
        first = settings_of(short_folder, "n0", http__listen="127.0.0.1:0", mesh__plain_text=True)
        async with started(first) as node, owner_session() as session:
            served, joining = Served(node, session), {"join": node.peers.address}
            second = settings_of(short_folder, "n1", mesh__plain_text=True, **joining)
            async with started(second) as home:
                await eventually(lambda: home.memory.engine.epoch.is_member, "admission")
                tasks = home.memory.space("team").tasks
                for for_ms in (600_000, 3_600_000):
                    await tasks.add("mail")
                    await tasks.claim(for_ms=for_ms)
                await node.memory.wait_for(await home.memory.joined())
            assert "still claimed" not in (await _overview(served))[0].text
            with monkeypatch.context() as patched:
                set_machine_clock_wrong(patched, served.node.memory, ahead_ms=86_400_000)
                assert "still claimed" not in (await _overview(served))[0].text
                tasks = await look(served, "/tasks/team?state=claimed")
                assert "whose lease has expired" not in tasks.text
            set_clock_ahead(monkeypatch, 700_000)
            page, is_green = await _overview(served)
            assert (page.links[overdue], is_green) == ("/tasks/team?state=claimed", False)
            assert "whose lease has expired" in (await look(served, page.links[overdue])).text

    run_nodes(scene)


def test_worker_between_two_tasks_is_live_until_its_person_is_erased(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        tasks = served.node.memory.session(about="kim").space("team").tasks
        await served.node.memory.space("team").tasks.add({}, kind="mail")
        assert await tasks.claim(kinds=["fax"], worker="kim", timeout_ms=1) is None

        async def is_shown() -> bool:
            return "fax asked a moment ago" in (await look(served, "/work")).text

        await eventually_answered(is_shown, "recent worker")
        await served.node.memory.erase("kim", reason="asked")
        assert "kim" not in (await look(served, "/work")).text

    run(tmp_path, scene)


@pytest.mark.slow
def test_node_lists_a_worker_that_waits_at_another_node(short_folder: Path) -> None:
    async def scene() -> None:
        async with (
            cluster(short_folder, 2) as nodes,
            await connect(nodes[0].readiness()["control"]) as client,
            _waiting(nodes[1].memory, "team", kinds=["fax"], worker="bob"),
        ):

            async def workers() -> Any:
                rows, _ = await client.call("queues", (None,))
                return rows and rows[0][1]["workers"]["workers"]

            (one,) = await eventually_answered(workers, "worker of the other node")
            assert (one["name"], [*one["kinds"]], one["waits"]) == ("bob", ["fax"], 1)
            assert one["replica"] == f"{nodes[1].memory.replica_id:016x}"

    run_nodes(scene)


def test_keys_of_claims_are_bounded_and_go_with_their_registers() -> None:
    keys, places = ClaimKeys(), [(("team", "tasks"), f"request/{at}") for at in range(100)]
    for place in places:
        request = new_request("claim", 1, worker=place[1])
        keys.note(place, request)
        keys.note(place, {**request, "round": CANCELLED})
    assert (keys.open, len(keys.ended["team", "tasks"])) == ({}, 64)
    for place in places:
        keys.note(place, None)
    assert keys.ended == {}


def test_task_shows_its_attempts_and_leads_to_its_run(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        team = served.node.memory.session(author="ada").space("team")
        tasks = team.tasks
        for worker in ("former", "ann"):
            task = await tasks.add({"order": "o-17", "note": "no key"}, key="mail", retry_ms=0)
            await tasks.release(await tasks.claim(worker=worker), "timed <out>")
            if worker == "former":
                await tasks.remove(task)
        path = f"/tasks/team/{task.id}"
        assert "No run" in (await look(served, path)).text
        await tasks.release(await tasks.claim(worker="bob"))
        held = await tasks.claim(worker="cem")
        await tasks.extend(held)
        assert "3 running cem" in (await look(served, path)).text
        await tasks.done(held)
        for key in (task.id, "o-17"):
            await team.stream("calls").publish("sent", key=key)
        page = await look(served, path)
        for shown in ("1 failed ann 20", "s timed <out> 2 given back bob 20", "3 done cem 20"):
            assert shown in page.text
        assert not any(text in page.text for text in ("former", "may be missing", "Run no key"))
        assert "whose key is order in the task's value" in page.text
        assert "sent" in (await look(served, page.links[f"Run {task.id}"])).text

    run(tmp_path, scene)


def test_attempt_has_no_begin_that_the_history_lacks_and_may_end_late() -> None:
    def attempts(*changes: dict[str, Any]) -> list[tuple[Any, ...]]:
        versions: list[Any] = [
            SimpleNamespace(value={**new_task(1, 1), **change}, dot=str(at), physical_us=at)
            for at, change in enumerate(changes, 1)
        ]
        found = attempts_in(versions, versions[-1:])[1]
        return [(one.began_us, one.ended_us, one.outcome, one.error) for one in found]

    claimed = {"state": "claimed", "number": 1, "claims": 1}
    expired = {**claimed, "state": "waiting", "error": "lease"}
    assert attempts(claimed, expired) == [(None, 2, "ended", "")]
    assert attempts({}, claimed, claimed, expired) == [(2, 4, "failed", "lease")]
    assert attempts({}, claimed, expired, {**expired, "state": "done"}) == [(2, 4, "done", "lease")]
    assert attempts({}, claimed, expired, {**expired, "state": "cancelled"})[0][2] == "failed"
    assert attempts({}, claimed, {**claimed, "state": "cancelled"}) == [(2, 3, "cancelled", "")]


def test_lease_expires_only_while_an_event_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        orders, path = (
            served.node.memory.space("shop").stream("orders"),
            "/events/shop?stream=orders",
        )
        await orders.publish(1)
        billing = await orders.subscribe("billing", shared=True, lease_ms=3_600_000)
        await billing.take()
        await billing.commit()
        # From here on the consumer is silent, like one that was killed.
        monkeypatch.setattr(type(billing._state), "is_renewal_due", lambda *_, **__: False)
        set_clock_ahead(monkeypatch, 4_000_000)
        text = (await look(served, path, scripts=1)).text
        assert ("idle" in text, "lease expired" in text) == (True, False)
        for number in range(150):
            await orders.publish(number)
        text = (await look(served, path, scripts=1)).text
        assert ("billing 150 " in text, "lease expired" in text) == (True, False)
        assert "billing: 150 the oldest is" in (await look(served, "/work")).text
        set_clock_ahead(monkeypatch, 4_000_000)
        assert "lease expired" in (await look(served, path, scripts=1)).text
        assert "no live consumer" in (await look(served, "/work")).text
        await billing.close()

    run(tmp_path, scene)


def test_overview_names_a_shard_that_is_closed_to_its_region() -> None:
    async def play() -> None:
        async with fleet_of(None) as fleet:
            sites = {0: fleet.site(0, ["us"]), 1: fleet.site(1, ["eu"], open_to=())}
            fleet.write_file({"": [0], "europe": [1]}, sites)
            await fleet.start_all()
            face = SimpleNamespace(node=fleet.nodes[0, "us"])
            for grant, count in ((None, 1), (SimpleNamespace(spaces=[("team",)]), 0)):
                exchange = SimpleNamespace(face=face, grant=grant)
                visit = SimpleNamespace(exchange=exchange, has_node=True)
                named = ["shard 1, which is not open to this region"] * count
                assert attention._closed_shards(visit) == named

    run_nodes(play)


@pytest.mark.slow
def test_overview_and_doctor_show_a_topic_that_a_teams_rule_has_set_aside(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        team = Team("scouts", rule=lambda fact: {"text": str(int(fact.claims[0].text))})
        async with AgentMemory(served.node.memory, team=team) as memory:
            for scout, text in (("ada", "sold out"), ("bo", "closed")):
                name = await memory.of(author=scout).ashare(text, topic="hotel in Bern")
            said = f"rule of teams/scouts has set 1 fact aside ({name}: it raised ValueError)"

            async def link() -> str | None:
                return (await _overview(served))[0].links.get(f"The {said}")

            assert await eventually_answered(link, "finding") == f"/facts/teams,scouts/{name}"
            asked = "-m", "crdtmem", "doctor", "--json", "--node", str(tmp_path / "node.sock")
            doctor = await asyncio.create_subprocess_exec(sys.executable, *asked, stdout=PIPE)
            printed, _ = await doctor.communicate()
        assert (doctor.returncode, said in printed.decode()) == (6, True)

    run(tmp_path, scene)


def test_overview_finds_failing_jobs_of_its_key_without_listing_all_spaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(RequestBackend, "spaces")
    monkeypatch.setattr(attention, "_TROUBLED_SPACES", 1)

    async def scene(served: Served) -> None:
        problem = {"job": "judge", "error": "it raised ValueError", "item": None}
        for name in ("healed", "hidden", "mine"):
            await served.node.memory.space(name, JOBS_LABEL).put("judge", problem)
        await served.node.memory.space("healed", JOBS_LABEL).register("judge").delete()
        text = (await _overview(served))[0].text
        assert "judge of hidden keeps failing" in text
        assert "background jobs of 1 further space" in text
        async with await connect(served.node.readiness()["control"]) as owner:
            key = await make_key(owner, "read", "mine")
        text = Page((await finished(served, "/", **bearer(key))).value, scripts=1).text
        assert "judge of mine keeps failing" in text
        assert ("hidden" in text, "further space" in text) == (False, False)

    run(tmp_path, scene)
