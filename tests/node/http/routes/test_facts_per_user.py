"""With ``facts_per_user``, doors name only the main space, and API keys need only cover it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Forbidden, connect
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.node.handlers import facts as fact_verbs
from crdtmem.node.handlers import request as requests
from crdtmem.node.handlers.handler_call import VerbCall
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_SPACE = "/v1/spaces/app"


def test_http_and_client_reach_a_users_fact_through_the_main_space(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.good("PUT", f"{_SPACE}/policy", {"facts_per_user": True})
        assert (await served.good("GET", f"{_SPACE}/policy"))["policy"]["facts_per_user"] is True
        control = served.node.readiness()["control"]
        async with await connect(control) as owner:
            own, foreign = [await make_key(owner, "write", space) for space in ("app", "other")]
        said = {"text": "Alice likes tea.", "user": "alice"}
        made = (await served.ask("POST", f"{_SPACE}/facts", said, bearer(own))).value["id"]
        state = served.node.memory.engine.replica.state
        assert made in state.table(user_space(("app",), "alice"), FACT).slots
        for key, status in ((own, 200), (foreign, 403)):
            assert (
                await served.ask("GET", f"{_SPACE}/facts/{made}", None, bearer(key))
            ).status == status
        async with await connect(control, key=own["key"]) as client:
            facts = client.space("app").facts
            assert await client.spaces() == await client.spaces(prefix="app") == [("app",)]
            assert [fact.id for fact in await facts.get_all(everybody=True)] == [made]
            await facts.update(made, text="Alice likes coffee.")
            assert len((await facts.of(user="alice").history(made)).versions) == 2
            assert await facts.count(everybody=True) == 1
        async with await connect(control, key=foreign["key"]) as client:
            assert await client.spaces() == []
            with pytest.raises(Forbidden):
                await client.space("app").facts.get(made)

    run(tmp_path, scene)


def test_slow_count_of_users_facts_sends_empty_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "KEEP_ALIVE_S", 0.001)

    async def scene(served: Served) -> None:
        await served.good("PUT", f"{_SPACE}/policy", {"facts_per_user": True})
        await served.good("POST", f"{_SPACE}/facts", {"text": "Tea.", "user": "alice"})
        memory, heard = served.node.memory, asyncio.Event()
        count = memory.count_facts

        async def slowly(*asked: Any) -> int:
            await heard.wait()
            return await count(*asked)

        async def take(part: list[Any]) -> None:
            assert part == []
            heard.set()

        monkeypatch.setattr(memory, "count_facts", slowly)
        call = VerbCall(take, None, None)
        fact_verbs.fact_verbs(memory)["count_facts"](call, (("app",), None, {}, None, 100, False))
        assert await call.answer() == 1

    run(tmp_path, scene)
