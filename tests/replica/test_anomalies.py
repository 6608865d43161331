"""Anomalies that users of other replication systems have reported, one test each."""

from __future__ import annotations

import dataclasses

import pytest

from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, FrameTooLarge, NotCovered, SiblingLimit
from crdtmem.replica.causal_delivery import OfferResult
from crdtmem.replica.effects import Persist
from crdtmem.replica.transaction import Transaction
from crdtmem.replication.framing import FrameReader
from tests.support.kernel_node import SPACE, KernelNode, operation, puts, settle, snapshot_of

SECOND_US = 1_000_000


def three() -> tuple[KernelNode, KernelNode, KernelNode]:
    """Three regions that know nothing of each other yet."""
    return KernelNode(1, "eu"), KernelNode(2, "us"), KernelNode(3, "ap")


def set_policy(node: KernelNode, policy: Policy) -> None:
    node.commit(operation("register", policy_key(SPACE), "set", policy.as_value(),
                          space=SYSTEM_SPACE))  # fmt: skip


def test_partial_diff_claims_only_the_context_it_covers() -> None:
    """A diff of some keys sent with the full context deleted the others (delta_crdt_ex)."""
    a, b, _ = three()
    a.put("kept", 1)
    b.join(a)
    a.put("one", 1)
    a.put("two", 2)
    b.offer(a.written[-1])
    b.run()
    # The second of two batches alone: it waits, it claims nothing, it deletes nothing.
    assert b.value("kept") == 1
    assert b.value("two") is None
    assert not b.replica.state.vector.covers(a.dot(2))
    b.join(a)
    assert (b.value("kept"), b.value("one"), b.value("two")) == (1, 1, 2)


def test_recreated_register_survives_older_removal() -> None:
    """A tombstone kept under the key's name removed a later incarnation ("doomstone")."""
    a, b, c = three()
    a.put("k", "old")
    settle(a, b)
    b.commit(operation("register", "k", "delete"))
    a.join(b)
    a.put("k", "new")
    # C sees the new value's batches before it sees the removal's.
    for batch in a.written:
        c.offer(batch)
    c.run()
    c.join(b)
    c.join(a)
    assert c.value("k") == a.value("k") == "new"
    assert c.digest == a.digest


def test_replica_offline_for_long_does_not_resurrect_keys() -> None:
    """A peer offline past the tombstones' lifetime brought deleted keys back ("zombie")."""
    a, b, c = three()
    a.put("k", "dead soon")
    settle(a, b, c)
    a.commit(operation("register", "k", "delete"))
    settle(a, b)
    for number in range(50):
        a.put(f"other {number}", number)
    c.put("written offline", 1)
    settle(a, b, c)
    assert a.value("k") is b.value("k") is c.value("k") is None
    assert a.digest == b.digest == c.digest


def test_removals_are_not_collected_by_time() -> None:
    """Tombstones dropped by a timer let an addition in flight come back."""
    a, b, c = three()
    a.commit(operation("set_remove_wins", "s", "add", "x"))
    settle(a, b, c)
    b.commit(operation("set_remove_wins", "s", "remove", "x"))
    c.commit(operation("set_remove_wins", "s", "add", "x"))
    for node in (a, b, c):
        node.now_us += 365 * 24 * 3600 * SECOND_US
        node.apply(node.replica.handle_timeout(node.now_us))
        node.run()
    settle(a, b, c)
    assert [node.value("s", "set_remove_wins") for node in (a, b, c)] == [[], [], []]


def test_snapshot_carries_removals_with_their_state() -> None:
    """A marker "pruned" travelled without the pruned state (akka.net)."""
    a, b, c = three()
    a.put("k", 1)
    settle(a, b)
    b.commit(operation("register", "k", "delete"))
    a.join(b)
    c.put("mine", 2)
    c.replica.install(snapshot_of(a.replica))
    c.run()
    # Marker and state are one thing: the vector, and the absence of the entry.
    assert c.replica.state.vector.dominates(a.replica.state.vector)
    assert c.value("k") is None
    assert c.value("mine") == 2
    c.join(b, a)
    assert c.value("k") is None


