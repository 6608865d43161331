"""The calendar of the year, and the sizes that have to level off."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from crdtmem.crdt.batch import KeyPlace, decode_batch
from crdtmem.crdt.datatypes import DATATYPES, NESTED
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.units import DAY_US, HOUR_US
from simulations.checkers.erasure import content_of
from simulations.environment import SMALL_LIMITS, WorldConfig
from simulations.errors import SafetyViolation
from simulations.fact_agents import key_of
from simulations.node import Machine
from simulations.workloads.base import operation, write
from simulations.year.cluster import AgingCluster
from simulations.year.past import Past, require_gone, text, texts_in

_KEYS: Final = 120
"""Each day changes a few of these values and facts, so most outlive the retention unchanged."""

_PERSONS: Final = ("ann", "ben", "cleo")
_BRIEF_DAYS: Final = 2
_GROWTH: Final = 1.15
"""The most by which a size may grow from the second third to the last, as a factor."""

_NOISE: Final = 10
"""By how much a small count may differ beside that."""

_RECORDS: Final = "records of members and erasures"
_RECORDS_PER_REPLICA: Final = 4
"""Each replica id leaves so many records for good, and two more for each erasure."""

_BYTES_PER_RECORD: Final = 1_000
"""What a record may take in the log, the snapshots and the checkpoints together."""

_LATE_US: Final = 3 * DAY_US
"""How late history may end: a point is a day late, a cut another, and two checkpoints follow."""


class Year:
    """One run; ``play`` raises a ``Violation`` if a check fails."""

    def __init__(self, seed: int, days: int = 365, retention_days: int = 30) -> None:
        self._days, self._retention_us = days, retention_days * DAY_US
        limits = replace(SMALL_LIMITS, operation_ids=_KEYS)
        config = WorldConfig(retention_us=self._retention_us, is_deadline=True, limits=limits)
        self.cluster = AgingCluster(seed, config)
        self._random = self.cluster.world.kernel.random("year")
        self.past = Past(self.cluster.world.kernel.random("year/past"))
        # Three disks are lost within the retention, so the history has to outlive its nodes.
        self._pause_days = max(1, retention_days // 4)
        self._texts = self._day = 0
        self._held: dict[KeyPlace, set[str]] = {}
        # The texts that have left the state, each with the time by which no disk may have it.
        self._ends_us: dict[str, int] = {}
        self.sizes: list[dict[str, int]] = []
        """For each check, the largest sizes among the members."""
        self.accidents: dict[str, int] = {}

    def play(self, progress: Callable[[range], Any] = iter) -> None:
        """Live through all days, and check the sizes."""
        first = self.cluster.machines[0]
        self.cluster.do(first, "policy", {"space": ["brief"], "history_days": _BRIEF_DAYS})
        self.cluster.do(first, "policy", {"space": ["calls"], "events_days": _BRIEF_DAYS})
        for number in range(_KEYS):
            self._change(self._random.choice(self.cluster.machines), number)
        for day in progress(range(self._days)):
            self._day = day
            self._live_a_day()
        self._require_level()

    def _live_a_day(self) -> None:
        cluster, (turn, rest) = self.cluster, divmod(self._day, self._pause_days)
        accidents = self._replace, self._erase_during_absence, self._replace, self._restore
        cluster.pass_time(DAY_US - HOUR_US)
        self._work()
        if not rest:
            accident = accidents[turn % len(accidents)]
            name = accident.__name__.strip("_")
            self.accidents[name] = self.accidents.get(name, 0) + 1
            accident(cluster.machines[turn % len(cluster.machines)])
        cluster.pass_time(HOUR_US)
        cluster.settle()
        for machine in cluster.machines:
            machine.device.backups[:] = [*machine.device.backups[-3:], machine.device.disk.copy()]
        if not rest:
            self._check()

    def _check(self) -> None:
        cluster = self.cluster
        now_us = cluster.world.kernel.now_us
        self.past.forget(now_us - self._retention_us)
        self.past.forget(now_us - _BRIEF_DAYS * DAY_US, self._places_in("brief"))
        due = {one for one, end_us in self._ends_us.items() if end_us <= now_us}
        for machine in cluster.machines:
            self.past.require_readable(machine, 4)
            require_gone(machine, due)
        place = self._random.choice(self._places_in("team"))
        self.past.require_equal_versions(cluster.machines, place, now_us - self._retention_us)
        sizes = [self._sizes_of(machine) for machine in cluster.machines]
        self.sizes.append({name: max([one[name] for one in sizes]) for name in sizes[0]})

    # ------------------------------------------------------------------ work

    def _work(self) -> None:
        """Write at the running nodes, and record the moment after."""
        cluster, random, running = self.cluster, self._random, [*self.cluster.world.up()]
        for number in random.sample(range(_KEYS), 4):
            self._change(random.choice(running), number)
        person = random.choice(_PERSONS)
        for space, key, about in (("people", person, [person]), ("brief", "mood", [])) * 2:
            step = write(operation(space, "register", key, "set", self._text()), about=about)
            self._write(random.choice(running), step, (space,), "register", key)
        count = write(operation("team", "counter", "calls", "increment", 1))
        self._write(random.choice(running), count, ("team",), "counter", "calls")
        for _ in range(3):
            cluster.do(
                random.choice(running), *write(operation("calls", "stream", "s", "publish", 1))
            )
        self._finish_task(random.choice(running))
        cluster.settle(fills=False)
        self._record(running[0])

    def _text(self) -> str:
        self._texts += 1
        return text(self._texts)

    def _change(self, machine: Machine, number: int) -> None:
        """Write or delete a value, a member of a map, or a fact."""
        key, deletes = f"k{number}", self._day > 0 and self._random.random() < 0.2
        if number % 3 == 0:
            said = {"verb": "delete" if deletes else "update", "said": {"text": self._text()}}
            fact = {"space": ["team"], "key": key_of(key), "name": key, **said}
            self._write(machine, ("remember", fact), ("team",), "fact", key_of(key))
        elif number % 3 == 1:
            change = ("delete",) if deletes else ("set", self._text())
            step = write(operation("team", "register", key, *change))
            self._write(machine, step, ("team",), "register", key)
        else:
            name = f"m{number % 4}"
            step = write(operation("team", "map", name, "set", [key], self._text()))
            self._write(machine, step, ("team",), "map", name)

    def _write(self, machine: Machine, step: Any, space: Any, datatype: str, key: str) -> None:
        self.cluster.do(machine, *step)
        place = space, DATATYPES[datatype].code, key
        self._held[place] = self._held.get(place, set()) | texts_in([repr(step).encode()])

    def _finish_task(self, machine: Machine) -> None:
        name, place = f"{self._texts:07}", {"space": ["jobs", "tasks"]}
        claim = {"kinds": [], "worker": "w", "for_ms": 60_000}
        for key, more in (
            (f"task/{name}", {"do": "add", "given": {"kind": "build"}}),
            (f"request/{name}", {"do": "claim", "given": claim}),
            (f"request/{name}.done", {"do": "done", "of": f"request/{name}"}),
        ):
            self.cluster.do(machine, "task", {**place, "key": key, **more})
            self.cluster.world.run(0.1)

    def _places_in(self, space: str) -> list[KeyPlace]:
        return [place for place in self._held if place[0] == (space,)]

    def _record(self, machine: Machine) -> None:
        """Record the present moment, and note the texts that have left the state."""
        now_us = machine.clock.now_us()
        self.past.record(machine, self._held)
        for place, held in self._held.items():
            live = texts_in([repr(machine.replica.read(*place, now_us).entries).encode()])
            kept_us = _BRIEF_DAYS * DAY_US if place[0] == ("brief",) else self._retention_us
            self._ends_us |= dict.fromkeys(held - live, now_us + kept_us + _LATE_US)
            self._held[place] = live

    # ------------------------------------------------------------------ accidents

    def _replace(self, machine: Machine) -> None:
        self.cluster.replace(machine)
        self._disturb(machine)

    def _restore(self, machine: Machine) -> None:
        self.cluster.replace(machine, next(iter(machine.device.backups), None))
        self._disturb(machine)

    def _erase_during_absence(self, machine: Machine) -> None:
        machine.stop()
        self._work()
        person, present = self._random.choice(_PERSONS), next(self.cluster.world.up())
        place = ("people",), DATATYPES["register"].code, person
        versions = self.past.versions(present, place)
        self.cluster.do(present, "erase", {"subject": person})
        self.cluster.settle(fills=False)
        now_us = present.clock.now_us()
        self._ends_us |= dict.fromkeys(texts_in([repr(versions).encode()]), now_us)
        self._held.pop(place, None)
        self.past.forget(now_us, [place])
        self._work()
        machine.start()
        self._disturb(machine)

    def _disturb(self, machine: Machine) -> None:
        """Crash a machine, or another one, at some moment while the first fetches its history."""
        self.cluster.world.run(4 * self._random.random())
        victim = self._random.choice([machine, *self.cluster.machines])
        victim.crash()
        victim.start()
        self.cluster.settle()

    # ------------------------------------------------------------------ sizes

    def _sizes_of(self, machine: Machine) -> dict[str, int]:
        disk, state = machine.device.disk, machine.engine.state
        is_record = [table.space in HIDDEN_SPACES for table, *_ in state.entries()]
        records, erasures = is_record.count(True), len(machine.replica.erased.erasures)
        if records > len(state.vector) * (_RECORDS_PER_REPLICA + 2 * erasures):
            words = f"{records} records for {len(state.vector)} replicas and {erasures} erasures"
            raise SafetyViolation("level", f"{machine.name} has {words}")
        batches = [one.data for one in disk.records if one.replica and _has_data(one.data)]
        # An empty row stands for the last cut event of a replica.
        events = [data for where, data in content_of(machine) if where == "the table of events"]
        assert machine.store is not None
        return {
            "live entries": is_record.count(False),
            "batches with data": len(batches),
            "bytes of these": sum(map(len, batches)),
            "events": len([*filter(None, events)]),
            "operation ids": len([*machine.engine.snapshot_header().operations]),
            "bytes of the store": machine.store.size_bytes(),
            _RECORDS: records,
        }

    def thirds(self) -> dict[str, list[int]]:
        """Return the largest value of each size in each third of the days."""
        ends = [len(self.sizes) * third // 3 for third in range(4)]
        parts = [self.sizes[ends[third] : ends[third + 1]] for third in range(3)]
        return {
            name: [max([day[name] for day in part]) for part in parts] for name in self.sizes[0]
        }

    def _require_level(self) -> None:
        thirds = self.thirds()
        _, fewer, records = thirds.pop(_RECORDS)
        for name, (_, before, last) in thirds.items():
            more = (records - fewer) * _BYTES_PER_RECORD if name == "bytes of the store" else 0
            if last > before * _GROWTH + _NOISE + more:
                raise SafetyViolation("level", f"{name} grow from {before} to {last}")


def _has_data(batch: bytes) -> bool:
    """Return whether a batch has more than records of members and erasures."""
    segments = decode_batch(batch, known_fields=NESTED, from_log=True).segments
    return any(one.space not in HIDDEN_SPACES for one in segments)
