"""What all Kafka connections of a node share: its view of the cluster, its groups, its waits."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from cachetools import FIFOCache

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.crdt.batch import Batch
from crdtmem.crdt.streams.fields import EVENT, STREAM
from crdtmem.node.access.places import Places
from crdtmem.node.kafka.coordinator import Coordinator, GroupId
from crdtmem.node.kafka.directory import REMINDERS_MS, Directory
from crdtmem.node.kafka.in_sync import InSync
from crdtmem.node.kafka.names import Place
from crdtmem.node.kafka.placement import Announcement, Brokers, Claims
from crdtmem.node.kafka.writer_log import Logs

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

_LARGE_AT_ONCE: Final = 2
_READS_AT_ONCE: Final = 8
"""Fetches that read at the same time; each holds some megabytes."""

_MOST_KNOWN: Final = 50_000
_MOST_REFUSED: Final = 1_000
_SETTLING_MS: Final = 1_500
"""By then other nodes tell of new partitions too, and librdkafka's cached metadata is outdated."""

_LONG_POLL_MS: Final = 10_000
"""By then a consumer has begun another fetch, and got its reminder. An earlier rebalance would make
franz-go close that connection, and assign from its old metadata again."""

_POLL_S: Final = 0.02


def now_ms() -> int:
    """Return the monotonic time."""
    return elapsed_us() // 1_000


@lru_cache(1 << 14)
def claim_of(group: GroupId) -> bytes:
    """Return the short name under which nodes claim a group. Stored offsets have it too."""
    return hashlib.blake2b(repr(group).encode(), digest_size=8).digest()


