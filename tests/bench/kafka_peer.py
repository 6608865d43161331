"""Starts Apache Kafka on one core. It syncs each message before it acknowledges it."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from tests.bench.clocks import pin, unpin
from tests.support.servers import Kafka


def missing() -> str:
    """Return what Kafka lacks here, or an empty text."""
    absent = [program for program in ("java", "mvn") if shutil.which(program) is None]
    absent += [] if find_spec("aiokafka") else ["aiokafka"]
    return " and ".join(absent)


@contextlib.contextmanager
def a_kafka(directory: Path, core: int, **settings: str) -> Iterator[str]:
    """Run a broker in ``directory``, with Java's optimising compiler; yield its address."""
    pin(core)
    with Kafka(directory, java=["java"], **settings) as broker:
        unpin()
        yield broker.address
