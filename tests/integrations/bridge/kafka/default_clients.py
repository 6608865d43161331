"""Runs franz-go, Sarama, KafkaJS and kafka-python as processes, with their default settings.

Each program takes ``ROLE BROKERS TOPIC [GROUP]``, logs to standard error, and prints lines of JSON
with a ``name``; the first is ``version``. It closes its client and ends when its input does.

- ``produce`` sends the words of each line of its input at once. A word is a value, and its key is
  the part before the first dot. For each it prints ``stored``, or ``failed`` with an ``error``.
- ``consume`` is a member of a group that begins at the earliest offsets. It prints ``read``.
- ``administer``, which only Sarama has, prints ``seen``.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from subprocess import PIPE
from tempfile import NamedTemporaryFile
from typing import Any, Final, NamedTuple

from tests.support.capabilities import ROOT
from tests.support.servers import go_kafka_clients, kafkajs
from tests.support.waiting import eventually

PATIENCE_S: Final = 150
"""Less than the five minutes after which clients refresh their metadata by themselves."""


def commands() -> dict[str, list[str]]:
    """Return the command of each client, by its name in the manual."""
    go, script = str(go_kafka_clients()), Path(__file__).with_name("by_kafkajs.js")
    return {
        "franz-go": [go, "franz-go"],
        "franz-go with `RangeBalancer`": [go, "franz-go-range"],
        "Sarama": [go, "sarama"],
        "Sarama with `MaxVersion`": [go, "sarama-newest"],
        "KafkaJS": ["node", str(script), str(kafkajs())],
        "kafka-python": [sys.executable, "-m", f"{__package__}.by_kafka_python"],
    }


class Read(NamedTuple):
    """A record that a consumer has read."""

    partition: int
    offset: int
    value: str


class Running:
    """A program, and what it has printed so far."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self._process, self._log = process, log
        self.said: dict[str, Any] = {}
        self.read: list[Read] = []
        self.values: set[str] = set()
        """The values that were read."""
        self._errors: dict[str, str | None] = {}
        self.listening = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        async for line in self._process.stdout:
            said = json.loads(line)
            if (name := said.pop("name")) == "read":
                self.read.append(Read(**said))
                self.values.add(said["value"])
            elif name in ("stored", "failed"):
                self._errors[said["value"]] = said.get("error")
            else:
                self.said |= said

    async def until(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for a condition; fail as soon as the program has ended without it."""
        what = f"{what} (see {self._log})"
        await eventually(lambda: condition() or self.listening.done(), what, timeout_s=PATIENCE_S)
        assert condition(), f"the program ended before the {what}:\n{self._log.read_text()[-900:]}"

    async def send(self, values: Sequence[str]) -> dict[str, str]:
        """Produce some values; return the errors of those that the client gave up on."""
        self._errors = {}
        self._process.stdin.write(f"{' '.join(values)}\n".encode())
        await self.until(lambda: len(self._errors) == len(values), "answer for each record")
        return {value: error for value, error in self._errors.items() if error}

    async def has_read(self, values: Sequence[str]) -> None:
        """Wait until a consumer has read some values."""
        await self.until(lambda: self.values.issuperset(values), f"record of {values[-1]}'s batch")

    async def close(self) -> None:
        """Let the program close its client, and assert that it ends well."""
        self._process.stdin.close()
        await self.until(self.listening.done, "end of the program")
        assert await self._process.wait() == 0, self._log.read_text()[-900:]


class Client(NamedTuple):
    """One of the clients, with the brokers that it is given and a folder for its logs."""

    name: str
    command: Sequence[str]
    brokers: str
    folder: Path

    def topic(self, purpose: str) -> str:
        """Return the name of a topic, or a group, that no other client uses."""
        return f"team.{''.join(filter(str.isalpha, self.name))}.{purpose}"

    @asynccontextmanager
    async def running(self, role: str, topic: str, group: str = "") -> AsyncIterator[Running]:
        """Run the program until the block ends; the group is by default named like the topic."""
        arguments = role, self.brokers, topic, *([] if role == "produce" else [group or topic])
        named = {"prefix": f"{topic}-{role}-", "suffix": ".log"}
        with NamedTemporaryFile(dir=self.folder, delete=False, **named) as log:
            process = await asyncio.create_subprocess_exec(
                *self.command, *arguments, cwd=ROOT, stdin=PIPE, stdout=PIPE, stderr=log
            )
        running = Running(process, Path(log.name))
        try:
            yield running
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            process.stdin.close()
            await process.wait()
            await running.listening
