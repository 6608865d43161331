"""Rules in which a function of the caller settles conflicts of values and of facts."""

from __future__ import annotations

from crdtmem import Conflict, Fact, Observed, Said
from tests.product_model.rules.facts import check_facts, facts_of, note_fact
from tests.product_model.rules.values import check_key
from tests.product_model.step import Step, rule


def _greatest(conflict: Conflict) -> str:
    return max(sibling["value"] for sibling in conflict.siblings)


def _least_trusted(fact: Fact) -> Said | None:
    claim = min(fact.claims, key=lambda claim: claim.trust)
    return {"object": claim.object} if fact.predicate == "sits_at" else None


@rule
def settle_values(step: Step) -> None:
    """Settle two texts about a person in a session that names no person, for a later erasure."""
    step.key = None
    place, texts = step.place("register", "offer"), [step.text("register") for _ in range(2)]
    register = step.marked.register(place.key)
    step.write(register.set(texts[0]))
    step.write(register.set(texts[1], observed=Observed(())))
    for settled in (1, 0):
        settling = step.authored.settle(_greatest, prefix=place.key, follow=False)
        step.expect(step.write(settling), settled)
    for number, text in enumerate((*texts, max(texts))):
        step.model.write(place, step.written(text), beside=number == 1)
    step.expect(check_key(step, place).contested, False)


@rule
def settle_facts(step: Step) -> None:
    """Let a trusted session settle a fact in favour of the claim of lower trust."""
    step.key = None
    for trust in (1, 0):
        seat = step.text("fact", step.user)
        fact_id = step.write(facts_of(step, trust=trust).set(step.user, "sits_at", seat))["id"]
        note_fact(step, fact_id, f"{step.user} sits_at {seat}", trust=trust)
    step.expect(step.write(facts_of(step, trust=1).settle(_least_trusted, follow=False)), 1)
    note_fact(step, fact_id, f"{step.user} sits_at {seat}", trust=1)
    check_facts(step, step.labels, step.user)
