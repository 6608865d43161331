"""Measures what a team's planner is told when agents disagree.

``answers`` has five systems' answers to 600 questions, which people have judged. Each system is an
agent in one of three simulated regions. The planner asks each question, and the first text of that
topic's line is scored, beside the last write and the most frequent text.

``updates`` and ``sides`` use made-up findings: one report every six hours, and topics with many
sides. The latter times ``before`` for changing questions: as it is, after a write, and uncached.
"""

from __future__ import annotations

import gzip
import json
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median
from typing import Any, Final, Self

from crdtmem import AgentMemory, Team
from crdtmem.teams.topic_reader import TopicCache
from crdtmem.testing import Regions
from tests.bench.report import Row, show_progress
from tests.support.capabilities import SHARED_DATA
from tests.support.processes import NodeProcess

_REGIONS: Final = "eu", "us", "ap"
_BEGINNING: Final = 60
"""A text counts as shown if its line has so many of its first characters."""
_UNRELATED: Final = (
    "Please reformat this spreadsheet.",
    "Reset my password.",
    "Thanks, carry on.",
    "Draft a polite reminder about the unpaid invoice.",
)


@dataclass(frozen=True)
class Plan:
    """The parts to run, the number of real questions, and the number of made-up topics."""

    only: str = "answers,updates,sides"
    questions: int = 600
    topics: int = 50

    @classmethod
    def quick(cls) -> Self:
        """Return a plan that takes some seconds."""
        return cls(questions=40, topics=8)


def _fleet(stack: ExitStack) -> tuple[Regions, list[AgentMemory]]:
    regions = stack.enter_context(Regions(*_REGIONS))
    memories = [AgentMemory(regions.shared(name), team="scouts") for name in _REGIONS]
    return regions, [*map(stack.enter_context, memories)]


def _most_frequent(findings: list[dict[str, Any]]) -> dict[str, Any]:
    counts = Counter(one["text"] for one in findings)
    return max(reversed(findings), key=lambda one: counts[one["text"]])


def _true_texts(case: dict[str, Any]) -> list[str]:
    return [one["text"].strip() for one in case["findings"] if one["true"]]


def _scored(memory: AgentMemory, case: dict[str, Any]) -> tuple[bool, bool]:
    """Return whether the first text of a topic's line is true, and whether any of its texts is."""
    told = memory.of(author="planner").before(case["topic"]).findings
    true = _true_texts(case)
    for fact, line in zip(told.facts, told.text.splitlines(), strict=True):
        if fact.id == case["id"]:
            unquoted = line.replace('\\"', '"')
            return fact.text in true, any(one[:_BEGINNING] in unquoted for one in true)
    return False, False


def _answers(plan: Plan) -> Iterator[Row]:
    path = SHARED_DATA / "answers" / "answers.jsonl.gz"
    if not path.exists():
        raise SystemExit(f"{path} is missing; --only updates,sides needs no data")
    with gzip.open(path, "rt", encoding="utf-8") as file, ExitStack() as stack:
        cases = [*map(json.loads, file)][: plan.questions]
        regions, memories = _fleet(stack)
        agents = sorted({one["agent"] for case in cases for one in case["findings"]})
        for case in cases:
            for one in case["findings"]:
                chat = memories[agents.index(one["agent"]) % len(memories)].of(author=one["agent"])
                case["id"] = chat.share(one["text"], topic=case["topic"])
                regions.advance(ms=10)
        regions.converge()
        equal = AgentMemory(regions.shared("eu"), team=Team("scouts", by_record=False))
        plain = [_scored(memories[0], case) for case in cases]
        with equal:
            unweighed = [_scored(equal, case) for case in cases]
        facts = regions.sync("us").space("teams", "scouts").facts.of(agent="scouts")
        got = [facts.get(case["id"]).text in _true_texts(case) for case in cases]
        tokens = [memories[0].of().before(one).findings.tokens for one in _UNRELATED]
    last = 100 * mean(not case["findings"][-1]["true"] for case in cases)
    frequent = 100 * mean(not _most_frequent(case["findings"])["true"] for case in cases)
    wrong, equally = (100 * mean(not first for first, _ in some) for some in (plain, unweighed))
    yield Row("first value is wrong", wrong, "%", "last write", last)
    yield Row("first value is wrong", wrong, "%", "majority", frequent)
    yield Row("first value is wrong, facts.get", 100 - 100 * mean(got), "%", "last write", last)
    yield Row("first value is wrong, equal weights", equally, "%", "last write", last)
    reported = sum(any(one["true"] for one in case["findings"]) for case in cases)
    yield Row("no true value is shown", 100 - 100 * sum(has for _, has in plain) / reported, "%")
    yield Row("findings for an unrelated request", mean(tokens), "tokens")


def _updates(plan: Plan) -> Iterator[Row]:
    disputes = []
    with ExitStack() as stack:
        regions, memories = _fleet(stack)
        for number in range(2 * plan.topics):
            site = memories[number % len(memories)].of(author=f"site {number % 16}")
            site.share(f"{number * 7 % 11} degrees", topic="temperature in Oslo")
            regions.advance(ms=6 * 3_600_000)
            disputes.append("contested" in memories[0].of().before("How warm is Oslo?").text)
    yield Row("updates shown as disputes", 100 * mean(disputes[1:]), "%")


def _report(memory: AgentMemory, port: int, scout: int) -> None:
    memory.of(author=f"scout {scout}").share(f"ships wait {scout} hours", topic=f"port {port}")


def _sides_at(url: str, where: str, topics: int) -> Iterator[Row]:
    with ExitStack() as stack:
        memories = {n: AgentMemory(url, team=f"of {n}", timeout_ms=120_000) for n in (4, 60)}
        for sides, memory in memories.items():
            stack.enter_context(memory)
            for number in range(topics * sides):
                _report(memory, *divmod(number, sides))
        for case in ("", ", after a write", ", first prompt"):
            times_ms: dict[int, list[float]] = {sides: [] for sides in memories}
            for port in [*range(topics)] * 3:
                for sides, memory in memories.items():
                    if "write" in case:
                        _report(memory, port, 0)
                    elif case:
                        memory.parts.team.topics = TopicCache(topics)
                    began_s = time.perf_counter()
                    memory.of(author="planner").before(f"How long is the wait at port {port}?")
                    times_ms[sides].append(1_000 * (time.perf_counter() - began_s))
            name = f"before with 60 sides, {where}{case}"
            yield Row(name, median(times_ms[60]), "ms", "4 sides", median(times_ms[4]), 0.5)


def _sides(plan: Plan) -> Iterator[Row]:
    yield from _sides_at("memory:", "embedded", plan.topics)
    with tempfile.TemporaryDirectory() as folder, NodeProcess(Path(folder)) as node:
        yield from _sides_at(node.url, "through a node", plan.topics)


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the parts of a plan."""
    parts, rows = {"answers": _answers, "updates": _updates, "sides": _sides}, []
    for name in plan.only.split(","):
        show_progress(name)
        rows += parts[name](plan)
    return rows, {"questions": plan.questions, "topics": plan.topics}
