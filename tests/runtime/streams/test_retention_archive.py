"""Archives of events: policies move events there, and readers go on into them."""

from __future__ import annotations

import asyncio
import shutil
import socket
import sys
import threading
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConfigError, HistoryGap, LastEvents, Memory, Policy, Unreachable, attach_sync
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.streams.event import Event, bucket_of
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import StoreCorrupt
from crdtmem.runtime.streams import retention
from crdtmem.runtime.streams.retention import Retention
from crdtmem.store.streams import archive
from crdtmem.store.streams.archive import open_archive
from tests.support.capabilities import needs
from tests.support.inside import cluster, run, settings_of, started
from tests.support.memories import with_memory
from tests.support.servers import S3
from tests.support.stream_events import (
    after_retention,
    all_events,
    published,
    read_buckets,
    rows_of,
)
from tests.support.waiting import eventually_answered

needs("obstore")


@pytest.fixture(autouse=True)
def _by_hand(monkeypatch) -> None:
    """Keep the memory's own retention from running beside that of the test."""
    monkeypatch.setattr(retention, "_SOON_US", 3_600 * 1_000_000)


def _url(folder: Path) -> str:
    return f"file://{folder}/old events"


def _slices(folder: Path) -> list[Path]:
    return list(folder.glob("old events/*/*"))


