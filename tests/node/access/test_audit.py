"""The audit log: which reads it has, and how long it keeps its records."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import Client, connect
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.policy import AUDIT_SPACE, Policy
from crdtmem.errors import CrdtmemError, InvalidValue, StoreFull
from crdtmem.node.access import audit
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.access.reads import DailyReads
from crdtmem.replica.transaction import Operation, Options
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.waiting import eventually, eventually_answered

_DAY_US = 24 * 3_600 * 1_000_000


async def records(owner: Client, count: int, action: str = "read") -> list[Any]:
    """Return the details of the records of an action, once there are as many."""

    async def found() -> list[Any]:
        rows = await owner.call("audit", (100, action))
        return rows if len(rows) >= count else []

    rows = await eventually_answered(found, f"{count} records of {action}")
    return [row["details"] for row in rows]


def test_first_read_of_each_space_by_a_key_is_recorded(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "write", "team")
            await owner.space("team").put("city", "Rome")
            async with await connect(served.base, key=made["key"]) as client:
                notes = client.space("team", "notes")
                await notes.put("city", "Oslo")
                assert await records(owner, 1, "create key")
                assert not await owner.call("audit", (100, "read"))
                for _ in range(3):
                    assert await client.get_many(("team",), ["city"]) == ["Rome"]
                    assert await notes.get("city") == "Oslo"
                    assert await client.count() == 2
            for _ in range(2):
                path = "/v1/spaces/team/register/city"
                assert (await served.ask("GET", path, None, bearer(made))).status == 200
                refused = await served.ask("GET", "/v1/spaces/sales/register", None, bearer(made))
                assert refused.status == 403
            # A later record of another key shows that none of the reads above is under way.
            other = await make_key(owner, "read", "team", author="bob")
            await served.ask("GET", "/v1/spaces/team/register", None, bearer(other))
            wanted = ["space team", "all spaces of the key", "space team/notes", "space team"]
            assert sorted(await records(owner, 4)) == sorted(wanted)

    run(tmp_path, scene)


def test_records_are_written_once_a_full_store_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused: list[Operation] = []

    async def refuse(_memory: Any, operations: list[Operation]) -> None:
        refused.extend(operations)
        raise StoreFull("the disk is full")

    async def scene(served: Served) -> None:
        monkeypatch.setattr(audit, "_RETRY_S", 0.01)
        monkeypatch.setattr(audit, "commit_as_node", refuse)
        for space in ("team", "sales"):
            served.node.audit.note("export", space, None)("done")
        await eventually(lambda: len(refused) > 4, "retries")
        monkeypatch.setattr(audit, "commit_as_node", commit_as_node)
        async with await connect(served.node.readiness()["control"]) as owner:
            assert sorted(await records(owner, 2, "export")) == ["sales", "team"]
            rows = await owner.call("audit", (100, "export"))
            assert [row["result"] for row in rows] == ["done", "done"]

    run(tmp_path, scene)


def test_list_of_all_users_of_mem0_is_recorded(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "read", "mem0")
            await owner.space("mem0").facts.of(user="ada").add("likes tea")
            # Checks the key, and reads nothing.
            assert (await served.ask("GET", "/mem0/v1/ping/", None, bearer(made))).status == 200
            listed = await served.ask("GET", "/mem0/v1/entities/", None, bearer(made))
            assert [one["name"] for one in listed.value["results"]] == ["ada"]
            other = await make_key(owner, "read", "team", author="bob")
            await served.ask("GET", "/v1/spaces/team/register", None, bearer(other))
            assert await records(owner, 2) == ["space team", "space mem0"]

    run(tmp_path, scene)


def test_record_has_the_result_of_its_request(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            await make_key(owner)
            with pytest.raises(InvalidValue):
                await owner.call("evict", (served.node.memory.replica_id, True))
            await owner.call("backup", (str(tmp_path / "copy"),))
            with pytest.raises(CrdtmemError):
                await owner.call("backup", (str(tmp_path / "absent" / "copy"),))

            async def results() -> list[Any]:
                rows = await owner.call("audit", (100,))
                found = [(row["action"], row.get("result")) for row in rows]
                return found if len(found) == 4 and all(result for _, result in found) else []

            assert await eventually_answered(results, "results of four requests") == [
                ("backup", "store_failed"),
                ("backup", "done"),
                ("evict", "invalid_value"),
                ("create key", "done"),
            ]

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store")


@pytest.mark.parametrize(
    ("verb", "body", "details"),
    [
        ("create_api_key", ({"name": "a", "author": "b", "role": "read"},), "all spaces"),
        (
            "create_api_key",
            ({"name": "a", "author": "b", "role": "read", "spaces": (("team", "notes"), ["x"])},),
            "space team/notes, x",
        ),
        ("create_api_key", ({"spaces": 7},), "all spaces"),
        ("revoke_api_key", ("0" * 16, False), "0" * 16),
        ("revoke_api_key", ("0" * 16, True), "0 and its descendants"),
        ("create_api_key", (), ""),
        ("rotate", ("use", 0xB54, 1_000), "use 00000b54"),
        ("rotate", ("install", b"secret", 1_000), "install"),
        ("rotate", ("exchange", None, 1_000), "exchange"),
        ("rotate", None, ""),
    ],
)
def test_details_tell_the_spaces_of_a_key_and_the_changed_key_of_the_ring(
    verb: str, body: Any, details: str
) -> None:
    found = audit.AUDITED[verb][1](body)
    assert found is not None
    assert found.endswith(details)
    assert "secret" not in found


def test_many_reads_displace_no_other_record(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "read")
            for number in range(5):
                path = f"/v1/spaces/s{number}/register"
                assert (await served.ask("GET", path, None, bearer(made))).status == 200

            async def has_last() -> bool:
                return "space s4" in await records(owner, 1)

            await eventually_answered(has_last, "record of the last read")
            assert await records(owner, 3) == ["space s4", "space s3", "space s2"]
            assert len(await records(owner, 1, "create key")) == 1

    run(tmp_path, scene, audit__records=3)


def test_policy_of_today_says_how_long_earlier_records_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        async def keep(days: int) -> list[Any]:
            await owner.space(*AUDIT_SPACE).set_policy(Policy(history_days=days))
            await served.node.audit.retention.settle()
            return [row["action"] for row in await owner.call("audit", (9, "export"))]

        def held() -> list[str]:
            table = served.node.memory.engine.replica.state.find(AUDIT_SPACE, 1)
            return [] if table is None else list(table.slots)

        async with await connect(served.node.readiness()["control"]) as owner:
            with monkeypatch.context() as patched:
                patched.setattr(served.node.memory, "now_us", lambda: now_us() - 100 * _DAY_US)
                await anext(owner.export(), None)
                await eventually(held, "record of 100 days ago")
            (first,) = held()
            assert not await owner.call("audit", (9, "export"))
            assert await keep(400) == ["export"]
            assert first in held()
            assert await keep(30) == []
            assert first not in held()

    run(tmp_path, scene)


def test_record_with_an_expiry_is_prolonged_as_the_policy_says(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, at_us = served.node.memory, now_us()
        record = {"time_us": at_us - 89 * _DAY_US, "action": "export", "details": "all spaces"}
        # As commit 8046874e wrote it.
        options = Options(expires_at_us=at_us + _DAY_US)
        written = Operation(AUDIT_SPACE, 1, "0:0001", "set", (record,), options)
        await commit_as_node(memory, [written])

        def expiry() -> int | None:
            table = memory.engine.replica.state.find(AUDIT_SPACE, 1)
            assert table is not None
            (entry,) = as_siblings(table.slots["0:0001"])
            expires_at_us: int | None = entry[2].expires_at_us
            return expires_at_us

        await served.node.audit.retention.settle()
        assert expiry() == at_us + _DAY_US
        async with await connect(served.node.readiness()["control"]) as owner:
            await owner.space(*AUDIT_SPACE).set_policy(Policy(history_days=400))
            await served.node.audit.retention.settle()
            assert expiry() is None
            assert len(await owner.call("audit", (9, "export"))) == 1

    run(tmp_path, scene)


def test_read_is_noted_once_a_day_and_key_and_for_so_many_spaces() -> None:
    noted: list[str] = []
    reads = DailyReads(lambda _, details: noted.append(details))
    grant = Grant("00", Role.READ, (), author="ada", kind="person", trust=0)
    assert reads.begins_day(20_000 * _DAY_US)
    for _ in range(2):
        reads.note(grant, ("team",))
    assert not reads.begins_day(20_001 * _DAY_US - 1)
    assert reads.begins_day(20_001 * _DAY_US)
    reads.note(grant, ("team",))
    assert noted == ["space team"] * 2
    for number in range(200):
        reads.note(grant, (f"s{number}",))
    assert noted[-2:] == ["space s98", "further spaces"]
