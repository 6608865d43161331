"""What nodes announce and report about their history, and the alarms for scarce parts of it."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from crdtmem import ConfigError
from crdtmem.api.history_text import history_rows, period_text
from crdtmem.cli import _root
from crdtmem.crdt.units import DAY_US
from crdtmem.history.announcements import Announcement, HistoryRecord
from crdtmem.history.gaps import SnapshotGap
from crdtmem.node import gap_record
from crdtmem.node.gap_record import is_news
from crdtmem.node.handlers.cluster import is_alive, members_of
from crdtmem.node.health import findings
from crdtmem.node.health.metrics import Exposition
from crdtmem.node.node import Node
from crdtmem.node.settings_loader import load_settings
from crdtmem.runtime.history_fetch import HistoryFetch
from tests.support.inside import run, settings_of, started
from tests.support.owner import owner_session
from tests.support.snapshot_joins import announced, call, erased, until_gap_is_known
from tests.support.waiting import eventually, every

_GAP = SnapshotGap(5, ((1, 1, 9),))


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gap_record, "_CHECK_S", 0.02)
    monkeypatch.setattr(gap_record, "_PAUSE_S", 0.01)


@pytest.fixture
def fetching_brings_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HistoryFetch, "start", lambda _: None)


async def command(node: Node, *words: str, typed: str = "") -> Any:
    given = [*words, f"--node=unix://{node.settings.control_socket}"]
    return await asyncio.to_thread(CliRunner().invoke, _root, given, input=typed)


def alarms(node: Node) -> dict[str, dict[str, Any]]:
    node.health.check()
    return {one["id"]: one for one in node.health.board.as_value() if "history" in one["name"]}


def test_only_member_reports_a_whole_history_and_announces_nothing(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n", history__retention_days=7)) as node:
            await eventually(lambda: node.history.is_known, "read history")
            history = (await call(node, "status"))["history"]
            assert (history["whole"], history["cluster"]["whole"]) == (True, True)
            assert 0 < node.memory.now_us() - history["since_us"] < DAY_US
            assert (history["retention_days"], history["gaps"]) == (7, ())
            assert announced(node, node) == ([], None)
            assert (await call(node, "leave", True, 10))["history_lost"]["changes"]

    run(play)


@pytest.mark.slow
def test_laptop_beside_a_server_has_no_alarm_and_every_door_names_the_loss(tmp_path: Path) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes, owner_session() as http:
            server = nodes.first
            laptop = await nodes.join("laptop", history__fetch=False, http__listen="127.0.0.1:0")
            await until_gap_is_known(laptop, server)
            assert (alarms(server), alarms(laptop)) == ({}, {})
            assert announced(laptop, server) == ([], None)
            history = (await call(laptop, "status"))["history"]
            (gap,), (scarce,) = history["gaps"], history["cluster"]["scarce"]
            assert (history["whole"], history["since_us"]) == (False, gap["until_us"])
            assert history["cluster"]["whole"]
            assert (scarce["holders"], scarce["changes"]) == (("here/first",), gap["changes"])
            lost = {name: scarce[name] for name in ("since_us", "until_us", "changes")}
            words = period_text(lost)

            shown = (await command(laptop, "status")).stdout
            assert "history.fetch is off" in shown
            assert "scarce history" in shown
            doctor = json.loads((await command(laptop, "doctor", "--json")).stdout)
            assert f"scarce history: {words}: held only by here/first" in doctor["notes"]
            assert [one["ok"] for one in doctor["checks"] if one["name"] == "history"] == [True]
            metrics = Exposition(laptop).text("")[0].decode()
            assert f"crdtmem_history_gap_changes {gap['changes']}.0" in metrics
            url = laptop.faces[0].url
            async with http.get(f"{url}/cluster") as page:
                assert f"its eviction would lose {words}" in await page.text()
            asked = await command(laptop, "evict", "first", "--force", typed="n\n")
            assert asked.stderr.index(words) < asked.stderr.index("Evict it?")
            assert "loses" not in (await command(server, "evict", "laptop", typed="n\n")).stderr

            refused = await command(server, "leave", "--timeout-ms=300")
            assert not server.stopping.is_set()
            assert f"only this node holds the history of {words}" in str(refused.exception)
            left = await command(server, "leave", "--force")
            assert (left.exit_code, words in left.stdout) == (0, True)
            await server.stop()
            await eventually(lambda: not is_alive(members_of(laptop)[1]), "departure")
            cluster = (await call(laptop, "status"))["history"]["cluster"]
            assert (cluster["whole"], cluster["since_us"]) == (False, gap["until_us"])
            refused = await command(laptop, "evict", "first", "--yes")
            assert "pass --force" in str(refused.exception)
            body: dict[str, Any] = {"replica": f"{server.memory.replica_id:016x}"}
            async with http.post(f"{url}/v1/admin/evict", json=body) as answer:
                assert f"the only copy of the history of {words}" in await answer.text()
            assert not laptop.memory.engine.membership.evictions.proposals
            body["forced"] = True
            async with http.post(f"{url}/v1/admin/evict", json=body) as answer:
                assert await answer.json() == {"accepted": True, "history_lost": lost}
            await eventually(lambda: "history_lost" in alarms(laptop), "alarm")

    run(play)


@pytest.mark.slow
@pytest.mark.usefixtures("fetching_brings_nothing")
def test_alarm_begins_when_fetching_stalls_and_ends_when_the_loss_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first, new = nodes.first, await nodes.join("new")
            await until_gap_is_known(new, first)
            assert (alarms(first), alarms(new)) == ({}, {})
            assert "history" not in str(first.health.board.cleared)
            (scarce,) = (await call(first, "status"))["history"]["cluster"]["scarce"]
            assert scarce["fetching"] == ("here/new",)

            monkeypatch.setattr(gap_record, "_STALLED_US", 0)
            for node in (first, new):
                await eventually(lambda node=node: alarms(node), "alarm")
                assert "at here/new" in alarms(node)["history_at_risk:here/first"]["remedy"]

            await first.stop()
            await eventually(lambda: not is_alive(members_of(new)[1]), "departure")
            assert "only here/first" in alarms(new)["history_at_risk:here/first"]["message"]
            for patience in ("_STOPPED_US", "_DEAD_US"):
                monkeypatch.setattr(findings, patience, -1)
            assert "start here/first" in alarms(new)["history_at_risk:here/first"]["remedy"]

            evicted = await command(new, "evict", "first", "--force", "--json")
            assert json.loads(evicted.stdout)["history_lost"]["changes"] == scarce["changes"]
            assert list(alarms(new)) == ["history_lost"]
            until = (
                alarms(new)["history_lost"]["remedy"].split("accept_gaps_until to ")[1].split()[0]
            )
            await new.stop()
            ring = str(tmp_path / "new.keys")
            again = await nodes.start("new", mesh__keyring=ring, history__accept_gaps_until=until)
            await eventually(lambda: again.history.is_known, "read history")
            assert (await call(again, "status"))["history"]["gaps"]
            assert alarms(again) == {}

    run(play)


async def until_nothing_is_scarce(*nodes: Node) -> None:
    async for _ in every(0.02):
        held = [(await call(node, "status"))["history"] for node in nodes]
        if all(one and one["whole"] and not one["cluster"]["scarce"] for one in held):
            return


@pytest.mark.slow
def test_member_that_fetches_shows_its_progress_and_raises_no_alarm(tmp_path: Path) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first, new = nodes.first, await nodes.join("new")
            async for _ in every(0.002):
                assert (alarms(first), alarms(new)) == ({}, {})
                if new.history_fetch.fetched_bytes and not await new.memory.histories.gaps():
                    break
            await until_nothing_is_scarce(first, new)
            history = (await call(new, "status"))["history"]
            assert (history["lacking_changes"], history["fetched_bytes"] > 0) == (0, True)
            assert "history_lost" not in await call(first, "leave", False, 20_000)

    run(play)


@pytest.mark.deep
def test_replaced_member_is_no_holder_and_a_backup_brings_its_history_back(tmp_path: Path) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first, laptop = nodes.first, await nodes.join("laptop", history__fetch=False)
            await until_gap_is_known(laptop, first)
            await call(first, "backup", str(tmp_path / "backup.db"))
            await first.stop()
            for file in (tmp_path / "first").glob("store.db*"):
                if file.suffix != ".keys":
                    file.unlink()
            anew = await nodes.join("first", laptop)
            for node in (laptop, anew):
                await eventually(lambda node=node: list(alarms(node)) == ["history_lost"], "alarm")
            asked = await command(anew, "evict", "first", "--force", typed="n\n")
            assert "The cluster loses the history of" in asked.stderr

            (tmp_path / "spare").mkdir()
            given = ["restore", str(tmp_path / "backup.db"), str(tmp_path / "spare" / "store.db")]
            assert (await asyncio.to_thread(CliRunner().invoke, _root, given)).exit_code == 0
            await until_nothing_is_scarce(anew, await nodes.join("spare", anew))
            await eventually(lambda: not alarms(laptop) and not alarms(anew), "end of the alarm")

    run(play)


@pytest.mark.slow
def test_records_of_an_evicted_member_are_deleted(tmp_path: Path) -> None:
    async def play() -> None:
        async with erased(tmp_path) as nodes:
            first = nodes.first
            laptop = await nodes.join("laptop", history__fetch=False, history__retention_days=7)
            await until_gap_is_known(laptop, first)
            assert announced(first, laptop).record == HistoryRecord(retention_days=7, fetches=False)
            assert "history_lost" not in await call(laptop, "leave", False, 20_000)
            await laptop.stop()
            await first.memory.evict(laptop.memory.replica_id, forced=True)
            await eventually(lambda: announced(first, laptop) == ([], None), "deleted records")

    run(play)


def test_announcement_is_repeated_only_for_news() -> None:
    plain, minute_us = HistoryRecord(), 60_000_000
    gap, shrunk = Announcement([_GAP], plain), Announcement([SnapshotGap(5, ((1, 4, 9),))], plain)
    cut = Announcement([], plain._replace(begins=(1, 5), begins_us=100 * DAY_US))

    def moved(by_us: int) -> Announcement:
        return Announcement([], plain._replace(begins=(1, 9), begins_us=100 * DAY_US + by_us))

    assert not is_news(Announcement([], plain), Announcement([], None), DAY_US)
    assert not is_news(gap, gap, DAY_US)
    assert is_news(gap, Announcement([], None), 0)
    assert is_news(Announcement([], plain), gap, 0)
    assert (is_news(shrunk, gap, minute_us), is_news(shrunk, gap, 10 * minute_us)) == (False, True)
    assert is_news(cut, Announcement([], None), 0)
    assert (is_news(moved(DAY_US // 2), cut, DAY_US), is_news(moved(DAY_US), cut, 0)) == (
        False,
        True,
    )


def test_accepted_time_is_read_with_and_without_quotes(tmp_path: Path) -> None:
    def accepted_us(text: str) -> int:
        file = tmp_path / "crdtmem.toml"
        file.write_text(f'region = "eu"\n[history]\naccept_gaps_until = {text}\n')
        return load_settings(file, {}, {}).history.accepted_us

    assert accepted_us("1970-01-02T00:00:00Z") == accepted_us('"1970-01-02"') == DAY_US
    with pytest.raises(ConfigError, match="expected a valid time"):
        accepted_us('"soon"')


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({}, "; all is kept until the store exceeds 256.0 MiB, then a retention of 30 days"),
        ({"history__retention_days": 30}, "; retention of 30 days"),
        ({"history__retention_days": 0}, "; kept for ever"),
    ],
)
def test_status_says_when_history_is_deleted(tmp_path, given, words):
    async def scenario():
        async with started(settings_of(tmp_path, "n", **given)) as node:
            await eventually(lambda: node.history.is_known, "read history")
            history = (await call(node, "status"))["history"]
            assert dict(history_rows(history))["history"].endswith(words)
            assert node.memory.runtime.checkpointer.cuts.is_deadline == any(given.values())

    run(scenario)