@pytest.mark.slow
def test_reader_goes_on_into_the_archive(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        cursors = []
        for number in range(60):
            await stream.publish(number, key="k" if number % 7 == 0 else "")
            cursors.append(await stream.end())
        before = await all_events(stream)
        await memory.space("a").set_policy(Policy(events_count=10))
        await after_retention(memory)
        assert rows_of(memory) == 10
        assert len(_slices(tmp_path)) > 3
        assert {path.stat().st_mode & 0o777 for path in _slices(tmp_path)} == {0o600}
        # Slices of a writer that no member knows, as a copy of the cluster may leave them.
        for path in _slices(tmp_path):
            ranks, checksum = path.name.split("-")[:3], path.name[-8:]
            path.with_name("-".join([*ranks, "f" * 16, checksum])).write_bytes(b"foreign")
        for limit in (1, 7, 500):
            assert await all_events(stream, limit) == before
        assert await all_events(stream, order="canonical") == before
        assert await all_events(stream, 2, key="k") == before[::7]
        assert (await stream.read(last=25)).events == before[-25:]
        assert (await stream.read(last=4, key="k")).events == before[::7][-4:]
        assert await stream.view(LastEvents(25)) == before[-25:]
        await memory.space("a").stream("unarchived").publish(0, key="other")
        assert await memory.streams_with_key(("a",), "only in the archive") == ["s"]
        assert [one["value"] for one in await memory.space("a").audit("k")] == [*range(0, 60, 7)]
        for place in (0, 17, 49, 50, 55):
            events = (await stream.read(after=cursors[place])).events
            assert events
            assert events == before[place + 1 :][: len(events)]

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


def test_attached_store_has_the_archive_of_the_environment(tmp_path: Path, monkeypatch) -> None:
    store = f"sqlite:///{tmp_path}/a.db"

    async def scene(memory: Memory) -> None:
        await published(memory.space("a").stream("s"), 6)
        await memory.space("a").set_policy(Policy(events_count=2))
        await after_retention(memory)

    with_memory(store, scene, archive=_url(tmp_path))
    with attach_sync(store) as memory, pytest.raises(HistoryGap, match="no archive here") as gap:
        memory.space("a").stream("s").read()
    assert "CRDTMEM_ARCHIVE" in gap.value.hint
    monkeypatch.setenv("CRDTMEM_ARCHIVE", _url(tmp_path))
    with attach_sync(store) as memory:
        stream = memory.space("a").stream("s")
        first = stream.read()
        rest = stream.read(after=first.cursor)
    assert [event.value for event in first.events + rest.events] == list(range(6))
    monkeypatch.setenv("CRDTMEM_ARCHIVE", "ftp://old")
    with pytest.raises(ConfigError, match="archive"), attach_sync(store):
        pass


def test_events_of_an_erased_person_leave_the_archive(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        about = memory.session(author="Alice-author", about="alice").space("a").stream("s")
        for number in range(6):
            await (about if number % 2 else stream).publish(f"event {number}")
        await memory.space("a").set_policy(Policy(events_count=1))
        await after_retention(memory)
        before = _slices(tmp_path)
        assert len((await stream.read(last=6)).events) == 6
        exported = [record async for record in memory.export(about="alice")]
        assert [one["arguments"] for one in exported if one["type"] == "stream"] == [
            ["event 1"], ["event 3"], ["event 5"],
        ]  # fmt: skip
        await memory.erase("alice", reason="asked for it")
        left = ["event 0", "event 2", "event 4"]
        assert [event.value for event in await all_events(stream)] == left
        assert [event.value for event in (await stream.read(last=6)).events] == left
        assert _slices(tmp_path) == before
        assert (await memory.erasures())[0]["in_archive"] is True
        await after_retention(memory)
        assert set(_slices(tmp_path)).isdisjoint(before)
        assert [event.value for event in await all_events(stream)] == left
        for path in _slices(tmp_path):
            assert b"alice" not in zlib.decompress(unpack(path.read_bytes())[-1])
        assert (await memory.erasures())[0]["in_archive"] is False

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


def test_archived_events_are_found_and_erased_by_their_words(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/a.db"

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        for number in range(6):
            await stream.publish(f"call of {'Alice Miller' if number % 2 else 'Bob'} {number}")
        await memory.space("a").set_policy(Policy(events_count=1))
        await after_retention(memory)
        found = await memory.mentions("alice miller")
        assert [one.text[-1] for one in found] == ["1", "3", "5"]
        late = await memory.mentions("alice miller", since=found[1].time_us)
        assert [one.dot for one in late] == [found[1].dot, found[2].dot]
        await memory.erase("alice", reason="asked for it", places=found)
        assert await memory.mentions("alice") == []
        await after_retention(memory)
        for path in _slices(tmp_path):
            assert b"Alice" not in zlib.decompress(unpack(path.read_bytes())[-1])
        assert [event.value[-1] for event in await all_events(stream)] == ["0", "2", "4"]

    async def without_archive(memory: Memory) -> None:
        with pytest.raises(HistoryGap, match="cannot be searched here") as gap:
            await memory.mentions("alice")
        assert "set archive" in gap.value.hint
        await memory.space("a").facts.of(user="bob").add("Likes tea.")
        with pytest.raises(HistoryGap, match="cannot be searched here"):
            await memory.erase("bob", reason="asked for it", derived=True)
        assert await memory.space("a").facts.of(user="bob").get_all()
        await memory.erase("bob", reason="asked for it")
        assert not await memory.space("a").facts.of(user="bob").get_all()

    with_memory(store, scene, archive=_url(tmp_path))
    with_memory(store, without_archive)


@pytest.mark.slow
def test_repeated_slices_show_no_event_twice(tmp_path: Path, monkeypatch) -> None:
    """A crash between an upload and the cut, or a second archiving member, repeats events."""
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        for round_ in range(4):
            for number in range(15):
                await stream.publish(15 * round_ + number)
            await memory.space("a").set_policy(Policy(events_count=10 - round_))
            with monkeypatch.context() as patches:
                # The slices are written, and the cut is lost.
                patches.setattr(memory.runtime, "attempt", lambda _: None)
                await memory.runtime.perform(Retention(memory.runtime).run())
            await stream.publish("x")
            await after_retention(memory)
        values = [event.value for event in await all_events(stream, 4)]
        assert [value for value in values if value != "x"] == list(range(60))
        assert len(values) == 64
        assert [event.value for event in (await stream.read(last=40)).events] == values[-40:]

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


def test_cut_deletes_archived_events_and_tells_readers(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        cursors = await published(stream, 40)
        await memory.space("a").set_policy(Policy(events_count=5))
        await after_retention(memory)
        held = len(_slices(tmp_path))
        await stream.cut(cursors[19])
        assert [event.value for event in await all_events(stream, 3)] == list(range(20, 40))
        with pytest.raises(HistoryGap) as gap:
            await stream.read(after=cursors[4])
        page = await stream.read(after=gap.value.details["resume"])
        assert page.events[0].value == 20
        await after_retention(memory)
        assert 0 < len(_slices(tmp_path)) < held
        assert [event.value for event in await all_events(stream, 3)] == list(range(20, 40))
        assert [event.value for event in (await stream.read(last=30)).events] == [*range(20, 40)]
        assert (await stream.read(after=cursors[19])).events[0].value == 20

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


def test_slices_that_were_away_are_read_again_and_not_deleted(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)
    folder = tmp_path / "old events"

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        cursors = await published(stream, 40)
        await stream.cut(cursors[0])
        await memory.space("a").set_policy(Policy(events_count=1))
        await after_retention(memory)
        _slices(tmp_path)[0].with_name(".DS_Store").touch()
        memory.runtime.archive = open_archive(_url(tmp_path))
        await stream.read(last=2)
        folder.rename(tmp_path / "away")
        with pytest.raises(HistoryGap):
            await stream.read()
        (tmp_path / "away").rename(folder)
        await after_retention(memory)
        assert [event.value for event in await all_events(stream)] == list(range(1, 40))

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


@pytest.mark.sampled
@pytest.mark.parametrize("last", [None, 50])
def test_reader_finds_the_slices_that_another_member_has_replaced(
    tmp_path: Path, monkeypatch, last: int | None
) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)
    monkeypatch.setattr(archive, "_SLICES_KEPT", 1)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        for number in range(30):
            about = memory.session(about="alice" if number % 3 else "bob")
            await about.space("a").stream("s").publish(number)
        await memory.space("a").set_policy(Policy(events_count=1))
        await after_retention(memory)
        assert len(await all_events(stream)) == 30
        reader, memory.runtime.archive = memory.runtime.archive, open_archive(_url(tmp_path))
        await memory.erase("alice", reason="asked for it")
        await after_retention(memory)
        memory.runtime.archive = reader
        events = (await stream.read(last=last)).events if last else await all_events(stream)
        assert [event.value for event in events] == list(range(0, 30, 3))

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


@pytest.mark.sampled
@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("last", [None, 50])
def test_reader_misses_no_slice_while_another_member_replaces_one_after_each_listing(
    tmp_path: Path, monkeypatch, last: int | None, is_listed: bool
) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await published(stream, 30)
        await memory.space("a").set_policy(Policy(events_count=1))
        await after_retention(memory)
        reader = memory.runtime.archive = open_archive(_url(tmp_path))
        eraser, left = open_archive(_url(tmp_path)), [1, 0, 1, 2, 0, 1]

        def names(*folder: Any) -> list[str]:
            listed = eraser.names(*folder)
            if left:
                at = left.pop()
                # A header of the slice changes its name, and leaves its events as they are.
                part, other = eraser._load(listed[at]), (("a",), f"s{len(left)}")
                eraser._put(other, listed[at].rpartition("-")[0], part, part.rows)
                eraser.storage.delete(listed[at])
                listed = listed if is_listed else listed[:at] + listed[at + 1 :]
            return listed

        monkeypatch.setattr(reader, "names", names)
        events = (await stream.read(last=last)).events if last else await all_events(stream)
        assert [event.value for event in events] == list(range(30))

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


class _Counted:
    """A storage that counts the slices that are read."""

    def __init__(self, storage: Any) -> None:
        self._storage = storage
        self.reads = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    def get(self, name: str) -> Any:
        self.reads += 1
        return self._storage.get(name)


def test_second_read_by_key_loads_only_slices_that_may_hold_it(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)
    monkeypatch.setattr(archive, "_SLICES_KEPT", 1)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        async with memory.transaction() as transaction:
            for number in range(150):
                events = transaction.space("a").stream("s")
                events.publish(number, key=f"run-{number // 10}")
        await memory.space("a").set_policy(Policy(events_count=10))
        await after_retention(memory)
        assert len(_slices(tmp_path)) > 12
        memory.runtime.archive.storage = storage = _Counted(memory.runtime.archive.storage)
        for run_number, most in ((3, 100), (4, 10), (12, 10)):
            storage.reads = 0
            found = range(run_number * 10, run_number * 10 + 10)
            events = await all_events(stream, key=f"run-{run_number}")
            assert [event.value for event in events] == [*found]
            last = await stream.read(last=3, key=f"run-{run_number}")
            assert [event.value for event in last.events] == [*found][-3:]
            assert storage.reads < most

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))


def test_outline_of_a_slice_with_a_hundred_former_writers_stays_small() -> None:
    after, through = (VersionVector({(1 << 63) + one: at for one in range(100)}) for at in (1, 900))
    outline = archive.Outline.of(archive.Slice(after, through, []))
    assert (outline.after, outline.through) == (after, through)
    assert sum(map(sys.getsizeof, outline)) < 4_000


def test_reader_without_the_archive_is_told_of_the_setting(tmp_path: Path) -> None:
    path = f"sqlite:///{tmp_path}/a.db"

    async def fill(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await published(stream, 9)
        await memory.space("a").set_policy(Policy(events_count=2))
        await after_retention(memory)

    async def read(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        with pytest.raises(HistoryGap, match="set archive") as gap:
            await stream.read()
        page = await stream.read(after=gap.value.details["resume"])
        assert [event.value for event in page.events] == [7, 8]
        assert [event.value for event in (await stream.read(last=5)).events] == [7, 8]
        # Such a member deletes nothing, or the archive would be cut, too.
        await memory.space("a").set_policy(Policy(events_count=1))
        with pytest.raises(ConfigError, match="set archive"):
            await after_retention(memory)
        assert rows_of(memory) == 2
        # Nor does it cut a stream that has no archived events yet.
        await published(memory.space("b").stream("s"), 4)
        await memory.space("b").set_policy(Policy(events_count=1))
        with pytest.raises(ConfigError, match="set archive"):
            await memory.runtime.perform(Retention(memory.runtime).run())
        assert len((await memory.space("b").stream("s").read()).events) == 4

    with_memory(path, fill, archive=_url(tmp_path))
    with_memory(path, read)
    with_memory(
        path, _expect(ConfigError, "empty or not mounted"), archive=_url(tmp_path / "other")
    )
    for part in _slices(tmp_path):
        part.write_bytes(part.read_bytes()[:-1])
    with_memory(path, _expect(StoreCorrupt, "damaged"), archive=_url(tmp_path))


def _expect(error: type[Exception], words: str) -> Callable[[Memory], Awaitable[None]]:
    async def scene(memory: Memory) -> None:
        with pytest.raises(error, match=words):
            await memory.space("a").stream("s").read()

    return scene


@pytest.mark.slow
def test_events_stay_while_the_archive_fails(tmp_path: Path, monkeypatch) -> None:
    for name, value in {
        "AWS_ENDPOINT_URL": "http://127.0.0.1:9", "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": "known", "AWS_SECRET_ACCESS_KEY": "secret",
    }.items():  # fmt: skip
        monkeypatch.setenv(name, value)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await published(stream, 9)
        await memory.space("a").set_policy(Policy(events_count=2))
        with pytest.raises(Unreachable, match="check the setting archive") as error:
            await memory.runtime.perform(Retention(memory.runtime).run())
        assert "secret" not in str(error.value)
        assert len(await all_events(stream)) == 9

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive="s3://bucket/events")


@pytest.mark.parametrize(
    "url", ["events", "s3://", "file://here/x", "s3://key:secret@bucket", "az://a/b?sig=secret"]
)
def test_url_of_no_archive_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="archive") as error:
        open_archive(url)
    assert "secret" not in str(error.value)


@pytest.mark.slow
def test_three_regions_read_the_same_events_with_an_archive(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(retention._PAGE, "limit_bytes", 300)

    async def scene() -> None:
        async with cluster(tmp_path, 3) as nodes:
            memories = [node.memory for node in nodes]
            for memory in memories:
                memory.runtime.archive = open_archive(_url(tmp_path))
            streams = [memory.space("a").stream("s") for memory in memories]
            for number in range(20):
                await asyncio.gather(*[stream.publish(number) for stream in streams])
            contexts = [await memory.joined() for memory in memories]
            for memory in memories:
                for context in contexts:
                    await memory.wait_for(context, timeout_ms=20_000)
            before = await all_events(streams[0])
            await memories[1].space("a").set_policy(Policy(events_count=7))

            async def is_archived() -> bool:
                for memory in memories:
                    await memory.runtime.perform(Retention(memory.runtime).run())
                return [rows_of(memory) for memory in memories] == [7, 7, 7]

            await eventually_answered(is_archived, "old events leave the nodes")
            for stream in streams:
                read = await all_events(stream, 11)
                assert sorted(read, key=_rank) == sorted(before, key=_rank)
                assert await all_events(stream, order="canonical") == sorted(before, key=_rank)
            ring = shutil.copy(tmp_path / "n0" / "store.db.keys", tmp_path / "ring")
            late = {
                "join": nodes[0].peers.address,
                "mesh__keyring": str(ring),
                "archive": _url(tmp_path),
            }
            async with started(settings_of(tmp_path, "late", **late)) as node:
                await node.memory.wait_for(await memories[0].joined(), timeout_ms=20_000)
                stream = node.memory.space("a").stream("s")

                async def has_all() -> bool:
                    return len(await all_events(stream)) == len(before)

                await eventually_answered(has_all, "a late member reads all events")

    run(scene)


@pytest.mark.slow
def test_events_go_to_an_s3_server_and_back(tmp_path: Path, monkeypatch) -> None:
    server = S3(tmp_path)
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)

    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        for part in range(20):
            async with memory.transaction() as together:
                for number in range(1_000):
                    together.space("a").stream("s").publish({"number": 1_000 * part + number})
        before = await all_events(stream)
        await memory.space("a").set_policy(Policy(events_count=100))
        await after_retention(memory)
        assert rows_of(memory) == 100
        assert await all_events(stream) == before
        assert list(server.files.glob("bucket/events/*/*"))
        await stream.cut(await stream.end())
        await after_retention(memory)
        assert not list(server.files.glob("bucket/events/*/*"))

    with server:
        with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive="s3://bucket/events")


