"""Tests that a pass leaves no erased byte in batches, snapshots and quarantine, and reports so."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from crdtmem import Policy, UnknownName
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.runtime.subjects import log_survey, logged_entries, scrub
from crdtmem.runtime.subjects.receipts import faults_of
from crdtmem.runtime.subjects.requests import drop_other_tenants, note_backup
from crdtmem.runtime.subjects.waits import STORE
from crdtmem.store import LogRecord
from tests.api.erasures import is_erasure_complete
from tests.support.away import send_batches, send_snapshot, two_memories
from tests.support.inside import run
from tests.support.kernel_node import KernelNode, operation
from tests.support.memories import fresh_url, store_of, with_memory
from tests.support.waiting import eventually, eventually_answered

pytestmark = pytest.mark.usefixtures("prompt_passes")


async def scrubbed_log(memory):
    """Wait for the memory's own reports, and return the bytes of its log."""
    erased = memory.engine.replica.erased
    await eventually(lambda: not erased.has_unreported(memory.replica_id), "the report")
    records = await memory.runtime.in_store(lambda: list(store_of(memory).replay(after_ordinal=0)))
    return b"".join(record.data for record in records)


@pytest.mark.sampled
@pytest.mark.parametrize("send", [send_batches, send_snapshot])
@pytest.mark.parametrize("wider", [None, "places", "replace"])
def test_received_entries_leave_the_log(monkeypatch, send, wider):
    async def body():
        async with two_memories() as (source, memory):
            marked, plain = source.session(about="ann").space("s"), source.space("s")
            await marked.put("city", "gone-value")
            await marked.put("gone-key", 1)
            await plain.facts.update((await marked.facts.add("gone-claim")).id, tags=["gone-tag"])
            await plain.put("note", "by-places")
            await plain.set("set").add("by-places")
            await source.session(author="by-replace").space("s").stream("e").publish("kept-event")
            await send(source, memory)
            await memory.space("s").put("city", "kept-value")
            await memory.space("s").delete("gone-key")
            if send is send_batches:
                past = [one["key"] async for one in memory.export(about="ann", history=True)]
                assert past[:2] == ["city", "gone-key"]
            given = {"places": await source.mentions("by-places"), "replace": ["by-replace"]}
            await memory.erase("ann", reason="asked", **{wider: given[wider]} if wider else {})
            log = await scrubbed_log(memory)
            words = {"gone-", "kept-value", "kept-event", "by-places", "by-replace"}
            assert {one for one in words if one.encode() in log} == words - {"gone-", f"by-{wider}"}

    monkeypatch.setattr(log_survey, "_SLICE_RECORDS", 2)
    monkeypatch.setattr(logged_entries, "_RECORDS_AT_ONCE", 2)
    run(body)


def test_quarantine_keeps_only_what_can_be_rescued_and_names_no_erased_person():
    async def body(memory):
        lost = KernelNode(7)
        lost.put("a", "gone", metadata={"s": ("ann",)}, operation_id=b"gone-id")
        lost.put("b", "kept", author="gone")
        contents = *[one.data for one in lost.log], b"later format", b"later \xa1s"
        held = store_of(memory).disk.quarantine
        held += [LogRecord.of(7, at, at, data) for at, data in enumerate(contents, 1)]
        held.append(replace(held[1], data=b"damaged"))
        await memory.erase("ann", reason="asked", replace=["gone"])
        await scrubbed_log(memory)
        first, second, *others = [record.data for record in held]
        assert (b"gone" in first + second, b"kept" in second) == (False, True)
        assert others == [b"later format", b"", b""]

    with_memory(fresh_url(), body)


def test_marked_deletion_loses_the_name_and_can_still_be_undone():
    async def body(memory):
        await memory.space("s").put("city", "Rome")
        await memory.session(author="bot", about="gone-name").space("s").delete("city")
        await memory.erase("gone-name", reason="asked")
        assert b"gone-name" not in await scrubbed_log(memory)
        await memory.undo(author="bot", since=0)
        assert await memory.space("s").get("city") == "Rome"

    with_memory(fresh_url(), body)


