"""The end of a log is read alone, embedded, at a node, over HTTP and in the command line."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from crdtmem import SyncMemory
from tests.support.depth import interfaces
from tests.support.faces import open_face
from tests.support.processes import NodeProcess, crdtmem


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http=127.0.0.1:0") as started:
        yield started


@pytest.fixture(scope="module", params=interfaces("sync_embedded", "sync_client", "http"))
def memory(request: pytest.FixtureRequest, node: NodeProcess) -> Iterator[SyncMemory]:
    with open_face(request.param, node) as opened:
        journal = opened.space("ends").log("journal")
        journal.delete()
        journal.extend(range(50))
        yield opened


def test_last_entries_are_read_page_by_page(memory: SyncMemory) -> None:
    log = memory.space("ends").log("journal")
    assert log.get(last=3) == [47, 48, 49]
    page = log.read(last=20)
    log.append("later")
    assert [entry.value for entry in page.siblings] == page.value == [*range(30, 50)]
    older = log.read(last=30, before=page.before)
    assert (older.value, older.before, older.exists) == ([*range(30)], None, True)
    log.remove(log.read(last=1).siblings[0].dot)


def test_end_of_a_log_is_read_as_of_a_moment(memory: SyncMemory) -> None:
    log = memory.space("ends").log("past")
    then = log.extend(["a", "b"]).context
    log.append("c")
    assert log.get(last=1, as_of=then) == ["b"]
    assert log.read(last=5, as_of=then).before is None


def test_absent_log_has_no_last_entry(memory: SyncMemory) -> None:
    reading = memory.space("ends").log("absent").read(last=1)
    assert (reading.value, reading.exists, reading.before) == ([], False, None)


@pytest.mark.slow
def test_end_of_a_log_is_shown_in_the_command_line(node: NodeProcess) -> None:
    with open_face("sync_client", node) as client:
        client.space("shown").log("journal").extend(["a", "b", "c"])
    asked = ("get", "--node", node.url, "shown", "journal", "--last", "2")
    page = json.loads(crdtmem(*asked, "--json").stdout)
    older = json.loads(crdtmem(*asked, "--before", page["before"], "--json").stdout)
    assert (page["value"], older["value"], older["before"]) == (["b", "c"], ["a"], None)
    assert f"there is more: --before {page['before']}" in crdtmem(*asked).stderr
