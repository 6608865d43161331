"""Measures staleness, conflicts, writes at risk, traffic and catch-ups in a simulated network.

The simulator and ``crdtmem.testing`` report each write, and each growth of a node's vector. A
``Measurement`` schedules nothing, so it does not change the run. Its memory is bounded by the keys
that were written and by the writes that some node lacks.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterable, Mapping
from typing import Final

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK
from crdtmem.testing.world.catch_up import CatchUp
from crdtmem.testing.world.delays import Delays
from crdtmem.testing.world.network import Network
from crdtmem.testing.world.summary import LinkFigures, Recovery, RegionFigures, Series, Summary

MOST_RECOVERIES: Final = 100
"""A summary has so many ends of outages, the latest."""

_MOST_STEPS: Final = 512
_FIRST_STEP_US: Final = 50_000

_Writes = deque[tuple[int, int]]
"""Writes of one replica, each as its sequence and its time, oldest first."""


class _Conflicts:
    """Counts concurrent values of a place, and those that last-write-wins would have dropped.

    A value that its own side has overwritten in the ordinary way does not count as dropped, nor
    does a value that equals a concurrent one.
    """

    def __init__(self) -> None:
        self._values: dict[Hashable, dict[int, int]] = {}
        self.count = self.open = self.dropped = 0

    def note(self, place: Hashable, dot: int, seen: Mapping[int, int], content: int | None) -> None:
        before = self._values.pop(place, {})
        after = {
            one: held
            for one, held in before.items()
            if one >> SEQUENCE_BITS != dot >> SEQUENCE_BITS
            and seen.get(one >> SEQUENCE_BITS, 0) < one & SEQUENCE_MASK
        }
        if content is not None:
            after[dot] = content
        if after:
            self._values[place] = after
        # Each further value beside another costs one; a writer that replaces any costs none.
        self.dropped += len({*after.values()}) > max(1, len({*before.values()}))
        self.count += len(before) < 2 <= len(after)
        self.open += (len(after) > 1) - (len(before) > 1)


class Measurement:
    """The figures of a network's nodes from now on. ``regions`` has the region of each node."""

    def __init__(self, network: Network, regions: Mapping[str, str]) -> None:
        self._network, self._heap, self._region_of = network, network.kernel, regions
        self._names = [*dict.fromkeys(regions.values())]
        self._began_us, self._bytes_before = self._heap.now_us, Counter[tuple[str, str]]()
        self._bytes_before = self._sent_bytes()
        self._missing: dict[str, dict[int, _Writes]] = {node: {} for node in regions}
        # By replica: its node, and its writes that no other node holds.
        self._alone: dict[int, tuple[str, _Writes]] = {}
        self._delays, self._writes = {name: Delays() for name in self._names}, Counter[str]()
        self._at_risk, self._most_at_risk = Counter[str](), Counter[str]()
        self._conflicts, self._lost = _Conflicts(), 0
        self._recoveries: deque[tuple[str, CatchUp]] = deque(maxlen=MOST_RECOVERIES)
        # For each finished step the highest values by figure and region, and those of this step.
        self._step_us, self._steps = _FIRST_STEP_US, list[dict[tuple[str, str], float]]()
        self._peaks: dict[tuple[str, str], float] = {}

    # ------------------------------------------------------------------ events

    def wrote(
        self,
        node: str,
        dot: int,
        seen: Mapping[int, int],
        place: Hashable | None = None,
        content: int | None = None,
    ) -> None:
        """Note a durable write. ``place`` is its key if it replaces the values that it has seen.

        ``content`` is the same number for equal values, and ``None`` for a delete.
        """
        self.advance()
        replica, write = dot >> SEQUENCE_BITS, (dot & SEQUENCE_MASK, self._heap.now_us)
        for other, missing in self._missing.items():
            if other != node:
                missing.setdefault(replica, deque()).append(write)
        region = self._region_of[node]
        if len(self._missing) > 1:
            self._alone.setdefault(replica, (node, deque()))[1].append(write)
        self._writes[region] += 1
        self._at_risk[region] += 1
        self._most_at_risk[region] = max(self._most_at_risk[region], self._at_risk[region])
        self._peak("at_risk", region, self._at_risk[region])
        if place is not None:
            self._conflicts.note(place, dot, seen, content)
            self._peak("conflicts", "", self._conflicts.open)

    def published(self, node: str, vector: Mapping[int, int]) -> None:
        """Note the writes that a node holds now."""
        self.advance()
        now_us, region, missing = self._heap.now_us, self._region_of[node], self._missing[node]
        for replica, writes in [*missing.items()]:
            last = vector.get(replica, 0)
            if writes[0][0] > last:
                continue
            self._peak("stale", region, (now_us - writes[0][1]) / 1e6)
            while writes and writes[0][0] <= last:
                self._delays[region].add(now_us - writes.popleft()[1])
            if not writes:
                del missing[replica]
            origin, alone = self._alone[replica]
            while alone and alone[0][0] <= last:
                alone.popleft()
                self._at_risk[self._region_of[origin]] -= 1
        for _, catch_up in self._recoveries:
            catch_up.note(node, vector, now_us)

    def recovered(self, outage: str, vectors: Mapping[str, Mapping[int, int]]) -> CatchUp:
        """Note the end of an outage; ``vectors`` are those of the nodes that can now meet."""
        catch_up = CatchUp(vectors, self._heap.now_us)
        self._recoveries.append((outage, catch_up))
        return catch_up

    def lost_disk(self, node: str) -> None:
        """Give up the writes that only a node's disk held."""
        self.advance()
        for replica, (origin, alone) in self._alone.items():
            if origin == node and alone:
                self._lost += len(alone)
                self._at_risk[self._region_of[node]] -= len(alone)
                for missing in self._missing.values():
                    kept = [one for one in missing.pop(replica, ()) if one < alone[0]]
                    missing.update({replica: deque(kept)} if kept else {})
                alone.clear()

    # ------------------------------------------------------------------ over time

    def _peak(self, figure: str, region: str, value: float) -> None:
        self._peaks[figure, region] = max(value, self._peaks.get((figure, region), 0))

    def advance(self) -> None:
        """Finish the steps that have ended. Events do so; call it too if traffic has no events."""
        while (
            end_us := self._began_us + self._step_us * (len(self._steps) + 1)
        ) <= self._heap.now_us:
            self._steps.append(self._step_until(end_us))
            self._peaks = {("at_risk", name): self._at_risk[name] for name in self._names}
            self._peak("conflicts", "", self._conflicts.open)
            if len(self._steps) == _MOST_STEPS:
                pairs = zip(self._steps[::2], self._steps[1::2], strict=True)
                self._steps = [{k: max(a.get(k, 0), b.get(k, 0)) for k in a | b} for a, b in pairs]
                self._step_us *= 2

    def _step_until(self, end_us: int) -> dict[tuple[str, str], float]:
        """Return the figures of the present step. Bytes are counted from the beginning."""
        for node, missing in self._missing.items():
            oldest_us = min([writes[0][1] for writes in missing.values()], default=end_us)
            self._peak("stale", self._region_of[node], (end_us - oldest_us) / 1e6)
        step = defaultdict(float, self._peaks)
        for (source, target), size in self._sent_bytes().items():
            step["bytes", target] += size * (source != target)
        return dict(step)

    def _sent_bytes(self) -> Counter[tuple[str, str]]:
        sent, region_of = Counter[tuple[str, str]](), self._region_of
        for (here, there), link in self._network.links.items():
            sent[region_of[here], region_of[there]] += link.carried_bytes
        return sent - self._bytes_before

    # ------------------------------------------------------------------ the result

    def summary(self) -> Summary:
        """Return the figures up to now."""
        self.advance()
        now_us, sent, names = self._heap.now_us, self._sent_bytes(), self._names
        steps, step_s = [*self._steps, self._step_until(now_us)], self._step_us / 1e6

        def series(figure: str, region: str) -> list[float]:
            return [round(step.get((figure, region), 0), 3) for step in steps]

        def rates(totals: list[float]) -> list[float]:
            return [round((b - a) / step_s) for a, b in zip([0, *totals], totals, strict=False)]

        return Summary(
            seconds=(now_us - self._began_us) / 1e6,
            writes=self._writes.total(),
            conflicts=self._conflicts.count,
            lost_by_last_write_wins=self._conflicts.dropped,
            lost_with_disks=self._lost,
            regions={name: self._region_figures(name) for name in names},
            links=[LinkFigures(a, b, sent[a, b]) for a in names for b in names if sent[a, b]],
            recoveries=[self._recovery(*one) for one in self._recoveries],
            series=Series(
                step_s,
                staleness_s={name: series("stale", name) for name in names},
                at_risk={name: series("at_risk", name) for name in names},
                received_bytes_per_s={name: rates(series("bytes", name)) for name in names},
                open_conflicts=series("conflicts", ""),
            ),
        )

    def _nodes_in(self, region: str, nodes: Iterable[str]) -> list[str]:
        return [node for node in nodes if self._region_of[node] == region]

    def _region_figures(self, region: str) -> RegionFigures:
        lacking = [self._missing[node].values() for node in self._nodes_in(region, self._missing)]
        ages_us = [self._heap.now_us - writes[0][1] for queues in lacking for writes in queues]
        delays = self._delays[region]
        longest_us = max([delays.longest_us, *ages_us])
        return RegionFigures(
            writes=self._writes[region],
            staleness_median_s=delays.quantile_s(0.5),
            staleness_p99_s=delays.quantile_s(0.99),
            staleness_max_s=longest_us / 1e6 if delays or ages_us else None,
            missing_writes=max(sum(map(len, queues)) for queues in lacking),
            most_at_risk=self._most_at_risk[region],
        )

    def _recovery(self, outage: str, catch_up: CatchUp) -> Recovery:
        times: dict[str, float | None] = {}
        for name in self._names:
            took_us = [catch_up.took_us[node] for node in self._nodes_in(name, catch_up.took_us)]
            if self._nodes_in(name, catch_up.behind):
                times[name] = None
            elif took_us:
                times[name] = max(took_us) / 1e6
        return Recovery(outage, (catch_up.began_us - self._began_us) / 1e6, times)
