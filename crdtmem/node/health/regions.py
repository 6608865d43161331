"""Raises one alarm for a region in which no member answers, in place of one per member.

The silence counts from the suspicion of the last member. Between regions the mesh takes half a
minute or more to confirm a death, and tasks and budgets wait meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from crdtmem.crdt.text.counted import span_text
from crdtmem.node.health.alarms import CRITICAL, WARNING, Finding
from crdtmem.node.peers.liveness import silent_regions

_LOST_US: Final = 20_000_000
_FIRST_CONTACT_US: Final = 30_000_000
"""The patience with a region that was never heard: the first contact may take several time-outs."""

_CONSEQUENCES: Final = ("member_dead", "member_stopped", "member_lagging", "erasure_pending")


class RegionWatch:
    """Keeps since when each region has been silent; call ``findings`` about once a second."""

    def __init__(self) -> None:
        self._since_us: dict[str, int] = {}

    def findings(self, rows: Iterable[Mapping[str, Any]], now_us: int) -> Iterator[Finding]:
        """Yield a finding for each silent region that needs an operator.

        A single member has its own alarm, and the cluster evicts short-lived members by itself.
        """
        silent = silent_regions(rows)
        self._since_us = {region: self._since_us.get(region, now_us) for region in silent}
        for region, members in silent.items():
            if len(members) < 2 or all(row["short_lived"] for row in members):
                continue
            states, silent_us = {row["state"] for row in members}, now_us - self._since_us[region]
            if silent_us < (_FIRST_CONTACT_US if states == {"unknown"} else _LOST_US):
                continue
            is_stopped = states == {"left"}
            yield Finding(
                "region_lost", WARNING if is_stopped else CRITICAL,
                f"none of the {len(members)} members of the region {region} has answered for "
                f"{span_text(silent_us)}{': all were stopped' if is_stopped else ''}",
                "start its nodes, or repair the network; `crdtmem doctor` shows what waits for it. "
                f"If it is lost for good: crdtmem evict --region {region}", region,
            )  # fmt: skip


def with_causes(findings: Sequence[Finding]) -> Iterator[Finding]:
    """Yield all findings; those that a lost region explains get its alarm as their cause."""
    lost = {one.subject: one.id for one in findings if one.name == "region_lost"}
    for finding in findings:
        cause = lost.get(finding.subject.rpartition("/")[0])
        yield replace(finding, cause=cause) if cause and finding.name in _CONSEQUENCES else finding
