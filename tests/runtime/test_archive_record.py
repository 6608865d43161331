"""A memory knows that it has an archive, and an archive knows its memory."""

from __future__ import annotations

import asyncio
import re
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from crdtmem import ConfigError, HistoryGap, Memory, Policy
from crdtmem.node.node import Node
from crdtmem.runtime import archive_record
from crdtmem.runtime.streams import retention
from crdtmem.store.restore import restore
from crdtmem.store.streams.archive import open_archive
from tests.compatibility.released_node import ReleasedNode, run_python
from tests.support.capabilities import needs
from tests.support.inside import cluster, run, settings_of, started
from tests.support.memories import with_memory
from tests.support.stream_events import after_retention, all_events, published, rows_of
from tests.support.waiting import eventually, eventually_answered

needs("obstore")


@pytest.fixture(autouse=True)
def _by_hand(monkeypatch) -> None:
    monkeypatch.setattr(retention, "_SOON_US", 3_600 * 1_000_000)


class Site:
    """Stores in the folders of a directory, and one archive."""

    def __init__(self, home: Path) -> None:
        self.home, self.url = home, f"file://{home}/archive"

    def store(self, name: str) -> Path:
        (self.home / name).mkdir(exist_ok=True)
        return self.home / name / "a.db"

    def run(self, name: str, scene, archive: str | None = None) -> None:
        url = self.url if archive is None else archive
        with_memory(f"sqlite:///{self.store(name)}", scene, archive=url)

    def objects(self) -> dict[Path, bytes]:
        return {one: one.read_bytes() for one in self.home.glob("archive/**/*") if one.is_file()}


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


async def _publish(memory: Memory) -> None:
    await memory.space("a").set_policy(Policy(events_count=2))
    await published(memory.session(about="alice").space("a").stream("s"), 6)


async def _fill(memory: Memory) -> None:
    await _publish(memory)
    await after_retention(memory)


async def _reads_all(memory: Memory) -> None:
    assert [event.value for event in await all_events(memory.space("a").stream("s"))] == [*range(6)]


async def _erases(memory: Memory) -> None:
    await memory.erase("alice", reason="asked")
    await after_retention(memory)
    assert (await memory.erasures())[0]["in_archive"] is False


async def _cuts_nothing(memory: Memory) -> None:
    await memory.space("b").set_policy(Policy(events_count=1))
    await published(memory.space("b").stream("s"), 3)
    rows = rows_of(memory)
    with pytest.raises(ConfigError, match=r"has an archive.*'discard'"):
        await after_retention(memory)
    assert (rows_of(memory), len(await all_events(memory.space("b").stream("s")))) == (rows, 3)


async def _is_refused(memory: Memory) -> None:
    stream = memory.space("a").stream("s")
    if memory.engine.state.vector.keys() - {memory.replica_id}:
        with pytest.raises(ConfigError, match="#take-over="):
            await stream.read()
    await _publish(memory)
    await memory.erase("alice", reason="asked")
    await stream.cut(await memory.joined())
    with pytest.raises(ConfigError, match="#take-over="):
        await after_retention(memory)


def test_process_without_the_archive_cuts_nothing_until_it_is_given_up(site: Site) -> None:
    async def deletes(memory: Memory) -> None:
        await after_retention(memory)
        assert rows_of(memory) == 3

    site.run("production", _publish)
    site.run("production", _cuts_nothing, "")
    site.run("production", lambda memory: memory.space("x").put("y", 1), "discard")
    site.run("production", deletes, "")
    site.run("production", lambda memory: memory.space("x").put("y", 1))
    site.run("production", _expect_refused_cut, "")


async def _expect_refused_cut(memory: Memory) -> None:
    with pytest.raises(ConfigError, match="has an archive"):
        await after_retention(memory)


@pytest.mark.slow
def test_erasure_ends_after_the_archive_was_given_up_and_its_receipt_says_so(site: Site) -> None:
    async def scene(memory: Memory) -> None:
        await memory.space("x").put("y", 1)
        await _erases(memory)
        receipt = partial(memory.receipt, (await memory.erasures())[0]["id"])

        async def names_it() -> bool:
            return "which was given up" in str(await receipt())

        await eventually_answered(names_it, "receipt")

    site.run("production", _fill)
    site.run("production", scene, "discard")


@pytest.mark.slow
@pytest.mark.parametrize("is_copy", [False, True], ids=["new store", "copied folder"])
def test_staging_touches_nothing_in_the_archive_of_production(site: Site, is_copy: bool) -> None:
    site.run("production", _fill)
    before = site.objects()
    if is_copy:
        shutil.copytree(site.home / "production", site.home / "staging")
    site.run("staging", _is_refused)
    assert site.objects() == before
    site.run("production", _reads_all)


@pytest.mark.slow
def test_copy_takes_the_archive_over_only_under_its_own_id(site: Site) -> None:
    hints = []

    async def note_refusal(memory: Memory) -> None:
        with pytest.raises(ConfigError) as refusal:
            await memory.space("a").stream("s").read()
        hints.append(re.search("#take-over=.{16}", refusal.value.hint)[0])

    site.run("old", _fill)
    shutil.copytree(site.home / "old", site.home / "new")
    site.run("new", note_refusal)
    site.run("new", _reads_all, site.url + hints[0])
    site.run("new", _erases)
    site.run("old", note_refusal, site.url + hints[0])
    with pytest.raises(ConfigError, match="id of this cluster"):
        site.run("old", _reads_all, site.url + "#take-over=yes")


