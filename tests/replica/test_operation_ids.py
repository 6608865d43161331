"""An operation id makes a retried transaction count once, and nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.snapshot import SnapshotHeader, decode_header, encode_header
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import InvalidValue, StoreFailed
from crdtmem.membership.deduplication import RETRY_PREFIX
from crdtmem.membership.rescue import RESCUE_PREFIX
from crdtmem.memory.memory import Memory
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.runtime.subjects.log_survey import LogSurvey
from simulations.environment import WorldConfig
from simulations.world import World
from tests.simulations.ground import operate
from tests.support.faces import FACES, open_face
from tests.support.kernel_node import KernelNode, operation, puts, transaction_of
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import NodeProcess
from tests.support.stepped_cluster import Cluster, act


def test_retry_through_other_nodes_counts_once() -> None:
    """Copies written before either node had seen the other were all counted."""
    cluster = Cluster("abc")
    a, b, c = cluster["a"], cluster["b"], cluster["c"]
    work = (act("counter", "n", "increment", 3), act("log", "l", "append", "once"))
    a.write(*work, retry=b"x")
    b.write(*work, retry=b"x")
    c.write(*work, retry=b"x")
    cluster.sync()
    for node in (a, b, c):
        assert node.value("counter", "n") == 3
        assert node.value("log", "l") == ["once"]


def test_late_retry_does_not_undo_later_write() -> None:
    """A retry staged together with its first copy was written on top of newer values."""
    node, other = KernelNode(1), KernelNode(2)
    other.put("k", "old", operation_id=b"once")
    other.put("k", "new")
    for batch in other.written:
        node.offer(batch)
    late = node.submit(puts({"k": "old"}, operation_id=b"once"))
    node.run()
    assert node.answer(late).repeated
    assert node.answer(late).first == other.dot(1)
    assert node.value("k") == "new"


def test_retry_is_acknowledged_only_by_a_durable_copy() -> None:
    """A failed commit does not make its operation ids known."""
    node, other = KernelNode(1), KernelNode(2)
    step = operation("counter", "c", "increment", 5)
    other.commit(step, operation_id=b"charge")
    for batch in other.written:
        node.offer(batch)
    ticket = node.submit(transaction_of(step, operation_id=b"charge"))
    assert node.stage() is not None
    node.fail(StoreFailed("the disk is gone"))
    assert node.replies[ticket].error is not None
    node.run()
    assert node.value("c", "counter") == 5
    again = node.submit(transaction_of(step, operation_id=b"charge"))
    node.run()
    assert node.answer(again).repeated
    assert node.value("c", "counter") == 5


RESERVED = [RETRY_PREFIX, RETRY_PREFIX + b"x" * 16, RESCUE_PREFIX + b"\0" * 16]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder = tmp_path_factory.mktemp("reserved")
    with NodeProcess(folder, "--region=here", "--http=127.0.0.1:0") as started:
        yield started


@pytest.mark.parametrize("identity", RESERVED)
def test_reserved_operation_id_is_refused(identity: bytes) -> None:
    """A client that used the id of a compensation made one increment count twice."""

    async def body(memory: Memory) -> None:
        before = await memory.joined()
        with pytest.raises(InvalidValue, match="reserved"):
            async with memory.transaction(operation_id=identity) as opened:
                opened.space("s").counter("n").increment(1)
        assert await memory.joined() == before

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("identity", [b"retry", b"rescue", b"retr/", b"Retry/x", b"x/retry/"])
def test_operation_id_similar_to_reserved_id_is_accepted(identity: bytes) -> None:
    async def body(memory: Memory) -> None:
        async with memory.transaction(operation_id=identity) as opened:
            opened.space("s").counter("n").increment(1)
        assert await memory.space("s").counter("n").get() == 1

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("face", FACES)
def test_reserved_operation_id_is_refused_by_every_interface(face: str, node: NodeProcess) -> None:
    with open_face(face, node) as memory:
        with (
            pytest.raises(InvalidValue, match="reserved"),
            memory.transaction(operation_id=RETRY_PREFIX + b"1") as opened,
        ):
            opened.space("s").counter("n").increment(1)
        assert memory.space("s").counter("n").get() == 0


def test_session_refuses_operation_id() -> None:
    """All writes of a session with an operation id but the first were taken for retries."""

    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            with pytest.raises(InvalidValue, match="operation id") as refused:
                memory.session(operation_id=b"job-1")
            assert "transaction" in refused.value.hint
            session = memory.session(author="ada")
            async with session.transaction(operation_id=b"job-1") as opened:
                opened.space("team").counter("jobs").increment()
            await session.space("team").counter("jobs").increment()
            assert await session.space("team").counter("jobs").get() == 2

    asyncio.run(scene())


def test_store_opens_after_delete_of_absent_key() -> None:
    """A checkpoint listed an operation without deltas, and the store could not be opened."""
    world = World(1, WorldConfig(checkpoint_bytes=1))
    machine = world.add("eu-west")
    machine.start()
    world.run(1)
    nothing = operate(machine, "register", "absent", "delete", operation_id=b"one")
    something = operate(machine, "register", "present", "set", 1, operation_id=b"two")
    assert (nothing.count, something.count) == (0, 1)
    assert machine.device.disk.checkpoints
    machine.crash()
    machine.start()
    assert machine.up
    assert machine.replica.operations.listed()


def test_snapshot_header_with_empty_operation_is_read() -> None:
    """Stores that an earlier version left in that state stay readable."""
    nothing, something = (b"nothing", 1 << 64 | 1, 0), (b"something", 1 << 64 | 1, 1)
    header = SnapshotHeader(VersionVector({1: 1}), operations=[nothing, something])
    assert decode_header(encode_header(header)).operations == [something]


def test_pass_after_an_installation_keeps_operation_ids_where_nothing_was_erased() -> None:
    """The pass had no key to hide them with, and its error stopped the node."""
    survey = LogSurvey(ErasedSubjects(1, DEFAULT_LIMITS), VersionVector())
    assert survey._hide_id(b"retry") == b"retry"
