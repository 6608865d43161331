"""Runs clusters of ``python -m gossip`` and of serf side by side, with one interface for both.

Two systems can only be compared at the same time, under the same faults, and by the same clock. So
each agent is a process in its own network namespace, and all namespaces are on one bridge and have
the same faults. The agents' output is read line by line and converted to the same events for both
kinds, with the time at which the line was read.
"""

from __future__ import annotations

import base64
import re
import shutil
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from tests.end_to_end.talkers import BareMember, Talker
from tests.support.networks import Network, Octets, Place
from tests.support.waiting import wait_until

_PORT: Final = 7946
_KEY: Final = bytes(range(32))
_STATES: Final = {"Join": "alive", "Update": "alive", "Failed": "dead", "Leave": "left"}
_MEMBER: Final = re.compile(r"serf: EventMember(Join|Update|Failed|Leave): (\S+)")
_PAYLOAD: Final = re.compile(r"Received event: user-event: (\S+)")


def serf_is_here() -> bool:
    """Return whether serf is installed."""
    return shutil.which("serf") is not None


def serf_line(line: str) -> dict[str, Any] | None:
    """Return a line of serf's log as the event of ``python -m gossip`` for it, or ``None``."""
    if found := _MEMBER.search(line):
        return {"event": "member", "state": _STATES[found[1]], "name": found[2]}
    if found := _PAYLOAD.search(line):
        return {"event": "payload", "payload": found[1]}
    return None


class Agents(ABC):
    """A cluster of one kind, with one agent per place."""

    kind = ""

    def __init__(self, network: Network, places: Sequence[Place], profile: str) -> None:
        self.network = network
        self.places = places
        self.profile = profile
        self.agents: list[Talker] = []
        self._payloads = 0

    def names(self) -> list[str]:
        """The names of all agents, in the order of places."""
        return [f"m{index}" for index in range(len(self.places))]

    @abstractmethod
    def launch(self, index: int) -> Talker:
        """Start the agent of one place, for the first time or again."""

    @abstractmethod
    def broadcast(self, index: int, payload: str) -> None:
        """Broadcast a payload from one agent."""

    def start_all(self) -> None:
        """Start all agents, the first one first."""
        for index in range(len(self.places)):
            self.agents.append(self.launch(index))
            if index == 0:
                wait_until(lambda: self._ready(self.agents[0]), f"{self.kind} agent", timeout_s=60)

    def _ready(self, agent: Talker) -> bool:
        return bool(agent.events)

    def restart(self, index: int) -> None:
        """Start a killed agent again."""
        self.agents[index] = self.launch(index)

    def kill(self, index: int) -> float:
        """Kill an agent; return the time of its death."""
        self.agents[index].send(signal.SIGKILL)
        at_s = time.monotonic()
        self.agents[index].end()
        return at_s

    def close(self) -> None:
        """End all agents."""
        for agent in self.agents:
            agent.end()

    # ------------------------------------------------------------------ what they said

    def state(self, seer: int, name: str) -> str | None:
        """Return the state in which the agent ``seer`` lists a member."""
        for event in reversed(self.agents[seer].events):
            if event.said.get("name") == name and event.said.get("event") == "member":
                return str(event.said["state"])
        return None

    def converged(self) -> bool:
        """Return whether every agent lists all others as alive.

        Raises ``AssertionError`` if an agent has ended.
        """
        for agent in self.agents:
            assert agent.runs, f"an agent of {self.kind} ended: {''.join(agent.noise)[-2000:]}"
        return all(
            self.state(seer, name) == "alive"
            for seer in range(len(self.agents))
            for index, name in enumerate(self.names())
            if index != seer
        )

    def death_reports(self, name: str, since_s: float) -> list[float]:
        """Return when each running agent first declared that member dead, after ``since_s``."""
        found = []
        for agent in self.agents:
            if not agent.runs:
                continue
            for event in list(agent.events):
                said = event.said
                dead = said.get("name") == name and said.get("state") == "dead"
                if dead and event.at_s >= since_s:
                    found.append(event.at_s)
                    break
        return found

    def deaths(self, since_s: float) -> list[tuple[int, str]]:
        """Return each report of a death after ``since_s``: the reporting agent, the dead member."""
        return [
            (seer, str(event.said["name"]))
            for seer, agent in enumerate(self.agents)
            for event in list(agent.events)
            if event.at_s >= since_s and event.said.get("state") == "dead"
        ]

    def broadcast_to_all(self) -> Callable[[], list[float]]:
        """Broadcast from the first agent; return a function that returns when it arrived.

        The times are in seconds, one per agent that has it by then, the sender's first.
        """
        self._payloads += 1
        before = [len(agent.named("payload")) for agent in self.agents]
        self.broadcast(0, f"payload-{self._payloads}")

        def heard() -> list[float]:
            news = [
                agent.named("payload")[count:]
                for agent, count in zip(self.agents, before, strict=True)
            ]
            return [events[0].at_s for events in news if events]

        return heard

    # ------------------------------------------------------------------ what they cost

    def octets(self) -> list[Octets]:
        """Return the bytes that each agent has sent and received so far."""
        every = dict(zip(self.network.places, self.network.octets(), strict=True))
        return [every[place] for place in self.places]

    def cpu_s(self) -> list[float]:
        """Return the processor time that each agent has used so far."""
        times = [psutil.Process(agent.pid).cpu_times() for agent in self.agents]
        return [spent.user + spent.system for spent in times]


class Ours(Agents):
    """A cluster of ``python -m gossip``."""

    kind = "gossip"

    def __init__(
        self, network: Network, places: Sequence[Place], profile: str, folder: Path
    ) -> None:
        super().__init__(network, places, profile)
        self._folder = folder

    def launch(self, index: int) -> BareMember:
        place, first = self.places[index], self.places[0]
        name = self.names()[index]
        return BareMember(
            name, f"{place.host}:{_PORT}",
            "--profile", self.profile, "--key", _KEY.hex(),
            "--state", str(self._folder / f"{place.name}.state"),
            join=[f"{first.host}:{_PORT}"] if index else [], prefix=place.prefix,
        )  # fmt: skip

    def broadcast(self, index: int, payload: str) -> None:
        self.agents[index].send(signal.SIGUSR2)


class Serfs(Agents):
    """A cluster of ``serf agent``, by HashiCorp, in Debian's package."""

    kind = "serf"

    def launch(self, index: int) -> Talker:
        place, first = self.places[index], self.places[0]
        return Talker(
            [
                *place.prefix, "serf", "agent", f"-node={self.names()[index]}",
                f"-bind={place.host}:{_PORT}", "-rpc-addr=127.0.0.1:7373",
                f"-profile={self.profile}", f"-encrypt={base64.b64encode(_KEY).decode()}",
                *([f"-retry-join={first.host}:{_PORT}", "-retry-interval=1s"] if index else []),
            ],
            serf_line,
        )  # fmt: skip

    def broadcast(self, index: int, payload: str) -> None:
        subprocess.run(
            [
                *self.places[index].prefix, "serf", "event", "-rpc-addr=127.0.0.1:7373",
                "-coalesce=false", payload,
            ],
            capture_output=True, check=True,
        )  # fmt: skip
