"""Says which members are absent, and what an operator can do, before any alarm is due.

Invariant: a member is called stopped only if it has announced its stop. A crash and a partition
look alike from one node, so the text names both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from crdtmem.node.http.pages.cluster_map import RegionSummary, answers, was_stopped

_NAMED: Final = 5

Row = Mapping[str, Any]


def _name_of(row: Row) -> str:
    """Return the name of a member, or else its id."""
    return str(row["node"] or row["replica"])


def listed(names: Sequence[str]) -> str:
    """Return some names as a part of a sentence; of many, the first and their number."""
    if len(names) > _NAMED:
        names = [*names[: _NAMED - 1], f"{len(names) - _NAMED + 1:,} others"]
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"


def absence_text(others: Sequence[Row], regions: Sequence[RegionSummary]) -> str:
    """Return the sentences on the other members that are absent or late; empty for none."""
    absent = [row for row in others if not answers(row)]
    # A replaced member must not be started again, and its name is that of a running one.
    former = [row for row in absent if row.get("replaced_by")]
    absent = [row for row in absent if not row.get("replaced_by")]
    sentences = []
    if absent and all(row.get("short_lived") for row in absent):
        outlook = "The cluster evicts short-lived members that stay away."
        sentences.append(f"No answer from {listed([*map(_name_of, absent)])}. {outlook}")
    else:
        stopped = [row for row in absent if was_stopped(row)]
        if silent := [row for row in absent if not was_stopped(row)]:
            lost = {one.name for one in regions if one.kind == "lost"}
            sentences.append(_on_silent(silent, lost - {row["region"] for row in stopped}))
        if stopped:
            sentences.append(_on_stopped([*map(_name_of, stopped)]))
    if former:
        sentences.append(f"A former member named {listed([*map(_name_of, former)])} still counts.")
    if late := [_name_of(row) for row in others if row["state"] == "suspect"]:
        causes = "The cause may be load, a crash or the network."
        sentences.append(f"Late answers from {listed(late)}. {causes}")
    return " ".join(sentences)


def _on_silent(rows: Sequence[Row], whole_regions: set[str]) -> str:
    names = [row["region"] if row["region"] in whole_regions else _name_of(row) for row in rows]
    return (
        f"No answer from {listed([*dict.fromkeys(names)])}. This node cannot tell a crash from a "
        "broken network: check whether crdtmem runs there, and then the network. Meanwhile this "
        "node accepts writes, but erasures and writes that need an absent member wait."
    )


def _on_stopped(names: Sequence[str]) -> str:
    if len(names) == 1:
        return (
            f"{names[0]} was stopped, and has not answered since. Start it again; if it is not to "
            f"come back, run “crdtmem evict {names[0]}”. Until then it counts in every majority, "
            "and erasures wait for it."
        )
    return (
        f"{listed(names)} were stopped, and have not answered since. Start them again, and run "
        "“crdtmem evict NAME” for each that is not to come back. Until then they count in every "
        "majority, and erasures wait for them."
    )
