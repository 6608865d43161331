"""Rules for facts, their conflicts and instructions, for recall and for prompts."""

from __future__ import annotations

import zlib
from dataclasses import replace
from typing import Any

from crdtmem import LastEvents
from crdtmem.api.facts.decision import DEFAULT_POLICY
from tests.product_model.answers import differences
from tests.product_model.calls import IT, MEMORY, items, plain, within
from tests.product_model.doors.mcp import STREAM
from tests.product_model.model import REMOVED, Model, Place, Space
from tests.product_model.step import Step, rule
from tests.product_model.stories import ADDITIONS, changes_of


def facts_of(step: Step, trust: int = 0) -> Any:
    """Return the facts of the step's user, in a session of its author."""
    session = MEMORY.session(author=step.author, **({"trust": trust} if trust else {}))
    return session.space(*step.labels).facts.of(user=step.user)


def compare_facts(step: Step, found: Any, model: Model, space: Space, user: str) -> None:
    """Compare all facts of a user with a model: their ids and the texts of all their claims."""
    shown = {fact.id: sorted({str(claim) for claim in fact.claims or [fact]}) for fact in found}
    held = model.facts(space, user)
    step.expect(shown, {name: sorted(set(texts)) for name, texts in held.items()})
    for fact in found:
        current = model.current(Place(space, "fact", fact.id, user))
        assert str(fact) in current or fact.contested, (fact, current)
        assert len(set(current)) > 1 or not fact.contested, (fact, current)


def check_facts(step: Step, space: Space, user: str) -> None:
    found = step.read(MEMORY.space(*space).facts.of(user=user).get_all())
    compare_facts(step, found, step.model, space, user)
    compare_verdicts(found, step.model, space, user)


def compare_verdicts(found: Any, model: Model, space: Space, user: str) -> None:
    shown = {(fact.id, one.fact_id): one.relation for fact in found for one in fact.verdicts}
    certain, possible = model.verdicts(space, user)
    assert certain.items() <= shown.items() <= possible.items(), (certain, shown, possible)


def note_fact(step: Step, fact_id: str, text: str, *, trust: int = 0, beside: bool = False) -> None:
    write = step.written(text, "" if text == REMOVED else step.user, trust)
    step.model.write(step.place("fact", fact_id, step.user), write, beside=beside)


def _tagged(step: Step, statement: str) -> str:
    # Recall would take a tag at the beginning for the subject of the statement.
    return f"{statement} {step.text('fact', step.user)}"


def add_fact(step: Step, statement: str, **said: Any) -> str:
    text = _tagged(step, statement)
    added = step.write(facts_of(step).add(text, **said))
    assert added["action"] == ("update" if added["id"] in _held(step) else "add"), added
    note_fact(step, added["id"], text)
    return added["id"]


def _held(step: Step) -> dict[str, list[str]]:
    return step.model.facts(step.labels, step.user)


def _plain_facts(step: Step) -> list[str]:
    """Return the ids of the facts that are sentences; other rules keep the homes to themselves."""
    return [name for name, texts in _held(step).items() if " lives_in " not in texts[0]]


@rule
def tell_a_change(step: Step) -> None:
    """Add a statement and the later one that outdates it, then ask about them."""
    change = step.one_of(*changes_of(step.user))
    add_fact(step, change.before)
    add_fact(step, change.after)
    ask_everywhere(step, change.question)


@rule
def tell_an_addition(step: Step) -> None:
    """Add a statement and a later one that adds to it; neither may count as replaced."""
    told = step.one_of(*ADDITIONS)
    pair = add_fact(step, told.before), add_fact(step, told.after)
    hits = step.read(facts_of(step).recall(told.question)).hits
    assert pair not in [(hit.instead_of, hit.fact.id) for hit in hits]
    ask_everywhere(step, told.question)


@rule
def ask_in_another_script(step: Step) -> None:
    """A fact without spaces is found by a word that it shares with the question."""
    statement, question = step.one_of(
        ("膝盖不好", "我的膝盖怎么了?"),
        ("家賃は900ユーロ", "家賃はいくら?"),
        ("แพ้ถั่วลิสง", "ฉันแพ้ถั่วไหม"),
    )
    name = add_fact(step, statement)
    hits = step.read(facts_of(step).recall(question, count=100)).hits
    assert [hit.weak for hit in hits if hit.fact.id == name] == [False], hits
    ask_everywhere(step, question)


