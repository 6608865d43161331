"""The checks of the stream and its groups: the auditors, and the shared group ``billing``.

A publication that a client repeats at another node may be stored twice, and nodes may show
different copies. So events are compared by their names, and not by their dots.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from crdtmem import Event
from simulations.desk.app import ATTEMPTS
from simulations.desk.findings import Findings, accidents_during, finding_for, may_be_lost
from simulations.desk.holdings import NodeContents
from simulations.desk.ledger import Ledger, Step


def name_of(event: Event) -> str:
    """Return what all copies of a publication share; only events with a claim are repeated."""
    kind, dot = event.kind, event.dot
    if kind == "rejected":
        kind, dot = event.headers["kind"], event.headers["dot"]
    claim = event.value.get("claim") if isinstance(event.value, dict) else None
    return f"{kind} {claim}" if claim else dot


def _names(events: Iterable[Event]) -> set[str]:
    return set(map(name_of, events))


def _published(steps: Iterable[Step]) -> set[str]:
    return {f"{step.details['kind']} {step.details['claim']}" for step in steps}


def _repeated(events: Iterable[Event]) -> list[str]:
    return [name for name, times in Counter(map(name_of, events)).items() if times > 1]


def _audited(steps: Iterable[Step]) -> list[Event]:
    return [event for step in steps for event in step.result]


def dots_of_repeated(ledger: Ledger) -> set[str]:
    """Return the known dots of events that a client may have repeated, and of their answers."""
    steps = [step for step in ledger.steps["event"] if accidents_during(step, ledger.accidents)]
    claims = {step.details["claim"] for step in steps}
    audited = _audited(ledger.acknowledged("audit"))
    dots = {event.dot for event in audited if name_of(event).partition(" ")[2] in claims}
    dots |= {step.result for step in steps if step.result}
    return dots | {event.dot for event in audited if event.answers in dots}


def audit(ledger: Ledger) -> Findings:
    """The auditors saw each acknowledged event, with its PIN masked, and no page had one twice."""
    steps = ledger.acknowledged("audit")
    yield from _all_audited(ledger, _audited(steps))
    twice = [name for step in steps for name in _repeated(step.result)]
    yield from finding_for(twice, "events that the auditors got twice at once")


def _all_audited(ledger: Ledger, audited: list[Event]) -> Findings:
    seen = _names(event for event in audited if name_of(event) != event.dot)
    unseen = _published(ledger.of_unerased("event")) - seen
    yield from finding_for(unseen, "acknowledged events that the auditors never saw")
    yield from finding_for(
        seen - _published(ledger.steps["event"]), "events that no agent published"
    )
    calls = [event for event in audited if event.kind == "call"]
    yield from finding_for(
        {one.dot for one in calls if one.value["pin"] != "***"}, "unmasked calls"
    )


def events(ledger: Ledger, held: NodeContents) -> Findings:
    """A node shows each acknowledged or audited event once, from its store or from the archive."""
    yield from _all_kept(ledger, ledger.acknowledged("audit"), held.events)


def _all_kept(ledger: Ledger, steps: list[Step], shown: list[Event]) -> Findings:
    erased = {one.user for one in ledger.erased}
    lasting = _audited(step for step in steps if not may_be_lost(step, ledger.accidents))
    wanted = _names(event for event in lasting if event.key not in erased)
    wanted |= _published(ledger.of_unerased("event"))
    kept = _names(shown)
    yield from finding_for(wanted - kept, "events that are lost")
    yield from finding_for(kept - _names(_audited(steps)), "events that the auditors never saw")
    yield from finding_for(_repeated(shown), "events that stand twice")


# ------------------------------------------------------------------ Kafka


def kafka_audit(ledger: Ledger) -> Findings:
    """Kafka's auditors saw what ``audit`` asks for, in the order of each key and writer.

    A poll joins several fetches. So it may have both copies of an event, but neither of them twice.
    """
    steps = ledger.acknowledged("poll")
    audited = _audited(steps)
    yield from _all_audited(ledger, audited)
    polls = [Counter(event.dot for event in step.result) for step in steps]
    twice = [dot for poll in polls for dot, times in poll.items() if times > 1]
    yield from finding_for(twice, "events that the auditors got twice at once")
    last: dict[tuple[str, str], int] = {}
    late = []
    for event in {one.dot: one for one in audited}.values():
        source, offset = (event.key, event.dot.rpartition(":")[0]), event.headers["offset"]
        late += [event.dot] if event.key and offset < last.get(source, 0) else []
        last[source] = offset
    yield from finding_for(late, "events that came after a later one of their key and writer")


def topic(ledger: Ledger, held: NodeContents) -> Findings:
    """A new consumer reads the node's events, at the offsets at which the auditors read them."""
    steps = ledger.acknowledged("poll")
    yield from _all_kept(ledger, steps, held.records)
    differing = _names(held.records) ^ _names(held.events)
    yield from finding_for(differing, "events that only Kafka's or only native readers get")
    places = {one.dot: one.headers for one in held.records}
    moved = {one.dot for one in _audited(steps) if one.headers != places.get(one.dot, one.headers)}
    yield from finding_for(moved, "events with two partitions or offsets")


