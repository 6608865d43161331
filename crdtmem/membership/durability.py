"""Tracks how widely each write is durable, and keeps acknowledged vectors across restarts.

Every acknowledgement names a durable version vector, so "durable in most regions" is a comparison
of vectors. A waiting caller is answered once its level is reached. At its deadline it gets an error
that names the regions reached; the write stays. A region is reached once one of its members has
acknowledged the whole vector. Short-lived members do not count, since their disks may end with
them; only for ``region`` do they stand in, where a region has no lasting member.

``KeptAcknowledgements`` writes members' vectors into the store's metadata, with a flight that
leaves anyway or after a second: a member that is gone for good never repeats its acknowledgement,
and its eviction depends on it. Losing the last second only delays.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.folds import awaited
from crdtmem.crdt.units import SECOND_US
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError, DurabilityTimeout
from crdtmem.membership.members import Epoch
from crdtmem.replica.effects import Effect, Reply

ACKNOWLEDGED: Final = "acknowledged"
"""The name of the metadata that holds the epoch's exported value."""

BYTES_PER_S: Final = 64 * 1024


class KeptAcknowledgements:
    """Decides when an epoch's acknowledged vectors are stored, and encodes them."""

    def __init__(self, epoch: Epoch) -> None:
        self._epoch = epoch
        self._pause_us = SECOND_US
        self._at_us: int | None = None
        self.due = False

    def note(self, now_us: int) -> None:
        """Schedule the next write if the epoch has new acknowledgements."""
        if self._epoch.has_news and self._at_us is None and not self.due:
            self._at_us = now_us + self._pause_us

    def handle_timeout(self, now_us: int) -> None:
        """Set ``due`` once the scheduled time has come."""
        if self._at_us is not None and self._at_us <= now_us:
            self._at_us = None
            self.due = True

    def next_deadline_us(self) -> int | None:
        """Return when ``handle_timeout`` has something to do, or ``None``."""
        return self._at_us

    def metadata(self) -> dict[str, bytes]:
        """Return the metadata for the flight that is being staged, and mark it as stored."""
        self.due = self._epoch.has_news = False
        data = pack(self._epoch.to_value())
        self._pause_us = SECOND_US * max(1, len(data) // BYTES_PER_S)
        return {ACKNOWLEDGED: data}

    def failed(self) -> None:
        """Make the vectors due again after the flight with them failed."""
        self._epoch.has_news = self.due = True

    def recover(self, data: bytes | None) -> None:
        """Load stored vectors into the epoch; raises ``ValueError`` and ``MalformedFrame``."""
        if data is not None:
            self._epoch.from_value(unpack(data))


DURABILITIES: Final = ("local", "region", "majority", "all")
"""The durability levels: on this node, on every node of this region, in most regions, in all."""

type Durability = str | AbstractSet[int]
"""A level, or the members that must hold a write. Who shrinks that set calls ``check``."""


@dataclass(slots=True)
class _Wait:
    ticket: Any
    vector: Mapping[int, int]
    durability: Durability
    deadline_us: int
    # Implies ``vector`` without naming former members, since each acknowledgement checks it.
    needed: Mapping[int, int]


class DurabilityWaits:
    """The callers that wait for their writes to become durable on other nodes."""

    def __init__(self, epoch: Epoch, region: str) -> None:
        self._epoch = epoch
        self._region = region
        # By the ticket's ``id``, so that ``forget`` finds it.
        self._waits: dict[int, _Wait] = {}

    def __len__(self) -> int:
        return len(self._waits)

    def wait(
        self,
        ticket: Any,
        vector: Mapping[int, int],
        durability: Durability,
        now_us: int,
        deadline_us: int,
        limit: int,
    ) -> list[Effect]:
        """Answer ``ticket`` once ``vector`` is as durable as requested, or at the deadline.

        If ``limit`` callers wait already, it is answered at once.
        """
        if len(self._waits) >= limit:
            # With the deadline now, the answer still names the regions reached.
            deadline_us = now_us
        needed = awaited(vector)
        self._waits[id(ticket)] = _Wait(ticket, vector, durability, deadline_us, needed)
        return self.check(now_us)

    def forget(self, ticket: Any) -> None:
        """Remove the wait of ``ticket``, if there is one."""
        self._waits.pop(id(ticket), None)

    def check(self, now_us: int) -> list[Effect]:
        """Answer the callers whose durability is reached or whose deadline has passed."""
        effects: list[Effect] = []
        waiting, self._waits = self._waits, {}
        for number, item in waiting.items():
            holders = self._epoch.acknowledged_by(item.needed)
            if self._is_reached(item, holders):
                effects.append(Reply(item.ticket, sorted(self._regions_counted(holders))))
            elif item.deadline_us <= now_us:
                effects.append(Reply(item.ticket, error=self._time_out(item, holders)))
            else:
                self._waits[number] = item
        return effects

    def _time_out(self, item: _Wait, holders: AbstractSet[int]) -> DurabilityTimeout:
        reached = self._regions_counted(holders)
        uncounted = ", ".join(sorted(set(map(self._epoch.region_of, holders)) - reached))
        remark = f"; in {uncounted} only members that are short-lived or leaving hold it"
        return DurabilityTimeout(
            f"durable in {', '.join(sorted(reached)) or 'no region'} so far, not yet as widely as "
            f"asked ({item.durability}){remark if uncounted else ''}",
            hint="nothing is undone; wait longer, or ask for less",
            reached=sorted(reached),
            # The write stands, so a caller may continue after it.
            context=str(Context(item.vector)),
        )

    def _regions_counted(self, holders: AbstractSet[int]) -> set[str]:
        """Return the regions that count, and in which a lasting member is among the holders."""
        return set(map(self._epoch.region_of, holders & self._epoch.voters)) & self.regions()

    def regions(self) -> set[str]:
        """Return the regions that count: those in which a lasting member stays."""
        epoch = self._epoch
        staying = epoch.present - epoch.leaving
        return set(map(epoch.region_of, staying & epoch.voters or staying))

    def _is_reached(self, item: _Wait, holders: AbstractSet[int]) -> bool:
        """Return whether a write is as durable as its caller requested."""
        epoch = self._epoch
        if item.durability == "local":
            return True
        if not isinstance(item.durability, str):
            return item.durability <= holders
        if item.durability == "region":
            staying = epoch.present - epoch.leaving
            mates = {member for member in staying if epoch.region_of(member) == self._region}
            return holders >= (mates & epoch.voters or mates)
        regions, reached = self.regions(), self._regions_counted(holders)
        if item.durability == "majority":
            return 2 * len(reached) > len(regions)
        return reached >= regions

    def refuse(self, error: CrdtmemError) -> list[Effect]:
        """Answer all waiting callers with an error."""
        waiting, self._waits = self._waits, {}
        return [Reply(item.ticket, error=error) for item in waiting.values()]

    def next_deadline_us(self) -> int | None:
        """Return the nearest deadline, or ``None``."""
        return min((item.deadline_us for item in self._waits.values()), default=None)