@rule
def ask_by_date(step: Step) -> None:
    """A question for a month finds what held from then on, although they share no word."""
    name = add_fact(step, "Painted the fence.", valid_at="2019-05-12T12:00:00Z")
    question = step.one_of("What happened in May 2019?", "Was war im Mai 2019?", "2019年5月")
    hits = step.read(facts_of(step).recall(question, count=100)).hits
    assert [hit.weak for hit in hits if hit.fact.id == name] == [False], hits
    ask_everywhere(step, question)


@rule
def add_fact_with_details(step: Step) -> None:
    details = {
        "confidence": 0.75,
        "source": "a call",
        "tags": ["pinned"],
        "metadata": {"page": 3},
        "evidence": ["mail:17"],
        "valid_at": "2025-03-01T12:00:00Z",
        "invalid_at": "2125-03-01T12:00:00Z",
        "ttl_ms": 86_400_000,
    }
    said = {name: value for name, value in details.items() if step.one_of(True, False)}
    # A dated value contests an undated one, where the model would replace it.
    key = step.one_of({}, {"key": "dated diet" if "valid_at" in said else "diet"})
    fact_id = add_fact(step, step.one_of(*changes_of(step.user)).after, **said, **key)
    fact = step.read(facts_of(step).get(fact_id))
    step.expect((fact.author, fact.about, fact.user), (step.author, (step.user,), step.user))
    step.expect((fact.confidence, fact.source), (said.get("confidence"), said.get("source")))


@rule
def confirm_fact(step: Step) -> None:
    """State a known fact again, perhaps as another author."""
    text = _tagged(step, step.one_of(*changes_of(step.user)).before)
    facts = step.one_of(facts_of(step), facts_of(step).decided_by(DEFAULT_POLICY))
    fact_id = step.write(facts.add(text))["id"]
    note_fact(step, fact_id, text)
    step.key, step.author = None, step.one_of("ada", "bob")
    again = step.write(facts_of(step).add(text))
    step.expect((again["id"], again["action"]), (fact_id, "noop"))
    note_fact(step, fact_id, text, beside=True)
    assert step.author in step.read(facts_of(step).get(fact_id)).authors


@rule
def delete_one_of_two_sources(step: Step) -> None:
    """A second source mentions a lasting fact with a lifetime, and is deleted."""
    kept, dropped = "the handbook", "a newsletter"
    fact_id, facts = add_fact(step, "gets refunds in five days.", source=kept), facts_of(step)
    step.write(facts.add(_held(step)[fact_id][0], source=dropped, ttl_ms=86_400_000))
    step.expect(step.read(facts.get(fact_id)).expires_at_us, None)
    for source in (kept, dropped):
        found = step.read(facts.get_all(where={"source": source, "id": fact_id}))
        step.expect([fact.id for fact in found], [fact_id])
    step.write(facts.delete_all(where={"source": dropped}))
    step.expect(step.read(facts.get(fact_id)).source, kept)


@rule
def backfill_fact(step: Step) -> None:
    """A statement about an earlier time leaves the fact under its key."""
    change = step.one_of(*changes_of(step.user))
    fact_id = add_fact(step, change.after, key="job", valid_at="2024-05-01T12:00:00Z")
    old = step.write(facts_of(step).add(change.before, key="job", valid_at="2019-05-01T12:00:00Z"))
    step.expect((old["id"], old["action"]), (fact_id, "noop"))
    check_facts(step, step.labels, step.user)


@rule
def plan_a_move(step: Step) -> None:
    """State a present home and one that begins after the run, in either order."""
    family, facts = f"{step.user}'s family", facts_of(step)
    for is_upcoming in step.one_of((True, False), (False, True)):
        home = step.text("fact", step.user)
        dates = {"valid_at": "2125-03-01T12:00:00Z"} if is_upcoming else {}
        fact_id = step.write(facts.set(family, "lives_in", home, **dates))["id"]
        write = step.written(f"{family} lives_in {home}", step.user, 0)
        write.is_upcoming = is_upcoming
        step.model.write(step.place("fact", fact_id, step.user), write)
        check_facts(step, step.labels, step.user)
    ask_everywhere(step, "Where does the family live?")


