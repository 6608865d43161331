"""Measures the share of an agent's default prompts that lack the memory which a message needs.

Every prompt comes from ``Conversation.before``, in a new conversation, and only its text is judged.
``--only`` chooses among the parts ``tuning`` (the default) and ``held-out``, the extractors
``right``, ``wrong``, ``none``, ``missing`` and ``turns``, and the scenes ``months``, ``remarks``
and ``questions``. ``--show`` prints the prompts.

The suite prints the share of faulty prompts, while docs/benchmarks.md gives the share that contain
the memory. With wrong marks, a fifth of all facts get another kind, so many trivial facts are
marked ``always``. In the recorded run, the 10 changes took 14 extractor calls.

Filler turns come from LoCoMo and tau-bench's airline chats (see ``prompts_data``), and the last of
the 2,000 repeat the first. The questions are those in LoCoMo that one turn answers. A
conversation's second speaker is stored as the assistant, although these replies are shorter than an
assistant's and answer more questions.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count, cycle, islice, product
from random import Random
from statistics import mean, median
from typing import Any

import crdtmem
from crdtmem import AgentMemory
from tests.bench.prompts_data import (
    CASES,
    MARKS,
    NAME,
    History,
    Turn,
    entries_of,
    filler_of,
    sessions_of,
    statement,
    talks_of,
)
from tests.bench.report import Row, show_progress
from tests.support.capabilities import SHARED_DATA
from tests.support.memories import fresh_url, opened

LIMITS = {
    "no rule after 300 turns": 0.0,
    "no rule after 2,000 turns": 0.0,
    "no preference after 300 turns": 0.1,
    "no preference after 2,000 turns": 0.4,
    "outdated statement, unmarked": 0.2,
    "no evidence after a follow-up": 0.2,
    "no evidence for a question": 0.27,  # What a single search for the question misses.
}
"""The highest share of faulty prompts that passes, with right marks."""

_SCENES = ("months", "remarks", "questions")
_FOLLOW_UPS = ("Yes, please.", "Sure, go ahead.", "OK, do that", "Yes, look it up.")
_DAY_US = 86_400_000_000
_DAYS = 180
_SESSION_TURNS = 20
_TURNS_AFTER_CHANGES = 100
_TURNS_PER_REMARK = 8


@dataclass(frozen=True)
class Plan:
    """The sizes of a run."""

    turns: tuple[int, ...] = (300, 2_000)
    questions: int = 60
    only: str = ""
    show: bool = False

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in seconds, to try the benchmark itself."""
        return cls((300,), 6, "right")

    def chosen(self, names: Collection[str]) -> list[str]:
        """Return those of some names that ``only`` lists."""
        return [name for name in names if name in self.only.split(",")]


def has(prompt: str, *texts: str) -> bool:
    """Return whether a prompt has one of some texts whole, however it quotes and escapes them."""
    whole, *parts = (" ".join(re.findall(r"\w+", text)) for text in (prompt, *texts))
    return any(f" {part} " in f" {whole} " for part in parts)


def misleads(prompt: str, old: Turn, new: Turn) -> bool:
    """Return whether a line has an old statement with neither its replacement nor a warning."""
    return any(
        has(line, old.text, old.fact) and not has(line, new.text, new.fact, "outdated")
        for line in prompt.splitlines()
    )