@pytest.mark.deep
def test_request_without_an_answer_is_given_up_at_its_first_time_out(monkeypatch) -> None:
    asked = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        for name, value in {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.getsockname()[1]}",
            "AWS_ALLOW_HTTP": "true", "AWS_ACCESS_KEY_ID": "known", "AWS_SECRET_ACCESS_KEY": "x",
        }.items():  # fmt: skip
            monkeypatch.setenv(name, value)

        def listen() -> None:
            with suppress(OSError):
                while True:
                    asked.append(server.accept())

        listening = threading.Thread(target=listen)
        listening.start()
        asking = open_archive("s3://bucket/events").ask
        with pytest.raises(Unreachable, match="check the setting archive"):
            asking(lambda one: one.storage.put("a", b"slice"))
        server.shutdown(socket.SHUT_RDWR)
        listening.join()
    for connection, _ in asked:
        connection.close()
    # An unused connection may be made beside the one that waits.
    assert 1 <= len(asked) <= 2


def _rank(event: Event) -> tuple[int, int]:
    return event.order, parse_dot(event.dot) or 0


def test_read_of_buckets_goes_on_from_the_archive_into_the_store(tmp_path: Path) -> None:
    async def scene(memory: Memory) -> None:
        stream = memory.space("a").stream("s")
        await published(stream, 60)
        before = await all_events(stream)
        await memory.space("a").set_policy(Policy(events_count=10))
        await after_retention(memory)
        assert rows_of(memory) == 10
        for buckets in (range(16), range(16, 32)):
            wanted = [event for event in before if bucket_of(event) in buckets]
            assert await read_buckets(memory, buckets, limit=7) == wanted

    with_memory(f"sqlite:///{tmp_path}/a.db", scene, archive=_url(tmp_path))
