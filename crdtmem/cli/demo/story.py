"""The phases of the demo.

The agents write in three phases: with all links; with one region cut off, while all regions answer
the same questions and two agents serve the ``customer``; and after the links heal. Then the demo
waits until the three regions are equal, and checks that each holds every acknowledged write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import islice
from typing import Any, Final

from crdtmem.api.transfer.importing.known import Planned
from crdtmem.cli.demo.agents import TEAMS, Agent, Feeder, contest, set_policies
from crdtmem.cli.demo.cluster import REGIONS, Cluster, until
from crdtmem.cli.demo.customer import Customer
from crdtmem.cli.demo.ledger import Ledger
from crdtmem.cli.demo.picture import Picture, lags
from crdtmem.cli.demo.report import DemoReport
from crdtmem.client.client import Client
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.resolvers import RESOLVERS
from crdtmem.errors import NotCovered
from crdtmem.replica.read_results import Conflict

_STEPS: Final = (16, 24, 10)
"""Steps of each agent: linked, cut, healed."""

_PAUSE_S: Final = 0.09
_PHASE_S: Final = 1.2
"""How long a phase lasts at least: long against the links, and to the eye."""

_WATCH_S: Final = 0.25
_CONVERGE_S: Final = 60.0
_ALIVE_S: Final = 15.0
_SHARES: Final = (0.4, 0.4, 0.2)
"""Share of the real events written in each phase."""


class Story:
    """Runs the phases in a cluster that has started."""

    def __init__(
        self,
        cluster: Cluster,
        picture: Picture,
        report: DemoReport,
        planned: list[Planned] | None,
    ) -> None:
        self._cluster = cluster
        self._picture = picture
        self._report = report
        self._planned = planned
        self._ledger = Ledger()
        self._agents: list[Agent] = []
        self._customer: Customer | None = None
        if planned is None:
            self._customer = Customer(self._clients, report.cut_region, self._ledger)
            report.customer = self._customer.told

    @property
    def _clients(self) -> dict[str, Client]:
        return {region: node.client for region, node in self._cluster.nodes.items()}

    async def watch(self) -> None:
        """Refresh the picture until cancelled. Raises ``Unreachable`` if a node has died."""
        while True:
            await self._look()
            await asyncio.sleep(_WATCH_S)

    async def _look(self) -> dict[str, dict[str, Any]]:
        statuses = await self._cluster.statuses()
        self._picture.show(statuses, self._ledger.acknowledged, self._cluster.cut_region)
        return statuses

    async def run(self) -> None:
        """Write in three phases, wait until the regions are equal, and check."""
        async with AsyncExitStack() as stack:
            clients = self._clients
            policies = await set_policies(clients[REGIONS[0]])
            for client in clients.values():
                await client.wait_for(policies, timeout_ms=30_000)
            for region, names in TEAMS.items():
                for name in names if self._planned is None else ():
                    url = self._cluster.nodes[region].url
                    seed = self._report.seed
                    agent = await Agent.connect(name, region, url, self._ledger, seed)
                    stack.push_async_callback(agent.close)
                    self._agents.append(agent)
            await self._write()
            self._picture.phase("waiting until every region has everything")
            await self._settle()
            await self._judge()

    async def _write(self) -> None:
        if self._customer is not None:
            await self._customer.fund()
        self._picture.tell_linked(self._report)
        await self._write_phase(0)
        self._cluster.cut(self._report.cut_region)
        self._picture.tell_cut(self._report)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._write_phase(1))
            if self._customer is not None:
                group.create_task(self._customer.serve())
            for region, client in self._clients.items():
                group.create_task(contest(region, client, self._ledger))
        self._cluster.heal()
        self._picture.tell_healed(self._report)
        await self._write_phase(2)

    async def _write_phase(self, phase: int) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(_PHASE_S))
            for agent in self._agents:
                group.create_task(agent.work(_STEPS[phase], _PAUSE_S))
            if self._planned is not None:
                for number, (region, client) in enumerate(self._clients.items()):
                    share = islice(self._phase_events(phase), number, None, len(REGIONS))
                    feeder = Feeder(region, client, self._ledger)
                    group.create_task(feeder.feed(share))

    def _phase_events(self, phase: int) -> Iterator[Planned]:
        assert self._planned is not None
        total = len(self._planned)
        start = round(total * sum(_SHARES[:phase]))
        end = total if phase == len(_SHARES) - 1 else round(total * sum(_SHARES[: phase + 1]))
        return islice(self._planned, start, end)

    async def _settle(self) -> dict[str, dict[str, Any]]:
        """Wait until all regions have joined all writes and are equal; return their statuses.

        Garbage collection may write again afterwards, so the result holds for one moment.
        """
        try:
            for client in self._clients.values():
                await client.wait_for(self._ledger.context, timeout_ms=int(_CONVERGE_S * 1000))
            return await until(
                self._look_if_settled, "agreement of all three regions", timeout_s=_CONVERGE_S
            )
        except NotCovered as error:
            # That is a result, not a failure of the demo: the judgement says what is missing.
            self._report.faults.append(error.message)
            return await self._look()

    async def _look_if_settled(self) -> dict[str, dict[str, Any]] | None:
        statuses = await self._look()
        return statuses if _agree(statuses) else None

    async def _judge(self) -> None:
        """Check every acknowledged write in every region, and list the conflicts."""
        self._picture.phase("checking every acknowledged write in every region")
        report, clients = self._report, self._clients
        verdict = await self._ledger.check(clients)
        statuses = await self._settle()
        report.digests = {region: status["digest"] for region, status in statuses.items()}
        report.converged = _agree(statuses)
        report.acknowledged = self._ledger.total
        report.lost = len(verdict.lost)
        report.faults += verdict.faults
        if self._customer is not None and report.converged:
            report.faults += await self._customer.check()
        for region, status in statuses.items():
            # A nearly full disk is no fault of the cluster, and lost writes are counted above.
            alarms = [alarm for alarm in status["alarms"] if alarm["name"] != "disk"]
            report.faults += [f"{region}: alarm: {alarm['message']}" for alarm in alarms]
        await self._judge_members()
        listed = {
            region: sorted(await client.conflicts(), key=_place_of)
            for region, client in clients.items()
        }
        first = listed[REGIONS[0]]
        report.conflict_list = [await self._settled(conflict) for conflict in first]
        told = [conflict.as_value() for conflict in first]
        for region, conflicts in listed.items():
            if [conflict.as_value() for conflict in conflicts] != told:
                report.faults.append(f"{region} lists other conflicts than {REGIONS[0]}")

    async def _judge_members(self) -> None:
        """Wait until every node sees all nodes alive; otherwise report a fault."""

        async def all_alive() -> bool:
            self._report.members = await self._cluster.members()
            seen = self._report.members.values()
            return all(len(row) == len(REGIONS) and {*row.values()} == {"alive"} for row in seen)

        try:
            await until(all_alive, "sight of all nodes alive", timeout_s=_ALIVE_S)
        except NotCovered as error:
            self._report.faults.append(f"{error.message}: {self._report.members}")

    async def _settled(self, conflict: Conflict) -> dict[str, Any]:
        """Return a conflict with the value that each resolver chooses."""
        client = self._clients[REGIONS[0]]
        reading = await client.read(conflict.space, DATATYPES[conflict.datatype].code, conflict.key)
        dots = {sibling["dot"] for sibling in conflict.siblings}
        entries = tuple(
            entry
            for entry in sorted(reading.entries, key=lambda entry: entry[0])
            if str(unpack_dot(entry[0])) in dots
        )
        settled = {
            resolver.name: thaw(resolver.resolve(entries))
            for (_, version), resolver in RESOLVERS.items()
            if version == 1
        }
        return {**conflict.as_value(), "path": _path_of(conflict), "settled": settled}


def _agree(statuses: dict[str, dict[str, Any]]) -> bool:
    """Return whether all regions have equal contexts and equal digests."""
    digests = {status["digest"] for status in statuses.values()}
    return len(digests) == 1 and not any(lags(statuses).values())


def _place_of(conflict: Conflict) -> tuple[Any, ...]:
    """Return the sort key of a conflict: the most siblings first, then the place."""
    return (
        -len(conflict.siblings),
        conflict.space,
        conflict.datatype,
        conflict.key,
        repr(conflict.field),
    )


def _path_of(conflict: Conflict) -> list[str]:
    """Return the path of a contested member of a map; empty for other conflicts."""
    member = parse_field(conflict.field) if conflict.datatype == "map" else None
    return [] if member is None else list(member.path)
