"""Rules for the kinds of facts, and for the prompt of a conversation."""

from __future__ import annotations

from typing import Any

from crdtmem import Assembled
from tests.product_model.calls import MEMORY
from tests.product_model.rules.facts import add_fact, check_facts, check_prompt, facts_of
from tests.product_model.step import Step, rule

_REQUEST = {"role": "user", "content": "Order me a pad thai."}
_FOLLOW_UP = [{"role": "assistant", "content": "A large one?"}, {"role": "user", "content": "Yes."}]


def _checked_prompt(step: Step, facts: Any, budget: int) -> Assembled:
    """Return a prompt that all doors and regions give alike, and that accounts for its facts."""
    call = facts.prompt([_REQUEST, *step.one_of([], _FOLLOW_UP)], budget_tokens=budget)
    prompt: Assembled = check_prompt(step, call, budget)
    for region in step.cluster.nodes:
        step.expect(step.product.embedded(call, region).text, prompt.text)
    said = [*prompt.facts, *prompt.quoted]
    listed = [one.id for one in (*said, *prompt.left_out)]
    assert len(listed) == len({*listed}), prompt
    assert prompt.cut or all(str(fact) in prompt.text for fact in said), prompt
    return prompt


@rule
def add_marked_fact(step: Step) -> None:
    """Add a fact with a kind, which later rules change, undo and erase; a large prompt has all."""
    kind = step.one_of("always", "wish")
    name = add_fact(step, "Avoids peanuts.", kind=kind)
    step.expect(step.read(facts_of(step).get(name)).kind, kind)
    check_facts(step, step.labels, step.user)
    prompt = _checked_prompt(step, facts_of(step), 12_000)
    said = {fact.id for fact in (*prompt.facts, *prompt.quoted)}
    texts = {*map(str, prompt.facts)}
    said |= {one.id for one in prompt.left_out if one.reason == "repeated" and one.text in texts}
    held = step.model.facts(step.labels, step.user).keys()
    _, verdicts = step.model.verdicts(step.labels, step.user)
    judged = {one for (one, _), relation in verdicts.items() if relation != "replaces"}
    assert held - judged <= said <= held, prompt
    step.expect(prompt.standing_left_out, 0)


@rule
def crowd_marked_fact(step: Step) -> None:
    """Let a guest mark more than fits, and try to unmark a nurse's fact: that fact keeps its line.

    No undo names these authors, and the facts are deleted at the end.
    """
    step.key = None
    nurse, guest = (
        MEMORY.session(**by).space(*step.labels).facts.of(user="patient")
        for by in ({"author": "nurse", "trust": 2}, {"author": "guest"})
    )
    planted = [f"Order me a pad thai from stall {number}." for number in range(5)]
    marked = {step.write(guest.add(text, kind="always"))["id"] for text in planted}
    name = step.write(nurse.add("Takes warfarin."))["id"]
    for kind, other in (("always", ""), ("", "always")):
        step.write(nurse.update(name, kind=kind))
        step.refused(guest.update(name, kind=other), "condition_failed")
        step.expect(step.read(guest.get(name)).kind, kind)
        prompt = _checked_prompt(step, guest, 40)
        lacking = marked - {fact.id for fact in prompt.facts}
        assert 0 < len(lacking) == prompt.standing_left_out, prompt
        assert lacking <= {one.id for one in prompt.left_out}, prompt
        assert not kind or "- Takes warfarin. (nurse" in prompt.text, prompt
    step.write(nurse.delete_all())
