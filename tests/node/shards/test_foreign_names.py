"""A region stores no name of the tenants that may not be stored there."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem import Policy, WrongShard
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.node.access.audit import ELSEWHERE
from crdtmem.node.shards.shard_file import ShardFile, write_shard_file
from crdtmem.runtime.history_expiry import ExpiryPoint, note_ends
from crdtmem.runtime.holes import read_holes
from tests.api.transfer.importing.event_files import write_lines
from tests.support.inside import run
from tests.support.keyed import make_key
from tests.support.shard_fleet import Fleet, fleet_of
from tests.support.waiting import eventually, eventually_answered

NAMES = ("clinic", "doctor-weiss", "nurse-braun", "importer-rot", "counter-blau")


async def until_history_is_fetched(fleet: Fleet, shard: int) -> None:
    runtime = fleet.nodes[shard, "us"].memory.runtime

    async def is_whole() -> bool:
        return not await runtime.in_store(lambda: read_holes(runtime.store))

    await eventually_answered(is_whole, "history without holes")


def note_read(node: Any, key: Any, space: tuple[str, ...]) -> None:
    node.gate.require_read(node.gate.credential_of(key["key"]).grant, "events", (space, "s"))


async def import_into(fleet: Fleet, space: str, *authors: str) -> int:
    """Import a register and a counter, by their authors; return the number of operations."""
    rows = [("register", "set", "v"), ("counter", "increment", 3)]
    records = [
        {"space": ["old"], "type": kind, "key": kind, "operation": name, "arguments": [value],
         "author": author, "dot": f"{len(space):x}:{at}"}
        for at, ((kind, name, value), author) in enumerate(zip(rows, authors, strict=True), 1)
    ]  # fmt: skip
    events = read_events(write_lines(fleet.folder / "import.jsonl", *records))
    return (await import_events(await fleet.client(), events, (space,), redirect=True)).operations


@pytest.mark.slow
def test_new_shard_takes_no_name_of_a_staying_tenant_to_its_other_region() -> None:
    async def play() -> None:
        async with fleet_of({"": [0]}, recall__model="") as fleet:
            memory, source = await fleet.client(), fleet.nodes[0, "eu"]
            key = await make_key(memory, "write", "clinic", author="doctor-weiss")
            revoked = await make_key(memory, "read", "clinic", name="nurse-braun")
            await memory.call("revoke_api_key", (revoked["id"],))
            kept = [await make_key(memory, "write", *spaces) for spaces in (["america"], [])]
            note_read(source, key, ("clinic", "patient"))
            for days in (9, 10):
                for space in ("clinic", "america"):
                    await memory.space(space).set_policy(Policy(history_days=days))
            await import_into(fleet, "clinic", "importer-rot", "counter-blau")
            assert await import_into(fleet, "america", "ann", "ann")
            # As an expiry of its history, and an erasure in it, leave them.
            named = ("clinic",), ("crdtmem", "erasures", "clinic")
            ends = dict.fromkeys(named, ExpiryPoint(1, source.memory.engine.state.vector.copy()))
            await source.runtime.in_store(lambda: note_ends(source.runtime.store, ends))
            audited = await memory.call("audit", (100,))

            await fleet.split(0, 1, ("america",), whole=True, regions=("eu", "us"))
            await until_history_is_fetched(fleet, 1)
            assert fleet.files_with("america", "us-1")
            assert [name for name in NAMES if fleet.files_with(name, "us-1")] == []
            abroad = fleet.nodes[1, "us"]
            assert {one.key_id for one in abroad.gate.records} == {one["id"] for one in kept}
            assert (await abroad.memory.space("america").policy()).history_days == 10
            assert source.gate.credential_of(key["key"])
            assert len(source.audit.latest(100)) >= len(audited)
            assert await import_into(fleet, "america", "ann", "ann") == 0
            await fleet.stop(1)
            await fleet.start(1)
            states = [fleet.nodes[1, one].memory.engine.state for one in ("eu", "us")]
            for space in (("crdtmem",), ("crdtmem", "audit"), ("crdtmem", "imports")):
                await eventually(
                    lambda at=space: len({one.digest_of(at).value() for one in states}) == 1,
                    "equal states after a restart",
                )

    run(play)


@pytest.mark.deep
def test_shard_that_gets_a_region_first_erases_the_names_of_closed_shards() -> None:
    async def play() -> None:
        async with fleet_of(None, recall__model="") as fleet:
            sites = {at: fleet.site(at, ["eu"], () if at == 1 else None) for at in range(3)}
            fleet.write_file({"": [0], "clinic": 1, "shop": 2}, sites)
            await fleet.start_all()
            memory = await fleet.client()
            key = await make_key(memory, "write", "clinic", author="doctor-weiss")
            open_key = await make_key(memory, "write", "shop")
            first = fleet.nodes[0, "eu"]
            note_read(first, key, ("clinic",))
            await eventually(lambda: first.audit.latest(9, "read"), "audit record")
            sites[0] = fleet.site(0, ["eu", "us"])
            write_shard_file(fleet.file, ShardFile(fleet.map._replace(sites=sites)))
            await fleet.start_all()
            await until_history_is_fetched(fleet, 0)
            assert [name for name in NAMES[1:] if fleet.files_with(name, "us-0")] == []
            abroad = fleet.nodes[0, "us"]
            assert [one.key_id for one in abroad.gate.records] == [open_key["id"]]
            details = [one["details"] for one in abroad.audit.latest(99)]
            assert ELSEWHERE in details
            assert {one.rpartition(", ")[2] for one in details} == {ELSEWHERE, "space shop"}
            assert fleet.nodes[1, "eu"].gate.credential_of(key["key"])

    run(play)


def test_audit_log_takes_no_name_from_a_request_at_a_wrong_shard() -> None:
    async def play() -> None:
        async with fleet_of(None, recall__model="") as fleet:
            sites = {0: fleet.site(0, ["us"]), 1: fleet.site(1, ["eu"])}
            fleet.write_file({"": [0], "europe": 1}, sites)
            await fleet.start_all()
            node = fleet.nodes[0, "us"]
            key = await make_key(await fleet.client(0, "us"))
            for space in (("europe", "clinic"), ("team",)):
                note_read(node, key, space)
            node.audit.note("policy", "team, europe/clinic", None)(WrongShard.code)
            node.audit.note_from_console("undo", "space europe/clinic, 3 changes", None)
            await eventually(lambda: node.audit.latest(9, "console: undo"), "last audit record")
            details = [one["details"] for one in node.audit.latest(99)]
            assert (details.count(ELSEWHERE), details.count("space team")) == (3, 1)

    run(play)
