"""A shard that was away or restored takes what holds for all from the other shards."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory, Policy, Unauthenticated, connect
from crdtmem.cli.shards.survey import problems_of, records_lacking, survey
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, USER_TURN
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.errors import ConditionFailed
from crdtmem.node.access.tokens import draw_token, write_key_file
from crdtmem.node.health import shards as shard_health
from crdtmem.node.shards import catch_up
from crdtmem.node.shards.comparison import POLICY, Holdings
from crdtmem.node.shards.shard_file import ShardFile, write_shard_file
from crdtmem.replica.transaction import Operation
from crdtmem.runtime.subjects.receipts import faults_of
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import unpacked
from tests.support.capabilities import needs
from tests.support.inside import run
from tests.support.shard_fleet import PATIENCE_MS, Fleet, erase_at_one_shard, fleet_of
from tests.support.store_commands import command
from tests.support.waiting import eventually, eventually_answered

pytestmark = pytest.mark.slow

TWO = {"": [0], "app": [0, 1]}
CAUGHT_UP = {"caught_up": True, "not_compared": {}, "lacks": 0}
APP = ("app",)


def _deep(case: Any) -> Any:
    return pytest.param(case, marks=pytest.mark.deep)


async def _key(client: Any, **wanted: Any) -> Any:
    return await client.call("create_api_key", ({"name": "k", "author": "bot", **wanted},))


async def _doctor(fleet: Fleet) -> list[str]:
    states = await survey(fleet.map, connect)
    found = [*problems_of(states), *await records_lacking(fleet.map, states, connect)]
    return [words for words, _ in found]


def _alarms(fleet: Fleet, shard: int) -> list[str]:
    health = fleet.nodes[shard, "eu"].health
    health.check()
    return [one["message"] for one in health.board.as_value() if one["name"].startswith("shard")]


def _quota(fleet: Fleet, shard: int) -> int | None:
    return fleet.nodes[shard, "eu"].memory.engine.replica.policies.of(APP).quota_keys


async def _until_complete(client: Any) -> None:
    async def are_complete() -> bool:
        return all(one["complete"] for one in await client.erasures())

    await eventually_answered(are_complete, "complete erasures")


def test_restored_shard_takes_revocation_key_policy_and_erasure_by_itself() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            admin, tenant = await fleet.client(), fleet.tenant_on(1)
            leaked = await _key(admin)
            marked = admin.session(about="adalbert").space(*tenant)
            await marked.put("city", "Timbuktu")
            await marked.stream("calls").publish("Timbuktu")
            await admin.space(*tenant).put("stays", 1)
            backup = await fleet.back_up(1)
            await admin.call("revoke_api_key", (leaked["id"],))
            new = await _key(admin)
            await admin.space(*APP).set_policy(Policy(quota_keys=7))
            identity = await admin.erase("adalbert", reason="asked")

            await fleet.restore(1, backup)
            assert await _doctor(fleet) == [
                f"shard 1 lacks the revocation of the API key {leaked['id']}",
                f"the erasure {identity} has not reached shard 1",
                f"shard 1 lacks the API key {new['id']}",
                "shard 1 lacks the policy of 'app'",
            ]
            health = await (await fleet.client(1)).call("health", ())
            assert [*health["comparison"]["not_compared"]] == ["0"]

            node = await fleet.restore(1, backup, shards__compare_ms=50)
            await eventually(lambda: node.shard_catch_up.status() == CAUGHT_UP, "the comparison")
            with pytest.raises(Unauthenticated):
                await fleet.client(1, key=leaked["key"])
            assert await (await fleet.client(1, key=new["key"])).space(*tenant).get("stays") == 1
            assert _quota(fleet, 1) == 7
            await _until_complete(admin := await fleet.client())
            assert faults_of(await admin.receipt(identity, subject="adalbert")) == []
            assert (
                fleet.files_with("Timbuktu", "eu-*") == fleet.files_with("adalbert", "eu-*") == []
            )
            assert await _doctor(fleet) == []
            assert len(await admin.call("audit", (10, "catch up"))) == 4

    run(play)


def test_latest_policy_counts_and_a_deleted_one_stays_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(catch_up.UNDER_WAY_US, POLICY, 0)

    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            first, second = (fleet.nodes[at, "eu"].memory for at in range(2))
            await first.space(*APP).set_policy(Policy(quota_keys=1))
            await second.space(*APP).set_policy(Policy(quota_keys=2))
            for shard in (1, 0, 1):
                assert await fleet.compare(shard) == CAUGHT_UP
            assert [_quota(fleet, at) for at in range(2)] == [2, 2]

            async with first.session().transaction() as draft:
                draft.transaction.add(Operation(SYSTEM_SPACE, REGISTER, policy_key(APP), "delete"))
            await fleet.compare(0)
            await fleet.nodes[0, "eu"].shard_catch_up.records.commit_deletions()
            await fleet.stop(0)
            await fleet.start_all()
            for shard in (0, 1, 0):
                assert await fleet.compare(shard) == CAUGHT_UP
            assert [_quota(fleet, at) for at in range(2)] == [None, None]

    run(play)


def test_shards_keep_settings_that_each_got_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(catch_up.UNDER_WAY_US, POLICY, 0)

    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            first, second = (fleet.nodes[at, "eu"].memory.space(*APP) for at in range(2))
            await first.set_policy(Policy(trust_ordered=True))
            await second.set_policy(Policy(quota_keys=2))
            for shard in (0, 1, 0):
                assert await fleet.compare(shard) == CAUGHT_UP
            both = Policy(resolver_version=2, trust_ordered=True, quota_keys=2)
            assert await first.policy() == await second.policy() == both

    run(play)


def test_idle_comparison_lists_and_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    answers, answer = [], Holdings.answer

    def noting(*given: Any) -> Any:
        answers.append(answer(*given))
        return answers[-1]

    monkeypatch.setattr(Holdings, "answer", noting)

    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            admin = await fleet.client()
            await admin.call("revoke_api_key", ((await _key(admin))["id"],))
            await admin.space(*APP).set_policy(Policy(quota_keys=7))
            for _ in range(2):
                assert await fleet.compare(1) == CAUGHT_UP
            # Each shard has the policy with a time of its own, so that is listed once.
            assert [len(one["buckets"]) for one in answers] == [1, 0]
            assert await admin.call("audit", (10, "catch up")) == []

    run(play)


def test_record_that_a_client_may_still_send_is_left_to_it_but_no_revocation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(catch_up.UNDER_WAY_US, POLICY, 3_600_000_000)

    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            key, node = await _key(await fleet.client()), fleet.nodes[0, "eu"]
            await node.memory.space(*APP).set_policy(Policy(quota_keys=1))
            await node.gate.records.revoke(key["id"], "ops", 5)
            assert await fleet.compare(1) == {"caught_up": False, "not_compared": {}, "lacks": 1}
            record = fleet.nodes[1, "eu"].gate.records.find(key["id"])
            assert (_quota(fleet, 1), record.revoked_us, record.revoked_by) == (None, 5, "ops")

    run(play)


@pytest.mark.parametrize("cause", ["away", "key", "limited"])
def test_shard_that_cannot_compare_serves_and_says_why(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_health, "_SILENT_US", -1)

    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            if cause == "away":
                await fleet.stop(1)
            else:
                limited = await _key(await fleet.client(), role="admin", spaces=[APP])
                key = limited["key"] if cause == "limited" else draw_token()
                write_key_file(fleet.folder / "admin.key", key)
                await fleet.stop(0)
                await fleet.start(0, http__admin_key_file=str(fleet.folder / "admin.key"))
            await fleet.until_ready()
            why = (await fleet.compare(0))["not_compared"]["1"]
            said = {"away": "eu-1/sock", "key": "not valid", "limited": "limits"}
            assert said[cause] in why
            (alarm,) = _alarms(fleet, 0)
            assert "cannot compare itself with shard 1" in alarm
            client = await fleet.client()
            await client.space(*fleet.tenant_on(0)).put("k", 1)
            assert (await client.call("health", ()))["ready"]

    run(play)


async def _erase_without(fleet: Fleet, shard: int, person: str, **options: Any) -> str:
    """Erase while a shard is away, and start it again; return the id."""
    await fleet.stop(shard)
    identity = await erase_at_one_shard(fleet.nodes[0, "eu"], person, **options)
    await fleet.start_all()
    return identity


@pytest.mark.slow
def test_copied_erasure_takes_what_the_shard_wrote_before_it_knew_of_it() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            tenant = fleet.tenant_on(1)
            space = (await fleet.client()).session(about="ada").space(*tenant)
            ada = space.facts.of(user="ada", session="monday")
            turn = await ada.add("OLD message", source=USER_TURN)
            await space.stream("s").publish("OLD event")
            await space.tasks.add("OLD task")
            await space.put("k", "OLD value")
            identity = await _erase_without(fleet, 1, "ada")
            admin = await fleet.client()
            space = admin.session(about="ada").space(*tenant)
            ada = space.facts.of(user="ada", session="monday")
            learned = await ada.add("OLD lesson", evidence=[citation(turn.id)])
            await ada.add("OLD conclusion", evidence=[citation(learned.id)])
            await ada.add("OLD reply", source=ASSISTANT_TURN)
            await ada.update(turn.id, tags=["OLD tag"])
            claim = await space.tasks.claim()
            assert claim is not None
            await space.tasks.done(claim, "OLD result")
            await admin.session(about="bob").space(*tenant).put("other", "NEW of another")

            assert await fleet.compare(1) == CAUGHT_UP
            await space.put("k", "NEW value")

            async def is_complete() -> bool:
                return [(one["id"], one["complete"]) for one in await admin.erasures()] == [
                    (identity, True)
                ]

            await eventually_answered(is_complete, "both shards have erased the bytes")
            assert await admin.mentions("OLD") == []
            assert {one.key for one in await admin.mentions("NEW")} == {"k", "other"}
            assert _alarms(fleet, 1) == []

    run(play)


@pytest.mark.slow
def test_copied_erasure_finds_the_unmarked_items_of_a_person_by_the_hash() -> None:
    async def play() -> None:
        async with fleet_of({"": [0], "store": [1]}) as fleet:
            admin = await fleet.client()
            for user in ("ada", "bob"):
                await admin.space("store", "users", user).put("note", {"text": "tea"})
            await _erase_without(fleet, 1, "ada")
            assert await fleet.compare(1) == CAUGHT_UP
            left = await (await fleet.client()).mentions("tea")
            assert [one.space[-1] for one in left] == ["bob"]

    run(play)


@pytest.mark.parametrize("is_late_request", [False, _deep(True)])
def test_copy_of_a_wider_erasure_is_complete_only_with_a_request(is_late_request: bool) -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            await (await fleet.client()).space(*fleet.tenant_on(1)).put("ada", "Timbuktu")
            identity = await _erase_without(fleet, 1, "ada", replace=["ada"])
            assert await fleet.compare(1) == CAUGHT_UP
            admin = await fleet.client()

            async def is_signed() -> bool:
                return not (await admin.receipt(identity))["pending"]

            await eventually_answered(is_signed, "all signatures")
            assert not (await admin.erasures())[0]["complete"]
            assert "erase the person again" in "".join(faults_of(await admin.receipt(identity)))
            if is_late_request:
                node = fleet.nodes[1, "eu"]
                await erase_at_one_shard(node, "ada", replace=["ada"], identity=identity)
            else:
                await admin.erase("ada", reason="asked", replace=["ada"])
            await _until_complete(admin)
            assert faults_of(await admin.receipt(identity)) == []
            assert await admin.space(*fleet.tenant_on(1)).get("ada") is None

    run(play)


def test_erasure_is_incomplete_after_a_restore_brings_back_what_words_had_found() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            admin = await fleet.client()
            await admin.space(*fleet.tenant_on(1)).put("note", "Ada Miller called")
            backup, found = await fleet.back_up(1), await admin.mentions("ada miller")
            await admin.erase("ada", reason="asked", places=found)
            await fleet.restore(1, backup)
            assert await fleet.compare(1) == CAUGHT_UP
            (listed,) = await (await fleet.client()).erasures()
            assert "erase the person again" in listed["copies_wait"]

    run(play)


@pytest.mark.deep
def test_members_that_all_compare_take_an_erasure_and_a_revocation_alike() -> None:
    async def play() -> None:
        async with fleet_of(TWO, ("eu", "us")) as fleet:
            admin, regions = await fleet.client(), ("eu", "us")
            key = await _key(admin)
            session = admin.session(about="ada", durability="all")
            await session.space(*fleet.tenant_on(1)).put("city", "Timbuktu")
            for region in regions:
                await fleet.stop(1, region)
            first = fleet.nodes[0, "eu"]
            identity = await erase_at_one_shard(first, "ada")
            await first.gate.records.revoke(key["id"], "", 5)
            joined = await first.memory.joined()
            await fleet.nodes[0, "us"].memory.wait_for(joined, timeout_ms=PATIENCE_MS)
            await fleet.start_all()
            await fleet.until_ready()
            await asyncio.gather(*[fleet.compare(1, region) for region in regions])
            await _until_complete(admin := await fleet.client())
            assert faults_of(await admin.receipt(identity)) == []
            assert fleet.files_with("Timbuktu") == []
            for region in regions:
                with pytest.raises(Unauthenticated):
                    await fleet.client(1, region, key=key["key"])

    run(play)


@pytest.mark.deep
def test_shard_of_previous_release_is_compared_and_erased(tmp_path: Path) -> None:
    needs("releases")

    async def play() -> None:
        async with fleet_of(None) as fleet:
            fleet.write_file(TWO, {at: fleet.site(at, ["eu"]) for at in range(2)})
            await fleet.start_all(0)
            (home := fleet.folder / "eu-1").mkdir()
            given = {"region": "eu", "store": f"sqlite:///{home}/store.db", "listen": "127.0.0.1:0"}
            given |= {
                "control_socket": home / "sock",
                "shards.file": fleet.file,
                "shards.number": 1,
            }
            older = await asyncio.create_subprocess_exec(
                sys.executable, "-P", "-m", "crdtmem", "node",
                *[f"--set={name}={value}" for name, value in given.items()],
                env=unpacked(PREVIOUS_RELEASE, tmp_path / "program"),
                stdout=asyncio.subprocess.PIPE,
            )  # fmt: skip
            try:
                assert (await older.stdout.readline()).startswith(b"ready")

                async def is_compared() -> bool:
                    return not (await fleet.compare(0))["not_compared"]

                await eventually_answered(is_compared, "a comparison with the released shard")
                admin = await fleet.client()
                await admin.space(*fleet.tenant_on(0)).put("note", "Ada Miller called")
                await admin.erase("ada", reason="asked", places=await admin.mentions("miller"))
                await _until_complete(admin)
            finally:
                older.terminate()
                await older.wait()

    run(play)


def test_restored_shard_abroad_gets_no_name_of_a_resident_tenant() -> None:
    async def play() -> None:
        async with fleet_of(None) as fleet:
            sites = {0: fleet.site(0, ["us"]), 1: fleet.site(1, ["eu"]), 2: fleet.site(2, ["eu"])}
            fleet.write_file({"": [0], "europe": [1, 2]}, sites)
            await fleet.start_all()
            admin, tenant = await fleet.client(1), ("europe", "kunde")
            backups = [await fleet.back_up(0, "us"), await fleet.back_up(2)]
            key = await _key(admin, author="jutta", spaces=[tenant])
            await admin.call("revoke_api_key", (key["id"],))
            await admin.space("europe").set_policy(Policy(predicates={"wohnort": "latest"}))
            for shard, region, backup in ((0, "us", backups[0]), (2, "eu", backups[1])):
                await fleet.restore(shard, backup, region)
                assert await fleet.compare(shard, region) == CAUGHT_UP
            for text in ("kunde", "jutta", "wohnort"):
                assert fleet.files_with(text, "eu-2")
                assert fleet.files_with(text, "us-*") == []

    run(play)


@pytest.mark.parametrize("knows_from", ["file", _deep("split in file"), _deep("third shard")])
def test_shard_restored_from_before_its_split_gives_up_the_tenants(knows_from: str) -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            before, backup = fleet.map, await fleet.back_up(0)
            split = await fleet.begin_split(0, 2, APP)
            await fleet.finish_split(split)
            moved, old_file = fleet.tenant_on(2), fleet.folder / "old.toml"
            await (await fleet.client()).space(*moved).put("plan", "new")
            write_shard_file(old_file, ShardFile(before, split if "split" in knows_from else None))
            fleet.nodes[1, "eu"].shards.read_file()
            given = {} if knows_from == "file" else {"shards__file": str(old_file)}
            if knows_from != "third shard":
                await fleet.stop(1)
            node = await fleet.restore(0, backup, **given)
            await (await fleet.client()).space(*moved).put("only here", "Timbuktu")
            assert "shards 0 and 2 both claim some tenants" in await _doctor(fleet)

            await fleet.compare(0)
            assert node.shards.shard.map.placement == fleet.map.placement
            assert await (await fleet.client()).space(*moved).get("plan") == "new"
            assert ["was restored" in one for one in _alarms(fleet, 0)] == [True]
            if knows_from == "file":
                await _release(fleet, moved)

    run(play)


async def _release(fleet: Fleet, moved: tuple[str, ...]) -> None:
    """The data stays until the command of the split is repeated while the new shard serves."""
    await fleet.stop(2)
    with pytest.raises(ConditionFailed, match="keeps the data"):
        await fleet.command().require_finished(fleet.map, 0, 2)
    await fleet.stop(0)
    async with Memory.open(f"sqlite:///{fleet.folder}/eu-0/store.db") as store:
        assert "Timbuktu" in str([one async for one in store.export(moved)])
    words = "export", "--space", "/".join(moved)
    assert "Timbuktu" in await asyncio.to_thread(command, fleet.folder / "eu-0/store.db", *words)
    await fleet.start_all()
    await fleet.until_ready()
    await fleet.command().require_finished(fleet.map, 0, 2)
    await eventually(lambda: not fleet.files_with("Timbuktu", "eu-0"), "the erasure")
    assert _alarms(fleet, 0) == []
