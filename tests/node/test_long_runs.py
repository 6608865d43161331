"""Faults that show only in a node that has run for long, while clients and members changed."""

from __future__ import annotations

import gc
import weakref
from pathlib import Path

import pytest

from crdtmem import Memory, connect
from crdtmem.node.http import faces_of
from crdtmem.node.node import Node
from crdtmem.runtime.streams.retention import Retention
from tests.support.inside import run, settings_of, started
from tests.support.memories import with_memory
from tests.support.waiting import eventually, eventually_answered


@pytest.mark.parametrize("door", ["socket", "websocket"])
def test_closed_connection_is_freed_without_the_garbage_collector(
    tmp_path: Path, door: str
) -> None:
    """A node freezes its objects, so each connection that ended in a cycle stayed for good."""

    async def play() -> None:
        settings = settings_of(tmp_path, "n0", http__listen="127.0.0.1:0")
        node = await Node.start(settings, faces=faces_of(settings))
        gc.disable()
        try:
            url = settings.control_socket if door == "socket" else node.faces[0].url
            async with await connect(url) as client, await client.changes(("team",)) as feed:
                await client.space("team").put("city", "Rome")
                assert (await anext(feed)).key == "city"
                served = [weakref.ref(one) for one in node.service.connections]
            assert len(served) == 2
            await eventually(lambda: not any(one() for one in served), "freed connections")
        finally:
            gc.enable()
            await node.stop()

    run(play)


def test_erasure_leaves_no_key_of_the_last_event_that_was_cut(tmp_path: Path) -> None:
    """The empty row that marks a cut kept its event's key, which may be the name of a person."""

    def is_in_files() -> bool:
        files = [path for path in tmp_path.rglob("*") if path.is_file()]
        return any(b"mira-4711" in path.read_bytes() for path in files)

    async def scene(memory: Memory) -> None:
        calls = memory.session(about="mira").space("team").stream("calls")
        await calls.cut((await calls.publish("hello", key="mira-4711")).context)
        await memory.runtime.perform(Retention(memory.runtime).run())
        assert is_in_files()
        await memory.erase("mira", reason="asked")

        async def is_complete() -> bool:
            return bool((await memory.erasures())[0]["complete"])

        await eventually_answered(is_complete, "end of the erasure")

    with_memory(f"sqlite:///{tmp_path}/memory.db", scene)
    assert not is_in_files()


@pytest.mark.slow
def test_new_member_is_not_called_dead_by_a_node_that_has_run_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its silence counted from the start of that node, which raised a critical alarm at once."""

    async def play() -> None:
        async with started(settings_of(tmp_path, "n0", mesh__plain_text=True)) as one:
            await eventually(lambda: one.memory.engine.epoch.is_member, "founding")
            one.health.check()
            monkeypatch.setattr(one, "started_at_us", one.started_at_us - 3_600_000_000)
            engine = one.memory.engine
            with monkeypatch.context() as unseen:
                # As if the newcomer had joined through a third node, and had no stream to this one.
                unseen.setattr(one.health, "check", lambda: None)
                peer = settings_of(tmp_path, "n1", mesh__plain_text=True, peers=one.peers.address)
                async with started(peer):
                    await eventually(lambda: len(engine.epoch.members) == 2, "admission")
                await eventually(lambda: not engine.sync.info(), "end of the stream")
            one.health.check()
            assert "member_dead" not in str(one.health.board.as_value())
            monkeypatch.setattr("crdtmem.node.health.findings._DEAD_US", 0)
            one.health.check()
            assert "here/n1 has not answered for" in str(one.health.board.as_value())

    run(play)
