"""Rules for spaces that keep their facts per user, and for the move of a space's facts there.

The model knows neither: where a fact lies must change no answer. So these rules also look into the
nodes, to make sure that the facts do lie in their users' spaces.
"""

from __future__ import annotations

from typing import Any

from crdtmem import Policy
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from tests.product_model.calls import MEMORY, items, plain
from tests.product_model.model import REMOVED
from tests.product_model.rules.facts import add_fact, check_facts, compare_facts, note_fact
from tests.product_model.rules.operation import bring_back
from tests.product_model.step import Step, rule
from tests.product_model.stories import PERSONS


def _ids_in(step: Step, space: SpaceName) -> set[str]:
    """Return the ids of the facts that the node of the step holds in one table."""

    def ids() -> set[str]:
        table = step.cluster.nodes[step.region].memory.engine.state.find(space, FACT)
        return set() if table is None else set(table.view().slots)

    return step.cluster.run(ids)


def _note_per_user(step: Step, **more: Any) -> None:
    """Note that the step's space keeps its facts per user."""
    step.model.choose(step.labels, {"facts_per_user": True, **more})
    step.product.has_new_policy = True


@rule
def keep_facts_per_user(step: Step) -> None:
    """Turn the setting on: a new fact lies in its user's space, and the older ones still show."""
    step.key = None
    step.write(step.space.set_policy(Policy(facts_per_user=True, below=False)))
    _note_per_user(step, below=False)
    fact_id = add_fact(step, "collects stamps.")
    if step.place("fact", fact_id, step.user).space == step.labels:
        own_table = _ids_in(step, user_space(step.labels, step.user))
        assert fact_id in own_table - _ids_in(step, step.labels)
    assert step.labels in step.read(MEMORY.spaces())
    assert user_space(step.labels, step.user) not in step.read(MEMORY.spaces())
    check_facts(step, step.labels, step.user)


@rule
def list_everybody(step: Step) -> None:
    """Ask about the facts of all users, of some by a filter, and for a fact by its id alone."""
    facts = step.space.facts
    found = step.read(items(facts.every(everybody=True)))
    for user in PERSONS:
        own = [fact for fact in found if fact.user == user]
        compare_facts(step, own, step.model.only(step.labels), step.labels, user)
    step.expect(step.read(facts.count(everybody=True)), len(found))
    first = step.read(facts.get_all(everybody=True, limit=2))
    step.expect([fact.id for fact in first], [fact.id for fact in found[:2]])
    named = {step.user, step.one_of(*PERSONS)}
    either = {"OR": [{"user": user} for user in sorted(named)]}
    where = step.one_of(either, {"AND": [{"user": {"in": sorted(named)}}]})
    theirs = [fact.id for fact in found if fact.user in named]
    listed = step.read(items(facts.every(where=where, everybody=True)))
    step.expect([fact.id for fact in listed], theirs)
    step.expect(step.read(facts.count(where=where, everybody=True)), len(theirs))
    for fact in found[-1:]:
        alone = step.read(facts.get(fact.id))
        step.expect(plain(alone) | {"context": None}, plain(fact))


def _answers(step: Step) -> Any:
    """Return all facts of the step's space with their histories, which a move must not change."""
    facts, ask = step.space.facts, step.product.embedded
    found = ask(items(facts.every(everybody=True)), step.region)
    histories = [ask(facts.history(fact.id), step.region).versions for fact in found]
    return plain([found, histories])


@rule
def move_facts(step: Step) -> None:
    """Move all facts of the space into their users' spaces; the move waits for every member."""
    bring_back(step)
    add_fact(step, "keeps bees.")
    held = {user: step.model.stored_facts(step.labels, user).keys() for user in PERSONS}
    in_main = _ids_in(step, step.labels) & {name for names in held.values() for name in names}
    before, had_policy = _answers(step), step.model.policy(step.labels).get("facts_per_user")
    planned = step.read(MEMORY.move_facts(step.labels, dry_run=True), role="operator")
    moved = step.write(MEMORY.move_facts(step.labels), role="operator")
    if not had_policy:
        _note_per_user(step)
    step.expect((planned.moved, moved["moved"], moved["remaining"]), (len(in_main),) * 2 + (0,))
    step.expect(_answers(step), before)
    for region in step.cluster.nodes:
        step.region = region
        for user, names in held.items():
            assert names <= _ids_in(step, user_space(step.labels, user))
            assert not names & _ids_in(step, step.labels)
    list_everybody(step)


@rule
def spread_users(step: Step) -> None:
    """Add a fact in its user's group, which may be a second place for all later rules."""
    spread, authored, main = step.space.spread_facts, step.authored.spread_facts, step.labels
    text = f"grows tomatoes. {step.text('fact', step.user)}"
    added = step.write(authored.of(user=step.user).add(text))
    # After the write, which a key for other spaces is refused: ``group_of`` asks no node.
    groups = {user: tuple(step.read(spread.group_of(user))) for user in PERSONS}
    step.cluster.has_groups = True
    step.labels = groups[step.user]
    note_fact(step, added["id"], text)
    check_facts(step, step.labels, step.user)
    found = step.read(spread.get_all(everybody=True, limit=1_000))
    for user, group in groups.items():
        compare_facts(step, [fact for fact in found if fact.user == user], step.model, group, user)
    step.expect(step.read(spread.count(everybody=True)), len(found))
    step.expect(found[0].id, added["id"])
    own = {"user": step.user}
    hits = step.read(spread.recall(text, where=own, count=100, everybody=True)).hits
    assert added["id"] in [hit.fact.id for hit in hits]
    check_facts(step, main, step.user)
    assert added["id"] in step.model.facts(main, step.user)
    if step.one_of(False, True):
        gone = authored.delete_all(where={"id": added["id"]}, everybody=True)
        step.expect(step.write(gone)["deleted"], 1)
        note_fact(step, added["id"], REMOVED)
        check_facts(step, step.labels, step.user)
