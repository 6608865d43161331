"""Replays recorded data: conversations, runs of agents, and a text by two authors.

Random loads are too regular: real data is uneven in size, order and vocabulary. Each speaker of a
conversation, or each agent's run, becomes a client, and events keep their order at randomly drawn
times. The updates of the editing session are computed beforehand, each based on what its author had
seen, and written by the two authors in two regions.

The recordings are not part of the project. They are searched in ``../shared/data`` beside the
project's root. Without them, these workloads warn and draw no steps. So plans that must be equal
everywhere leave them out (see ``Workload.needs``), and no other part of a random plan depends on
them.
"""

from __future__ import annotations

import base64
import json
import warnings
from abc import abstractmethod
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, Final

from crdtmem.api.transfer.importing.formats import read_events
from simulations.client_steps import Step
from simulations.workloads.base import Workload, moments, operation, write
from simulations.workloads.text_editing import read_editing

DATA: Final = Path(__file__).resolve().parents[3] / "shared" / "data"
"""The folder of the recordings."""

_TEXT: Final = 8_000
_MOST_EDITS: Final = 5_000


class _Replay(Workload):
    """A workload that replays recordings, or warns that there are none."""

    needs = "../shared/data"
    pattern = ""

    @property
    def available(self) -> bool:
        """Whether there is a recording of this kind."""
        return any(DATA.glob(self.pattern))

    def steps(
        self, random: Random, clients: int, machines: int, duration_us: int, rate_per_s: float
    ) -> list[Step]:
        """Replay recorded events at random times."""
        times = moments(random, duration_us, rate_per_s)
        found = self.recordings()
        if not found or not times:
            return []
        return list(self.replay(random, found, times, clients, machines))

    @abstractmethod
    def replay(
        self, random: Random, found: list[Path], times: list[int], clients: int, machines: int
    ) -> Iterator[Step]:
        """Yield at most one step per time, from one or more recordings."""

    def recordings(self) -> list[Path]:
        """Return the recordings; warns if there are none."""
        found = sorted(DATA.glob(self.pattern))
        if not found:
            message_text = f"{self.name}: nothing to replay, {self.needs}/{self.pattern} is absent"
            warnings.warn(message_text, stacklevel=3)
        return found


class Conversations(_Replay):
    """Replays conversations: each turn is logged, indexed by speaker and counted."""

    name = "conversations"
    about = "recorded conversations, remembered by agents in several regions"
    space = "conversations"
    pattern = "locomo/*.events.jsonl"

    def replay(
        self, random: Random, found: list[Path], times: list[int], clients: int, machines: int
    ) -> Iterator[Step]:
        """Replay a part of one conversation, with one client per speaker."""
        events = [event.body for event in read_events(random.choice(found))]
        begin = random.randrange(max(1, len(events) - len(times)))
        speakers: dict[str, int] = {}
        for at_us, turn in zip(times, events[begin:], strict=False):
            client = speakers.setdefault(turn["speaker"], len(speakers)) % clients
            kind, arguments = write(
                operation(self.space, "log", f"session {turn['session']}", "append", turn["text"]),
                operation(self.space, "register", turn["id"], "set", turn),
                operation(self.space, "set", turn["speaker"], "add", turn["id"]),
                operation(self.space, "counter", turn["speaker"], "increment", 1),
                author=turn["speaker"],
            )
            yield Step(at_us, client, client % machines, kind, arguments)


class AgentRuns(_Replay):
    """Replays several agent runs at once, each in its own log and map."""

    name = "agent_runs"
    about = "recorded runs of a tool-calling agent, several at once"
    space = "runs"
    pattern = "agent_runs/*.jsonl.gz"

    def replay(
        self, random: Random, found: list[Path], times: list[int], clients: int, machines: int
    ) -> Iterator[Step]:
        """Replay one run per client."""
        first = random.randrange(60)
        runs = _runs(found[0], first, first + clients)
        for at_us in times:
            client = random.randrange(clients)
            message = next(runs[client], None) if client < len(runs) else None
            if message is None:
                continue
            name = f"run {message['run']}"
            text = (message.get("content") or "")[:_TEXT]
            calls = json.dumps(message.get("tool_calls") or [])[:_TEXT]
            kind, arguments = write(
                operation(
                    self.space, "log", name, "append", {"role": message["role"], "text": text}
                ),
                operation(
                    self.space, "map", name, "update", {"step": message["step"], "calls": calls}
                ),
                operation(self.space, "g_counter", message["role"], "increment", 1),
            )
            machine = (client + message["step"] // 10) % machines
            yield Step(at_us, client, machine, kind, arguments)


class Editing(_Replay):
    """Replays a text of two authors, as document updates."""

    name = "editing"
    about = "a recorded text that two people wrote concurrently, each in a region"
    space = "editing"
    pattern = "editing/*.json.gz"

    def replay(
        self, random: Random, found: list[Path], times: list[int], clients: int, machines: int
    ) -> Iterator[Step]:
        """Replay the beginning of the session."""
        for at_us, (author, update) in zip(times, _edits(found[0]), strict=False):
            place: dict[str, Any] = {"space": [self.space], "key": "text"}
            arguments = {**place, "update": update, "retries": 3}
            client = author % clients
            yield Step(at_us, client, client % machines, "update", arguments)


@lru_cache(maxsize=1)
def _edits(path: Path) -> tuple[tuple[int, str], ...]:
    """Return the author and the update of each of the session's first edits.

    Cached, because computing them takes a second and many seeds of a process replay them.
    """
    edits = islice(read_editing(path).edits, _MOST_EDITS)
    return tuple((edit.author, base64.b64encode(edit.update).decode()) for edit in edits)


def _runs(path: Path, first: int, end: int) -> list[Iterator[dict[str, Any]]]:
    """Return the messages of some runs, each run in order."""
    runs: dict[int, list[dict[str, Any]]] = {}
    for event in read_events(path):
        if first <= event.body["run"] < end:
            runs.setdefault(event.body["run"], []).append(event.body)
    return [iter(runs[run]) for run in sorted(runs)]
