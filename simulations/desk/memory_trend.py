"""Judges whether a node's memory keeps rising while its data has a steady size.

A node fills up by design at first: it keeps answers about tasks for ten minutes, and the desk keeps
facts as long. The time after this warm-up is cut into quarters. Memory keeps rising if each
quarter's median is above the one before, by more than noise in all. Two shares are subtracted: the
bounded tables and caches, which take hours to fill (see ``watched_node``), and the records of
crdtmem's own that accidents add.

*Slack*, the resident memory that is not allocated, is judged apart. Most of it is free room in the
allocators' pages. It rises by some megabytes with each burst that is larger than any before, such
as the batches that queue up for a slow feed, and later allocations use it again. So slack may rise,
but only up to a share of the memory, which also limits a leak that bypasses the allocators.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import Final, NamedTuple

from simulations.desk.app import REMEMBERED_S

BOUNDED_BYTES: Final = "bounded_bytes"
SLACK_BYTES: Final = "slack_bytes"
"""The fields that the watched node adds to the ``footprint`` of its status."""

_WARM_S: Final = REMEMBERED_S + 120
_WARM_WRITES: Final = 15_000
_BYTES_PER_RECORD: Final = 2_000
_LEAST_S: Final = 600
_NOISE_BYTES: Final = 4 << 20
_MOST_SLACK: Final = 0.15
_STEADY: Final = 1.2
"""The most by which the number of the desk's keys may grow, as a factor."""


class Sample(NamedTuple):
    """One measurement of a node, ``at_s`` into the run, after ``writes`` acknowledged writes.

    ``keys`` counts the desk's data, and ``records`` the keys in crdtmem's own spaces.
    ``bounded_bytes`` is the part of the memory that bounded tables, caches and mapped files take.
    """

    at_s: float
    writes: int
    keys: int
    records: int
    memory_bytes: int
    bounded_bytes: int = 0
    slack_bytes: int = 0


class Trend(NamedTuple):
    """A ``verdict`` and its evidence. Only a run that is too short is ``not judged``.

    The other verdicts are ``steady``, ``rising``, and ``data grows``, which fails a run too.
    """

    verdict: str
    reason: str


def _unexplained(sample: Sample) -> int:
    explained = sample.bounded_bytes + sample.slack_bytes + _BYTES_PER_RECORD * sample.records
    return sample.memory_bytes - explained


def trend(samples: Sequence[Sample]) -> Trend:
    """Decide from the samples of one process whether its memory use is steady or rising."""
    warm = [one for one in samples if one.at_s >= _WARM_S and one.writes >= _WARM_WRITES]
    if len(warm) < 8 or warm[-1].at_s - warm[0].at_s < _LEAST_S:
        needed = f"{_WARM_S // 60} minutes and {_WARM_WRITES:,} writes"
        needed += f", and {_LEAST_S // 60} minutes more"
        return Trend("not judged", f"the run is too short: it takes {needed}")
    quarters = [warm[len(warm) * at // 4 : len(warm) * (at + 1) // 4] for at in range(4)]
    sizes = [median(map(_unexplained, quarter)) for quarter in quarters]
    keys = [median(one.keys for one in quarter) for quarter in quarters]
    reason = (
        f"{', '.join(f'{size / (1 << 20):.1f}' for size in sizes)} MiB "
        f"at {', '.join(f'{number:.0f}' for number in keys)} keys, in the quarters of "
        f"minutes {warm[0].at_s / 60:.0f} to {warm[-1].at_s / 60:.0f}"
    )
    slack = [median(one.slack_bytes / one.memory_bytes for one in quarter) for quarter in quarters]
    if any(slack):
        reason += f", with {', '.join(f'{share:.1%}' for share in slack)} of slack"
    if keys[-1] > keys[0] * _STEADY:
        return Trend("data grows", f"the data has no steady size: {reason}")
    rises = all(a < b for a, b in pairwise(sizes)) and sizes[-1] - sizes[0] > _NOISE_BYTES
    return Trend("rising" if rises or slack[-1] > _MOST_SLACK else "steady", reason)
