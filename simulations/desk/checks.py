"""Compares what the nodes hold with the ledger. Each check yields what it finds wrong.

``RUN_CHECKS`` and ``BRIDGE_CHECKS`` need only the ledger; ``NODE_CHECKS`` are applied to each node.
All are pure functions, so a test can plant a fault for each.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem import Assembled
from simulations.desk.app import REMEMBERED_S
from simulations.desk.chats import learning
from simulations.desk.event_checks import (
    audit,
    billed_once,
    billing,
    dots_of_repeated,
    events,
    filing,
    kafka_audit,
    order,
    rejections,
    topic,
)
from simulations.desk.findings import Findings, explanation, finding_for, is_explained_alarm
from simulations.desk.holdings import NodeContents
from simulations.desk.judge import judged_once, verdicts
from simulations.desk.ledger import ErasedCustomer, Ledger, Step, Verification
from simulations.desk.regions import ALLOWANCE_BYTES
from simulations.desk.task_checks import cancelled, claims, due, scheduled, tickets

# ------------------------------------------------------------------ the run


def errors(ledger: Ledger) -> Findings:
    """Check that every failed step is explained by an accident or is an expected refusal."""
    kinds: dict[tuple[str, str], list[Step]] = defaultdict(list)
    for step in ledger.failed:
        if not explanation(step, ledger.accidents):
            kinds[step.name, step.error].append(step)
    for (name, code), steps in kinds.items():
        first = f"first for {steps[0].worker} in {', '.join(sorted(steps[0].regions))}"
        yield f"{name} raised {code}, {len(steps)} times, {first}: {steps[0].message}"


def recall(ledger: Ledger) -> Findings:
    """Recall finds facts of the customer that it is asked about, and no others."""
    steps = ledger.acknowledged("recall")
    mixed = [one for one in steps if any(user != one.details["user"] for user, _ in one.result)]
    yield from finding_for([step.details["user"] for step in mixed], "recalls with facts of others")
    empty = [step.details["user"] for step in steps if not step.result]
    yield from finding_for(empty, "recalls without a hit, directly after a fact was added")
    answered = [step.result[0] for step in ledger.acknowledged("unknown") if step.result]
    yield from finding_for(answered, "facts that were recalled for an unrelated question")


def prompts(ledger: Ledger) -> Findings:
    """Check that a prompt says the fact that was just added, or lists it as left out."""
    erased = {one.user for one in ledger.erased}
    lacking = [
        step.details["news"]
        for step in ledger.acknowledged("prompt")
        for _, context, texts in [step.result]
        if context is not None and step.details["user"] not in erased
        if step.details["news"] not in {"", *texts}
    ]
    yield from finding_for(lacking, "prompts that do not account for a new fact")


def erased_at_once(ledger: Ledger) -> Findings:
    """Check that a node's answers no longer show a customer as soon as the erasure has returned."""
    for erased in ledger.erased:
        yield from _answers(erased, erased.answers)


def undone_at_once(ledger: Ledger) -> Findings:
    """Check that each undo succeeded, and that no later prompt has the undone author's facts."""
    for planted in ledger.planted:
        if planted.undone is None:
            yield f"no node has undone {planted.author}"
            continue
        yield from _undone_data_in_prompts(planted.author, planted.prompts)
        late = [
            step.details["user"]
            for step in ledger.acknowledged("prompt")
            for authors, context, _ in [step.result]
            if planted.author in authors and context is not None and context >= planted.undone
        ]
        yield from finding_for(late, f"prompts with facts of {planted.author} after the undo")


def _answers(erased: ErasedCustomer, answers: Mapping[str, str]) -> Findings:
    for kind, example in answers.items():
        yield f"the erased {erased.user} is shown by {kind}: {example}"


def _undone_data_in_prompts(author: str, prompts: Sequence[Assembled]) -> Findings:
    facts = [fact.id for one in prompts for fact in one.facts if author in str(fact)]
    yield from finding_for(facts, f"facts of the undone {author} in prompts")
    events = [event.dot for one in prompts for event in one.events if event.author == author]
    yield from finding_for(events, f"events of the undone {author} in prompts")


RUN_CHECKS: Final[Sequence[Callable[[Ledger], Findings]]] = (
    errors, claims, due, cancelled, recall, prompts, audit, order, billed_once, erased_at_once,
    undone_at_once, judged_once,
)  # fmt: skip


# ------------------------------------------------------------------ the bridges


def _copy_differences(original: Mapping[str, Any], copy: Mapping[str, Any], where: str) -> Findings:
    yield from finding_for(original.keys() - copy.keys(), f"missing in {where}")
    yield from finding_for(copy.keys() - original.keys(), f"surplus in {where}")
    both = original.keys() & copy.keys()
    changed = [f"{name} as {copy[name]!r:.200}" for name in both if original[name] != copy[name]]
    yield from finding_for(changed, f"changed in {where}")


