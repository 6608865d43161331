"""Tests ``attach``: accepted URLs, refusals, and the replacement of a host."""

from __future__ import annotations

import asyncio
import os
import socket
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Never

import pytest

from crdtmem import (
    Closed,
    ConfigError,
    InvalidValue,
    Memory,
    StoreFailed,
    StoreFull,
    StoreLocked,
    StoreReadOnly,
    UnknownName,
    Unreachable,
    attach,
    attach_sync,
    connect,
)
from crdtmem.api.opening import Opening
from crdtmem.hosting.candidate import CANDIDATES
from crdtmem.hosting.host import Host
from crdtmem.store import Store, open_store
from crdtmem.store.restore import restore
from tests.hosting.workers import SPACE, host_of, working
from tests.support.inside import run as play
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until


def test_memories_of_one_process_share_a_host(tmp_path: Path) -> None:
    async def run() -> None:
        store = f"sqlite:///{tmp_path}/agents.db"
        async with attach(store) as first, attach(Path(tmp_path / "agents.db")) as second:
            await first.space(*SPACE).register("a").set(1)
            await first.close()
            assert await second.space(*SPACE).register("a").get() == 1
            with pytest.raises(Closed):
                await first.space(*SPACE).register("a").get()
        async with Memory.open(store) as alone:
            assert await alone.space(*SPACE).register("a").get() == 1

    play(run)
    assert not list(tmp_path.glob("*.sock*"))


def test_control_socket_is_private_and_serves_every_client(tmp_path: Path) -> None:
    async def run() -> None:
        async with attach(f"sqlite:///{tmp_path}/agents.db") as memory:
            await memory.space(*SPACE).register("a").set(1)
            socket = tmp_path / "agents.sock"
            assert stat.S_IMODE(socket.stat().st_mode) == 0o600
            async with connect(socket) as client:
                assert await client.space(*SPACE).register("a").get() == 1
                with pytest.raises(ConfigError, match="that needs a node"):
                    await client.call("members", ())

    play(run)


def test_hosted_store_is_backed_up(tmp_path: Path) -> None:
    async def run() -> None:
        async with attach(tmp_path / "agents.db") as memory:
            await memory.space(*SPACE).register("a").set(1)
            async with await memory.events("backup", (f"{tmp_path}/copy.db",)) as events:
                async for done, total in events:
                    assert 0 <= done <= total
            assert events.result["bytes"] == (tmp_path / "copy.db").stat().st_size
            with pytest.raises(InvalidValue, match="absolute path"):
                await memory.call("backup", ("copy.db",))
        restore(tmp_path / "copy.db", tmp_path / "restored.db")
        async with Memory.open(tmp_path / "restored.db", found=True) as copy:
            assert await copy.space(*SPACE).register("a").get() == 1

    play(run)


def test_store_in_a_deep_folder_is_shared(tmp_path: Path) -> None:
    folder = tmp_path.joinpath(*["a folder with a long name"] * 6)
    folder.mkdir(parents=True)
    with attach_sync(folder / "agents.db") as memory:
        assert (folder / "agents.sock").is_socket()
        memory.space(*SPACE).register("a").set(1)
    assert not list(folder.glob("*.sock*"))


def test_store_that_is_open_alone_is_refused(tmp_path: Path) -> None:
    async def run() -> None:
        store = f"sqlite:///{tmp_path}/agents.db"
        async with Memory.open(store):
            with pytest.raises(StoreLocked, match="does not share it"):
                await attach(store, timeout_ms=50)
        async with attach(store) as memory:
            assert await memory.spaces() == []

    play(run)