# ------------------------------------------------------------------ the shared group


def _bills(ledger: Ledger) -> list[Step]:
    """Return the transactions of ``billing`` that may have taken effect, as they began.

    In an accident a client may repeat a call that has succeeded, so a refusal proves nothing then.
    """
    steps = sorted(ledger.steps["bill"], key=lambda step: step.began_s)
    return [
        step
        for step in steps
        if step.error != "condition_failed" or accidents_during(step, ledger.accidents)
    ]


def order(ledger: Ledger) -> Findings:
    """Check that the events of a key are first billed in the order in which they were published.

    That order is known for the events of one replica, and for a call and its result. Events without
    a key are spread over the buckets, and have no order.
    """
    billed: set[str] = set()
    answered: set[str] = set()
    last: dict[tuple[str, str], int] = {}
    late = []
    for event in [event for step in _bills(ledger) for event in step.details["events"]]:
        if not event.key or name_of(event) in billed:
            continue
        billed.add(name_of(event))
        replica, _, sequence = event.dot.rpartition(":")
        if int(sequence) < last.get((event.key, replica), 0) or name_of(event) in answered:
            late.append(event.dot)
        last[event.key, replica] = int(sequence)
        if event.kind == "result":
            answered.add(f"call {event.value['claim']}")
    yield from finding_for(late, "events that were billed after a later one of their key")


def billed_once(ledger: Ledger) -> Findings:
    """Check that no node accepts a transaction for an event whose booking it already has.

    Two nodes that do not know of each other's transactions may both accept one.
    """
    bills: dict[str, list[Step]] = defaultdict(list)
    twice = set()
    for step in ledger.acknowledged("bill"):
        for event in step.details["events"]:
            if any(one is step or step.details["seen"] >= one.result for one in bills[event.dot]):
                twice.add(event.dot)
            bills[event.dot].append(step)
    yield from finding_for(twice, "events that were billed twice")


def billing(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that each event was billed or rejected, and that no refused transaction counts."""
    bills = _bills(ledger)
    wanted = _names(held.events) - _names(held.rejected)
    billed = _names(event for step in bills for event in step.details["events"])
    yield from finding_for(wanted - billed, "events that billing has skipped")
    acknowledged = sum(len(step.details["events"]) for step in ledger.acknowledged("bill"))
    least, most = max(acknowledged, len(wanted)), sum(len(one.details["events"]) for one in bills)
    if not least <= held.billed <= most:
        yield f"{held.billed:,} events are booked; billing has booked {least:,} to {most:,}"


def rejections(_: Ledger, held: NodeContents) -> Findings:
    """Check that each unfit refund is rejected, and no event before its last attempt."""
    refunds = [event for event in held.events if event.kind == "refund"]
    unfit = _names(event for event in refunds if isinstance(event.value["cents"], str))
    yield from finding_for(unfit - _names(held.rejected), "unfit refunds that are not rejected")
    early = [name_of(event) for event in held.rejected if event.headers["attempts"] < ATTEMPTS]
    yield from finding_for(early, "events that were rejected before their last attempt")


def filing(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that the worker of ``filing`` has got each event, and never ended by itself."""
    filed = _names(step.details["event"] for step in ledger.steps["file"])
    yield from finding_for(_names(held.events) - filed, "events that filing has skipped")
    ended = [step.message for step in ledger.steps["filing"] if step.error]
    yield from finding_for(ended, "errors that ended the worker of filing")
