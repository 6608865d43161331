"""Runs Kafka's tools and other clients as processes, and reads what they print."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from tests.support.capabilities import ROOT
from tests.support.servers import JAVA, kafka_jars

_VERIFIABLE: Final = (sys.executable, "-m", "tests.integrations.bridge.kafka.verifiable")
_LIMIT_S: Final = 120

JAVA_BATCH: Final = 20
"""The most events in a batch of the Java producer: a record has at least 8 bytes."""


def tool(name: str, *arguments: str, java: Sequence[str] = JAVA) -> list[str]:
    """Return the command of a class below ``org.apache.kafka``."""
    return [*java, "-Xmx512m", "-cp", f"{kafka_jars()}/*", f"org.apache.kafka.{name}", *arguments]


def output_of(command: Sequence[str], given: str = "", limit_s: float = _LIMIT_S) -> str:
    """Run a command, which has to succeed; return what it printed."""
    done = subprocess.run(
        command, input=given, capture_output=True, text=True, timeout=limit_s, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Read(NamedTuple):
    """An event that a consumer has read."""

    partition: int
    offset: int
    value: str
    at_ms: int


class Program:
    """A process that runs until the block ends; its output is kept in ``folder``.

    The properties hold what a verifiable producer or consumer has printed so far.
    """

    def __init__(self, folder: Path, command: Sequence[str]) -> None:
        with tempfile.NamedTemporaryFile(dir=folder, suffix=".out", delete=False) as output:
            self._process = subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output)
        self._output = Path(output.name).open()  # noqa: SIM115
        self._unfinished = ""
        self._read: list[Read] = []
        self._acknowledged: set[str] = set()
        self._assignments: list[tuple[int, list[Any]]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._process.kill()
        self._process.wait()
        self._output.close()

    def _catch_up(self) -> Self:
        if self._output.closed:
            return self
        code = self._process.poll()
        assert not code, Path(self._output.name).read_text()[-3_000:]
        *lines, self._unfinished = (self._unfinished + self._output.read()).split("\n")
        for said in [json.loads(line) for line in lines if line.startswith("{")]:
            assert said["name"] != "producer_send_error", said
            if said["name"] == "record_data":
                fields = "partition", "offset", "value", "timestamp"
                self._read.append(Read(*map(said.get, fields)))
            elif said["name"] == "producer_send_success":
                self._acknowledged.add(said["value"])
            elif said["name"] == "partitions_assigned":
                self._assignments.append((len(self._read), said["partitions"]))
        return self

    @property
    def acknowledged(self) -> set[str]:
        """The values that a producer was told are stored."""
        return self._catch_up()._acknowledged

    @property
    def read(self) -> list[Read]:
        """The events that a consumer has read, with repeats."""
        return self._catch_up()._read

    @property
    def values(self) -> set[str]:
        """The values that a consumer has read."""
        return {one.value for one in self.read}

    @property
    def assignments(self) -> list[tuple[int, list[Any]]]:
        """For each assignment, how many events had been read before, and its partitions."""
        return self._catch_up()._assignments

    @property
    def pause_s(self) -> float:
        """The longest time between two events that were read."""
        return max(later.at_ms - one.at_ms for one, later in pairwise(self.read)) / 1_000


def consumer(folder: Path, client: str, address: str, topic: str, group: str) -> Program:
    """Start a member of a group: ``java``, ``librdkafka`` or ``aiokafka``."""
    if client != "java":
        return Program(folder, [*_VERIFIABLE, client, address, topic, group])
    options = f"--bootstrap-server={address}", f"--topic={topic}", f"--group-id={group}"
    return Program(folder, tool("tools.VerifiableConsumer", *options, "--verbose"))


def producer(
    folder: Path, address: str, topic: str, prefix: int, count: int, per_s: int
) -> Program:
    """Start librdkafka's idempotent producer of the values ``PREFIX.0``, ``PREFIX.1``…."""
    numbers = map(str, (prefix, count, per_s))
    return Program(folder, [*_VERIFIABLE, "producer", address, topic, *numbers])


def java_producer(folder: Path, address: str, topic: str, count: int, per_s: int) -> Program:
    """Start Kafka's verifiable producer, with the retries of an ordinary Java producer."""
    settings = folder / "producer.properties"
    settings.write_text(
        f"retries=2147483647\nenable.idempotence=true\nbatch.size={8 * JAVA_BATCH}\n"
    )
    options = f"--bootstrap-server={address}", f"--topic={topic}", f"--producer.config={settings}"
    sizes = f"--max-messages={count}", f"--throughput={per_s}"
    return Program(folder, tool("tools.VerifiableProducer", *options, *sizes))
