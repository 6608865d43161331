"""Explains a run of ``Regions``: in a few lines, and as the simulator's timeline.

The journal has writes but no reads. So a report shows which writes raced, and does not claim that
a race has caused the failure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from os import PathLike
from pathlib import Path
from typing import Final, Protocol

from crdtmem.simulated.event_heap import EPOCH_US
from crdtmem.simulated.timeline import draw_timeline
from crdtmem.simulated.trace import Record, Trace
from crdtmem.testing.journal import CommitEntry, FaultEntry
from crdtmem.testing.writes import Overlap, races_of, writes_of

_FAULTS: Final = 10
_WRITES: Final = 5
_MARKED_WRITES: Final = 1_000


class Run(Protocol):
    """The part of ``Regions`` that a report reads."""

    names: tuple[str, ...]
    seed: int
    journal: deque[FaultEntry | CommitEntry]
    trace: Trace

    @property
    def elapsed_ms(self) -> float:
        """The virtual time since the regions started."""


def report(regions: Run) -> str:
    """Return the seed, the last ten faults, and up to five writes that missed an earlier write.

    Races for one value come first. Without any race, the last five writes are shown.
    """
    events, remarks = _summary(regions)
    lines = [f"{at_us / 1e6:9.3f} s  {text}" for at_us, text in events]
    return "\n".join([_title(regions), *lines, *remarks])


def save_picture(regions: Run, path: str | PathLike[str]) -> None:
    """Write an HTML page with the run's timeline, also after the regions were closed.

    Each region has a lane with its cuts, crashes and messages. The last 1,000 writes are marked.
    """
    events, remarks = _summary(regions)
    records = [*regions.trace.records(), *_marks(regions)]
    records += [Record(EPOCH_US + at_us, "say", "", text, 0) for at_us, text in events]
    records.sort(key=lambda record: record.time_us)
    lanes = {name: name for name in regions.names}
    page = draw_timeline(_title(regions), records, lanes, verdict=" ".join(remarks))
    Path(path).write_text(page, encoding="utf-8")


def _title(regions: Run) -> str:
    return f"Regions({', '.join(map(repr, regions.names))}, seed={regions.seed})"


def _summary(regions: Run) -> tuple[list[tuple[int, str]], list[str]]:
    """Return the events to show, each with its time, and remarks on those that are left out."""
    journal = regions.journal
    faults = [one for one in journal if isinstance(one, FaultEntry) and one.kind != "advance"]
    writes = list(writes_of(journal))
    races = races_of(writes)
    shown = races[:_WRITES]
    if races and races[0].overlap is Overlap.VALUE:
        shown = [race for race in shown if race.overlap is not Overlap.NONE]
    events = [
        (write.commit.at_us, f"{write} and could not see that {missed}")
        for _, write, missed in shown
    ] or [(write.commit.at_us, str(write)) for write in writes[-_WRITES:]]
    events += [(fault.at_us, _call_of(fault)) for fault in faults[-_FAULTS:]]
    remarks = []
    if not races:
        remarks.append("No races: at each commit, the region held all earlier writes.")
    if len(races) > len(shown):
        remarks.append(f"Further races: {len(races) - len(shown)}.")
    if len(faults) > _FAULTS:
        remarks.append(f"Earlier faults: {len(faults) - _FAULTS}.")
    if len(journal) == journal.maxlen:
        remarks.append(f"The journal holds only the last {len(journal):,} commits and faults.")
    return sorted(events, key=lambda event: event[0]), remarks


def _call_of(fault: FaultEntry) -> str:
    arguments = [repr(name) for name in fault.regions]
    if fault.kind in {"delay", "skew"}:
        arguments.append(f"ms={fault.ms}")
    if fault.one_way:
        arguments.append("one_way=True")
    return f"{fault.kind}({', '.join(arguments)})"


def _marks(regions: Run) -> Iterator[Record]:
    """Yield the records of a picture that the trace lacks."""
    for write in list(writes_of(regions.journal))[-_MARKED_WRITES:]:
        yield Record(EPOCH_US + write.commit.at_us, "delta", write.commit.region, f"({write})", 0)
    for entry in regions.journal:
        if isinstance(entry, FaultEntry) and entry.kind == "skew":
            yield Record(EPOCH_US + entry.at_us, "clock", entry.regions[0], f"{entry.ms:+} ms", 0)
    yield Record(EPOCH_US + round(regions.elapsed_ms * 1_000), "end", "", "", 0)
