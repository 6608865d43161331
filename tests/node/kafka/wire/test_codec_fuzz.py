"""Mutated requests and batches raise only what is stated, within bounded memory and time.

They are read in a process of their own, which a library may abort. For a longer search:
``python -m tests.node.kafka.wire.test_codec_fuzz requests|batches SEED COUNT``.
"""

from __future__ import annotations

import json
import resource
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from random import Random

import psutil
import pytest

from crdtmem.node.kafka.wire.codec import Malformed, Unsupported, read_request
from crdtmem.node.kafka.wire.codes import Refusal
from crdtmem.node.kafka.wire.records import write_batches
from tests.node.kafka.raw_client import mutated, mutated_requests
from tests.node.kafka.wire.sample_batches import COMPRESSIONS, HEAD_BYTES, RECORDS, read, sealed

SPARE_BYTES = 128 << 20


def requests(seed: int, count: int) -> Iterator[bytes]:
    # Metadata with four billion topics, for which kio asks for 34 GB.
    yield struct.pack(">hhihb", 3, 9, 7, 0, 0) + b"\xff\xff\xff\xff\x0f"
    yield from mutated_requests(seed, count)


def batches(seed: int, count: int) -> Iterator[bytes]:
    """Yield batches that are changed before compression, after it, or after their checksum."""
    chance = Random(seed)
    short = [(*record[:3], record[3] and record[3][:70], record[4]) for record in RECORDS]
    content = write_batches(short)[HEAD_BYTES:]
    kinds = [(number, pack, pack(content)) for number, pack in COMPRESSIONS.values()]
    for _ in range(count):
        number, pack, packed = chance.choice(kinds)
        yield sealed(pack(mutated(chance, content)), number)
        yield sealed(mutated(chance, packed), number)
        yield mutated(chance, sealed(packed, number))


def fuzz(what: str, seed: int, count: int) -> Counter[str]:
    """Limit this process, read the inputs, and count what came of them."""
    most_bytes, most_s = psutil.Process().memory_info().vms + SPARE_BYTES, 20 + count // 1000
    resource.setrlimit(resource.RLIMIT_AS, (most_bytes, most_bytes))
    resource.setrlimit(resource.RLIMIT_CPU, (most_s, most_s))
    inputs, reader, stated = {
        "requests": (requests, read_request, (Malformed, Unsupported)),
        "batches": (batches, read, Refusal),
    }[what]
    outcomes: Counter[str] = Counter()
    for data in inputs(seed, count):
        try:
            reader(data)
            outcomes["read"] += 1
        except stated as error:
            outcomes[error.code.name if isinstance(error, Refusal) else type(error).__name__] += 1
    return outcomes


@pytest.mark.deep
@pytest.mark.parametrize(
    ("what", "count", "reached"),
    [
        ("requests", 10_000, {"read", "Malformed", "Unsupported"}),
        ("batches", 3000, {"read", "CORRUPT_MESSAGE", "INVALID_RECORD", "MESSAGE_TOO_LARGE"}),
    ],
)
def test_only_stated_exceptions_occur(what: str, count: int, reached: set[str]) -> None:
    command = [sys.executable, "-m", "tests.node.kafka.wire.test_codec_fuzz", what, "1", str(count)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    assert json.loads(result.stdout).keys() >= reached


if __name__ == "__main__":
    print(json.dumps(fuzz(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
