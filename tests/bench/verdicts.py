"""Measures what verdicts add to recall when the judge is always right, and what they cost in calls.

Each user's dialogues are written to a real memory, and ``Facts.judge`` chooses the pairs. The judge
answers from the labels of the questions: an answer replaces what is outdated, and the two answers
of a contradiction conflict. So a labelled pair that is never proposed gets no verdict. One
more run stores all labels as verdicts, to show what recall makes of them, and another one does so
for short facts of one form.

A verdict cannot help if the search finds neither fact: "Which part of town do I live in?" misses
both "rents a flat in Torry" and "bought a terraced house in Cove Bay". Without a judge, a
contradiction is missed if one side shares no word with the question, such as "he's my only one" for
"How many children does Bashir have?".
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import combinations, product
from time import process_time
from typing import Any

from threadpoolctl import threadpool_limits

from crdtmem import Fact, Facts, Memory, PairScreen
from tests.bench.report import Row
from tests.recall.dialogues import HITS, TUNED, Talks, talks
from tests.recall.short_facts import ShortFacts, short_facts

NEWER_FIRST_MISSED_LIMIT = 0.10
UNJUDGED_MISSED_LIMIT = 0.55
SCREEN_ASKED_LIMIT = 0.5
SCREEN_LOST_LIMIT = 0.05


def labels_of(each: Talks) -> dict[frozenset[int], str]:
    """Return the relation of each labelled pair of texts, by their numbers."""
    labels: dict[frozenset[int], str] = {}
    for question in each.questions:
        if question.kind == "contradiction":
            labels |= dict.fromkeys(map(frozenset, combinations(question.answer, 2)), "conflicts")
        elif question.kind == "current":
            pairs = product(question.answer, question.outdated)
            labels |= dict.fromkeys(map(frozenset, pairs), "replaces")
    return labels


async def written(memory: Memory, each: Talks) -> Facts:
    """Write the texts of a user as facts, each with its number as metadata."""
    for text in each.texts:
        scope = {"user": each.name, **({"session": text.thread} if text.thread else {})}
        facts = memory.session(author=text.speaker).space("talks").facts.of(**scope)
        await facts.add(text.text, key=text.key, valid_at=text.since_us, metadata={"n": text.dot})
    return memory.space("talks").facts.of(user=each.name)


async def _judged(
    each: Talks, nearest: int | None, found: dict[str, list[float]], pairs: list[Any]
):
    labels = labels_of(each)

    async def by_labels(earlier: Fact, later: Fact) -> str:
        relation = labels.get(frozenset(fact.metadata["n"] for fact in (earlier, later)))
        pairs.append((earlier, later, relation is not None))
        return relation or "compatible"

    async with await Memory.open("memory:") as memory:
        facts = await written(memory, each)
        if nearest:
            counts = await facts.judge(by_labels, nearest=nearest)
            found["calls"].append(counts.calls / counts.facts)
            found["proposed"].append((counts.calls - counts.verdicts["compatible"]) / len(labels))
        elif nearest == 0:
            held = {fact.metadata["n"]: fact async for fact in facts.every()}
            for pair, relation in labels.items():
                earlier, later = sorted(map(held.get, pair), key=lambda fact: fact.valid_at_us)
                await facts.relate(later, relation, earlier)
        await facts.recall("a question that fills the index", at_least=await memory.joined())
        for question in each.questions:
            began_s = process_time()
            hits = [hit.fact.metadata["n"] for hit in await facts.recall(question.text, count=HITS)]
            found["ms"].append(1000 * (process_time() - began_s))
            share = len(question.answer.intersection(hits)) / len(question.answer)
            if question.kind == "current":
                first = [n for n in hits if n in question.answer | question.outdated][:1]
                found["newer first"].append(float(first != [] and first[0] in question.answer))
            found[question.kind].append(
                float(share == 1) if question.kind == "contradiction" else share
            )


def measure(users: list[Talks], nearest: int | None) -> tuple[dict[str, float], list[Any]]:
    """Return the mean of each measure, and all judged pairs with whether they are findings.

    With ``nearest`` 0 all labels are stored as verdicts, and with ``None`` none is.
    """
    found: dict[str, list[float]] = defaultdict(list)
    pairs: list[Any] = []
    # Idle threads of BLAS spin for a while, which would count as processor time of the searches.
    with threadpool_limits(1):
        for each in users:
            asyncio.run(_judged(each, nearest, found, pairs))
    return {name: sum(values) / len(values) for name, values in found.items()}, pairs


async def first_places_judged(short: ShortFacts) -> dict[str, float]:
    """Return the share of each kind of question whose first hit is the newest answer.

    A verdict says of each fact that it replaces the one before it on its matter.
    """
    found: dict[str, list[bool]] = defaultdict(list)
    async with await Memory.open("memory:") as memory:
        facts, latest = memory.space("short").facts.of(user="all"), {}
        for text in short.texts:
            await facts.add(text.text, key=text.key, metadata={"n": text.dot})
        held = {fact.metadata["n"]: fact async for fact in facts.every()}
        for text in short.texts:
            if earlier := latest.get(short.matters[text.key]):
                await facts.relate(held[text.dot].id, "replaces", earlier)
            latest[short.matters[text.key]] = held[text.dot].id
        await facts.recall("a question that fills the index", at_least=await memory.joined())
        for question, kind, answer in short.questions:
            found[kind].append((await facts.recall(question))[0].fact.metadata["n"] == answer)
    return {kind: sum(each) / len(each) for kind, each in sorted(found.items())}


def short_facts_judged() -> list[Row]:
    """Return how often the newest answer is not first among short facts with all verdicts."""
    rows = []
    for kind, first in asyncio.run(first_places_judged(short_facts(3))).items():
        limit = None if kind.endswith("words") else NEWER_FIRST_MISSED_LIMIT
        name = f"not first, short facts with all labels: {kind}"
        rows.append(Row(name, 1 - first, "of questions", "limit", limit))
    return rows


def screened(learned: list[Any], tried: list[Any]) -> tuple[float, float]:
    """Return the share of pairs that a screen passes, and that of the findings which it loses."""
    screen, asked, lost = PairScreen(), 0, 0
    for pair in learned:
        screen.learn(*pair)
    for earlier, later, is_finding in tried:
        if screen.passes(earlier, later):
            screen.learn(earlier, later, is_finding)
            asked += 1
        else:
            lost += is_finding
    return asked / len(tried), lost / sum(is_finding for *_, is_finding in tried)


def verdicts() -> list[Row]:
    """Return the rows for the held-out users; the screen learns from the tuned ones."""
    english = [each for each in talks() if each.language == "en"]
    held_out = [each for each in english if each.name not in TUNED]
    rows, pairs = [], {}
    ways = {None: "no judge", 0: "all labels", 3: "3 nearest judged", 10: "10 nearest judged"}
    for nearest, how in ways.items():
        found, pairs[nearest] = measure(held_out, nearest)
        extra = {name: round(value, 2) for name, value in found.items()}
        name = f"missed, held out, {how}: what holds now, before what is outdated"
        missed = 1 - found["newer first"]
        limit = UNJUDGED_MISSED_LIMIT if nearest is None else NEWER_FIRST_MISSED_LIMIT
        rows.append(Row(name, missed, "of questions", "limit", limit, extra=extra))
    _, learned = measure([each for each in english if each.name in TUNED], 3)
    asked, lost = screened(learned, pairs[3])
    return [
        *rows,
        *short_facts_judged(),
        Row("screen, held out: pairs asked", asked, "of pairs", "limit", SCREEN_ASKED_LIMIT),
        Row("screen, held out: findings lost", lost, "of findings", "limit", SCREEN_LOST_LIMIT),
    ]
