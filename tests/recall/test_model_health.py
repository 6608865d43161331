"""Tests that answers and alarms say so while the embedding model fails, and no longer."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from crdtmem import Memory, Policy
from crdtmem.node.health.findings import find_problems
from crdtmem.recall import embedding_retries
from crdtmem.recall.embedders.base import FunctionEmbedder
from tests.node.http.pages.page_reader import look
from tests.recall.embedding_models import Model
from tests.support.memories import fresh_url, with_memory
from tests.support.serving import Served, serving
from tests.support.waiting import eventually


@pytest.mark.parametrize("per_user", [False, True])
def test_answers_are_degraded_until_the_model_is_back(per_user, monkeypatch) -> None:
    monkeypatch.setattr(embedding_retries, "_FIRST_RETRY_S", 0.01)

    async def scene(memory: Memory) -> None:
        model, facts = Model(), memory.space("team").facts
        model.used_by(memory)
        await memory.space("team").set_policy(Policy(facts_per_user=per_user))
        await facts.of(user="ada").add("Ada has a dog.")
        then = (await facts.recall("dog", everybody=True)).context
        model.is_away = True
        for asked in ({}, {"as_of": then}):
            prompt = await facts.assemble("Any dog?", budget_tokens=50, everybody=True, **asked)
            assert "Ada has a dog." in prompt.text
            assert "the embedding model fails" in prompt.degraded
        assert "the model is away" in memory.recall_indexer.health.failure
        model.is_away = False
        await eventually(lambda: not memory.recall_indexer.health.failure, "the probe of the model")
        assert (await facts.recall("Any dog?", everybody=True)).degraded == ""

    with_memory(fresh_url(), scene)


def test_model_whose_vectors_have_another_size_counts_as_failing() -> None:
    async def scene(memory: Memory) -> None:
        memory.recall_indexer.use(FunctionEmbedder(lambda t: np.ones((len(t), 3)), "short", 6))
        facts = memory.space("team").facts.of(user="ada")
        await facts.add("Ada has a dog.")
        assert (await facts.recall("Any pets?")).degraded
        assert memory.recall_indexer.health.failure

    with_memory(fresh_url(), scene)


def test_node_with_a_refused_key_raises_an_alarm_and_every_door_says_so(tmp_path: Path) -> None:
    async def refuse(_: web.Request) -> web.Response:
        return web.Response(status=401, text="the key sk-secret is wrong")

    async def play() -> None:
        service = web.Application()
        service.router.add_post("/embeddings", refuse)
        async with TestServer(service) as server:
            model = {"recall__url": str(server.make_url("")), "recall__model": "m"}
            async with serving(tmp_path, recall__dimensions=8, **model) as served:
                await check(served)

    async def check(served: Served) -> None:
        await served.node.memory.space("team").facts.of(user="ada").add("Ada has a dog.")
        (finding,) = [one for one in find_problems(served.node) if one.name == "embedding"]
        assert "answers 401" in finding.message
        asked = {"question": "Any pets?", "user": "ada", "budget_tokens": 9}
        prompt = (await served.ask("POST", "/v1/spaces/team/facts/assemble", asked)).value
        page = (await look(served, "/recall/team?words=Any+pets&user=ada")).text
        assert "the embedding model fails" in prompt["degraded"]
        assert prompt["degraded"] in page
        assert "Nothing that is remembered" not in page
        assert "sk-secret" not in f"{finding}{prompt}{page}"

    asyncio.run(play())