@rule
def update_or_delete_fact(step: Step) -> None:
    fact_id = step.one_of(*(_plain_facts(step) or [add_fact(step, "has a dog.")]))
    if step.one_of(True, False):
        text = _tagged(step, step.one_of(*changes_of(step.user)).after)
        step.expect(step.write(facts_of(step).update(fact_id, text=text))["action"], "update")
        note_fact(step, fact_id, text)
    else:
        by_filter = step.one_of(True, False)
        facts = facts_of(step)
        step.write(facts.delete_all(where={"id": fact_id}) if by_filter else facts.delete(fact_id))
        note_fact(step, fact_id, REMOVED)
    step.read(facts_of(step).get(fact_id))
    step.read(facts_of(step).history(fact_id), may=step.gaps)
    check_facts(step, step.labels, step.user)


@rule
def disagree(step: Step) -> None:
    """Let an author of low trust contradict a trusted one; perhaps settle the conflict."""
    trusted, other = step.text("fact", step.user), step.text("fact", step.user)
    fact_id = step.write(facts_of(step, trust=1).set(step.user, "lives_in", trusted))["id"]
    note_fact(step, fact_id, f"{step.user} lives_in {trusted}", trust=1)
    before = step.cluster.settle()
    step.key, step.author = None, "bob" if step.author == "ada" else "ada"
    facts = facts_of(step)
    step.write(facts.set(step.user, "lives_in", other))
    note_fact(step, fact_id, f"{step.user} lives_in {other}")
    (fact,) = step.read(facts.conflicts())
    step.expect((fact.id, fact.contested), (fact_id, True))
    feed = within(facts.disagreements(after=before), items(IT, 1))
    ((opened,),) = step.read(feed)
    step.expect((opened.kind, opened.id), ("opened", fact_id))
    ask_everywhere(step, "Where does the user live?")
    if step.one_of(True, False):
        (claim,) = [claim for claim in fact.claims if claim.object == other]
        step.write(facts_of(step, trust=1).resolve(fact_id, dot=claim.dot))
        note_fact(step, fact_id, str(claim), trust=1)
    check_facts(step, step.labels, step.user)


@rule
def change_instruction(step: Step) -> None:
    """Add a fact under an instruction, and then outdate the instruction."""
    instructions, texts = step.space.facts.instructions, step.model.instructions[step.labels]
    step.key = None
    for is_first in (True, False):
        text = f"Answer in {len(texts) + 1} sentences."
        version = step.write(instructions.write("triage", text))["version"]
        texts.append(text)
        if is_first:
            fact_id = add_fact(step, "wants short answers.", instruction=("triage", version))
    step.expect([one.text for one in step.read(instructions.versions("triage"))], texts)
    step.expect(
        step.read(instructions.current("triage")), step.read(instructions.require("triage"))
    )
    step.expect(step.read(instructions.names()), ["triage"])
    drifted = [fact.id for fact in step.read(facts_of(step).drift())]
    assert fact_id in drifted
    found = step.read(facts_of(step).get_all(where=step.read(facts_of(step).drift_filter())))
    step.expect([fact.id for fact in found], drifted)


@rule
def list_facts(step: Step) -> None:
    facts, held = facts_of(step), _held(step)
    compare_facts(step, step.read(items(facts.every())), step.model, step.labels, step.user)
    step.expect(step.read(facts.count()), len(held))
    step.expect(len(step.read(facts.get_all(limit=2))), min(2, len(held)))
    for fact_id in _plain_facts(step)[:1]:
        found = step.read(facts.search(held[fact_id][0].split()[-1]))
        step.expect([fact.id for fact in found], [fact_id])


@rule
def ask(step: Step) -> None:
    ask_everywhere(step, step.one_of(*changes_of(step.user)).question)


