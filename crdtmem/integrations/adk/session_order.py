"""Orders the events of a session that several regions have appended to.

The log's order extends causality, but interleaves concurrent writers. So each entry names its
*run*: the events that one copy of the session appended for one invocation. Runs are read whole, in
the order of their first entries.

ADK applies a rewind by position, and a compaction by timestamp, so both would hide concurrent
events that their writer never saw. Their entries therefore record what they were meant for.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from google.adk.events import Event


class Entry(TypedDict):
    """An entry of a session's log. ``event`` is JSON, and ``blob`` the key of a larger one."""

    id: str
    invocation: str
    timestamp: float
    run: str
    begins: NotRequired[bool]
    event: NotRequired[str]
    blob: NotRequired[str]
    rewinds: NotRequired[list[str]]
    """The invocations that a rewind takes back, the earliest first."""
    compacts: NotRequired[list[Any]]
    """The first and last timestamp of a summary, and the number of events between them."""


def entry_of(event: Event, earlier: Sequence[Event], run: str, *, begins: bool) -> Entry:
    """Return the entry of an event, without the event itself; its writer holds ``earlier``."""
    entry = Entry(id=event.id, invocation=event.invocation_id, timestamp=event.timestamp, run=run)
    if begins:
        entry["begins"] = True
    if target := event.actions.rewind_before_invocation_id:
        invocations = [one.invocation_id for one in earlier]
        undone = invocations[invocations.index(target) :] if target in invocations else [target]
        entry["rewinds"] = [*dict.fromkeys(undone)]
    if summary := event.actions.compaction:
        start, end = summary.start_timestamp, summary.end_timestamp
        covered = {
            one.id
            for one in earlier
            if not one.actions.compaction and start <= one.timestamp <= end
        }
        entry["compacts"] = [start, end, len(covered)]
    return entry


def ordered(entries: Sequence[Entry], *, is_whole: bool) -> list[Entry]:
    """Return the end of a session's events, as far as the end of its log determines it.

    ``is_whole`` says that ``entries`` are the whole log. An event that was sent twice counts once.
    """
    runs: dict[str, list[Entry]] = {}
    sent = set()
    for entry in entries:
        if is_whole or "begins" in entry:
            runs.setdefault(entry["run"], [])
        identity = entry["id"], entry.get("event"), entry.get("blob")
        if identity not in sent and entry["run"] in runs:
            runs[entry["run"]].append(entry)
        sent.add(identity)
    found = [entry for run in runs.values() for entry in run]
    for rewind in [entry for entry in found if "rewinds" in entry]:
        found = _with_unseen_after(rewind, found)
    return found


def _with_unseen_after(rewind: Entry, entries: list[Entry]) -> list[Entry]:
    """Move the events that a rewind would hide, although it has not seen them, behind it."""
    undone, end = set(rewind["rewinds"]), entries.index(rewind)
    start = next((at for at in range(end) if entries[at]["invocation"] in undone), end)
    hidden: list[Entry] = []
    kept: list[Entry] = []
    for entry in entries[start:end]:
        # A concurrent rewind within the same events must stay hidden, or it would skip this one.
        is_meant = entry["invocation"] in undone or entry.get("rewinds", [None])[0] in undone
        (hidden if is_meant else kept).append(entry)
    return [*entries[:start], *hidden, rewind, *kept, *entries[end + 1 :]]


def reaches_further(entry: Entry, entries: Sequence[Entry]) -> bool:
    """Return whether a rewind or a summary may concern events before some last ``entries``."""
    if "rewinds" in entry:
        return all(one["invocation"] != entry["rewinds"][0] for one in entries)
    if "compacts" in entry:
        return all(one["timestamp"] >= entry["compacts"][0] for one in entries)
    return False


def is_incomplete_summary(entry: Entry, entries: Sequence[Entry]) -> bool:
    """Return whether an entry is a summary whose period has events that its writer never saw."""
    if "compacts" not in entry:
        return False
    start, end, count = entry["compacts"]
    covered = {
        one["id"] for one in entries if "compacts" not in one and start <= one["timestamp"] <= end
    }
    return bool(len(covered) > count)
