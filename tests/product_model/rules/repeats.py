"""A rule for a publication that its client repeats through another node.

Both nodes store it, and each may show another copy. So it has a stream of its own, which is
compared by its texts.
"""

from __future__ import annotations

import asyncio
from typing import Any

from crdtmem import count_events
from tests.product_model.calls import IT, MEMORY, each
from tests.product_model.doors.kafka import Kafka, topic_of
from tests.product_model.step import Step, rule

OUTBOX, _STREAM = "outbox", "orders"
_ORIGIN = "repeated event"
_ORDERS = MEMORY.space(OUTBOX).stream(_STREAM)


def check_repeated(step: Step) -> None:
    """Check that the step's node shows each publication once, unless it was erased."""
    tags = step.model.tags.items()
    expected = [word for word, tag in tags if tag.origin == _ORIGIN and not tag.is_erased]
    # A page ends before a second copy.
    pages = [step.product.embedded(_ORDERS.read(), step.region)]
    while not pages[-1].ended:
        pages.append(step.product.embedded(_ORDERS.read(after=pages[-1].cursor), step.region))
    step.expect([event.value for page in pages for event in page.events], expected)
    step.expect([event.value for event in step.read(_ORDERS.read(last=500)).events], expected)
    step.expect(step.read(_ORDERS.view(count_events)), len(expected))
    # Kafka's clients get the same copy at every node, which need not be that of a native read.
    fetched = step.product.door(Kafka, step.region).fetch(topic_of([OUTBOX], _STREAM)).values()
    step.expect(sorted(one[3].decode() for part in fetched for one in part), sorted(expected))
    ever = [one[3] for _, one in step.cluster.records.values()]
    assert all(ever.count(word.encode()) == 1 for word in expected), "nodes give different copies"


@rule
def repeat_publication(step: Step) -> None:
    """Publish with one operation id at two nodes at once; a group that moves gets one event."""
    step.key, text = None, step.text(_ORIGIN)
    regions = step.rng.sample(sorted(step.cluster.nodes), 2)
    about = {"about": step.person} if step.person else {}

    async def publish(region: str) -> None:
        session = step.cluster.nodes[region].memory.session(author="clerk", **about)
        async with session.transaction(operation_id=f"order-{len(step.model.tags)}") as draft:
            draft.space(OUTBOX).stream(_STREAM).publish(text, key=key)

    async def publish_twice() -> None:
        await asyncio.gather(*map(publish, regions))

    key = step.one_of("", "order")
    step.cluster.run(publish_twice)
    step.cluster.settle()
    taken: list[Any] = []
    for step.region in regions:
        check_repeated(step)
        taking = IT.take(timeout_ms=0), IT.take(timeout_ms=0), IT.commit()
        first, second, _ = step.write(each(_ORDERS.subscribe("shipping"), *taking))
        taken += first + second
    step.expect([event["value"] for event in taken], [text])
