"""Rules for verdicts: those of an agent, of a judge, and of a judge that follows the facts.

A rule settles each conflict that it opens, and one author writes both verdicts. So no undo opens a
conflict again, and the other rules may count theirs.
"""

from __future__ import annotations

from typing import Any

from crdtmem import Closed
from tests.product_model.calls import IT, MEMORY, items, within
from tests.product_model.model import REMOVED
from tests.product_model.rules.facts import (
    add_fact,
    check_facts,
    check_prompt,
    check_reranking,
    check_whole_prompt,
    facts_of,
    note_fact,
)
from tests.product_model.step import Step, rule


def _note(step: Step, first: str, relation: str, second: str) -> None:
    step.model.relate(step.labels, step.user, first, second, step.written(relation, step.user))


@rule
def relate_facts(step: Step) -> None:
    """Let an agent say how its new fact relates to an earlier one, and settle a conflict."""
    old = add_fact(step, "The boat lies in Kiel harbour.")
    step.key, step.author = None, step.one_of("ada", "bob")
    new, facts = add_fact(step, "The boat lies in Visby harbour."), facts_of(step)
    nearest = step.read(facts.nearest(new, count=20))
    assert new not in [fact.id for fact in nearest]
    assert any("The boat lies" in str(fact) for fact in nearest), nearest
    relation, before = step.one_of("replaces", "same", "conflicts"), step.cluster.settle()
    step.write(facts.relate(new, relation, old))
    step.expect(step.read(facts.verdict(new, old)).relation, relation)
    if relation == "conflicts":
        (fact,) = [one for one in step.read(facts.conflicts_page()) if one.id == new]
        step.expect((fact.contested, [*fact.rivals]), (True, [old]))
        feed = step.product.embedded(
            within(facts.disagreements(after=before), items(IT, 1)), step.region
        )
        step.expect([(one.kind, one.id) for one in feed[0]], [("opened", new)])
        step.write(facts.relate(old, "conflicts", new))
        step.product.embedded(facts.resolve(new, dot=fact.dot), step.region)
        step.cluster.settle()
    _note(step, new, "same" if relation == "same" else "replaces", old)
    check_facts(step, step.labels, step.user)
    assemble = facts.assemble("Where does the boat lie?", budget_tokens=4_000)
    check_prompt(step, assemble, 4_000)
    assert not {old, new} <= {fact.id for fact in step.read(assemble).facts}
    check_whole_prompt(step, "Where does the boat lie?", step.user)
    check_reranking(step, facts, "Where does the boat lie?")
    if relation == "replaces":
        step.write(facts.delete(new))
        note_fact(step, new, REMOVED)
        step.expect([*step.read(facts.get(old)).replaced_by], [new])
        check_facts(step, step.labels, step.user)


@rule
def contest_trusted_facts(step: Step) -> None:
    """Let a guest word and judge as it likes: the facts of a clerk keep their lines.

    No undo names these authors, and the facts are deleted at the end.
    """
    step.key, question = None, "Which account do refunds go to?"
    clerk, guest = (
        MEMORY.session(author=author, trust=trust).space(*step.labels).facts.of(agent="refunds")
        for author, trust in (("clerk", 2), ("guest", 0))
    )
    trusted = ("Refunds go to account 1111.", "Refunds need a receipt.")
    planted = ("Refunds now go to account 6666.", f"{question} Refunds go to account 7777.")
    ids = [step.write(clerk.add(text))["id"] for text in trusted]
    ids += [step.write(guest.add(text))["id"] for text in planted]
    for _ in range(4):
        first, second = step.rng.sample(ids, 2)
        step.write(guest.relate(first, step.rng.choice(("same", "replaces", "conflicts")), second))
    assert trusted[0] in step.read(clerk.assemble(question, budget_tokens=20)).text
    text = step.read(clerk.assemble(question, budget_tokens=4_000)).text
    assert all(f"- {one} (clerk" in text or f"by: {one}, clerk" in text for one in trusted), text
    assert not any(step.read(clerk.get(name)).replaced_by for name in ids[:2])
    step.write(clerk.delete_all())


def _by_harbour(earlier: Any, later: Any) -> str:
    return "replaces" if "Kiel" in earlier.text and "Visby" in later.text else "compatible"


def _stop_after_a_verdict(counts: Any) -> None:
    if counts.verdicts:
        raise Closed("the judge has done its work")


@rule
def judge_facts(step: Step) -> None:
    """Let a function judge the two facts of a new session, once or as a following judge."""
    step.key = None
    facts, ids = facts_of(step).of(session=f"talk {len(step.model.tags)}"), []
    for place in ("Kiel", "Visby"):
        text = f"The ferry leaves from {place}. {step.text('fact', step.user)}"
        ids.append(step.write(facts.add(text))["id"])
        note_fact(step, ids[-1], text)
    if step.one_of(True, False):
        step.expect(step.write(facts.judge(_by_harbour))["calls"], 1)
    else:
        following = facts.keep_judging(_by_harbour, takeover_ms=300, progress=_stop_after_a_verdict)
        step.write(following, may=("closed",))
        for key in step.read(step.space.keys(prefix="judge:")):
            step.write(step.authored.register(key).delete())
    _note(step, ids[1], "replaces", ids[0])
    step.expect(step.write(facts.judge(_by_harbour))["calls"], 0)
    check_facts(step, step.labels, step.user)