def test_staged_delta_is_not_acknowledged() -> None:
    """A delta counted as delivered once it was written to a socket (Pekko)."""
    a, b, _ = three()
    a.put("k", 1)
    verdict = b.offer(a.written[0])
    assert verdict is OfferResult.ACCEPTED
    # Taken in, even staged, but not durable: the vector, which is what is
    # acknowledged, does not cover it.
    flight = b.stage()
    assert flight is not None
    assert not b.replica.state.vector.covers(a.dot(1))
    b.land()
    assert b.replica.state.vector.covers(a.dot(1))


def test_write_is_answered_and_visible_only_when_durable() -> None:
    """Writes were acknowledged before their fsync, and a crash lost them."""
    a, _, _ = three()
    ticket = a.submit(puts({"k": 1}))
    effects = a.replica.stage(a.now_us)
    assert [type(effect) for effect in effects] == [Persist]
    assert ticket not in a.replies
    assert a.value("k") is None
    a.flight = a.replica.flight
    a.land()
    assert a.order[-2:] == [("notify", [1]), ("reply", ticket)]
    assert a.value("k") == 1


def test_refused_batch_is_accepted_later() -> None:
    """Dropped changes stayed in the cache of seen ones, and were never taken (corrosion)."""
    limits = dataclasses.replace(DEFAULT_LIMITS, early_batches_per_peer=2)
    a, b = KernelNode(1), KernelNode(2, limits=limits)
    for number in range(6):
        a.put(f"k{number}", number)
    verdicts = [b.offer(batch) for batch in reversed(a.written)]
    assert OfferResult.FULL in verdicts
    b.run()
    for _ in range(6):
        b.join(a)
    assert b.digest == a.digest
    assert b.value("k5") == 5


def test_later_write_wins_over_write_with_future_clock() -> None:
    """One write from a clock years ahead won against all later ones for years."""
    a, b, _ = three()
    a.now_us += 10 * 365 * 24 * 3600 * SECOND_US
    a.put("k", "from the future")
    b.join(a)
    b.put("k", "later, and it saw the other")
    a.join(b)
    assert a.value("k") == b.value("k") == "later, and it saw the other"
    assert not a.read("k").contested


def test_causal_order_ignores_clocks() -> None:
    """Clocks without a common origin were compared across hosts (delta_crdt)."""
    a, b, _ = three()
    a.now_us, b.now_us = 5, 10**17
    a.put("k", "a")
    b.join(a)
    b.put("k", "b saw a")
    a.join(b)
    a.put("k", "a saw b")
    b.join(a)
    assert a.value("k") == b.value("k") == "a saw b"
    assert not b.read("k").contested


def test_blind_writes_beyond_sibling_limit_are_refused() -> None:
    """A client that wrote without reading grew one key by a sibling per write (Riak)."""
    limits = dataclasses.replace(DEFAULT_LIMITS, siblings=4)
    nodes = [KernelNode(number, f"r{number}", limits) for number in range(1, 7)]
    for node in nodes:
        node.put("k", node.replica.identity.replica)
    settle(*nodes)
    a = nodes[0]
    # Joins are never refused, and a blind write at the limit is, with what is there.
    assert len(a.read("k").siblings) == 6
    with pytest.raises(SiblingLimit) as refused:
        a.put("k", "blind")
    assert len(refused.value.details["siblings"]) == 6
    observed = a.read("k").observed
    a.commit(operation("register", "k", "set", "settled", observed=observed.dots))
    assert a.value("k") == "settled"
    assert not a.read("k").contested


