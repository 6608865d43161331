"""Undo over HTTP."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Context, DurabilityTimeout, connect
from crdtmem.node.http.exchange import HttpExchange
from tests.node.http.description import fits_description
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_OF_EVE = {"author": "eve", "since": "1h"}


def test_undo_does_what_its_preview_lists_within_the_rights_of_a_key(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        eve, team = memory.session(author="eve"), memory.space("team")
        await team.put("city", "Rome")
        for space, key in (("team", "city"), ("team", "street"), ("other", "city")):
            await eve.space(space).put(key, "planted")
        await memory.session(author="bob").space("team").put("street", "Via Appia")
        async with connect(served.node.readiness()["control"]) as owner:
            reader, writer = [bearer(await make_key(owner, r, "team")) for r in ("read", "write")]
        preview = await served.ask("POST", "/v1/undo/preview", _OF_EVE, reader)
        fits_description("preview", preview, "POST", "/v1/undo/preview")
        assert [one["key"] for one in preview.value["keys"]] == ["street", "city"]
        assert (await served.ask("POST", "/v1/undo", _OF_EVE, reader)).status == 403
        foreign = await served.ask("POST", "/v1/undo", {**_OF_EVE, "space": ["other"]}, writer)
        assert (foreign.status, await team.get("city")) == (403, "planted")
        as_bob = await served.ask("POST", "/v1/undo", _OF_EVE, {**writer, "X-Author": "bob"})
        assert (as_bob.status, preview.value["count"], preview.value["count_left"]) == (403, 2, 1)
        asked = {"author": "eve", "since": preview.value["since_us"], "limit": 1}
        done = await served.ask("POST", "/v1/undo", asked, writer)
        assert done.value == {**preview.value, "keys": preview.value["keys"][:1]}
        assert await team.get_many(["city", "street"]) == ["Rome", "Via Appia"]
        assert await memory.space("other").get("city") == "planted"

    run(tmp_path, scene)


def test_undos_that_run_at_once_take_back_an_increment_and_an_event_once(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        team = served.node.memory.session(author="eve").space("team")
        await team.counter("orders").increment(3)
        await team.stream("calls").publish("refund")
        bodies = [{"author": "eve", "since": since} for since in ("1h", "2h", "3h")]
        await asyncio.gather(*[served.good("POST", "/v1/undo", body) for body in bodies])
        assert await team.counter("orders").get() == 0
        assert [one.kind for one in (await team.stream("calls").read()).events] == ["", "undo"]

    run(tmp_path, scene)


def test_undo_is_finished_before_it_answers_that_it_is_not_yet_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = HttpExchange.commit

    async def never_durable(exchange: HttpExchange, transaction: Any, options: Any) -> Any:
        committed = await commit(exchange, transaction, options)
        if options.durability != "local":
            raise DurabilityTimeout("a region is away", context=str(committed.context))
        return committed

    async def scene(served: Served) -> None:
        memory = served.node.memory
        counters = [memory.session(author="eve").space("team").counter(key) for key in "abc"]
        for counter in counters:
            await counter.increment()
        monkeypatch.setattr(HttpExchange, "commit", never_durable)
        answer = await served.ask("POST", "/v1/undo", _OF_EVE, {"X-Durability": "all"})
        assert (answer.status, answer.code) == (202, "durability_timeout")
        assert [await counter.get() for counter in counters] == [0, 0, 0]
        last = (await counters[-1].read()).context
        assert last <= Context.parse(answer.value["context"])

    run(tmp_path, scene)
