"""Rules for what a user expects to stay: a correction, labels, edits, and what is trusted."""

from __future__ import annotations

from crdtmem import SyncMemory
from tests.product_model.calls import MEMORY
from tests.product_model.model import REMOVED, Write
from tests.product_model.rules.facts import check_facts, facts_of, note_fact
from tests.product_model.rules.operation import bring_back, send_node_away
from tests.product_model.step import Step, costly_rule, rule

_ROOM = 64
"""The number of facts on which one fact stores verdicts, as the manual states it."""

_CARDS = ("cards",)
"""A space whose policy no rule sets, and which each rule leaves empty."""


@rule
def repeat_a_corrected_sentence(step: Step) -> None:
    """Add the first sentence of a corrected fact again: both stay, and each once."""
    first = f"cannot eat nuts. {step.text('fact', step.user)}"
    corrected, held = f"cannot eat nuts or shellfish. {step.text('fact', step.user)}", []
    for _ in range(step.one_of(1, 2)):
        fact_id = step.write(facts_of(step).add(first))["id"]
        assert fact_id not in held, "the add has taken a corrected fact"
        note_fact(step, fact_id, first)
        text = f"{corrected} {step.text('fact', step.user)}"
        step.write(facts_of(step).update(fact_id, text=text))
        note_fact(step, fact_id, text)
        held.append(fact_id)
    step.key, step.author = None, step.one_of("ada", "bob")
    again = step.write(facts_of(step).add(first))
    step.expect((again["action"], again["id"] in held), ("add", False))
    note_fact(step, again["id"], first)
    if step.one_of(True, False):
        step.write(facts_of(step).delete(held[0]))
        note_fact(step, held[0], REMOVED)
    repeated = step.write(facts_of(step).add(first))
    step.expect((repeated["id"], repeated["action"]), (again["id"], "noop"))
    check_facts(step, step.labels, step.user)


@costly_rule
def delete_beside_an_edit(step: Step) -> None:
    """Delete a private fact while a node that is away edits it: it stays, and stays private."""
    step.key = None
    bring_back(step)
    text, edited = (f"earns {sum_}. {step.text('fact', step.user)}" for sum_ in (61_000, 63_000))
    labels = {"tags": ["private"], "metadata": {"team": "payroll"}}
    fact_id = step.write(facts_of(step).add(text, **labels))["id"]
    note_fact(step, fact_id, text)
    send_node_away(step)
    with SyncMemory.open(step.cluster.url(step.region)) as alone:
        facts = alone.session(author="nomad").space(*step.labels).facts.of(user=step.user)
        facts.update(fact_id, text=edited)
    step.region, facts = min(step.cluster.nodes), facts_of(step)
    step.write(step.one_of(facts.delete(fact_id), facts.delete_all(where={"id": fact_id})))
    place = step.place("fact", fact_id, step.user)
    seen = list(step.model.places[place])
    note_fact(step, fact_id, REMOVED)
    step.model.places[place].append(Write(edited, "nomad", step.user, 0, hides=seen))
    bring_back(step)
    fact = step.read(facts.get(fact_id))
    step.expect((fact.text, list(fact.tags), fact.metadata), (edited, *labels.values()))
    public = {"NOT": {"tags": {"contains": "private"}}}
    prompt = step.read(facts.assemble("Who earns what?", budget_tokens=4_000, where=public))
    assert edited not in prompt.text, prompt.text


@rule
def crowd_a_trusted_fact(step: Step) -> None:
    """Let a guest relate its notes to a trusted fact: its author can still replace that fact.

    The facts have a user of their own and are deleted at the end, so other rules meet none.
    """
    step.key, relation = None, step.one_of("compatible", "same", "conflicts")
    memory, number = step.cluster.nodes[step.region].memory, len(step.product.step_times_us)
    clerk = MEMORY.session(author="clerk", trust=5).space(*step.labels).facts.of(user="visitor")
    old, new = (step.write(clerk.add(f"Refunds go to {one}-{number}."))["id"] for one in "ab")

    async def crowd() -> None:
        guest = memory.session(author="guest")
        async with guest.transaction() as transaction:
            facts = transaction.space(*step.labels).facts.of(user="visitor")
            notes = [await facts.add(f"Note {at}.") for at in range(_ROOM)]
        async with guest.transaction() as transaction:
            facts = transaction.space(*step.labels).facts.of(user="visitor")
            for note in notes:
                await facts.relate(old, relation, note.id)

    step.cluster.run(crowd)
    step.write(clerk.relate(new, "replaces", old))
    step.expect(step.read(clerk.verdict(new, old)).relation, "replaces")
    assert len(step.product.embedded(clerk.get(old), step.region).verdicts) <= _ROOM
    step.expect(step.write(clerk.delete_all())["deleted"], _ROOM + 2)