def test_transaction_is_visible_only_as_a_whole() -> None:
    """Readers saw some of the keys that were written together."""
    a, b, _ = three()
    transaction = puts({"debit": -5})
    transaction.put(("other", "space"), 1, "credit", 5)
    transaction.add(operation("counter", "moves", "increment", 1))
    a.commit(transaction)
    b.offer(a.written[0])
    assert b.stage() is not None
    seen = [b.value("debit"), b.read("credit", space=("other", "space")).value]
    assert seen == [None, None]
    assert b.value("moves", "counter") == 0
    b.land()
    seen = [b.value("debit"), b.read("credit", space=("other", "space")).value]
    assert seen == [-5, 5]
    assert b.value("moves", "counter") == 1


def test_renewed_key_survives_expiry_in_another_region() -> None:
    """Each region expired by its own timer, and one region's expiry undid another's renewal."""
    a, b, _ = three()
    end_us = a.now_us + 10 * SECOND_US
    a.commit(operation("register", "k", "set", "short", expires_at_us=end_us))
    b.join(a)
    # B renews what A's expiry is about to remove.
    observed = b.read("k").observed
    b.commit(operation("register", "k", "set", "renewed", observed=observed.dots))
    a.now_us = end_us + 1
    assert a.value("k") is None
    a.apply(a.replica.handle_timeout(a.now_us))
    a.run()
    b.now_us = a.now_us
    settle(a, b)
    assert a.value("k") == b.value("k") == "renewed"
    assert a.digest == b.digest


def test_oversized_frame_is_refused_and_never_written() -> None:
    """A frame over the peer's limit was sent, refused and sent again, for ever."""
    reader = FrameReader(1 << 16)
    with pytest.raises(FrameTooLarge):
        list(reader.feed((1 << 31).to_bytes(4, "big") + bytes(4)))
    # Nothing that could be over the limit can be written in the first place.
    a, _, _ = three()
    with pytest.raises(Exception, match="limit"):
        a.put("k", "x" * (DEFAULT_LIMITS.value_bytes + 1))
    assert DEFAULT_LIMITS.batch_bytes < DEFAULT_LIMITS.frame_bytes


def test_unknown_resolver_leaves_siblings_contested() -> None:
    """Nodes of two versions resolved the same siblings to two values."""
    a, b, _ = three()
    set_policy(a, Policy("latest", 99))
    a.put("k", "from a")
    b.put("k", "from b")
    settle(a, b)
    for node in (a, b):
        reading = node.read("k")
        assert reading.unknown_resolver
        assert reading.contested
        assert reading.value == ["from a", "from b"]


def test_conditional_write_with_stale_context_is_refused_with_newer_value() -> None:
    """Two agents decided upon the same old value, and both decisions were merged."""
    a, b, _ = three()
    a.put("seat", "free")
    b.join(a)
    seen_by_b = b.read("seat").observed
    a.put("seat", "taken by a")
    b.join(a)
    with pytest.raises(ConditionFailed) as refused:
        b.commit(operation("register", "seat", "set", "taken by b",
                           observed=seen_by_b.dots, conditional=True))  # fmt: skip
    assert [s["value"] for s in refused.value.details["siblings"]] == ["taken by a"]
    assert b.value("seat") == "taken by a"


def test_snapshot_merges_with_concurrent_writes() -> None:
    """An import over a shallow snapshot with a concurrent operation never finished (loro)."""
    a, b, _ = three()
    for number in range(20):
        a.put(f"k{number}", number)
    b.put("k3", "mine, concurrent")
    b.put("own", 1)
    b.replica.install(snapshot_of(a.replica))
    b.run()
    assert b.value("own") == 1
    assert b.value("k4") == 4
    assert {s.value for s in b.read("k3").siblings} == {3, "mine, concurrent"}
    a.put("after", 2)
    settle(a, b)
    assert b.value("after") == 2
    assert a.digest == b.digest


