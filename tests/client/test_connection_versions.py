"""Clients and nodes work with the previous release, and refuse those that they cannot serve."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy, ProtocolMismatch, attach_sync, connect, connect_sync
from crdtmem.api.wire.framing import CONTROL_VERSION, MAGIC, RESULT
from crdtmem.crdt.features import PREVIOUS_FEATURES
from crdtmem.node.handlers.memory import _MemoryVerbs
from crdtmem.node.rpc.connection import ControlService
from crdtmem.version import PREVIOUS_RELEASE, __version__
from tests.compatibility.released_node import ReleasedNode, folder, unpacked
from tests.support.capabilities import RELEASES, needs
from tests.support.processes import NodeProcess
from tests.support.raw import RawConnection
from tests.support.served_memory import play, served

_HOUR_MS = 3_600_000
_HTTP = "--http=127.0.0.1:0"
_KEYLESS = _HTTP, "--set=http.allow_keyless=true"
"""For released clients, which cannot show the owner's token."""
_WAY_OUT = f"upgrade crdtmem in this program to {PREVIOUS_RELEASE}"
_ALL = [*RELEASES][: [*RELEASES].index(PREVIOUS_RELEASE) + 1]
_WITH_FOLDS = _ALL[5:]
"""Their clients send the same greeting, and no request that the previous release lacks."""

_WRITER = """
import asyncio, sys, crdtmem
from crdtmem.errors import ProtocolMismatch

async def main():
    for url in sys.argv[2:]:
        try:
            async with await getattr(crdtmem, sys.argv[1])(url, timeout_ms=3_600_000) as memory:
                await memory.space("refused").put("k", 1)
        except ProtocolMismatch as error:
            print(error)

asyncio.run(main())
"""

_USER = """
import sys, crdtmem
from crdtmem import Policy

for number, url in enumerate(sys.argv[2:]):
    with getattr(crdtmem, sys.argv[1] + "_sync")(url) as memory:
        space = memory.space("served", str(number))
        space.set_policy(Policy(task_handover=True, tasks_hours=5))
        space.set_policy(Policy(quota_keys=99))
        # Older clients replace the whole policy.
        kept = {} if crdtmem.__version__ < "0.8" else {"task_handover": True, "tasks_hours": 5}
        assert space.policy() == Policy(quota_keys=99, **kept)
        assert space.put("k", 1).context <= memory.joined()
        space.stream("s").publish("sent")
        assert [event.value for event in space.stream("s").read().events] == ["sent"]
        space.tasks.add("mow", priority=1)
        assert space.tasks.claim(timeout_ms=60_000).value == "mow"
        space.facts.add("Eve likes tea.", user="eve")
        assert space.facts.of(user="eve").recall("tea").hits[0].fact.text == "Eve likes tea."
"""

_HOST = """
import sys, crdtmem
with crdtmem.attach_sync(sys.argv[1]):
    print("hosting", flush=True)
    sys.stdin.read()
"""


def _run(version: str, home: Path, program: str, *arguments: str) -> list[str]:
    """Run a program with a release's package; return the lines that it prints."""
    environment = unpacked(version, home / "program")
    command = [sys.executable, "-c", program, *arguments]
    printed = subprocess.check_output(command, env=environment, cwd=home, text=True, timeout=120)
    return printed.splitlines()


@contextmanager
def _hosted(version: str, home: Path) -> Iterator[str]:
    """Yield the URL of a store that a program of a release hosts."""
    url, environment = f"sqlite:///{home}/store.db", unpacked(version, home / "program")
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", _HOST, url]
    with subprocess.Popen(command, env=environment, cwd=home, **pipes) as host:
        assert host.stdout is not None
        assert host.stdout.readline() == "hosting\n"
        yield url


def _use(memory: Any) -> None:
    space = memory.space("served")
    space.set_policy(Policy(task_handover=True, tasks_hours=5))
    space.set_policy(Policy(quota_keys=99))
    assert space.policy() == Policy(task_handover=True, tasks_hours=5, quota_keys=99)
    space.facts.add("Eve likes tea.", user="eve")
    assert space.facts.of(user="eve").recall("tea").hits[0].fact.text == "Eve likes tea."


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), _HTTP) as started:
        yield started


@pytest.mark.slow
def test_node_serves_no_request_before_the_greeting_has_ended(node: NodeProcess) -> None:
    with RawConnection(node.socket, greet=False) as raw:
        raw.request(1, "hello", (MAGIC, CONTROL_VERSION))
        greeting = raw.answer()[2]
        assert PREVIOUS_FEATURES.issubset(greeting["features"])
        flags = [greeting[name] for name in ("version", "receipts", "further_options", "turn")]
        assert flags == [__version__, True, True, 2]
        for verb, body in ("context", ()), ("get", (("a",), ("k",))), ("no such verb", ()):
            raw.request(2, verb, body)
            assert raw.refusal() == "protocol_mismatch"
        raw.request(3, "client_version", 8)
        assert raw.refusal() == "malformed_frame"
        raw.request(0, "client_version", "99.0.0")
        raw.request(0, "follow_folds", 0)
        raw.request(4, "get", (("a",), ("k",)))
        assert raw.answer() == (4, RESULT, (None,))
    assert node.log().count("refused a client") == 1