def ask_everywhere(step: Step, question: str) -> None:
    """Recall at every node, and assemble a prompt with the last events."""
    facts, held = facts_of(step), _held(step)
    asked = step.one_of({}, {}, {"count": 3}, {"weights": {"trust": 500, "confidence": 500}})
    hits = step.read(facts.recall(question, **asked)).hits
    assert bool(hits) == bool(held), (hits, held)
    for hit in hits:
        assert str(hit.fact) in held.get(hit.fact.id, ()), f"the model lacks {hit}"
    related = step.product.embedded(facts.recall(question, **asked, min_score=0), step.region).hits
    if not any(hit.fact.verdicts or hit.fact.trust for hit in hits):
        step.expect([hit.fact.id for hit in related], [hit.fact.id for hit in hits if not hit.weak])
    for region in step.cluster.nodes:
        there = step.product.embedded(facts.recall(question, **asked), region).hits
        wrong = list(differences(_ranking(hits), _ranking(there)))
        assert not wrong, f"{region} recalls otherwise than {step.region}: {wrong}"
    events = step.read(step.space.stream(STREAM).view(LastEvents(5)))
    budget = step.one_of(20, 400, 4_000)
    with_events = step.one_of({}, {"events": events}, {"events": events})
    check_prompt(step, facts.assemble(question, budget_tokens=budget, **with_events), budget)
    check_whole_prompt(step, question, step.user)
    _check_account(step, question, budget)
    check_reranking(step, facts, question)


def _by_letters(_: str, texts: list[str]) -> list[int]:
    """Score texts in a way that has nothing to do with the question."""
    return [zlib.crc32(text.encode()) for text in texts]


def check_reranking(step: Step, facts: Any, question: str) -> None:
    """A reranker only orders the plain candidates, and lifts no fact above its replacement."""
    candidates = {hit.fact.id: hit for hit in step.read(facts.recall(question, count=30)).hits}
    hits = step.read(facts.recall(question, count=5, rerank=_by_letters)).hits
    step.expect(len(hits), min(5, len(candidates)))
    step.expect([hit.weak for hit in hits], sorted([hit.weak for hit in hits]))
    searched, ids = [*candidates], [hit.fact.id for hit in hits]
    for at, hit in enumerate(hits):
        step.expect(hit.fact, replace(candidates[hit.fact.id].fact, context=hit.fact.context))
        assert abs(hit.score - sum(hit.parts.values())) < 1e-6, hit.parts
        ahead = searched[: searched.index(hit.fact.id)]
        assert {*hit.fact.replaced_by} & {*ahead} <= {*ids[:at]}, (hits, searched)


def check_whole_prompt(step: Step, question: str, user: str) -> None:
    """With room for all, a prompt says each fact of a user unless a verdict replaces or repeats it.

    Whatever their wording, no other fact is called outdated.
    """
    facts = step.space.facts.of(user=user)
    prompt = step.read(facts.assemble(question, budget_tokens=1_000_000, count=500))
    _, verdicts = step.model.verdicts(step.labels, user)
    judged = {name for (name, _), relation in verdicts.items() if relation != "replaces"}
    for name, claims in step.model.facts(step.labels, user).items():
        lines = [line for line in prompt.text.splitlines() if line[2:].startswith(tuple(claims))]
        if name not in judged:
            assert lines, f"{claims} has no line in {prompt.text}"
            assert not all(line.endswith("outdated)") for line in lines), lines
    for one in prompt.left_out:
        assert (one.reason, one.id in judged) in (("replaced", True), ("same", True)), one
    step.expect(prompt.degraded, "")


def _check_account(step: Step, question: str, budget: int) -> None:
    """Each hit is said by a prompt, or is listed once with a reason."""
    hits = step.read(facts_of(step).recall(question, count=7)).hits
    prompt = step.read(facts_of(step).assemble(question, budget_tokens=budget, count=7))
    listed = [one.id for one in (*prompt.facts, *prompt.quoted, *prompt.left_out)]
    step.expect(sorted(listed), sorted([hit.fact.id for hit in hits]))
    assert prompt.cut or all(str(fact) in prompt.text for fact in (*prompt.facts, *prompt.quoted))


def check_prompt(step: Step, assemble: Any, budget: int) -> Any:
    prompt = step.read(assemble)
    assert prompt.tokens <= budget, prompt
    for word, tag in step.model.tags_in(prompt.text).items():
        if tag.is_undone:
            step.product.report(f"undone {tag.origin} is in a prompt", f"{word} in {prompt.text}")
    return prompt


def _ranking(hits: Any) -> Any:
    return plain([(hit.fact.id, hit.score, hit.parts, hit.instead_of) for hit in hits])
