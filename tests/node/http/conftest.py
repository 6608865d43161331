"""A node for malformed input; every test checks that it still works."""

from __future__ import annotations

from collections.abc import Iterator

import psutil
import pytest

from crdtmem import connect_sync
from tests.node.http.hostile import (
    CONNECTIONS,
    GROWTH_BYTES,
    Wire,
    clients_of,
    length,
    put,
    serves,
)
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def hostile_node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[NodeProcess]:
    """Yield a node; an indirect parameter is the time in ms after which it cuts requests off."""
    flags = (
        "--http=127.0.0.1:0",
        f"--set=http.receive_ms={getattr(request, 'param', 300_000)}",
        f"--set=http.connections={CONNECTIONS}",
    )
    with NodeProcess(tmp_path_factory.mktemp("hostile"), *flags) as started:
        with Wire(started) as wire:
            wire.send(put(length(b'{"value":"Rome"}'), b'{"value":"Rome"}'))
            assert wire.answer()[0] == 200
        serves(started)
        with connect_sync(started.url) as memory:
            # Opens the files of the log's index, which the node would do after ten seconds.
            memory.space("team").register("city").history()
        wait_until(lambda: not clients_of(psutil.Process(started.pid)), "connections that ended")
        yield started
        log = started.log()
        assert "unexpected" not in log
        assert "Traceback" not in log


@pytest.fixture
def node(hostile_node: NodeProcess) -> Iterator[NodeProcess]:
    """Yield the node, and check after each test that it still works."""
    node = hostile_node
    process = psutil.Process(node.pid)
    files, memory_bytes = process.num_fds(), process.memory_info().rss
    yield node
    wait_until(lambda: process.num_fds() <= files, "descriptors that were given back")
    serves(node)
    assert process.memory_info().rss - memory_bytes < GROWTH_BYTES