def test_store_that_each_time_another_process_holds_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of them may have been killed before it could listen."""
    holders = iter(range(2, 5))

    def open_later(store: Path) -> Store:
        for holder in holders:
            raise StoreLocked("held by another process", pid=holder)
        return open_store(store)

    monkeypatch.setattr("crdtmem.hosting.candidate.open_store", open_later)
    candidate = CANDIDATES.join((tmp_path / "agents.db").resolve(), timeout_ms=0)
    try:
        candidate.settled.result()
    finally:
        asyncio.run(CANDIDATES.leave(candidate))


def test_store_that_cannot_be_written_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = (tmp_path / "agents.db").resolve()
    with attach_sync(store) as memory:
        memory.space(*SPACE).register("a").set(1)
    files = {path.name: path.read_bytes() for path in tmp_path.iterdir()}

    def open_elsewhere(path: Path) -> Store:
        if path == store:
            raise StoreReadOnly("Read-only file system", hint="remount it")
        return open_store(path)

    monkeypatch.setattr("crdtmem.hosting.candidate.open_store", open_elsewhere)
    with attach_sync(store) as memory, attach_sync(store) as other:
        assert memory.space(*SPACE).register("a").get() == 1
        assert [entry["arguments"] for entry in other.export()] == [[1]]
        with pytest.raises(StoreReadOnly, match="can only be read here: Read-only file system"):
            memory.space(*SPACE).register("a").set(2)
        copy = memory._inner._candidate.store
    assert not copy.parent.exists()
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == files
    assert not caplog.records


def test_attach_refuses_another_store_with_the_same_socket_path(tmp_path: Path) -> None:
    async def run() -> None:
        async with attach(f"sqlite:///{tmp_path}/agents.db"):
            with pytest.raises(ConfigError, match=r"another store than agents\.sqlite"):
                await attach(f"sqlite:///{tmp_path}/agents.sqlite")

    play(run)


@pytest.mark.parametrize(
    ("urls", "kind", "words"),
    [
        (["memory:"], ConfigError, "private to its process"),
        (["sqlite:///a.db", "sqlite:///b.db"], ConfigError, "attached to alone"),
        (["sqlite://a.db"], ConfigError, "names no file"),
        (["mysql://a"], ConfigError, "names no node"),
        (["agents.db"], UnknownName, "no store engine for 'agents.db'"),
        ([], ConfigError, "1 to"),
    ],
)
def test_url_that_names_no_shared_store_is_refused(
    urls: list[str], kind: type[Exception], words: str
) -> None:
    async def run() -> None:
        with pytest.raises(kind, match=words):
            await attach(*urls)

    play(run)


def test_store_that_cannot_be_opened_raises_its_error(tmp_path: Path) -> None:
    (tmp_path / "agents.db").mkdir()
    for _ in range(2):
        with pytest.raises(StoreFailed, match="is a directory"):
            attach_sync(tmp_path / "agents.db")


@pytest.mark.parametrize("depth", [1, 8])
def test_missing_folder_is_named(tmp_path: Path, depth: int) -> None:
    folder = tmp_path.joinpath(*["a folder with a long name"] * depth)
    with pytest.raises(StoreFailed, match="a folder with a long name"):
        attach_sync(folder / "agents.db")


def test_store_is_opened_again_after_a_defect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hosts: list[Host] = []
    serve = Host.serve

    async def note(self: Host) -> Never:
        hosts.append(self)
        await serve(self)

    monkeypatch.setattr(Host, "serve", note)
    with attach_sync(tmp_path / "agents.db") as memory:
        memory.space(*SPACE).counter("n").increment()
        runtime = hosts[0].memory.runtime
        loop = runtime._loop
        loop.call_soon_threadsafe(runtime.stop_for, ValueError("planted"))
        wait_until(lambda: len(hosts) == 2, "second host")
        memory.space(*SPACE).counter("n").increment()
        assert memory.space(*SPACE).counter("n").get() == 2
    assert "cannot be opened here" in caplog.text


@pytest.mark.slow
def test_node_of_a_store_is_found_and_keeps_its_place(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/store.db"
    node = NodeProcess(tmp_path)
    node.arguments[1] = f"--control-socket={tmp_path}/store.sock"
    with node, attach_sync(store) as memory:
        memory.space(*SPACE).register("a").set(1)
        node.stop()
        node.start()
        assert memory.space(*SPACE).register("a").get() == 1
        assert host_of(tmp_path / "store.db") == node.pid


@pytest.mark.slow
def test_error_of_call_names_reason_why_store_cannot_be_reopened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(store: Path) -> None:
        raise StoreFull("no space left", hint="make room")

    with working(tmp_path / "agents.db", 1) as workers:
        workers[0].go_on()
        with attach_sync(tmp_path / "agents.db") as memory:
            assert memory.space(*SPACE).log("written").get()
            monkeypatch.setattr("crdtmem.hosting.candidate.open_store", refuse)
            workers[0].kill()
            wait_until(lambda: memory._inner._candidate.trouble, "refusal")
            # Up to here a busy machine has all the time that it needs.
            memory._inner._timeout_ms = 100
            with pytest.raises(Unreachable, match="cannot open it: no space left"):
                memory.space(*SPACE).log("written").get()


def test_host_that_does_not_answer_is_reported(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.hosting.candidate._GREETING_MS", 300)
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(short_folder / "agents.sock"))
        listening.listen()
        with pytest.raises(Unreachable, match="did not answer in time"):
            attach_sync(short_folder / "agents.db", timeout_ms=100)


def test_connection_that_a_former_host_has_left_open_is_given_up(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.hosting.candidate._ATTEMPT_MS", 500)
    path = short_folder / "agents.sock"
    with ThreadPoolExecutor(1) as thread, socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(path))
        listening.listen()
        opening = thread.submit(attach_sync, short_folder / "agents.db")
        left_open, _ = listening.accept()
        with left_open:
            path.unlink()
            with opening.result() as memory:
                memory.space(*SPACE).register("a").set(1)


@pytest.mark.slow
def test_program_that_exits_without_closing_hands_the_store_over(tmp_path: Path) -> None:
    program = """