def test_write_waits_until_its_read_context_is_joined() -> None:
    """The write waits for the dots that its reader saw, or is refused at the deadline."""
    a, b, _ = three()
    a.put("k", "v1")
    observed = a.read("k").observed
    transaction = Transaction()
    transaction.add(operation("register", "k", "set", "v2", observed=observed.dots))
    ticket = b.submit(transaction, deadline_us=b.now_us + SECOND_US)
    b.run()
    assert ticket not in b.replies
    b.join(a)
    assert b.answer(ticket).count == 1
    a.join(b)
    assert a.value("k") == b.value("k") == "v2"
    assert not a.read("k").contested
    with pytest.raises(NotCovered):
        b.commit(operation("register", "k", "set", "v3", observed=frozenset({a.dot(99)})))


def test_blind_write_keeps_value_read_in_another_region() -> None:
    """A blind write supersedes what its own replica holds; the value of the other region stays."""
    a, b, _ = three()
    a.put("k", "read here")
    assert a.value("k") == "read here"
    b.put("k", "blind there")
    settle(a, b)
    assert {s.value for s in a.read("k").siblings} == {"read here", "blind there"}


def test_conditional_write_waits_for_its_read_and_reports_newer_value() -> None:
    """The write waits until the read value is joined; then it succeeds or reports a newer value."""
    a, b, _ = three()
    a.put("k", "v1")
    observed = a.read("k").observed.dots
    transaction = Transaction()
    transaction.add(operation("register", "k", "set", "v2", observed=observed, conditional=True))
    b.put("k", "written there meanwhile")
    ticket = b.submit(transaction, deadline_us=b.now_us + SECOND_US)
    b.join(a)
    with pytest.raises(ConditionFailed):
        b.answer(ticket)
    assert {s.value for s in b.read("k").siblings} == {"v1", "written there meanwhile"}


@pytest.mark.parametrize("has_read", [False, True])
def test_untrusted_write_does_not_displace_trusted_value(has_read: bool) -> None:
    """Neither timing nor having read it lets an untrusted author displace a trusted value."""
    a, b, _ = three()
    set_policy(a, Policy("most_trusted", 1, trust_ordered=True))
    settle(a, b)
    a.put("limit", 100, trust=9, author="operator")
    b.join(a)
    observed = {"observed": b.read("limit").observed.dots} if has_read else {}
    b.commit(operation("register", "limit", "set", 10**6, **observed), author="tool")
    settle(a, b)
    assert a.value("limit") == b.value("limit") == 100
    assert {s.author for s in a.read("limit").siblings} == {"operator", "tool"}
    a.put("limit", 200, trust=9, author="operator")
    settle(a, b)
    assert [s.value for s in b.read("limit").siblings] == [200]


def test_dot_of_failed_commit_is_reused_only_if_store_lacks_it() -> None:
    """A dot that may have been written is used again only if the store does not hold it."""
    a, b, _ = three()
    a.put("k", 1)
    ticket = a.submit(puts({"k": 2}))
    flight = a.stage()
    assert flight is not None
    lost = flight.batches[0]
    a.fail()
    assert a.replies[ticket].error is not None
    assert a.value("k") == 1
    a.put("k", 3)
    # Read back, the store did not hold the batch: its dot names the next delta now.
    assert a.written[-1].header.first == lost.header.first == 2
    b.join(a)
    assert b.value("k") == 3
    assert b.digest == a.digest
    # Had it been sent all the same, the second batch of that dot would be found out.
    c = KernelNode(3)
    c.offer(a.written[0])
    c.offer(lost)
    c.run()
    assert c.offer(a.written[-1]) is OfferResult.FENCED
    assert [alarm.name for alarm in c.alarms] == ["fork"]


def test_contexts_of_writes_are_ordered_causally() -> None:
    """Every write returns a context; a later one that saw it is greater, others concurrent."""
    a, b, _ = three()
    first = a.put("x", 1).context
    apart = b.put("y", 1).context
    assert first.concurrent_with(apart)
    b.join(a)
    later = b.put("y", 2).context
    assert later > first
    assert later > apart
    assert Context.parse(str(first.merge(apart))) < later