@costly_rule
def edit_a_value_apart(step: Step) -> None:
    """Edit a record at a node that is away too: both edits stay, and so does their clash."""
    step.key, step.labels = None, _CARDS
    bring_back(step)
    clerk = MEMORY.session(author="clerk").space(*_CARDS)
    card = {"name": "Ada", "city": "Rome", "dose": "2 mg", "phone": "555", "pet": "cat"}
    step.write(clerk.put("card", card))
    send_node_away(step)
    with SyncMemory.open(step.cluster.url(step.region)) as alone:
        edited = {**card, "city": "Oslo", "dose": "5 mg"}
        alone.session(author="nomad").space(*_CARDS).put("card", edited)
    step.region = min(step.cluster.nodes)
    step.write(clerk.put("card", {**card, "dose": "100 mg"}))
    bring_back(step)
    card |= {"city": "Oslo", "dose": "100 mg"}
    step.expect(step.read(clerk.get("card")), card)
    card["phone"] = "556"
    step.write(clerk.put("card", dict(card)))
    (conflict,) = step.read(clerk.conflicts())
    listed = {one["author"]: one["value"] for one in conflict.siblings}
    step.expect(listed, {"clerk": card, "nomad": {**card, "dose": "5 mg"}})
    step.write(clerk.put("card", {**card, "dose": "3 mg"}))
    step.expect(list(step.read(clerk.conflicts())), [])
    step.write(clerk.delete("card"))


@costly_rule
def edit_a_file_apart(step: Step) -> None:
    """Edit a file at a node that is away too, and choose its side: the other edits stay."""
    step.key, step.labels = None, _CARDS
    bring_back(step)
    files, note = MEMORY.session(author="clerk").space(*_CARDS).files, "# Ada\n{}\n\n# Bo\n{}\n"
    step.write(files.write("doses.md", note.format("Give 2 mg", "tea")))
    send_node_away(step)
    with SyncMemory.open(step.cluster.url(step.region)) as alone:
        away = alone.session(author="nomad").space(*_CARDS).files
        away.write("doses.md", note.format("Give 5 mg", "tea"))
    step.region = min(step.cluster.nodes)
    step.write(files.write("doses.md", note.format("Give 100 mg", "milk")))
    bring_back(step)
    conflict = step.read(files.conflict("doses.md"))
    step.expect(conflict.parts, {(1,): ["Give 5 mg", "Give 100 mg"]})
    step.write(files.settle(conflict, conflict.siblings[0]["value"]))
    step.expect(step.read(files.read("doses.md")), note.format("Give 5 mg", "milk"))
    step.expect([file.path for file in step.read(files.list())], ["doses.md"])
    step.write(files.delete("doses.md"))


@rule
def write_over_a_trusted_value(step: Step) -> None:
    """Let a guest write and delete a trusted value in a space without a policy: it stays."""
    step.key, step.labels = None, _CARDS
    clerk, guest = (
        MEMORY.session(author=author, trust=trust).space(*_CARDS)
        for author, trust in (("clerk", 2), ("guest", 0))
    )
    step.write(clerk.put("account", "1111"))
    step.write(step.one_of(guest.put("account", "6666"), guest.delete("account")))
    step.expect(step.read(guest.get("account")), "1111")
    step.write(clerk.delete("account"))
    step.expect(step.read(guest.get("account")), None)


def _with_visit(card: dict[str, int]) -> dict[str, int]:
    return {**card, "visits": card["visits"] + 1}


@rule
def update_a_value(step: Step) -> None:
    """Create a value by ``update``, and change it so again."""
    step.key, step.labels = None, _CARDS
    clerk = MEMORY.session(author="clerk").space(*_CARDS)
    for visits in (1, 2):
        step.write(clerk.update("visits", _with_visit, {"visits": 0}))
        step.expect(step.read(clerk.get("visits")), {"visits": visits})
    step.write(clerk.delete("visits"))