def table(ledger: Ledger) -> Findings:
    """The table has what the application wrote, and the memory its rows of living customers."""
    erased = {one.mail for one in ledger.erased}
    for found in ledger.bridged:
        living = {key: row for key, row in found.table.items() if row["mail"] not in erased}
        yield from _copy_differences(living, found.taken, f"the memory {found.moment}")
    yield from _copy_differences(ledger.rows, ledger.bridged[-1].table, "the application's table")


def copy(ledger: Ledger) -> Findings:
    """The tables of the follower have the values, facts and events of the memory."""
    for found in ledger.bridged:
        yield from _copy_differences(found.memory, found.copy, f"PostgreSQL {found.moment}")


def erased_rows(ledger: Ledger) -> Findings:
    """Check that no table of a bridge still mentions an erased customer."""
    for found in ledger.bridged:
        for text in ledger.erased_names:
            yield from finding_for(found.tables.get(text, ()), f"tables with {text} {found.moment}")


def _is_explained(difference: Mapping[str, Any], verified: Verification) -> bool:
    name, outcome = difference["name"], difference["outcome"]
    if outcome != "mended":
        # The rows of erased customers are kept out of the memory.
        return bool(outcome == "kept")
    # A lost write has added a fact or an event, or has changed a value in any way.
    may_be_lost = difference["kind"] == "surplus" or "values " in name
    return any(one in name for one in verified.tampered) or (verified.after_loss and may_be_lost)


def _without_swaps(differences: list[Any], repeated: set[str]) -> list[Any]:
    """Leave out the differences by which a verification swaps one copy of an event for another."""
    left = [one for one in differences if one["name"].split()[-1] not in repeated]
    for swapped in [one for one in differences if one not in left]:
        opposite = {"missing": "surplus", "surplus": "missing"}.get(swapped["kind"])
        others = [one for one in left if one["kind"] == opposite and "events " in one["name"]]
        left = [one for one in left if one not in others[:1]]
    return left


def verifications(ledger: Ledger) -> Findings:
    """Check that each verification of a bridge repaired the tampered rows and nothing else.

    If nothing was tampered with, it must report both sides as equal.
    """
    repeated = dots_of_repeated(ledger)
    for one in ledger.verified:
        listed = one.report["differences"]
        mended = [found["name"] for found in listed if found["outcome"] == "mended"]
        due = [name for name in one.tampered if name not in one.rewritten]
        missed = [name for name in due if not any(name in found for found in mended)]
        yield from finding_for(
            () if one.has_copied else missed, f"tampering that the {one.bridge} missed"
        )
        unswapped = _without_swaps(listed, repeated)
        others = [found for found in unswapped if not _is_explained(found, one)]
        yield from finding_for(others, f"differences of the {one.bridge} without tampering")
        is_equal = one.report["equal"] or (listed and not unswapped)
        if not (one.tampered or (is_equal and one.report["compared"])):
            yield f"the {one.bridge} does not find its sides equal: {one.report}"


def removal(ledger: Ledger) -> Findings:
    """Check that removing the bridges left the database as it was before they were installed."""
    yield from finding_for(ledger.left_behind, "changes of the database that stay")


BRIDGE_CHECKS: Final[Sequence[Callable[[Ledger], Findings]]] = (
    table, copy, erased_rows, verifications, removal,
)  # fmt: skip


# ------------------------------------------------------------------ each node


def facts(ledger: Ledger, held: NodeContents) -> Findings:
    """Each acknowledged fact is there until it expires, and no fact that was never added."""
    young = [one for one in ledger.of_unerased("fact") if one.began_s + REMEMBERED_S > held.read_s]
    added = {(step.details["user"], step.details["text"]) for step in young}
    yield from finding_for(added - held.facts, "acknowledged facts that are lost")
    # A minute is more than the facts take to be read.
    recent = [one for one in ledger.steps["fact"] if one.ended_s + REMEMBERED_S + 60 > held.read_s]
    tried = {(step.details["user"], step.details["text"]) for step in recent}
    yield from finding_for(held.facts - tried, "facts that no agent added, or that have expired")