def test_marked_deletion_of_a_moved_fact_stays_one_version_of_its_history():
    async def body(memory):
        facts = memory.space("s").facts
        added = await facts.add("likes tea", user="bob")
        await memory.move_facts("s")
        await memory.session(author="bot", about="gone-name").space("s").facts.delete(added.id)
        before = [(one.dot, one.author) for one in (await facts.history(added.id)).versions]
        await memory.erase("gone-name", reason="asked")
        assert b"gone-name" not in await scrubbed_log(memory)
        assert [(one.dot, one.author) for one in (await facts.history(added.id)).versions] == before

    with_memory(fresh_url(), body)


def test_counter_of_a_map_that_an_unmarked_session_deletes_leaves_no_name():
    async def body(memory):
        marked = memory.session(about="gone-name").space("s").map("m")
        await memory.space("s").map("m").apply("visits", "counter", "increment", 1)
        await marked.set("city", "gone-city")
        await memory.space("s").map("m").delete()
        await memory.erase("gone-name", reason="asked")
        assert b"gone-" not in await scrubbed_log(memory)

    with_memory(fresh_url(), body)


def test_dropped_tenant_leaves_with_its_former_policy():
    async def body(memory):
        for name in "leaving", "staying":
            await memory.space(name).put("k", f"{name}-value")
            await memory.space(name, f"{name}-policy").set_policy(Policy(history_days=5))
            key = policy_key((name, f"{name}-policy"))
            await commit_as_node(memory, [operation("register", key, "delete", space=SYSTEM_SPACE)])
        shards = SimpleNamespace(placement=Placement({(): 0, ("leaving",): 1}))
        await drop_other_tenants(memory.runtime, SimpleNamespace(number=0, map=shards, drop_id="d"))
        log = await scrubbed_log(memory)
        assert [word in log for word in (b"leaving-", b"staying-value", b"staying-policy")] == [
            0,
            1,
            1,
        ]
        assert await memory.space("leaving").get("k") is None
        assert [(one["id"], one["requested_by"]) for one in await memory.erasures()] == [
            ("d", "crdtmem")
        ]

    with_memory(fresh_url(), body)


def test_report_completes_listing_and_receipt_which_names_only_earlier_backups():
    async def body(memory):
        await note_backup(memory.runtime, "before")
        identity = await memory.erase("ann", reason="asked", requested_by="dpo")
        await eventually_answered(lambda: is_erasure_complete(memory), "the erasure")
        await note_backup(memory.runtime, "after")
        receipt, node = (
            await memory.receipt(identity),
            memory.engine.epoch.name_of(memory.replica_id),
        )
        assert (faults_of(receipt), receipt["waits"]) == ([], {})
        (row,), (backup,) = receipt["acknowledgements"], receipt["not_covered"].pop("backups")
        assert backup.pop("time_us") <= receipt["time_us"] <= row["erased_us"]
        assert (backup, row["node"]) == ({"node": node, "path": "before"}, node)
        assert receipt["not_covered"] == {
            "former_members": [],
            "archive": False,
            "unmarked": "",
            "places": [],
        }
        member = {name: row[name] for name in ("replica", "node", "erased_us")}
        assert await memory.erasures() == [{
            "id": identity, "reason": "asked", "requested_by": "dpo", "time_us": receipt["time_us"],
            "members": [member | {"joined": True, "waits": ""}], "in_archive": False,
            "archive_waits": "", "copies_wait": "", "unmarked": "", "complete": True,
            "found": "nothing",
        }]  # fmt: skip
        with pytest.raises(UnknownName):
            await memory.receipt(identity, subject="bo")

    with_memory(fresh_url(), body)


def test_waiting_store_reports_the_erasures_that_its_pass_has_found(monkeypatch):
    async def body(memory):
        def waiting(_, on_wait):
            on_wait("a dump runs")
            yield from ()
            return 0

        memory.runtime.checkpointer._expiry.scrub = waiting
        await memory.session(about="ann").space("s").put("k", 1)
        identity = await memory.erase("ann", reason="asked")
        await scrubbed_log(memory)
        noted.assert_any_call(memory.runtime, STORE, "a dump runs", again={identity})

    monkeypatch.setattr(scrub, "note_wait", noted := Mock())
    with_memory(fresh_url(), body)