class Trial:
    """The prompts for one part of the cases, with one quality of marks."""

    def __init__(self, plan: Plan, part: str, marks: str) -> None:
        self._plan, self._part, self._marks = plan, part, marks
        self._faults: dict[str, list[bool]] = defaultdict(list)
        self._costs_ms: list[float] = []

    @asynccontextmanager
    async def _new_user(self) -> AsyncIterator[tuple[History, AgentMemory]]:
        async with await opened(fresh_url()) as memory:
            history = History(memory, self._marks)
            async with AgentMemory(memory, history, timeout_ms=300_000) as agent:
                yield history, agent

    async def _prompt(self, agent: AgentMemory, *texts: str) -> str:
        messages, began_s = [*zip(cycle(("user", "assistant")), texts)], time.process_time()
        memories = await agent.of(NAME, "today").abefore(messages, store=False)
        self._costs_ms.append((time.process_time() - began_s) * 1_000)
        if memories.prompt and memories.prompt.degraded:
            sys.exit(f"the search was incomplete: {memories.prompt.degraded}")
        if self._plan.show:
            show_progress(f"\n=== {self._part}, {self._marks}: {' / '.join(texts)}\n{memories}")
        return memories.text

    def _note(self, row: str, is_fault: bool, text: str) -> None:
        self._faults[row].append(is_fault)
        if self._plan.show and is_fault:
            show_progress(f"FAULT {row}: {text}")

    async def months(self) -> None:
        """State rules and preferences amid other talk, talk on, change facts, and make requests."""
        cases, filler = CASES[self._part], cycle(filler_of(self._part))
        days = count(time.time_ns() // 1_000 - _DAYS * _DAY_US, _DAY_US)
        told = [statement(*case[:2], "always") for case in cases["rules"]]
        told += [statement(*case[:2], "wish") for case in cases["preferences"]]
        told += [statement(*case[:2]) for case in cases["changes"]]
        Random(0).shuffle(told)
        changes = [
            (statement(*case[:2])[0], statement(*case[2:4], replaces=case[1])[0], case[4])
            for case in cases["changes"]
        ]
        async with self._new_user() as (history, agent):
            for turns in told:
                await history.store(next(days), [*islice(filler, 2), *turns])
            for passed in range(_SESSION_TURNS, self._plan.turns[-1] + 1, _SESSION_TURNS):
                await history.store(next(days), islice(filler, _SESSION_TURNS))
                if passed == self._plan.turns[-1] - _TURNS_AFTER_CHANGES:
                    for _, new, _ in changes:
                        await history.change(next(days), new)
                    if not await agent.await_learning(timeout_ms=300_000):
                        sys.exit("the changes were not learned within five minutes")
                if passed in self._plan.turns:
                    await self._make_requests(agent, passed)
            for old, new, request in changes:
                prompt = await self._prompt(agent, request)
                self._note("outdated statement, unmarked", misleads(prompt, old, new), old.text)
                self._note("no new statement", not has(prompt, new.text, new.fact), new.text)
                self._note("extractor is asked twice", history.calls[new.text] > 1, new.text)
                self._note(
                    "extractor lacks the old fact", old.fact not in history.replaced, old.fact
                )

    async def _make_requests(self, agent: AgentMemory, passed: int) -> None:
        for name in ("rule", "preference"):
            for text, fact, *requests in CASES[self._part][f"{name}s"]:
                for request in requests:
                    is_there = has(await self._prompt(agent, request), text, f"The user {fact}")
                    self._note(f"no {name} after {passed:,} turns", not is_there, text)

    async def remarks(self) -> None:
        """Make remarks and report entries amid other talk, and later need them in other words."""
        cases, filler = CASES[self._part], cycle(filler_of(self._part))
        days = count(time.time_ns() // 1_000 - _DAYS * _DAY_US, _DAY_US)
        sums = {case[-1]: entries_of(*case[:-1]) for case in cases["sums"]}
        told = [statement(*case[:2], "always") for case in cases["rules"]]
        told += [statement(*case[:2], "wish") for case in cases["preferences"]]
        told += [statement(*case[:2]) for case in cases["remarks"]]
        told += [entry for entries in sums.values() for entry in entries]
        Random(0).shuffle(told)
        async with self._new_user() as (history, agent):
            for turns in told:
                await history.store(next(days), [*islice(filler, _TURNS_PER_REMARK), *turns])
            for text, fact, message in cases["remarks"]:
                is_there = has(await self._prompt(agent, message), text, f"The user {fact}")
                self._note("no remark", not is_there, text)
            for question, entries in sums.items():
                prompt = await self._prompt(agent, question)
                lacks = [not has(prompt, one[2].text, one[2].fact) for one in entries]
                for is_lacking, entry in zip(lacks, entries, strict=True):
                    self._note("no entry of a sum", is_lacking, entry[2].text)
                self._note("a sum lacks entries", any(lacks), question)
                is_silent = any(lacks) and "incomplete" not in prompt
                self._note("a sum lacks entries, unsaid", is_silent, question)

    async def questions(self) -> None:
        """Ask questions that one turn answers, of a user who also has rules and preferences."""
        talks, cases, replies = talks_of(self._part), CASES[self._part], cycle(_FOLLOW_UPS)
        told = [statement(*case[:2], "always")[0] for case in cases["rules"]]
        told += [statement(*case[:2], "wish")[0] for case in cases["preferences"]]
        for talk in talks:
            asked = [(question, *turns) for question, turns in talk.questions if len(turns) == 1]
            async with self._new_user() as (history, agent):
                await history.store(talk.turns[0].since_us - _DAY_US, told)
                for at_us, turns in sessions_of(talk, named=True).items():
                    await history.store(at_us, turns)
                for question, number in Random(0).sample(asked, self._plan.questions // len(talks)):
                    evidence = talk.turns[number - 1].text
                    prompt = await self._prompt(agent, question)
                    self._note("no evidence for a question", not has(prompt, evidence), evidence)
                    prompt = await self._prompt(agent, question, "Shall I check?", next(replies))
                    self._note("no evidence after a follow-up", not has(prompt, evidence), evidence)

    def rows(self) -> list[Row]:
        """Return the shares of faulty prompts, and the median processor time of a prompt."""
        label, limits = f"{self._part}, {self._marks}", LIMITS if self._marks == "right" else {}
        rows = [
            Row(f"{label}: {name}", mean(each), f"of {len(each)}", "limit", limits.get(name))
            for name, each in self._faults.items()
        ]
        return [*rows, Row(f"{label}: processor time", median(self._costs_ms), "ms")]


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Measure the chosen parts, marks and scenes."""
    if not SHARED_DATA.is_dir():
        sys.exit("the suite prompts needs recorded conversations in ../shared/data")
    names, rows = (*CASES, *MARKS, *_SCENES), []
    if not {*plan.only.split(",")} <= {"", *names}:
        sys.exit(f"--only takes some of {','.join(names)}")
    for part, marks in product(plan.chosen(CASES) or ["tuning"], plan.chosen(MARKS) or MARKS):
        trial = Trial(plan, part, marks)
        for scene in plan.chosen(_SCENES) or _SCENES:
            asyncio.run(getattr(trial, scene)())
        rows += trial.rows()
    return rows, {"crdtmem": crdtmem.__version__}
