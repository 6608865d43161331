"""Random runs of the pure part of shared groups: ``GroupState`` and ``Consumer``.

Two replicas exchange their events and their group only now and then. Consumers move between them,
die, close, fail events and read late, each with a clock of its own.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import count
from random import Random

import pytest

from crdtmem.crdt.entries import parse_dot, unpack_dot
from crdtmem.crdt.streams.consumer import Change, Consumer
from crdtmem.crdt.streams.event import BUCKETS, Event, EventsRead, bucket_of
from crdtmem.crdt.streams.groups import GroupState, Lease, buckets_in, check_change
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import ConditionFailed
from tests.support.depth import deep

_LEASE_MS = 1_000


class Replica:
    """The events of one replica in their order of arrival, and the stored form of its group."""

    def __init__(self, number: int) -> None:
        self.number, self._sequence = number, count(1)
        self.events: dict[int, Event] = {}
        self.progress: list[object] = []
        self.leases: dict[str, Lease] = {}
        self.removed: set[str] = set()

    def next_dot(self) -> str:
        return f"{self.number:016x}:{next(self._sequence)}"

    def group(self) -> GroupState:
        group = GroupState("g", (), self.progress)
        ranked = sorted(self.leases.values(), key=lambda lease: (lease.generation, lease.dot))
        group.leases = {lease.consumer: lease for lease in ranked}
        return group

    def write(self, change: Change) -> None:
        check_change(*change)
        group = self.group()
        before = list(group.buckets)
        getattr(group, change[0])(*change[1])
        for old, new in zip(before, group.buckets, strict=True):
            assert new.position.dominates(old.position)
        leases = [replace(one, dot=one.dot or self.next_dot()) for one in group.leases.values()]
        self.removed |= self.leases.keys() - {lease.dot for lease in leases}
        self.progress, self.leases = [group.progress()], {lease.dot: lease for lease in leases}

    def receive(self, other: Replica) -> None:
        self.events |= other.events
        self.progress = [GroupState("g", (), self.progress + other.progress).progress()]
        self.removed |= other.removed
        leases = self.leases | other.leases
        self.leases = {dot: lease for dot, lease in leases.items() if dot not in self.removed}

    def read(self, after: VersionVector, buckets: list[int], limit: int) -> EventsRead:
        unread = [dot for dot in self.events if not after.covers(dot)]
        cursor = after.copy()
        cursor.join(dict(map(unpack_dot, unread[:limit])))
        events = [self.events[dot] for dot in unread[:limit]]
        selected = [event for event in events if bucket_of(event) in buckets]
        return EventsRead(selected, Context(cursor), len(unread) <= limit, False)


class Run:
    """One random run, with what its consumers have done."""

    def __init__(self, seed: int) -> None:
        self.random, self.now_us = Random(seed), 0
        self.replicas = [Replica(1), Replica(2)]
        self.consumers: dict[str, Consumer] = {}
        self.clocks_us = {name: self.random.randrange(10**12) for name in "abc"}
        self.earlier: dict[int, set[int]] = {}
        self.done: set[int] = set()

    def publish(self, replica: Replica) -> None:
        key, dot = self.random.choice("klmnopq"), replica.next_dot()
        number = parse_dot(dot)
        self.earlier[number] = {
            other for other, event in replica.events.items() if event.key == key
        }
        replica.events[number] = Event(None, "", key, {}, "", dot, "", "", 0, 0)

    def turn(self, name: str, replica: Replica, ending: str) -> None:
        """Let a consumer attend to its group, handle some events, and end as it is told."""
        now_us = self.now_us + self.clocks_us[name]

        def write(change: Change) -> None:
            replica.write(change)
            one.note_written(change, now_us)

        def observe() -> None:
            group = replica.group()
            has_work = not all(map(group.floor.covers, replica.events))
            one.observe(group, now_us, has_work=has_work)

        one = self.consumers.pop(name, None)
        if one is None:
            one = Consumer("g", name, self.random.getrandbits(64), _LEASE_MS, 3)
            write(one.joining())
        try:
            if one.is_look_due(now_us):
                observe()
            if one.is_renewal_due(now_us):
                write(one.renewal())
                observe()
        except ConditionFailed:
            return
        with suppress(ConditionFailed):
            self._handle(one, replica, now_us, write, fails=ending == "fail")
            if ending == "commit":
                write(one.commit())
        one.is_stale |= ending != "hold"
        if ending == "close":
            write(one.leaving(died=False))
        elif ending != "die":
            self.consumers[name] = one

    def _handle(self, one: Consumer, replica: Replica, now_us: int, write, *, fails: bool) -> None:
        events, exhausted = one.hand_out(self.random.randint(1, 6))
        if exhausted is not None:
            write(one.failure(exhausted, reject=True))
            self.done.add(exhausted.dot)
        elif not events and (read := one.next_read(now_us)):
            one.note_page(read, replica.read(read.after, read.buckets, self.random.randint(1, 30)))
        for dot in [parse_dot(event.dot) for event in events]:
            if dot not in one.in_hand:
                continue
            assert self.earlier[dot] <= self.done, "an event has overtaken its key"
            if fails and self.random.random() < 0.5:
                change = one.failure(one.in_hand[dot], reject=False)
                one.give_back([dot], now_us, 100_000)
                write(change)
            else:
                self.done.add(dot)

    def check_nothing_skipped(self, replica: Replica) -> None:
        buckets = replica.group().buckets
        for dot, event in replica.events.items():
            assert dot in self.done or not buckets[bucket_of(event)].position.covers(dot)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(deep(200, usually=4)))
def test_group_skips_nothing_keeps_order_and_settles(seed: int) -> None:
    run = Run(seed)
    random, (one, other) = run.random, run.replicas
    homes = dict.fromkeys("abc", one)
    for _ in range(300):
        run.now_us += random.randrange(100_000)
        name, chance = random.choice("abc"), random.random()
        if chance < 0.2:
            run.publish(random.choice(run.replicas))
        elif chance < 0.26:
            Replica.receive(*random.sample(run.replicas, 2))
        elif chance < 0.3:
            homes[name] = random.choice(run.replicas)
        else:
            (ending,) = random.choices(("commit", "hold", "fail", "close", "die"), (9, 5, 4, 1, 1))
            run.turn(name, homes[name], ending)
            run.check_nothing_skipped(homes[name])
    # The second replica dies, and so does the third consumer.
    one.receive(other)
    run.publish(one)
    for _ in range(300):
        run.now_us += 200_000
        for name in "ab":
            run.turn(name, one, "commit")
        if all(map(one.group().floor.covers, one.events)):
            break
    assert all(map(one.group().floor.covers, one.events))
    assert run.done == one.events.keys()


@pytest.mark.parametrize("size", [1, 2, 4, 31, 32])
def test_joining_consumer_gets_an_even_share_and_no_other_bucket_moves(size: int) -> None:
    group = GroupState("g", ())

    def settle() -> dict[int, str]:
        for name in [*group.leases] * 2:
            group.renew(name, 1, _LEASE_MS, (), 0, 0, (), None)
        return {at: name for name, mask in group.holdings().items() for at in buckets_in(mask)}

    for number in range(size):
        group.join(f"c{number:02}", 1, _LEASE_MS)
    before = settle()
    group.join("b", 1, _LEASE_MS)
    after = settle()
    shares = Counter(after.values())
    assert len(before) == len(after) == BUCKETS
    assert max(shares.values()) - min(shares[name] for name in group.leases) <= 1
    assert {after[bucket] for bucket in after if after[bucket] != before[bucket]} == {"b"}
