"""Tests the text of each audit record, the rings that hold them, and their retention."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.errors import CrdtmemError, Forbidden
from crdtmem.node.access import audit_retention
from crdtmem.node.access.audit import AUDITED, ELSEWHERE, Audit, spaces_in
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.access.reads import DailyReads
from tests.support.kernel_node import operation, transaction_of
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually

DAY_US = 86_400_000_000
KEY = {"name": "n", "author": "ann", "role": "read"}
A, B = ("a", "x"), ("b",)
POLICIES = [operation("register", policy_key(one), "set", space=SYSTEM_SPACE) for one in (A, B)]


def grant():
    return Grant("id", Role.READ, (), author="ann", kind="agent", trust=0)


@pytest.mark.parametrize(
    ("verb", "body", "details", "spaces"),
    [
        ("export", (A,), "space a/x", [[A]]),
        ("export", (A, "bo"), "space a/x, of one person", [[A]]),
        ("export", (None,), "all spaces", []),
        ("backup", ("p" * 501,), "p" * 500, []),
        ("rotate", ("use", 10), "use 0000000a", []),
        ("rotate", ("add", b"secret"), "add", []),
        ("rotate", ("list",), "list", []),
        ("erase", ("bo",), "", []),
        ("evict", (10,), f"replica {10:016x}", []),
        ("move_facts", (B, False), "space b", [[B]]),
        ("move_facts", (B, True), None, []),
        ("reclaim", (3, "bo"), "3 spent", []),
        ("reclaim", (None,), "all spent", []),
        ("create_api_key", (KEY,), "n, author ann, read, all spaces", []),
        (
            "create_api_key",
            (KEY | {"spaces": [A, B]},),
            "n, author ann, read, space a/x, b",
            [[A, B]],
        ),
        ("revoke_api_key", ("id", False), "id", []),
        ("revoke_api_key", ("id", True), "id and its descendants", []),
        ("commit", (0, transaction_of(*POLICIES)), "a/x, b", [[A], [B]]),
        ("commit", (0, (0, 0, 0, 0, [(0, SYSTEM_SPACE, 1, policy_key(B))])), "b", [[B]]),
        ("commit", (0, (0, 0, 0, 0, [(0, B, 1, policy_key(B))])), None, []),
    ],
)
def test_record_names_spaces_and_ids_but_no_person_or_secret(verb, body, details, spaces):
    action, details_of = AUDITED[verb]
    assert details_of(body) == details
    assert spaces_in(action, details or ELSEWHERE) == spaces
    assert {details_of(()), details_of(5)} <= {"", None, "all spaces", "all spent"}


def test_reads_of_a_key_are_noted_once_a_day_for_a_hundred_spaces():
    noted = []
    reads, key = DailyReads(lambda _, text: noted.append(text)), grant()
    for space in SYSTEM_SPACE, None, (), B, B, *[(str(number),) for number in range(200)]:
        reads.note(key, space)
    assert noted[:3] + noted[100:] == [
        "all spaces of the key",
        "space b",
        "space 0",
        "further spaces",
    ]
    assert [reads.begins_day(DAY_US + late) for late in (-1, 0, 1)] == [False, True, False]
    assert (key.read, key.sees(B)) == (set(), True)
    reads.note(key, B)
    assert (noted[101:], key.read) == (["space b"], {B})


def test_ring_goes_on_after_a_restart_and_old_records_are_deleted(monkeypatch):
    async def body(memory):
        def held():
            return [record["details"] for record in log.latest(9)]

        Audit(memory, "n", 2).note_read(grant(), "read")
        for details in "abcd":
            log = Audit(memory, "n", 2)
            log.note_from_console("undo", details, None)(details)
            await eventually(
                lambda log=log, last=details: any(
                    one.get("result") == last for one in log.latest(1)
                ),
                "the result",
            )
        assert held() == ["d", "c", "read"]
        assert log.latest(9, "read") == [
            {
                "time_us": 1,
                "action": "read",
                "details": "read",
                "author": "ann",
                "key": "id",
                "node": "n",
            }
        ]
        assert log.last_uses() == {"id": 1, "": log.latest(1, "console: undo")[0]["time_us"]}
        for late_us, left in (0, 3), (1, 2):
            monkeypatch.setattr(memory.runtime, "believed_us", lambda at=late_us: 90 * DAY_US + at)
            await log.retention.settle()
            assert len(held()) == left

    clock = count(1)
    monkeypatch.setattr("crdtmem.memory.memory.Memory.now_us", lambda _: next(clock))
    with_memory(fresh_url(), body)


def test_log_of_the_process_names_the_caller_and_a_failure(caplog):
    async def body(memory):
        log = Audit(memory, "n", 2)
        log.note("stop", "", None)("done")
        log.note("backup", "path", grant())("forbidden")
        await eventually(lambda: sum("result" in one for one in log.latest(2)) == 2, "results")

    with caplog.at_level("INFO", "crdtmem.audit"):
        with_memory(fresh_url(), body)
    assert [one.message for one in caplog.records if one.name == "crdtmem.audit"] == [
        "stop by the node's owner",
        "backup path by 'ann' with key id",
        "backup path by 'ann' with key id failed: forbidden",
    ]


@pytest.mark.parametrize(
    ("way", "outcome", "result"),
    [
        ("set_result", 5, "done"),
        ("set_exception", Forbidden("no"), "forbidden"),
        ("set_exception", asyncio.CancelledError(), "cancelled"),
        ("set_exception", KeyError(), CrdtmemError.code),
    ],
)
def test_first_outcome_of_a_request_is_recorded_and_passed_on(way, outcome, result):
    def handler(request, body):
        getattr(request, way)(body[1])
        raise Forbidden("later")

    log, request = Audit(None, "n", 2), Mock()
    log.note = Mock()
    with pytest.raises(Forbidden):
        log.watch({"backup": handler})["backup"](request, ("path", outcome))
    log.note.assert_called_once_with("backup", "path", request.grant)
    log.note.return_value.assert_called_once_with(result)
    getattr(request, way).assert_called_once_with(outcome)


@pytest.mark.parametrize(("space", "is_named"), [("b", True), ("a/x", False)])
def test_record_does_not_name_a_space_of_another_shard(space, is_named):
    memory = Mock(replica_id=1)
    memory.engine.replica.state.find.return_value = None
    shard, log = memory.engine.replica.shard, Audit(memory, "n", 2)
    shard.number, shard.map.holders, log._write = 1, lambda spaces: {int(spaces == [B])}, Mock()
    log.note("policy", space, None)
    key, record = log._write.call_args.args
    assert (key, record["details"], record["author"]) == (
        f"{1:016x}:0000",
        space if is_named else ELSEWHERE,
        "",
    )


@pytest.mark.parametrize("result", ["done", "forbidden"])
def test_outcome_of_asynchronous_work_is_recorded(result):
    async def work():
        if result != "done":
            raise Forbidden("no")

    log = Audit(None, "n", 2)
    log.note = Mock()
    with nullcontext() if result == "done" else pytest.raises(Forbidden):
        log.watch({"stop": lambda request, _: request.run(work())})["stop"](
            Mock(run=asyncio.run), ()
        )
    log.note.return_value.assert_called_once_with(result)


def test_sweep_is_repeated_after_an_hour_or_a_new_policy_even_if_it_fails(monkeypatch):
    async def pause(seconds):
        clock.return_value += int(seconds * 1_000_000)
        sweeps.append(retention.settle.call_count)
        if len(sweeps) == 63:
            raise asyncio.CancelledError

    retention, sweeps = audit_retention.AuditRetention(None), []
    retention.kept_us, retention.settle = (
        lambda: 1 + len(sweeps) // 62,
        AsyncMock(side_effect=Forbidden("no")),
    )
    monkeypatch.setattr(audit_retention, "elapsed_us", clock := Mock(return_value=0))
    monkeypatch.setattr(audit_retention, "asyncio", Mock(sleep=pause))
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(retention.run())
    assert sweeps == [1] * 60 + [2, 2, 3]