def per_user(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that every fact lies in the space of its user, once a move has ended."""
    if held.unmoved and ledger.acknowledged("move"):
        yield f"{held.unmoved:,} facts are not in the spaces of their users after the move"


def packing(_: Ledger, held: NodeContents) -> Findings:
    """Check by a node's metrics that it keeps tables on its shelf, and few of them unpacked."""
    if not (held.packing["packed_tables"] and held.packing["shelf_bytes"]):
        yield f"no table lies on the shelf: {held.packing}"
    if held.packing["unpacked_bytes"] > 2 * ALLOWANCE_BYTES:
        yield f"the unpacked tables exceed their allowance: {held.packing}"


def rows(ledger: Ledger, held: NodeContents) -> Findings:
    """A node has the application's row of each living customer, and no other."""
    yield from _copy_differences(ledger.unerased_rows(), held.rows, "the taken rows")


def counter(ledger: Ledger, held: NodeContents) -> Findings:
    """The counter has each acknowledged increment of the agents, and none of an undone author."""
    least, most = len(ledger.acknowledged("count")), len(ledger.steps["count"])
    if not least <= held.count <= most:
        yield f"the counter is {held.count:,}; agents counted {least:,} to {most:,}"


def budget(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that all spending is recorded and within the budget, and that the units add up."""

    def units(steps: Iterable[Step]) -> int:
        return sum(step.details["units"] for step in steps)

    unrefused = [step for step in ledger.steps["spend"] if step.error != "insufficient_rights"]
    least, most = units(ledger.acknowledged("spend")), units(unrefused)
    consumed, minted = held.budget["consumed"], units(ledger.steps["mint"])
    if not least <= consumed <= most:
        yield f"{consumed:,} units are booked; agents spent {least:,} to {most:,}"
    if least > minted:
        yield f"agents spent {least:,} units of a budget of {minted:,}"
    if stranded := sum(held.budget.get("stranded", {}).values()):
        yield f"{stranded:,} units are stranded, although they were reclaimed"
    total = consumed + held.budget["available"] + stranded
    if not units(ledger.acknowledged("mint")) <= total <= minted:
        yield f"the budget accounts for {total:,} units; {minted:,} were minted"


def erasures(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that no erased customer appears in a node's answers or files at the end of the run."""
    for erased in ledger.erased:
        yield from _answers(erased, held.answers[erased.user])
        for text in (erased.mail, erased.user):
            yield from finding_for(held.files.get(text, ()), f"files with the erased {text}")


def undone(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that no fact or event of an undone author is in a prompt at the end of the run."""
    for planted in ledger.planted:
        yield from _undone_data_in_prompts(planted.author, held.prompts[planted.author])


def past(_: Ledger, held: NodeContents) -> Findings:
    """Check that a node has the whole history, although it may have been replaced."""
    yield from finding_for(held.missing, "ranges of writes that the history lacks")


def health(ledger: Ledger, held: NodeContents) -> Findings:
    """A node logs no unexplained error, and ends ready: three members, no critical alarm."""
    status = held.status
    logged = [line[:400] for line in held.logged if not is_explained_alarm(line, ledger.accidents)]
    yield from finding_for(logged, "errors in the log")
    yield from finding_for(status["reasons"], "reasons for not being ready")
    critical = [alarm for alarm in status["alarms"] if alarm["severity"] == "critical"]
    yield from finding_for(critical, "critical alarms")
    if len(status["members"]) != 3:
        yield f"the members are {status['members']}"


NODE_CHECKS: Final[Sequence[Callable[[Ledger, NodeContents], Findings]]] = (
    tickets, scheduled, facts, per_user, packing, events, billing, filing, rejections, rows,
    counter,
    budget, erasures, undone, past, verdicts, learning, health,
)  # fmt: skip


def digests(nodes: Sequence[NodeContents]) -> Findings:
    """Check that all nodes have joined the same writes, and have the same digest and past."""
    states = {held.region: (held.status["context"], held.status["digest"]) for held in nodes}
    if len(set(states.values())) > 1:
        yield f"the nodes differ: {states}"
    pasts = {held.region: tuple(held.counted) for held in nodes if not held.missing}
    if len(set(pasts.values())) > 1:
        yield f"the nodes read the first moments differently: {pasts}"


def judge(ledger: Ledger, nodes: Sequence[NodeContents]) -> dict[str, list[str]]:
    """Return the findings of each check that could be applied, by its name."""
    of_run = [*RUN_CHECKS, *(BRIDGE_CHECKS if ledger.bridged else ())]
    of_nodes = [*NODE_CHECKS]
    if ledger.steps["poll"]:
        of_run.append(kafka_audit)
        of_nodes.append(topic)
    found = {check.__name__: list(check(ledger)) for check in of_run}
    for of_node in of_nodes if nodes else ():
        found[of_node.__name__] = [
            f"{held.region}: {finding}" for held in nodes for finding in of_node(ledger, held)
        ]
    return found | ({"digests": list(digests(nodes))} if len(nodes) > 1 else {})
