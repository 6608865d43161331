"""Rules for shared groups: consumers come, fail, commit, leave, die, and move between nodes.

The model of a group is the set of events that it has committed. Consumers live within one step,
but one that dies stays in its group, with its buckets, until a later step uses its name again.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from time import monotonic
from typing import Any

import pytest

from crdtmem import ConditionFailed
from crdtmem.crdt.streams.event import BUCKETS
from tests.product_model.calls import IT, MEMORY, Call, given_to, within
from tests.product_model.doors.base import parts_of
from tests.product_model.doors.command import Command
from tests.product_model.doors.http import Http
from tests.product_model.doors.mcp import STREAM
from tests.product_model.doors.python import Socket, Synchronous, WebSocket
from tests.product_model.model import Event, Space
from tests.product_model.rules.streams import note
from tests.product_model.rules.values import check_key
from tests.product_model.rules.work import HOUR_MS
from tests.product_model.step import Step, rule
from tests.support.waiting import PATIENCE_S

_KEYS = ("order-1", "order-2", "order-3", "order-4", "")
_SHARED = {"shared": True, "lease_ms": HOUR_MS, "max_handling_ms": HOUR_MS}


def _unread(step: Step, space: Space, group: str) -> list[Event]:
    held = step.model.streams[space]
    return [event for event in held.events if event.dot not in held.groups.get(group, ())]


def check_groups(step: Step, space: Space) -> None:
    """Check that each group has exactly the events before it that it has not committed."""
    stream, names = MEMORY.space(*space).stream(STREAM), sorted(step.model.streams[space].groups)
    step.expect([group.name for group in step.read(stream.list_groups())], names)
    for name in names:
        step.expect(step.read(stream.lag(name)), len(_unread(step, space, name)))


class Consumer:
    """A subscription with a connection of its own, to a drawn node and through a drawn door."""

    def __init__(self, step: Step, group: str, **terms: Any) -> None:
        kinds = [kind for kind in step.doors if kind in (Socket, WebSocket, Synchronous)]
        region, key = step.one_of(*sorted(step.cluster.nodes)), step.key and step.key.secret
        self._step, self._group, self._subscription = step, group, None
        self.door = step.one_of(*kinds)(step.cluster, region, key)
        self.taken: list[Any] = []
        """The events that it has taken, and has neither committed nor given back."""
        subscribe = MEMORY.session(author="packer" if key is None else step.author)
        self._subscription = self.do(
            subscribe.space(*step.labels).stream(STREAM).subscribe(group, **terms)
        )
        if terms:
            step.model.streams[step.labels].groups.setdefault(group, set())

    def do(self, call: Call) -> Any:
        """Make a call on the subscription, and wait until all nodes have what it wrote."""
        step = self._step
        step.product.trace.append(f"  {self.door.name} at {self.door.region}: {call}")
        answer = self.door.perform(call, self._subscription)
        step.product.record.answers[self.door.name] += 1
        step.product.check_not_erased(answer, f"the answer to {call}")
        step.cluster.settle()
        return answer

    def take(self, most: int = 100, timeout_ms: int = 0) -> list[Any]:
        """Take events: each must be uncommitted, and the next one of its key."""
        events = self.do(IT.take(most, timeout_ms=timeout_ms))
        unread = _unread(self._step, self._step.labels, self._group)
        for event in events:
            had = {one.dot for one in self.taken}
            left = [one for one in unread if one.key == event.key and one.dot not in had]
            expected = [(one.dot, one.value) for one in (left[:1] if event.key else left)]
            assert (event.dot, event.value) in expected, f"{event} instead of {expected}"
            self.taken.append(event)
        return events

    def commit(self, *, counting: bool = False) -> None:
        """Commit; with ``counting``, in a transaction that adds the number of events to a key."""
        step, count = self._step, len(self.taken)
        if counting:
            place = step.place("counter", "visits")
            adding = IT.space(*step.labels).counter(place.key).increment(count)
            draft = MEMORY.session(author=step.author).transaction()
            self.door.perform(within(draft, adding, given_to(self._subscription.commit)))
            step.cluster.settle()
            step.model.write(place, step.written(count, ""), beside=True)
            check_key(step, place)
        else:
            self.do(IT.commit())
        self.note_committed(self.taken)
        self.taken = []

    def note_committed(self, events: list[Any]) -> None:
        groups = self._step.model.streams[self._step.labels].groups
        groups.setdefault(self._group, set()).update(event.dot for event in events)

    def take_all(self) -> None:
        """Take all that its group has not committed, however long the buckets take to come."""
        unread, ends_s = (
            _unread(self._step, self._step.labels, self._group),
            monotonic() + PATIENCE_S,
        )
        while len(self.taken) < len(unread):
            assert monotonic() < ends_s, f"{self.taken} are not all of {unread}"
            self.take(timeout_ms=100)


@contextmanager
def _consumers(step: Step, group: str) -> Iterator[Any]:
    """Yield a function that starts a consumer; those that have not left die at the end."""
    with ExitStack() as stack:

        def start(**terms: Any) -> Consumer:
            consumer = Consumer(step, group, **terms)
            stack.callback(consumer.door.close)
            return consumer

        yield start
    check_groups(step, step.labels)


def _publish_some(step: Step) -> None:
    for _ in range(3):
        note(step, step.one_of(*_KEYS))


def _divide(step: Step, group: str, consumers: list[Consumer]) -> None:
    """Let consumers hand buckets over; then each bucket has one holder, as the group says too."""
    for consumer in consumers * 2:
        consumer.do(IT.refresh())
    held = {one.do(IT.consumer): one.do(IT.buckets) for one in consumers}
    step.expect(sorted(bucket for own in held.values() for bucket in own), [*range(BUCKETS)])
    assert max(map(len, held.values())) - min(map(len, held.values())) <= 1, held
    described = step.read(step.space.stream(STREAM).group(group))
    step.expect({one.name: one.buckets for one in described.consumers}, held)


@rule
def share_group(step: Step) -> None:
    """Let three consumers divide the events; each then commits or not, and leaves or dies."""
    _publish_some(step)
    with _consumers(step, "packing") as start:
        consumers = [start(consumer=name, **_SHARED) for name in ("ann", "ben", "cem")]
        _divide(step, "packing", consumers)
        unread = _unread(step, step.labels, "packing")
        step.expect(sum(one.do(IT.lag()) for one in consumers), len(unread))
        for consumer in consumers:
            consumer.take(1)
            while consumer.take():
                pass
        taken = [event.dot for consumer in consumers for event in consumer.taken]
        step.expect(sorted(taken), sorted(event.dot for event in unread))
        for consumer in consumers:
            if (way := step.one_of("alone", "counting", "not")) != "not":
                consumer.commit(counting=way == "counting")
        for consumer in consumers:
            if step.one_of(True, False):
                consumer.do(IT.close())
                assert consumer.do(IT.closed)


@rule
def replace_consumer(step: Step) -> None:
    """Start a consumer again at another node: the transaction of the former one is refused."""
    _publish_some(step)
    group, terms = step.one_of(("labels", {"consumer": "ann", **_SHARED}), ("invoices", {}))
    with _consumers(step, group) as start:
        former = start(**terms)
        former.take_all()
        later = start(**terms)
        later.take(1)
        later.commit(counting=True)
        with pytest.raises(ConditionFailed):
            former.commit(counting=True)
        check_key(step, step.place("counter", "visits"))
        later.take_all()
        if terms:
            # The events that it skips count as committed.
            later.do(IT.seek(step.read(step.space.stream(STREAM).end())))
            assert step.read(step.space.stream(STREAM).group(group)).cursor <= later.do(IT.cursor)
        later.commit()


@rule
def outlive_consumer(step: Step) -> None:
    """Let a consumer with a short lease die with events in hand: another one gets all of them."""
    _publish_some(step)
    with _consumers(step, "couriers") as start:
        dying = start(**_SHARED | {"lease_ms": 200})
        dying.take(2)
        dying.door.close()
        heir = start(**_SHARED)
        heir.take_all()
        heir.commit()
        heir.do(IT.close())


@rule
def consume_without_python(step: Step) -> None:
    """Let a command or an HTTP client go on where the consumers of ``outlive_consumer`` stood."""
    _publish_some(step)
    unread = _unread(step, step.labels, "couriers")
    kind = step.one_of(Command, Http)
    door = step.product.door(kind, step.region, step.key)
    if kind is Command:
        words = "stream", "consume", "/".join(step.labels), STREAM, "couriers"
        taken = door.lines(*words, limit=len(unread), lease="1h")
    else:
        taken = _consume_by_http(step, door)
    step.cluster.settle()
    step.expect(sorted(one["dot"] for one in taken), sorted(one.dot for one in unread))
    for key in filter(None, _KEYS):
        own = [one.dot for one in unread if one.key == key]
        step.expect([one["dot"] for one in taken if one["key"] == key], own)
    step.model.streams[step.labels].groups.setdefault("couriers", set()).update(
        event.dot for event in unread
    )
    check_groups(step, step.labels)


def _consume_by_http(step: Step, door: Http) -> list[Any]:
    """Take and commit until no event is left; a repeated commit counts once."""
    parts, taken = parts_of(step.authored.get), []
    path, place = f"stream/{STREAM}/groups/couriers/consumers/web", step.place("counter", "visits")
    terms = {"max_events": 50, "max_handling_ms": HOUR_MS}
    counting = {"space": step.labels, "datatype": "counter", "key": place.key}
    while events := (answer := door.send(parts, "POST", f"{path}/take", terms))["events"]:
        adding = {**counting, "do": {"operation": "increment", "amount": len(events)}}
        commit = {"batch": answer["batch"], "operations": [adding]}
        for is_repeated in (False, True):
            step.expect(door.send(parts, "POST", f"{path}/commit", commit)["repeated"], is_repeated)
        step.model.write(place, step.written(len(events), ""), beside=True)
        taken += events
    door.send(parts, "DELETE", path)
    step.cluster.settle()
    check_key(step, place)
    return taken


@rule
def reject_event(step: Step) -> None:
    """Fail an event at two nodes: it is copied with its person, and only then its key goes on."""
    with _consumers(step, "sorting") as start:
        terms = {"consumer": "ann", "max_attempts": 2, **_SHARED}
        note(step, _KEYS[1])
        consumer = start(**terms)
        consumer.take_all()
        consumer.commit()
        poison, following = note(step, _KEYS[0]), note(step, _KEYS[0])
        for is_last in (False, True):
            consumer.do(IT.close())
            consumer = start(**terms)
            (event,) = consumer.take(1)
            assert consumer.do(IT.holds(event))
            step.expect(consumer.do(IT.fail(event, ValueError("no address"), retry_ms=0)), is_last)
            assert not consumer.do(IT.holds(event))
        consumer.note_committed([poison])
        consumer.taken.clear()
        step.expect([event.dot for event in consumer.take()], [following.dot])
        consumer.commit()
        consumer.do(IT.close())
    (copy,) = step.read(step.space.stream(f"{STREAM}.rejected").read(last=1)).events
    step.expect(
        (copy.value, copy.key, "".join(copy.about)), (poison.value, poison.key, step.person)
    )
    told = [copy.headers[name] for name in ("dot", "error", "attempts")]
    step.expect(told, [poison.dot, "ValueError: no address", 2])


@rule
def run_group_worker(step: Step) -> None:
    """Let a worker at another node handle its group's events; its handler fails at first."""
    _publish_some(step)
    held, stop, handled = step.model.streams[step.labels], threading.Event(), []
    unread = _unread(step, step.labels, "workers")

    def handler(event: Any) -> None:
        handled.append(event)
        if len(handled) == 1:
            raise TimeoutError
        if len(handled) > len(unread):
            stop.set()

    step.region = step.one_of(*sorted(step.cluster.nodes))
    options = {
        "retry_ms": 0,
        "lease_ms": HOUR_MS,
        "grace_ms": int(PATIENCE_S * 1_000),
        "stop": stop,
    }
    step.write(step.authored.stream(STREAM).work("workers", handler, **options))
    held.groups.setdefault("workers", set()).update(one.dot for one in unread)
    step.expect(sorted(one.dot for one in handled[1:]), sorted(one.dot for one in unread))
    for key in filter(None, _KEYS):
        step.expect(
            *[[one.dot for one in some if one.key == key] for some in (handled[1:], unread)]
        )
    check_groups(step, step.labels)