@pytest.mark.slow
def test_client_that_probes_during_a_slow_greeting_is_not_taken_for_an_old_one(
    tmp_path: Path,
) -> None:
    with NodeProcess(tmp_path) as slow:
        slow.signal(signal.SIGSTOP)
        threading.Timer(4, slow.signal, [signal.SIGCONT]).start()
        with connect_sync(slow.url) as memory:
            assert memory.space("a").get("k") is None
        assert "refused a client" not in slow.log()


def test_client_refuses_a_node_that_lacks_a_feature(
    carrier: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    greeting = ControlService.greeting
    fewer = {"features": sorted(PREVIOUS_FEATURES)[1:]}
    monkeypatch.setattr(ControlService, "greeting", lambda service: greeting(service) | fewer)

    async def scenario() -> None:
        async with served(carrier, tmp_path) as old:
            with pytest.raises(ProtocolMismatch, match=f"upgrade the node to {PREVIOUS_RELEASE}"):
                await connect(old.url, timeout_ms=_HOUR_MS)

    play(scenario)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_client_writes_at_the_previous_release_only_if_its_cluster_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_upgraded: bool
) -> None:
    greeting, previous, questions = ControlService.greeting, sorted(PREVIOUS_FEATURES), []

    def answer(_: object, request: Any, space: tuple[str, ...]) -> None:
        questions.append(space)
        request.set_result(is_upgraded)

    monkeypatch.setattr(
        ControlService, "greeting", lambda self: greeting(self) | {"features": previous}
    )
    monkeypatch.setattr(_MemoryVerbs, "is_upgraded", answer)
    with attach_sync(tmp_path / "store.db", timeout_ms=_HOUR_MS) as memory:
        for value in (1, 2):
            refusal = pytest.raises(ProtocolMismatch, match="has not completed its upgrade")
            with nullcontext() if is_upgraded else refusal:
                memory.space("a").put("k", value)
        assert memory.space("a").get("k") == (2 if is_upgraded else None)
    assert questions == [("a",)] * (1 if is_upgraded else 2)


@pytest.mark.slow
@pytest.mark.parametrize("version", [one for one in _ALL if one not in _WITH_FOLDS])
def test_released_client_without_folds_shows_the_refusal_and_does_not_retry(
    tmp_path: Path, version: str
) -> None:
    needs("releases")
    with NodeProcess(folder(tmp_path, "node"), *_KEYLESS) as node, connect_sync(node.url) as memory:
        shown = _run(version, tmp_path, _WRITER, "connect", node.url, node.ready["http"])
        assert [_WAY_OUT in one for one in shown] == [True, True]
        assert memory.space("refused").get("k") is None


@pytest.mark.slow
@pytest.mark.parametrize("version", _WITH_FOLDS)
def test_released_client_with_folds_is_served(tmp_path: Path, version: str) -> None:
    needs("releases")
    with NodeProcess(folder(tmp_path, "node"), *_KEYLESS) as new:
        _run(version, tmp_path, _USER, "connect", new.url, new.ready["http"])
        assert "refused" not in new.log()


@pytest.mark.slow
@pytest.mark.parametrize("version", _ALL[:-1])
def test_client_refuses_an_older_node_and_uses_the_next(
    node: NodeProcess, tmp_path: Path, version: str
) -> None:
    needs("releases")
    with ReleasedNode(tmp_path, _HTTP, version=version) as old:
        for url in old.url, old.ready["http"]:
            with pytest.raises(ProtocolMismatch, match=f"upgrade the node to {PREVIOUS_RELEASE}"):
                connect_sync(url, timeout_ms=_HOUR_MS)
        with connect_sync(old.url, node.url, timeout_ms=_HOUR_MS) as memory:
            assert f"{memory.replica_id:016x}" == node.ready["replica"]


@pytest.mark.slow
def test_client_uses_a_node_of_the_previous_release(tmp_path: Path) -> None:
    needs("releases")
    with ReleasedNode(tmp_path, _HTTP, version=PREVIOUS_RELEASE) as old:
        for url in old.url, old.ready["http"]:
            with connect_sync(url) as memory:
                _use(memory)


@pytest.mark.slow
@pytest.mark.parametrize("version", [_ALL[1], *_ALL[4:]])
def test_attach_uses_only_a_host_of_the_previous_release(tmp_path: Path, version: str) -> None:
    needs("releases")
    with _hosted(version, tmp_path) as url:
        if version == PREVIOUS_RELEASE:
            with attach_sync(url) as memory:
                _use(memory)
        else:
            with pytest.raises(ProtocolMismatch, match="upgrade the program that hosts the store"):
                attach_sync(url, timeout_ms=_HOUR_MS)


@pytest.mark.slow
@pytest.mark.parametrize("version", [_ALL[1], *_ALL[4:]])
def test_host_serves_only_released_programs_with_folds(tmp_path: Path, version: str) -> None:
    needs("releases")
    url = f"sqlite:///{tmp_path}/store.db"
    with attach_sync(url) as memory:
        if version in _WITH_FOLDS:
            _run(version, tmp_path, _USER, "attach", url)
        else:
            (shown,) = _run(version, tmp_path, _WRITER, "attach", url)
            assert _WAY_OUT in shown
            assert memory.space("refused").get("k") is None
