"""Puts into words which history a node and its cluster hold, for commands, alarms and the console.

The arguments are the field ``history`` of a node's status and of its members, or parts of it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from crdtmem.crdt.text.counted import counted, size_text
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.units import SECOND_US


def second_text(time_us: int) -> str:
    """Return the first whole second from a time on, in the form that ``--since`` takes."""
    return as_text(-(-time_us // SECOND_US) * SECOND_US).replace("+00:00", "Z")


def period_text(period: Mapping[str, Any]) -> str:
    """Return the number of some changes, and the times between which they were written."""
    since = second_text(period["since_us"] // SECOND_US * SECOND_US)
    until = second_text(period["until_us"])
    return f"{counted(period['changes'], 'change')} between {since} and {until}"


def since_text(held: Mapping[str, Any]) -> str:
    """Return since when a member or the cluster holds an unbroken history."""
    return f"{'whole' if held['whole'] else 'unbroken'} since {second_text(held['since_us'])}"


def history_rows(history: Mapping[str, Any] | None) -> Iterator[tuple[str, str]]:
    """Yield names and texts for the history of a node; nothing if the node does not report it."""
    if history is None:
        return
    days, gaps, cluster = history["retention_days"], history["gaps"], history["cluster"]
    kept = f"retention of {counted(days, 'day')}" if days else "kept for ever"
    if from_bytes := history.get("retention_from_bytes"):
        kept = f"all is kept until the store exceeds {size_text(from_bytes)}, then a {kept}"
    yield "history", f"{since_text(history)}; {kept}"
    if gaps:
        lacking = counted(history["lacking_changes"], "change")
        yield "gaps", f"{lacking} missing in {counted(len(gaps), 'gap')}; {_fetching_text(history)}"
    if cluster["members"] > 1:
        yield "cluster's history", since_text(cluster)
        for period in cluster["scarce"]:
            yield "scarce history", f"{period_text(period)}: {_holders_text(period)}"


def history_notes(history: Mapping[str, Any] | None) -> list[str]:
    """Return ``history_rows`` as notes if the node has a gap, or a part has under two holders."""
    if history is None or not (history["gaps"] or history["cluster"]["scarce"]):
        return []
    return [f"{name}: {text}" for name, text in history_rows(history)]


def _fetching_text(history: Mapping[str, Any]) -> str:
    if not history["fetches"]:
        return "history.fetch is off"
    state = "fetching has stalled" if history["stalled"] else "fetching"
    return f"{state}, {size_text(history['fetched_bytes'])} so far"


def _holders_text(period: Mapping[str, Any]) -> str:
    words = [f"held only by {period['holders'][0]}" if period["holders"] else "held by no member"]
    if period["away"]:
        words.append(f"no answer from its holder {', '.join(period['away'])}")
    if period["fetching"]:
        words.append(f"being fetched by {', '.join(period['fetching'])}")
    return "; ".join(words)
