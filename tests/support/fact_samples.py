"""Adds facts about one user, and reads their verdicts, conflicts and prompts."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import Policy
from crdtmem.api.facts import Fact, Facts
from crdtmem.memory.memory import Memory
from tests.support.memories import fresh_url, opened


def facts_of(memory: Memory, author: str = "ada", trust: int = 0) -> Facts:
    return memory.session(author=author, trust=trust).space("team").facts.of(user="u1")


def required(fact: Fact | None) -> Fact:
    assert fact is not None
    return fact


WHERE = "Where does Alice live?"


def in_both_layouts(body):
    """Run a test on a memory with all facts in one table, and with a table for each user."""

    @pytest.mark.parametrize("per_user", [False, True], ids=["one_table", "per_user"])
    def test(per_user):
        async def run():
            async with await opened(fresh_url()) as memory:
                if per_user:
                    await memory.space("team").set_policy(Policy(facts_per_user=True))
                await body(memory)

        asyncio.run(run())

    test.__name__ = body.__name__
    return test


def alice(memory, author="ada", trust=0):
    return memory.session(author=author, trust=trust).space("team").facts.of(user="alice")


async def added(facts, *texts):
    return [(await facts.add(text)).id for text in texts]


async def relations(facts, fact_id, **moment):
    return {one.fact_id: one.relation for one in (await facts.get(fact_id, **moment)).verdicts}


async def prompt(facts, question=WHERE, **more):
    return (await facts.assemble(question, budget_tokens=500, **more)).text


async def conflicts(facts):
    return [sorted(map(str, fact.claims)) for fact in await facts.conflicts()]
