"""Control sockets of other users, and nodes whose process is suspended."""

from __future__ import annotations

import os
import signal
import socket
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from crdtmem import ConfigError, Unreachable, attach_sync, connect_sync
from crdtmem.cli import main
from crdtmem.client import serving_process
from tests.hosting.workers import SPACE, Worker, working

_ANOTHER_USER = os.geteuid() + 1


@pytest.fixture
def foreign(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Return a socket on which another user listens: ``agents.sock`` in the current folder."""
    monkeypatch.chdir(short_folder)
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind("agents.sock")
        if os.geteuid():
            listening.listen()
            monkeypatch.setattr("os.geteuid", lambda: _ANOTHER_USER)
            monkeypatch.setattr(f"{serving_process.__name__}._owner_of", lambda _: 0)
        else:
            # The kernel notes the user at this call.
            os.seteuid(_ANOTHER_USER)
            try:
                listening.listen()
            finally:
                os.seteuid(0)
        yield listening


def received(listening: socket.socket) -> bytes:
    """Accept a client, and return the first bytes that it sends; none if it has left."""
    accepted, _ = listening.accept()
    with accepted:
        return accepted.recv(1024)


def test_attach_sends_nothing_to_a_socket_of_another_user(foreign: socket.socket) -> None:
    with pytest.raises(ConfigError, match="served by another user") as refused:
        attach_sync("sqlite:///agents.db")
    assert f"unix://{Path('agents.sock').resolve()}" in refused.value.hint
    assert received(foreign) == b""


def test_command_sends_nothing_to_a_socket_of_another_user_in_its_folder(
    foreign: socket.socket, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("agents.sock.lock").touch()
    with pytest.raises(SystemExit) as ended:
        main(["set", "team", "secret", "1"])
    assert (ended.value.code, "served by another user" in capsys.readouterr().err) == (2, True)
    assert received(foreign) == b""


def test_socket_of_the_owner_of_its_folder_is_used(
    foreign: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = os.getuid() or _ANOTHER_USER
    monkeypatch.setattr(f"{serving_process.__name__}._owner_of", lambda _: owner)
    with socket.socket(socket.AF_UNIX) as connected:
        connected.connect("agents.sock")
        serving_process.check_user(connected, "agents.sock")


@pytest.mark.parametrize("connect", [connect_sync, attach_sync])
def test_named_socket_may_be_served_by_another_user(
    foreign: socket.socket, connect: type[connect_sync]
) -> None:
    with ThreadPoolExecutor(1) as thread:
        greeting = thread.submit(received, foreign)
        with pytest.raises(Unreachable, match="ended the connection"):
            connect("unix://agents.sock")
        assert b"hello" in greeting.result()


@pytest.mark.parametrize(("user", "is_refused"), [(os.geteuid(), False), (_ANOTHER_USER, True)])
def test_macos_names_the_user_of_a_socket(
    monkeypatch: pytest.MonkeyPatch, user: int, is_refused: bool
) -> None:
    class Connected:
        def getsockopt(self, level: int, option: int, size: int) -> bytes:
            assert (level, option, size) == (0, 1, 76)
            return struct.pack("=IIh2x16I", 0, user, 1, *[0] * 16)

    monkeypatch.setattr("crdtmem.client.serving_process._IS_LINUX", False)
    connected: socket.socket = Connected()  # type: ignore[assignment]
    if is_refused:
        with pytest.raises(ConfigError, match="served by another user"):
            serving_process.check_user(connected, "a.sock")
    else:
        serving_process.check_user(connected, "a.sock")


def repeat(ask: Callable[[], object]) -> None:
    """Ask until an error: a signal takes effect after a moment."""
    while True:
        ask()


@contextmanager
def suspended(store: Path) -> Iterator[Worker]:
    """Suspend the process that hosts a store for the length of a block."""
    with working(store, 1) as (worker,):
        worker.go_on()
        os.kill(worker.pid, signal.SIGSTOP)
        try:
            yield worker
        finally:
            os.kill(worker.pid, signal.SIGCONT)


@pytest.mark.slow
def test_suspended_host_is_named_after_the_time_out_of_the_caller(tmp_path: Path) -> None:
    store = tmp_path / "agents.db"
    with suspended(store) as host:
        with pytest.raises(Unreachable, match=f"process {host.pid}, .* is suspended"):
            repeat(lambda: connect_sync(store.with_suffix(".sock"), timeout_ms=100).close())
        with pytest.raises(Unreachable, match=f"process {host.pid}, .* is suspended"):
            attach_sync(store, timeout_ms=100)
        os.kill(host.pid, signal.SIGCONT)
        with attach_sync(store) as memory:
            assert memory.space(*SPACE).log("written").get()


@pytest.mark.slow
def test_call_names_a_host_that_was_suspended_since_it_connected(tmp_path: Path) -> None:
    store = tmp_path / "agents.db"
    with working(store, 1) as (host,):
        host.go_on()
        with attach_sync(store) as memory:
            os.kill(host.pid, signal.SIGSTOP)
            memory._inner._timeout_ms = 100
            with pytest.raises(Unreachable, match=f"process {host.pid}, .* is suspended"):
                repeat(memory.space(*SPACE).log("written").get)
            os.kill(host.pid, signal.SIGCONT)


def test_process_that_runs_is_not_said_to_be_suspended(foreign: socket.socket) -> None:
    with pytest.raises(Unreachable, match="is it overloaded") as refused:
        connect_sync("unix://agents.sock", timeout_ms=100)
    assert "suspended" not in str(refused.value)