class Service:
    """The state of a node's Kafka face. Belongs to the event loop."""

    def __init__(self, node: NodeParts) -> None:
        self.node = node
        self.directory = Directory(node)
        self.in_sync = InSync(node)
        self.logs = Logs(node.memory)
        self.coordinator = Coordinator(secrets.token_hex(6))
        self.claims = Claims()
        self.listeners: dict[str, tuple[str, int]] = {}
        """The address at which the clients of each region reach this node."""
        self.client_regions: dict[GroupId, set[str]] = {}
        """The listeners by which the members of each group have joined."""
        self.by_name: dict[str, GroupId] = {}
        """A group with members for each name, of whichever scope."""
        self.requests: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.reading = Places(_READS_AT_ONCE)
        self.large_batches = Places(_LARGE_AT_ONCE)
        """Held while a batch is in memory that is much larger than its request: see ``load``."""
        self.commit_locks: WeakValueDictionary[Any, asyncio.Lock] = WeakValueDictionary()
        self.known_offsets: FIFOCache[tuple[Place, str, int], int] = FIFOCache(_MOST_KNOWN)
        """By topic, group and partition, the offset that a client has last fetched or committed."""
        self.refused_groups: FIFOCache[tuple[Place, str, str], None] = FIFOCache(_MOST_REFUSED)
        """The topics, groups and API keys whose refusal is in the log already: see ``owners``."""
        self._writers = 0
        self._reassign_ms: list[int] = []
        self._brokers: dict[str, Brokers] = {}
        self._sleepers: dict[Place, set[asyncio.Event]] = {}

    @property
    def own(self) -> Announcement:
        """This node's listeners."""
        return Announcement(
            self.node.memory.replica_id, self.node.memory.region, self.listeners, ()
        )

    def brokers(self, client_region: str) -> Brokers:
        """Return the brokers for the clients of a region, for which this node has a listener."""
        if client_region not in self._brokers:
            self._brokers[client_region] = Brokers(
                client_region, [self.own, *self.directory.others]
            )
        return self._brokers[client_region]

    def leads(self, client_region: str, name: str, partition: int = 0) -> bool:
        """Return whether this node leads a topic's partition, or coordinates a group."""
        return self.brokers(client_region).leader(name, partition) == self.own.broker(client_region)

    def is_claimed_elsewhere(self, group: GroupId) -> bool:
        """Return whether a group has members at another live node, and works there."""
        self.directory.refresh()
        claim = claim_of(group)
        return claim not in self.claims.working and any(
            claim in one.claims for one in self.directory.others
        )

    def has_members(self, group: GroupId) -> bool:
        """Return whether a group has members at this node."""
        return bool(self.coordinator.summary(group)["group_state"] != "Empty")

    def is_decided(self, group: GroupId) -> bool:
        """Return whether a group works here, stands by, or has lost its members."""
        claim = claim_of(group)
        is_standing_by = claim not in self.claims.held and self.is_claimed_elsewhere(group)
        return claim in self.claims.working or is_standing_by or group not in self.client_regions

    def advance(self) -> None:
        """Follow the cluster and the time: move, start and stop groups, and end sessions."""
        directory, coordinator = self.directory, self.coordinator
        at_ms = self.node.runtime.elapsed_us() // 1_000
        directory.refresh()
        self.in_sync.refresh()
        self._brokers.clear()
        coordinator.tick(at_ms, lambda group: self.claims.is_pending(claim_of(group)))
        self._follow_writers(at_ms)
        self.client_regions = {group: self.client_regions[group] for group in coordinator.groups()}
        for group, client_regions in list(self.client_regions.items()):
            if not any(self.leads(client_region, group[1]) for client_region in client_regions):
                coordinator.drop(group)
                del self.client_regions[group]
        self.by_name = {group[1]: group for group in self.client_regions}
        wanted = {claim_of(group): group for group in self.client_regions}
        own, acknowledged = self.node.memory.replica_id, directory.acknowledged_claims()
        self.claims.update(at_ms, own, wanted, directory.others, acknowledged)
        for claim, group in wanted.items():
            if not self.claims.is_pending(claim):
                coordinator.stand_by(at_ms, group, claim not in self.claims.working)
        self.hand_out_answers()
        if self not in self.node.runtime.subscriptions:
            self.node.runtime.subscriptions.append(self)

    def _follow_writers(self, at_ms: int) -> None:
        """Rebalance the groups a moment after topics have got the partitions of a new line.

        A group that lacks them after that is rebalanced again after each reminder.
        """
        writers = max(len(self.directory.lines), 1)
        if writers != self._writers:
            later_ms = [one + _LONG_POLL_MS for one in REMINDERS_MS] if self._writers else []
            delays_ms = [_SETTLING_MS] if self._writers and self.coordinator.groups() else []
            self._writers = writers
            self._reassign_ms = [at_ms + one for one in delays_ms + later_ms]
        elif self._reassign_ms and at_ms >= self._reassign_ms[0]:
            is_first = len(self._reassign_ms) > len(REMINDERS_MS)
            del self._reassign_ms[0]
            self.coordinator.reassign(at_ms, None if is_first else writers)

    def hand_out_answers(self) -> None:
        """Complete the requests that the coordinator has answered; each ticket is a future."""
        ticket: Any
        for ticket, answer in self.coordinator.take_answers():
            if not ticket.done():
                ticket.set_result(answer)

    async def until(self, condition: Callable[[], bool], most_s: float) -> None:
        """Wait for a condition that depends on the acknowledgements of other members."""
        with suppress(TimeoutError):
            async with asyncio.timeout(most_s):
                while not condition():  # noqa: ASYNC110 - acknowledgements set no event
                    await asyncio.sleep(_POLL_S)

    # ------------------------------------------------------------------ new events

    def watch(self, places: Collection[Place], signal: asyncio.Event) -> None:
        """Set a signal whenever one of some streams gets an event, until ``unwatch``."""
        for place in places:
            self._sleepers.setdefault(place, set()).add(signal)

    def unwatch(self, places: Collection[Place], signal: asyncio.Event) -> None:
        """End what ``watch`` began."""
        for place in places:
            self._sleepers[place].discard(signal)
            if not self._sleepers[place]:
                del self._sleepers[place]

    def push(self, batches: Iterable[Batch]) -> None:
        """As a subscription of the runtime: wake the fetches of new events, and note writers."""
        for batch in batches:
            for segment in batch.segments:
                if segment.datatype == STREAM and EVENT in (segment.fields or ()):
                    self.directory.note_writers([segment.stamp.replica])
                    keys = segment.keys
                    for stream in (keys,) if isinstance(keys, str) else set(keys):
                        for signal in self._sleepers.get(Place(segment.space, stream), ()):
                            signal.set()

    def close(self) -> None:
        """As a subscription of the runtime: nothing to do, since ``advance`` subscribes again."""
