"""Explains a run of ``Regions``: in a few lines, and as the simulator's timeline.

A report shows the faults and the application's calls. Where a call missed a write or an erasure
of another region, it names that, but it does not claim that this has caused the failure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from os import PathLike
from pathlib import Path
from typing import Any, Final, Protocol

from crdtmem.testing.calls import RESPONSE, SETTLE, STREAM_WORK, Call, CallLog
from crdtmem.testing.journal import CommitEntry, FaultEntry
from crdtmem.testing.missed_writes import Miss, misses_of
from crdtmem.testing.world.event_heap import EPOCH_US
from crdtmem.testing.world.summary import Summary
from crdtmem.testing.world.summary_page import summary_page
from crdtmem.testing.world.timeline import draw_timeline
from crdtmem.testing.world.trace import Record, Trace

_FAULTS: Final = 10
_CALLS: Final = 20
_MISSES: Final = 5
_SLOW_US: Final = 20_000
_MARKED_CALLS: Final = 1_000


class Run(Protocol):
    """The part of ``Regions`` that a report reads."""

    names: tuple[str, ...]
    seed: int
    journal: deque[FaultEntry | CommitEntry]
    trace: Trace
    _calls: CallLog

    @property
    def elapsed_ms(self) -> float:
        """The virtual time since the regions started."""

    def summary(self) -> Summary:
        """Return the figures of the run."""


def report(regions: Run) -> str:
    """Return the seed, the last ten faults, and up to 20 calls of the application.

    Calls that missed a write, lost one, got no answer or erased come first, and then the latest.
    """
    events, remarks = _summary(regions)
    lines = [f"{at_us / 1e6:9.3f} s  {text}" for at_us, text in events]
    return "\n".join([_title(regions), *lines, *remarks])


def save_picture(regions: Run, path: str | PathLike[str]) -> None:
    """Write an HTML page with the run's timeline, also after the regions were closed.

    Each region has a lane with its cuts, crashes and messages. The last 1,000 calls are marked.
    """
    events, remarks = _summary(regions)
    records = [*regions.trace.records(), *_marks(regions)]
    records += [Record(EPOCH_US + at_us, "say", "", text, 0) for at_us, text in events]
    records.sort(key=lambda record: record.time_us)
    lanes = {name: name for name in regions.names}
    page = draw_timeline(_title(regions), records, lanes, verdict=" ".join(remarks))
    Path(path).write_text(page, encoding="utf-8")


def save_summary(regions: Run, path: str | PathLike[str]) -> None:
    """Write an HTML page with the tables of ``Regions.summary``, and its plots over time."""
    Path(path).write_text(summary_page(_title(regions), regions.summary()), encoding="utf-8")


def _title(regions: Run) -> str:
    return f"Regions({', '.join(map(repr, regions.names))}, seed={regions.seed})"


def _summary(regions: Run) -> tuple[list[tuple[int, str]], list[str]]:
    """Return the events to show, each with its time, and remarks on those that are left out."""
    journal = regions.journal
    faults = [*_faults_of(journal)]
    calls = [call for call in regions._calls.calls if _is_of_interest(call)]
    misses = misses_of(calls)
    shown = _chosen(calls, misses)
    events = [(call.at_us, _sentence(call, misses.get(call, []))) for call in shown]
    events += [(fault.at_us, _call_of(fault)) for fault in faults[-_FAULTS:]]
    # At the same moment a fault comes first: time passes after a call, but not after a fault.
    events.sort(key=lambda event: (event[0], " " in event[1].partition("(")[0]))
    remarks = []
    if len(calls) > len(shown):
        remarks.append(f"Further calls: {len(calls) - len(shown)}.")
    if len(faults) > _FAULTS:
        remarks.append(f"Earlier faults: {len(faults) - _FAULTS}.")
    if len(journal) == journal.maxlen:
        remarks.append(f"The journal holds only the last {len(journal):,} commits and faults.")
    return events, remarks


def _faults_of(journal: Iterable[FaultEntry | CommitEntry]) -> Iterator[FaultEntry]:
    """Yield the faults, without the passing of time and without a ``heal`` of working links."""
    is_broken = False
    for entry in journal:
        if isinstance(entry, FaultEntry) and entry.kind != "advance":
            if entry.kind != "heal" or is_broken:
                yield entry
            is_broken = entry.kind in ("cut", "delay") or (is_broken and entry.kind != "heal")


def _is_of_interest(call: Call) -> bool:
    """Return whether a call says anything: a worker claims, and checks its lease, for ever."""
    if call.method == STREAM_WORK:
        return False
    if call.method == RESPONSE:
        return bool(_end_of_handler(call.handler))
    if call.is_in_background:
        return call.is_change and not call.method.startswith("Tasks.")
    if call.method == SETTLE:
        return call.text.startswith("settled")
    if call.method == "Tasks.claim":
        return call.outcome.startswith(" and got task")
    return not (call.actor == "worker" and call.method in ("Tasks.get", "Tasks.work"))


def _chosen(calls: list[Call], misses: dict[Call, list[Miss]]) -> list[Call]:
    """Return the calls to show, in their order."""
    closest = sorted(misses, key=lambda call: min(miss.closeness for miss in misses[call]))
    ranked = [one for call in closest[:_MISSES] for one in (call, *(m.write for m in misses[call]))]
    ranked += [call for call in calls if call.is_lost or call.open_requests][-_MISSES:]
    ranked += [call for call in calls if call.method == RESPONSE][-_MISSES:]
    ranked += [call for call in calls if call.is_erasure][-_MISSES:]
    # A test's checks read much at its end, so the calls of the programs come before them.
    ranked += [call for call in reversed(calls) if call.actor] + calls[::-1]
    chosen = {*[*dict.fromkeys(ranked)][:_CALLS]}
    return [call for call in calls if call in chosen]


def _clause(call: Call) -> str:
    actor = "in the background" if call.is_in_background else call.actor
    return f"{call.region} {actor} {call.text}" if actor else f"{call.region} {call.text}"


def _sentence(call: Call, misses: list[Miss]) -> str:
    text = _clause(call) + (call.failure or call.outcome or _end_of_handler(call.handler))
    if call.open_requests and not call.failure:
        text += ", and got no answer"
    elif call.answered_us > call.at_us + _SLOW_US:
        text += f", ending at {call.answered_us / 1e6:.3f} s"
    if call.is_lost:
        text += ", which was acknowledged, and lost with the disk"
    text += f"  ({call.line})" if call.line else ""
    for miss in misses:
        text += f"\n{'':13}  without seeing that {_clause(miss.write)}"
    return text


def _end_of_handler(task: Any) -> str:
    """Describe how the task of a handler has ended; that of a killed program never ends."""
    if task is None:
        return ""
    if task.cancelled() or (task.process.is_dead and not task.done()):
        return ", and was interrupted"
    # ``exception()`` would mark the error as retrieved.
    return "" if task._exception is None else f", and raised {type(task._exception).__name__}"


def _call_of(fault: FaultEntry) -> str:
    arguments = [repr(name) for name in fault.regions]
    if fault.kind in {"delay", "skew", "freeze"}:
        arguments.append(f"ms={fault.ms}")
    if fault.replica is not None:
        arguments.append(f"replica={fault.replica}")
    if fault.one_way:
        arguments.append("one_way=True")
    return f"{fault.kind}({', '.join(arguments)})"


def _marks(regions: Run) -> Iterator[Record]:
    """Yield the records of a picture that the trace lacks."""
    for call in [call for call in regions._calls.calls if _is_of_interest(call)][-_MARKED_CALLS:]:
        lane = call.region if call.region in regions.names else call.region.rpartition("#")[0]
        yield Record(EPOCH_US + call.at_us, "delta", lane, f"({_clause(call)})", 0)
    for entry in regions.journal:
        if isinstance(entry, FaultEntry) and entry.kind == "skew":
            yield Record(EPOCH_US + entry.at_us, "clock", entry.regions[0], f"{entry.ms:+} ms", 0)
    yield Record(EPOCH_US + round(regions.elapsed_ms * 1_000), "end", "", "", 0)