import sys
from crdtmem import attach_sync
memory = attach_sync(sys.argv[1])
memory.space("hosting").counter("n").increment()
print("hosts", flush=True)
sys.stdin.read()
"""
    store = f"sqlite:///{tmp_path}/agents.db"
    with subprocess.Popen(
        [sys.executable, "-c", program, store],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stdout.readline() == "hosts\n"
        with attach_sync(store) as memory:
            assert host_of(tmp_path / "agents.db") == process.pid
            _, errors = process.communicate()
            assert (process.returncode, errors) == (0, "")
            memory.space(*SPACE).counter("n").increment()
            assert memory.space(*SPACE).counter("n").get() == 2
            assert host_of(tmp_path / "agents.db") == os.getpid()


def test_child_of_a_host_does_not_keep_its_clients_waiting(tmp_path: Path) -> None:
    """A forked child has copies of the host's sockets, and may live longer."""
    store = f"sqlite:///{tmp_path}/agents.db"
    ended, keep = os.pipe()
    host = os.fork()
    if not host:
        os.close(keep)
        memory = attach_sync(store)
        memory.space(*SPACE).counter("n").increment()
        if not os.fork():
            (tmp_path / "forked").touch()
            os.read(ended, 1)
            os._exit(0)
        os.read(ended, 1)
        os._exit(1)
    try:
        wait_until((tmp_path / "forked").exists, "child of the host")
        with attach_sync(store) as memory:
            os.kill(host, 9)
            os.waitpid(host, 0)
            memory.space(*SPACE).counter("n").increment()
            assert memory.space(*SPACE).counter("n").get() == 2
    finally:
        os.close(keep)


def test_last_memory_of_a_process_ends_its_candidate(tmp_path: Path) -> None:
    store = (tmp_path / "agents.db").resolve()
    with attach_sync(store):
        candidate = CANDIDATES.join(store, timeout_ms=0)
        assert candidate.members == 2
        asyncio.run(CANDIDATES.leave(candidate))
        assert not candidate.has_ended
    assert candidate.has_ended


@pytest.mark.parametrize("turns", range(4))
def test_client_that_connects_while_the_host_ends_is_disconnected(
    short_folder: Path, turns: int
) -> None:
    """It would wait for a greeting, and its process would not look for the next host."""
    store = (short_folder / "agents.db").resolve()
    with socket.socket(socket.AF_UNIX) as client, attach_sync(store) as memory:
        candidate = memory._inner._candidate
        loop = candidate._loop

        def close_after(left: int) -> None:
            if left:
                loop.call_soon(close_after, left - 1)
            else:
                candidate.close()

        def connect_and_close() -> None:
            client.connect(str(store.with_suffix(".sock")))
            close_after(turns)

        loop.call_soon_threadsafe(connect_and_close)
        wait_until(lambda: candidate.has_ended, "end of the host")
        client.setblocking(False)
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""


def test_candidate_that_is_closed_twice_closes_the_store_cleanly(tmp_path: Path) -> None:
    """A program may end while its last memory is being closed."""
    store = tmp_path / "agents.db"
    with attach_sync(store) as memory:
        memory.space(*SPACE).register("a").set(1)
        candidate = memory._inner._candidate
        loop = candidate._loop

        def close_each_turn(left: int = 5) -> None:
            if left:
                candidate.close()
                loop.call_soon(close_each_turn, left - 1)

        loop.call_soon_threadsafe(close_each_turn)
        wait_until(lambda: candidate.has_ended, "end of the host")
    with closing(open_store(store)) as opened:
        assert opened.boot.clean


@pytest.mark.slow
def test_store_keeps_the_region_that_it_was_last_opened_with(tmp_path: Path) -> None:
    store = tmp_path / "memory.db"

    async def region_of_write(opening: Opening[Any]) -> str:
        async with opening as memory:
            note = memory.space("notes").register("day")
            await note.set("Thursday")
            return (await note.read()).siblings[0].region

    async def scenario() -> None:
        assert await region_of_write(attach(store)) == "local"
        for region in ("laptop", "local"):
            assert await region_of_write(Memory.open(store, region=region)) == region
            with pytest.raises(InvalidValue):
                await Memory.open(store, region="")
            assert await region_of_write(attach(store)) == region
            assert await region_of_write(Memory.open(store)) == region

    play(scenario)
