"""Recorded runs as events, and a stream in which they arrive one by one."""

from __future__ import annotations

import gzip
import json
from collections import defaultdict
from math import inf
from pathlib import Path
from typing import Any

from crdtmem import Context
from crdtmem.crdt.entries import Dot, parse_dot, unpack_dot
from crdtmem.crdt.streams.event import Event, EventsRead


def place(event: Event) -> tuple[int, int]:
    return event.order, parse_dot(event.dot) or 0


class Arriving:
    """A stream whose first ``here`` events have arrived; it counts those that were read."""

    def __init__(self, events: list[Event], page: int) -> None:
        dots = [unpack_dot(parse_dot(event.dot) or 0) for event in events]
        self.events = [(event, *dot) for event, dot in zip(events, dots, strict=True)]
        self.page = page
        self.here = 0
        self.handed_out = 0
        self.unstable = 0

    def _last_stable(self, count: int) -> EventsRead:
        """Return the end of the canonical order, before the last ``unstable`` events."""
        coming = min([place(one[0]) for one in self.events[self.here :]], default=(inf, 0))
        final = [one for one in self.events[: self.here] if place(one[0]) < coming]
        final = sorted(final, key=lambda one: place(one[0]))[: max(len(final) - self.unstable, 0)]
        self.handed_out += len(final[-count:])
        cursor = Context({replica: sequence for _, replica, sequence in final})
        return EventsRead([one[0] for one in final[-count:]], cursor, ended=True, lacking=False)

    async def read(
        self, *, after: Context | None = None, limit: int = 0, last: int = 0, order: str = "arrival"
    ) -> EventsRead:
        if last:
            assert order == "canonical"
            return self._last_stable(last)
        vector = dict(after.vector) if after else {}
        new = [one for one in self.events[: self.here] if one[2] > vector.get(one[1], 0)]
        size = min(limit, self.page)
        vector.update({replica: sequence for _, replica, sequence in new[:size]})
        self.handed_out += len(new[:size])
        events = [event for event, _, _ in new[:size]]
        return EventsRead(events, Context(vector), len(new) <= size, lacking=False)


def event_at(order: int, replica: int = 1, **more: Any) -> Event:
    given = {"value": order, "kind": "", "key": "", "headers": {}, "answers": ""}
    stamp = {"author": "", "region": "", "at_us": order, "order": order}
    return Event(**{**given, **stamp, "dot": str(Dot(replica, order + 1)), **more})


def recorded_runs(data: Path, count: int) -> list[list[dict[str, Any]]]:
    runs: dict[int, list[dict[str, Any]]] = defaultdict(list)
    with gzip.open(data / "agent_runs" / "airline.jsonl.gz", "rt", encoding="utf-8") as lines:
        for line in lines:
            message = json.loads(line)
            runs[message["run"]].append(message)
    return list(runs.values())[:count]
