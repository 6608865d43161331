"""Tests the state machine of one replica: durability, visibility, joins and forks."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    InvalidValue,
    LimitExceeded,
    Overloaded,
    ReplicaHalted,
    StoreFailed,
    UnknownName,
)
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.transaction import Transaction
from tests.support.kernel_node import (
    NOW_US,
    SPACE,
    KernelNode,
    operation,
    puts,
    settle,
    transaction_of,
)

# ---------------------------------------------------------------------- before and after fsync


def test_write_is_visible_and_acknowledged_only_once_durable() -> None:
    node = KernelNode()
    ticket = node.submit(puts({"a": 1}))
    flight = node.stage()
    assert flight is not None
    assert [batch.header.count for batch in flight.batches] == [1]
    assert node.value("a") is None
    assert node.replica.peek(SPACE, "a", NOW_US) is None
    assert node.replica.context == Context()
    assert node.digest == (0, 0)
    assert ticket not in node.replies
    node.land()
    assert node.value("a") == node.replica.peek(SPACE, "a", NOW_US) == 1
    assert node.answer(ticket).context == Context({1: 1})


def test_group_commit_persists_then_notifies_then_replies() -> None:
    node = KernelNode()
    ticket = node.submit(puts({"a": 1, "b": 2}))
    node.run()
    assert node.order == [("persist", 1), ("notify", [2]), ("reply", ticket)]


def test_transactions_queued_during_a_commit_share_the_next_one() -> None:
    node = KernelNode()
    node.submit(puts({"first": 1}))
    node.stage()
    tickets = [node.submit(puts({f"k{n}": n})) for n in range(5)]
    assert node.replica.stage(NOW_US) == []
    node.land()
    flight = node.stage()
    assert flight is not None
    assert [batch.header.count for batch in flight.batches] == [5]
    node.land()
    assert [node.answer(ticket).first for ticket in tickets] == [node.dot(n) for n in range(2, 7)]


def test_transaction_sees_staged_transactions_of_its_group() -> None:
    node = KernelNode()
    for amount in (1, 2, 3):
        node.submit(transaction_of(operation("counter", "c", "increment", amount)))
    node.run()
    assert node.value("c", "counter") == 6
    assert len(node.log) == 1


def test_transaction_without_effect_needs_no_commit() -> None:
    node = KernelNode()
    committed = node.commit(operation("register", "absent", "delete"))
    assert (committed.count, committed.context) == (0, Context())
    assert node.log == []


# ---------------------------------------------------------------------- failed commits


def test_dots_of_failed_commit_are_reused() -> None:
    node = KernelNode()
    node.put("kept", 0)
    lost = node.submit(puts({"a": 1}))
    node.stage()
    node.fail()
    with pytest.raises(StoreFailed):
        node.answer(lost)
    assert node.value("a") is None
    assert node.put("b", 2).first == node.dot(2)
    assert node.value("b") == 2
    assert node.digest == node.restarted().digest


def test_batch_after_failed_commit_keeps_dependencies_and_hash_chain() -> None:
    node, other, third = KernelNode(1), KernelNode(2), KernelNode(3)
    other.put("x", 1)
    node.join(other)
    node.submit(puts({"a": 1}))
    node.stage()
    node.fail()
    node.put("b", 2)
    batch = node.log[-1]
    assert batch.header.dependencies == {2: 1}
    assert batch.header.previous_hash == bytes(16)
    third.join(node)
    assert third.value("b") is None, "its cause has not arrived"
    third.join(other)
    assert third.value("b") == 2


def test_remote_batches_of_failed_commit_are_joined_by_the_next() -> None:
    node, other = KernelNode(1), KernelNode(2)
    other.put("x", 1)
    node.offer(other.log[0])
    node.stage()
    node.fail()
    assert node.value("x") is None
    node.run()
    assert node.value("x") == 1


def test_operation_id_of_failed_commit_can_be_retried() -> None:
    node = KernelNode()
    node.submit(puts({"a": 1}, operation_id=b"once"))
    node.stage()
    node.fail()
    committed = node.put("a", 1, operation_id=b"once")
    assert not committed.repeated
    assert node.value("a") == 1


def test_repeated_operation_in_failed_commit_gets_the_error_too() -> None:
    node = KernelNode()
    tickets = [node.submit(puts({"a": 1}, operation_id=b"once")) for _ in range(2)]
    node.stage()
    node.fail()
    for ticket in tickets:
        with pytest.raises(StoreFailed):
            node.answer(ticket)


# ---------------------------------------------------------------------- refusals


def test_refused_transaction_changes_nothing_and_uses_no_dots() -> None:
    node = KernelNode()
    node.put("a", "old")
    before = node.digest
    with pytest.raises(UnknownName):
        node.commit(
            operation("register", "a", "set", "new"),
            operation("set", "s", "add", "element"),
            operation("counter", "c", "increment", 3),
            operation("register", "a", "delete"),
            operation("register", "b", "no such operation"),
        )
    assert node.value("a") == "old"
    assert node.value("s", "set") == []
    assert node.value("c", "counter") == 0
    assert node.digest == before
    assert node.put("next", 1).first == node.dot(2)


def test_refused_transaction_does_not_affect_others_of_its_group() -> None:
    node = KernelNode()
    node.put("a", 0)
    first = node.submit(puts({"a": 1}))
    refused = Transaction()
    refused.put(SPACE, DATATYPES["register"].code, "a", 2)
    refused.put(SPACE, DATATYPES["register"].code, "fresh", 2)
    refused.add(operation("register", "a", "set", 3))
    refused.add(operation("counter", "a", "decrement", -1))
    second = node.submit(refused)
    third = node.submit(transaction_of(operation("register", "a", "set", 4)))
    node.run()
    with pytest.raises(InvalidValue):
        node.answer(second)
    assert node.answer(first).first == node.dot(2)
    assert node.answer(third).first == node.dot(3)
    assert node.value("a") == 4
    assert node.value("fresh") is None
    assert node.digest == node.restarted().digest
    other = KernelNode(2)
    other.join(node)
    assert other.digest == node.digest


def test_transaction_above_the_delta_limit_is_refused_whole() -> None:
    node = KernelNode(limits=replace(DEFAULT_LIMITS, batch_deltas=10))
    many = {f"m{n}": n for n in range(11)}
    with pytest.raises(LimitExceeded):
        node.commit(operation("register", "a", "set", 1), operation("map", "m", "update", many))
    assert node.value("a") is None
    assert node.value("m", "map") == {}


def test_batches_stay_within_limits_for_any_sizes_of_transactions() -> None:
    limits = replace(
        DEFAULT_LIMITS,
        batch_deltas=100,
        key_bytes=64,
        value_bytes=1_000,
        batch_bytes=2_000,
        frame_bytes=2_000 + 64 * 1024,
    )
    node = KernelNode(limits=limits)
    for n in range(20):
        node.submit(puts({f"small{n}-{i}": i for i in range(n)}))
        node.submit(transaction_of(operation("log", "l", "extend", ["v" * 100] * 15)))
        node.submit(transaction_of(operation("register", f"r{n}", "set", "v" * 900)))
        node.submit(puts({f"big{n}": "v" * 900, f"b{n}": "v" * 900}))
    node.run()
    assert all(reply.error is None for reply in node.replies.values())
    assert max(batch.header.count for batch in node.log) <= 100
    assert max(sum(map(len, [batch.data])) for batch in node.log) <= 2_000 + 200
    assert node.restarted().digest == node.digest


def test_full_queue_refuses_transactions() -> None:
    node = KernelNode(limits=replace(DEFAULT_LIMITS, queue_transactions=20))
    replica = node.replica
    transaction = puts({"a": 1}).finalize(replica.limits)
    effects: list[Any] = []
    while not effects:
        effects = replica.submit(object(), transaction, NOW_US)
    assert isinstance(effects[0].error, Overloaded)


def test_halted_replica_refuses_writes_and_serves_reads() -> None:
    node = KernelNode()
    node.put("a", 1)
    queued = node.submit(puts({"a": 2}))
    node.apply(node.replica.halt("it was evicted"))
    later = node.submit(puts({"a": 3}))
    for ticket in (queued, later):
        with pytest.raises(ReplicaHalted):
            node.answer(ticket)
    assert node.value("a") == 1
    assert [alarm.name for alarm in node.alarms] == ["halted"]


# ---------------------------------------------------------------------- causality


def test_batch_waits_for_its_dependencies() -> None:
    question, answer, reader = KernelNode(1), KernelNode(2), KernelNode(3)
    question.put("q", "why?")
    answer.join(question)
    answer.put("a", "because")
    reader.join(answer)
    assert reader.value("a") is None
    reader.join(question)
    assert (reader.value("q"), reader.value("a")) == ("why?", "because")


def test_reordered_and_repeated_batches_are_joined_once() -> None:
    node, other = KernelNode(1), KernelNode(2)
    for n in range(5):
        node.commit(operation("counter", "c", "increment", n))
    for batch in reversed(node.log):
        assert other.offer(batch) is OfferResult.ACCEPTED
        assert other.offer(batch) is OfferResult.DUPLICATE
    other.run()
    for batch in node.log:
        assert other.offer(batch) is OfferResult.DUPLICATE
    assert other.value("c", "counter") == 10
    assert other.digest == node.digest


def test_batch_offered_again_during_its_commit_is_joined_once() -> None:
    node, other = KernelNode(1), KernelNode(2)
    node.put("a", 1)
    other.offer(node.log[0])
    other.stage()
    other.offer(node.log[0])
    other.land()
    other.run()
    assert other.digest == node.digest
    assert len(other.log) == 1
    assert other.replica.inbox.size == len(other.replica.inbox) == 0


def test_replica_with_two_contents_for_one_dot_is_fenced_with_alarm() -> None:
    original, clone, reader = KernelNode(7), KernelNode(7), KernelNode(2)
    original.put("a", "one")
    clone.put("a", "another")
    reader.join(original)
    assert reader.offer(clone.log[0]) is OfferResult.FENCED
    assert [alarm.name for alarm in reader.alarms] == ["fork"]
    original.put("b", 1)
    assert reader.offer(original.log[1]) is OfferResult.FENCED
    assert reader.value("a") == "one"


def test_fork_visible_only_in_hash_chain_is_fenced() -> None:
    original, clone, reader = KernelNode(7), KernelNode(7), KernelNode(2)
    original.put("a", "one")
    clone.put("a", "another")
    clone.put("b", "of the clone")
    reader.join(original)
    reader.offer(clone.log[1])
    reader.run()
    assert reader.value("b") is None
    assert [alarm.name for alarm in reader.alarms] == ["fork"]
    assert 7 in reader.replica.inbox.fenced


def test_buffered_batch_of_fork_is_fenced_when_its_predecessor_arrives() -> None:
    original, clone, reader = KernelNode(7), KernelNode(7), KernelNode(2)
    original.put("a", "one")
    clone.put("a", "another")
    clone.put("b", "of the clone")
    assert reader.offer(clone.log[1]) is OfferResult.ACCEPTED
    assert reader.offer(original.log[0]) is OfferResult.ACCEPTED
    reader.run()
    assert (reader.value("a"), reader.value("b")) == ("one", None)
    assert [alarm.name for alarm in reader.alarms] == ["fork"]
    assert 7 in reader.replica.inbox.fenced


def test_fork_of_one_replica_does_not_delay_others() -> None:
    original, clone, sound, reader = (KernelNode(r) for r in (7, 7, 8, 2))
    original.put("a", "one")
    clone.put("a", "another")
    clone.put("b", "of the clone")
    sound.put("c", "sound")
    reader.join(original)
    reader.offer(clone.log[1])
    reader.offer(sound.log[0])
    reader.run()
    assert reader.value("c") == "sound"


def test_batch_of_own_id_from_a_copy_is_fenced() -> None:
    original = KernelNode(7)
    original.put("a", 1)
    clone = original.restarted()
    clone.put("b", "written by a copy of us")
    assert original.offer(clone.log[1]) is OfferResult.FENCED
    assert original.alarms
    original.run()
    assert original.value("b") is None


def test_order_of_write_is_above_joined_orders() -> None:
    ahead, behind = KernelNode(1), KernelNode(2)
    ahead.now_us += 3_600_000_000
    ahead.put("a", "from the future")
    behind.join(ahead)
    behind.put("a", "after it")
    stamp = behind.read("a").siblings[0]
    assert stamp.order > ahead.read("a").siblings[0].order
    assert stamp.physical_us == NOW_US
    settle(ahead, behind)
    assert ahead.value("a") == "after it"
