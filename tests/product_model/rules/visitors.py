"""Erases a visitor whom only words name, with all that stems from the found entries."""

from __future__ import annotations

from crdtmem.runtime.subjects.receipts import faults_of
from tests.product_model.calls import MEMORY, items
from tests.product_model.doors.python import Socket
from tests.product_model.step import Step, costly_rule
from tests.support.waiting import wait_until


@costly_rule
def erase_visitor(step: Step) -> None:
    """Erase a found fact: verdicts on it go, and facts that cite it. Check the receipt."""
    step.key, name = None, f"Visitor{len(step.product.step_times_us)}x"
    memory = step.product.door(Socket, step.region)
    here = MEMORY.space("tools").facts
    found = memory.perform(here.get(memory.perform(here.add(f"{name} has diabetes.")).id))
    cited = memory.perform(here.add("Offer no sweets.", evidence=[found.dot])).id
    chained = memory.perform(here.add("The letter omits sweets.", evidence=[f"fact:{cited}"])).id
    other = memory.perform(here.add("Lunch is at noon.")).id
    memory.perform(here.relate(other, "compatible", found.id))
    places = memory.perform(MEMORY.mentions(name))
    identity = memory.perform(MEMORY.erase(name, reason="asked", places=places, derived=True))
    step.cluster.settle()
    exported = str(memory.perform(items(MEMORY.export())))
    step.expect([one for one in (found.id, cited, chained, other) if one in exported], [other])
    memory.perform(here.delete(other))
    step.cluster.settle()
    if step.product.away:
        return

    def is_complete() -> bool:
        return all(one["complete"] for one in memory.perform(MEMORY.erasures()))

    wait_until(is_complete, "complete erasure")
    receipt = memory.perform(MEMORY.receipt(identity))
    step.expect(faults_of(receipt), [])
    assert all(map(faults_of, receipt.get("by_shard", ()))), "the part of one shard is valid"
    (alone, *_) = step.product.embedded(MEMORY.erasures(), step.region)
    assert not (step.cluster.is_sharded and alone["complete"]), "one shard speaks for all"
