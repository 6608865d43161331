"""Results are plain data: a web handler returns them, and a node changes none of their types."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import json
import pickle
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pydantic
import pytest
from fastapi import FastAPI
from fastapi.encoders import jsonable_encoder

from crdtmem import Context, Memory, Observed, Recalled, connect
from tests.compatibility.offered import python_objects
from tests.product_model.answers import types_in
from tests.product_model.calls import plain
from tests.support.inside import cluster, run


async def results(memory: Any) -> dict[str, Any]:
    """Return the results of calls of all kinds, by name."""
    space = memory.session(author="ada", about="ann").space("desk")
    facts, events = space.facts.of(user="ann"), space.stream("calls")
    found = {"put": await space.put("city", {"names": ["Rome"]})}
    found["add"] = added = await facts.add("Ann likes tea.", tags=["drinks"])
    await facts.add("Ann likes green tea.")
    found["judge"] = await facts.judge(lambda *pair: "compatible")
    found["get"], found["get_all"] = await facts.get(added.id), await facts.get_all()
    found["recall"] = await facts.recall("Drinks?")
    found["assemble"] = await facts.assemble("Drinks?", budget_tokens=50)
    found["read"] = reading = await space.register("city").read()
    found["observed"], found["siblings"] = reading.observed, reading.siblings
    found["select"], found["joined"] = await memory.select("desk"), await memory.joined()
    found["publish"] = await events.publish({"to": ["bob"]})
    found["events"] = await memory.read_events("desk", "calls")
    await space.set("tags").add(["a", 300])
    await space.map("trip").set(["stops", "first"], "Oslo")
    await space.log("journal").append("called")
    for datatype, key in ("set", "tags"), ("map", "trip"), ("log", "journal"):
        found[f"read {datatype}"] = await memory.read("desk", datatype, key)
        found[f"history {datatype}"] = await memory.history("desk", datatype, key)
    found["history fact"] = await memory.history("desk", "fact", added.id)
    found["mentions"] = await memory.mentions(about="ann")
    found["export"] = [record async for record in memory.export("desk")]
    found["undo"] = await memory.undo(author="ada", since=0, dry_run=True)
    found["usage"], found["spaces"] = await memory.usage("desk"), await memory.spaces()
    found["receipt"] = await memory.receipt(await memory.erase("bob", reason="asked"))
    found["erasures"] = await memory.erasures()
    return found


async def response(handler: Callable[..., Awaitable[Any]], query: str = "") -> tuple[int, Any]:
    """Return the status and the JSON with which FastAPI answers for a handler."""
    application, sent = FastAPI(), []
    application.get("/")(handler)

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    request = {"type": "http", "method": "GET", "path": "/", "headers": []}
    await application({**request, "query_string": query.encode()}, None, send)
    assert "/" in application.openapi()["paths"]
    return sent[0]["status"], json.loads(sent[1]["body"])


@pytest.mark.slow
def test_results_are_json_and_have_the_same_types_through_a_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Memory.open("memory:", tune_gc=False) as memory:
            here = await results(memory)
        async with cluster(tmp_path, 1) as (node,), connect(node.readiness()["control"]) as client:
            there = await results(client)
        assert types_in(plain(there)) == types_in(plain(here))
        for found in here, there:
            shown = {name: jsonable_encoder(one) for name, one in found.items()}
            shown = json.loads(json.dumps(shown))
            assert json.loads(pydantic.TypeAdapter(Any).dump_json(found)) == shown
            assert Context.parse(shown["put"]["context"]).vector == found["put"].context.vector
            assert shown["add"]["committed"]["context"] == str(found["add"].committed.context)
            assert shown["select"]["items"][0]["reading"]["value"] == {"names": ["Rome"]}
            assert Observed.parse(shown["read"]["observed"]).dots == found["observed"].dots
            assert shown["judge"]["verdicts"] == {"compatible": 1}

    run(scenario)


@pytest.mark.slow
def test_typed_handler_takes_a_context_and_returns_hits() -> None:
    async def scenario() -> None:
        async with Memory.open("memory:", tune_gc=False) as memory:
            facts = memory.space("desk").facts.of(user="ann")
            written = (await facts.add("Ann likes tea.")).committed.context

            async def recall(after: Context) -> Recalled:
                return await facts.recall("Drinks?", at_least=after)

            status, body = await response(recall, f"after={written}")
            assert (status, body["hits"][0]["fact"]["text"]) == (200, "Ann likes tea.")
            assert Context.parse(body["context"]) >= written
            assert (await response(recall, "after=yesterday"))[0] == 422

    run(scenario)


@pytest.mark.slow
def test_each_class_of_results_can_be_the_type_of_a_response() -> None:
    arguments = (
        "crdtmem.api.streams.windows",
        "crdtmem.api.facts.decision",
        "crdtmem.api.models",
        "crdtmem.teams.team",
    )
    kinds = [one for one in python_objects() if inspect.isclass(one)]
    kinds = [one for one in kinds if dataclasses.is_dataclass(one)]
    kinds = [one for one in kinds if one.__module__ not in arguments or one.__name__ == "Window"]
    assert len(kinds) > 30
    for kind in kinds:
        assert pydantic.TypeAdapter(list[kind]).json_schema(mode="serialization"), kind


@pytest.mark.parametrize(
    "token", [Context(), Context({7: 3, 2: 300}), Observed(), Observed([5]), Observed([9, 1 << 70])]
)
def test_token_is_its_text_and_stays_a_token_in_copies(token: Context | Observed) -> None:
    text = str(token)
    assert type(text) is str
    assert json.dumps(token) == json.dumps(text)
    assert (token == text, token != text, {token: 1}.get(text)) == (True, False, 1)
    for other in copy.deepcopy(token), pickle.loads(pickle.dumps(token)), type(token).parse(text):
        assert (type(other), repr(other)) == (type(token), repr(token))
        assert json.dumps(other) == json.dumps(text)


def test_contexts_are_ordered_by_their_writes_and_not_by_their_texts() -> None:
    one, other = Context({1: 1}), Context({2: 1})
    assert [one < other, one <= other, one > other, one >= other] == [False] * 4
    assert one < one.merge(other) > other
