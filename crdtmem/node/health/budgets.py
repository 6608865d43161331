"""Raises alarms for stranded rights: parts of a budget that only a former member could spend."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from crdtmem.crdt.text.counted import counted
from crdtmem.membership.members import replica_text
from crdtmem.node.health.alarms import WARNING, Finding
from crdtmem.runtime.stranded_rights import holder_name

if TYPE_CHECKING:
    from crdtmem.engine import Engine


def budget_findings(engine: Engine) -> Iterator[Finding]:
    """Yield a finding for each former member that holds stranded rights.

    A finding names no key of a budget, since ``/readyz`` shows it to clients without an API key.
    """
    rights, budgets = Counter[int](), Counter[int]()
    for held in engine.reclaimer.index.find(engine.state).values():
        rights.update(held)
        budgets.update(held.keys())
    for holder, amount in sorted(rights.items()):
        name, replica = holder_name(engine, holder) or "a former replica", replica_text(holder)
        yield Finding(
            "budget_stranded", WARNING,
            f"{name} ({replica}) left {counted(amount, 'right')} of "
            f"{counted(budgets[holder], 'budget')} stranded: no node can spend them",
            "`crdtmem budgets` lists them. Take them back with `crdtmem budgets reclaim SPACE KEY "
            "--spent N`, or count them as spent with `crdtmem budgets write-off --all`. "
            "If that node will start again on its own disk, do neither: it returns them",
            replica,
        )  # fmt: skip