async def _back_up(path: Path, memory: Memory) -> None:
    await memory.runtime.in_store(partial(memory.runtime.store.backup, str(path)))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["moved", "restored", "restored in place"])
def test_moved_or_restored_store_keeps_its_archive(site: Site, way: str) -> None:
    backup, name = site.home / "backup", "old" if way == "restored in place" else "new"
    site.run("old", _fill)
    site.run("old", partial(_back_up, backup))
    if way == "moved":
        shutil.copytree(site.home / "old", site.home / "new")
    shutil.rmtree(site.home / "old")
    if way != "moved":
        restore(backup, site.store(name))
    site.run(name, _reads_all)
    site.run(name, _erases)


@pytest.mark.slow
def test_backup_beside_its_running_original_deletes_nothing_and_is_barred(
    site: Site,
) -> None:
    async def scene(production: Memory) -> None:
        await _fill(production)
        await _back_up(site.home / "backup", production)
        restore(site.home / "backup", site.store("staging"))
        async with Memory.open(site.store("staging"), archive=site.url) as staging:
            await _reads_all(staging)
            await staging.erase("alice", reason="asked")
            with pytest.raises(HistoryGap, match="original may still use"):
                await after_retention(staging)
            await asyncio.to_thread(production.runtime.archive.check_owners)
            with pytest.raises(ConfigError, match="in use by another copy"):
                await after_retention(staging)
        await _reads_all(production)

    site.run("production", scene)


def test_running_member_checks_the_owners_again(site: Site, monkeypatch) -> None:
    async def scene(memory: Memory) -> None:
        await _fill(memory)
        (owners := site.home / "archive" / "owners").unlink()
        await eventually(owners.exists, "the object of owners")

    monkeypatch.setattr(archive_record, "CHECK_US", 10_000)
    site.run("production", scene)


_FILL = """
import asyncio, sys
from crdtmem import Memory, Policy
from crdtmem.runtime.streams.retention import Retention

async def main(store, archive):
    async with Memory.open("sqlite:///" + store, archive=archive) as memory:
        await memory.space("a").set_policy(Policy(events_count=2))
        for number in range(6):
            await memory.session(about="alice").space("a").stream("s").publish(number)
        for _ in range(2):
            await memory.runtime.perform(Retention(memory.runtime).run())
            await memory.space("x").put("y", 1)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.deep
def test_archive_of_0_7_0_goes_to_the_memory_that_wrote_it(site: Site) -> None:
    run_python("0.7.0", site.home, "-c", _FILL, site.store("production"), site.url)
    before = site.objects()
    shutil.copytree(site.home / "production", site.home / "copy")
    for name in ("staging", "copy"):
        site.run(name, _is_refused)
    assert site.objects() == before != {}
    site.run("production", _cuts_nothing, "")
    site.run("production", _reads_all)
    site.run("production", _erases)


@pytest.mark.slow
def test_separated_node_is_refused_although_its_original_is_gone(site: Site) -> None:
    async def scene() -> None:
        async with started(settings_of(site.home, "old", archive=site.url)) as old:
            await _fill(old.memory)
        restore(site.home / "old" / "store.db", site.store("new").with_name("store.db"))
        shutil.rmtree(site.home / "old")
        node = await Node.start(settings_of(site.home, "new", archive=site.url), separate=True)
        try:
            await _is_refused(node.memory)
        finally:
            await node.stop()

    run(scene)


@pytest.mark.deep
def test_member_of_the_previous_release_goes_on_beside_the_record(site: Site) -> None:
    async def scene(old: ReleasedNode) -> None:
        given = {"join": old.ready["listen"], "mesh__plain_text": True, "archive": site.url}
        async with started(settings_of(site.home, "new", **given)) as node:
            await eventually((site.home / "archive" / "owners").exists, "the object of owners")
            await _publish(node.memory)
            await node.memory.session(durability="all", timeout_ms=30_000).space("x").put("y", 1)
            assert archive_record.has_archive(node.memory.engine.state, ())
            assert not node.memory.engine.epoch.is_upgraded

    with ReleasedNode(site.store("old").parent, f"--set=archive={site.url}") as old:
        run(partial(scene, old))


@pytest.mark.slow
def test_lowest_member_without_the_archive_leaves_its_work_to_another(site: Site) -> None:
    async def scene() -> None:
        async with cluster(site.home, 2) as nodes:
            lowest, other = sorted([one.memory for one in nodes], key=lambda one: one.replica_id)
            other.runtime.archive = open_archive(site.url)
            await other.space("x").put("y", 1)
            await eventually(lambda: archive_record.has_archive(lowest.engine.state, ()), "record")
            await _publish(lowest)

            async def after_runs(holds) -> bool:
                for memory in (lowest, other):
                    with suppress(ConfigError):
                        await after_retention(memory)
                return holds()

            await eventually_answered(partial(after_runs, lambda: rows_of(lowest) == 2), "cut")
            await _reads_all(other)
            await lowest.erase("alice", reason="asked")
            erased = lowest.engine.replica.erased
            await eventually_answered(partial(after_runs, lambda: erased.archived), "erasure")

    run(scene)
