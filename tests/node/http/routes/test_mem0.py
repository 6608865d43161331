"""The routes under ``/mem0``, as other clients than mem0's own see them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from crdtmem.api.facts import Facts
from crdtmem.client.client import connect
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import InvalidValue
from crdtmem.node.http.models.mem0 import scoped
from crdtmem.node.http.routes import mem0
from tests.support.keyed import bearer, make_key
from tests.support.scripted_model import ScriptedModel
from tests.support.serving import Served, run
from tests.support.waiting import eventually_answered


def test_filter_is_split_into_scopes_and_conditions() -> None:
    assert scoped({"user_id": "ada", "AND": [{"run_id": "r"}, {"topic": "tea"}]}) == (
        {"user": "ada", "run": "r"},
        {"AND": [{"metadata.topic": "tea"}]},
    )
    nested = {"AND": [{"AND": [{"AND": [{"user_id": "ada"}, {"user_id": "bob"}]}]}]}
    assert scoped(nested) == ({"user": "ada"}, {"AND": [{"user": "bob"}]})
    either = {"OR": [{"user_id": "ada"}, {"agent_id": "guide"}]}
    assert scoped(either) == ({}, {"AND": [{"OR": [{"user": "ada"}, {"agent": "guide"}]}]})


@pytest.mark.parametrize(
    "filters",
    [
        {}, {"topic": "tea"}, {"user_id": None}, {"user_id": {"ne": "ada"}},
        {"OR": [{"user_id": "ada"}, {}]}, {"OR": []}, {"NOT": {"user_id": "ada"}},
        {"user_id": {"in": [None]}}, {"user_id": "ada", "AND": "all"},
        {"user_id": "ada", "AND": [{"user_id": "bob"}]},
    ],
)  # fmt: skip
def test_filter_that_names_no_scope_or_two_is_refused(filters: dict[str, object]) -> None:
    with pytest.raises(InvalidValue):
        scoped(filters)


def test_key_is_sent_as_a_token_and_errors_are_plain_json(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, "write", "mem0")
        sent = {"Authorization": f"Token {made['key']}"}
        said = {"messages": [{"role": "user", "content": "I like tea"}], "user_id": "ada"}
        added = await served.ask("POST", "/mem0/v3/memories/add/", said, sent)
        assert added.value["results"][0]["event"] == "ADD"
        foreign = await served.ask("POST", "/mem0/team/v3/memories/add/", said, sent)
        assert (foreign.status, foreign.value["code"]) == (403, "forbidden")
        refused = await served.ask("POST", "/mem0/v3/memories/", {"filters": {}}, sent)
        assert (refused.status, refused.headers["content-type"]) == (400, "application/json")
        assert "names no user" in refused.value["detail"]

    run(tmp_path, scene)


@pytest.mark.parametrize(
    "filters",
    [
        "{{}: 1}", "{[]: 1}", "{'user_id': {[]}}", "{'user_id': 'ada', 'created_at': {'gt': {}}}",
        "{'user_id': 'ada', 'updated_at': None}", "{'user_id': 'ada', 'created_at': 1e300}",
    ],
)  # fmt: skip
def test_malformed_filters_in_a_query_are_refused(filters: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        refused = await served.ask("DELETE", f"/mem0/v1/memories/?filters={quote(filters)}")
        assert (refused.status, refused.value["code"]) == (400, "invalid_value")

    run(tmp_path, scene)


def test_expiration_date_is_shown_as_it_was_given(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for day in ("2090-06-15", "9999-12-31"):
            said = {**_memory(f"Until {day}", user_id="ada"), "expiration_date": day}
            added = await served.good("POST", "/mem0/v3/memories/add/", said)
            path = f"/mem0/v1/memories/{added['results'][0]['id']}/"
            shown = await served.good("GET", path)
            assert (shown["expiration_date"], shown["metadata"]) == (day, None)
        refused = await served.ask("PUT", path, {"expiration_date": "10000-01-01"})
        assert (refused.status, refused.value["code"]) == (400, "invalid_value")

    run(tmp_path, scene)


def test_memory_that_is_added_again_leaves_its_updated_text(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        said = _memory("I cannot eat nuts", user_id="ada")
        (first,) = (await served.good("POST", "/mem0/v3/memories/add/", said))["results"]
        await served.good("PUT", f"/mem0/v1/memories/{first['id']}/", {"text": "No shellfish"})
        for event in ("ADD", "NONE"):
            (again,) = (await served.good("POST", "/mem0/v3/memories/add/", said))["results"]
            assert again["event"] == event
        listed = await served.good("POST", "/mem0/v3/memories/", {"filters": {"user_id": "ada"}})
        held = {one["id"]: one["memory"] for one in listed["results"]}
        assert held == {first["id"]: "No shellfish", again["id"]: "I cannot eat nuts"}

    run(tmp_path, scene)


def test_expired_memory_is_hidden_and_kept(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        ada = {"filters": {"user_id": "ada"}}
        said = _memory("The trial is running", user_id="ada")

        async def found(**more: Any) -> list[int]:
            listed = await served.good("POST", "/mem0/v3/memories/", {**ada, **more})
            asked = {"query": "Is the trial running?", **ada, **more}
            answered = await served.good("POST", "/mem0/v3/memories/search/", asked)
            return [listed["count"], len(listed["results"]), len(answered["results"])]

        ended = {**said, "expiration_date": "2020-01-31"}
        added = await served.good("POST", "/mem0/v3/memories/add/", ended)
        path = f"/mem0/v1/memories/{added['results'][0]['id']}/"
        assert await found() == [0, 0, 0]
        assert await found(show_expired=True) == [1, 1, 1]
        assert (await served.good("GET", path))["expiration_date"] == "2020-01-31"
        shown = await served.good("PUT", path, {"expiration_date": None})
        assert (shown["expiration_date"], await found()) == (None, [1, 1, 1])
        await served.good("PUT", path, {"expiration_date": "2020-01-31"})
        assert await found() == [0, 0, 0]
        await served.good("POST", "/mem0/v3/memories/add/", said)
        assert await found() == [1, 1, 1]

    run(tmp_path, scene)


def test_expiration_date_ends_a_memory_for_other_readers(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("mem0").facts.of(user="ada")
        said = _memory("The trial is running", user_id="ada")

        async def end() -> str | None:
            (fact,) = await facts.get_all()
            return None if fact.invalid_at_us is None else as_text(fact.invalid_at_us)[:19]

        for day in ("2090-06-15", None, "2020-01-31"):
            body = {**said, "expiration_date": day}
            added = await served.good("POST", "/mem0/v3/memories/add/", body)
            assert await end() == (day and f"{day}T23:59:59")
        assert "until 2020-01-31" in (await facts.prompt("Is the trial running?")).text
        assert not await facts.count(where={"NOT": {"invalid_at_us": {"lte": now_us()}}})
        path = f"/mem0/v1/memories/{added['results'][0]['id']}/"
        for day in (None, "2021-02-28"):
            await served.good("PUT", path, {"expiration_date": day})
            assert await end() == (day and f"{day}T23:59:59")
        # A memory cannot end before it begins.
        await served.good("PUT", path, {"expiration_date": "2020-01-31", "timestamp": "2022-05-01"})
        assert await end() == "2022-05-01T00:00:00"

    run(tmp_path, scene)


def test_dates_of_other_writers_reach_lists(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("mem0").facts.of(user="ada")
        said = {**_memory("The trial is running", user_id="ada"), "expiration_date": "2020-01-31"}
        (added,) = (await served.good("POST", "/mem0/v3/memories/add/", said))["results"]

        async def listed(name: str) -> list[str | None]:
            page = await served.good("POST", "/mem0/v3/memories/", {"filters": {"user_id": "ada"}})
            return [one.get(name) for one in page["results"]]

        for day, wanted in (("2090-06-15", 1), ("2021-01-01", 0), (None, 1)):
            await facts.update(added["id"], invalid_at=day and f"{day}T12:00:00Z")
            assert await listed("expiration_date") == [day] * wanted
        await facts.add("The plan is paid", valid_at="2090-06-15T00:00:00Z")
        assert await listed("valid_at") == ["2090-06-15T00:00:00+00:00", None]

    run(tmp_path, scene)


def test_fact_that_ends_by_itself_is_made_permanent_by_a_null_date(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        # Until the next midnight but one: a stored expiration date may have this form.
        day_us = 24 * 3_600_000_000
        today = now_us() // day_us
        left_ms = (today + 2) * day_us // 1_000 - now_us() // 1_000
        facts = served.node.memory.space("mem0").facts
        fact = await facts.of(user="ada").add("The trial is running", ttl_ms=left_ms)
        path = f"/mem0/v1/memories/{fact.id}/"
        shown = await served.good("GET", path)
        assert shown["expiration_date"] == as_text((today + 1) * day_us)[:10]
        shown = await served.good("PUT", path, {"expiration_date": None})
        assert shown["expiration_date"] is None
        kept = await facts.get(fact.id)
        assert kept is not None
        assert kept.expires_at_us is None

    run(tmp_path, scene)


def test_search_leaves_out_memories_unrelated_to_the_question(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for text in ("My cat is called Mia", "Trains leave at noon"):
            await served.good("POST", "/mem0/v3/memories/add/", _memory(text, user_id="ada"))
        asked = {"query": "What is my cat called?", "filters": {"user_id": "ada"}}
        answer = await served.good("POST", "/mem0/v3/memories/search/", asked)
        assert [hit["memory"] for hit in answer["results"]] == ["My cat is called Mia"]

    run(tmp_path, scene)


def _memory(text: str, **named: str) -> dict[str, Any]:
    return {"messages": [{"content": text}], **named}


async def _is_gone(facts: Facts, fact_id: str) -> bool:
    return await facts.get(fact_id) is None


def test_space_may_have_the_name_of_a_word_in_a_path(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for space in ("api", "v1", "v3"):
            said = _memory(f"This is {space}", user_id="ada")
            await served.good("POST", f"/mem0/{space}/v3/memories/add/", said)
            assert await served.node.memory.space(space).facts.of(user="ada").count() == 1
            listed = await served.good("GET", f"/mem0/{space}/v1/entities/")
            assert [one["name"] for one in listed["results"]] == ["ada"]
        assert (await served.good("GET", "/mem0/v1/entities/"))["count"] == 0

    run(tmp_path, scene)


def test_entity_counts_its_live_memories_in_all_unicode_forms(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("mem0").facts
        await facts.of(user="Ren\u00e9").add("likes tea")
        await facts.of(user="Rene\u0301", agent="guide").add("likes rain")
        ended = await facts.of(user="bob").add("is away", ttl_ms=1)
        bob = facts.of(user="bob")
        await eventually_answered(lambda: _is_gone(bob, ended.id), "end of the fact")
        listed = await served.good("GET", "/mem0/v1/entities/")
        held = [(one["type"], one["name"], one["total_memories"]) for one in listed["results"]]
        assert held == [("agent", "guide", 1), ("user", "Ren\u00e9", 2)]
        monkeypatch.setattr(mem0, "_MOST_ENTITIES", 1)
        refused = await served.ask("GET", "/mem0/v1/entities/")
        assert (refused.status, refused.value["code"]) == (413, "limit_exceeded")
        way_out = 'to delete their memories, call delete_all(user_id="*")'
        said = f"over 1 users, agents, sessions and runs have facts here; {way_out}"
        assert refused.value["detail"] == said

    run(tmp_path, scene)


def test_deletes_over_several_users_need_an_admin(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            keys = {role: await make_key(owner, role, "mem0") for role in ("write", "admin")}
        for user in ("ada", "bob"):
            await served.good("POST", "/mem0/v3/memories/add/", _memory("Hello", user_id=user))
        over_all = ("/mem0/v1/memories/?user_id=*", "/mem0/v2/entities/user/bob/")
        for path in over_all:
            refused = await served.ask("DELETE", path, headers=bearer(keys["write"]))
            assert (refused.status, refused.value["code"]) == (403, "forbidden")
        own = await served.ask(
            "DELETE", "/mem0/v1/memories/?user_id=ada", headers=bearer(keys["write"])
        )
        assert own.value["message"].startswith("1 memories")
        gone = await served.ask("DELETE", over_all[0], headers=bearer(keys["admin"]))
        assert gone.value["message"].startswith("1 memories")
        unknown = await served.ask(
            "DELETE", "/mem0/v2/entities/team/x/", headers=bearer(keys["admin"])
        )
        assert (unknown.status, unknown.value["code"]) == (400, "invalid_value")

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("layout", ["policy", "moved"])
def test_answers_are_the_same_with_a_space_for_each_user(layout: str, tmp_path: Path) -> None:
    async def talk(served: Served, space: str) -> list[Any]:
        """Return the answers to one conversation, without times and dots."""
        host, said, memory = f"/mem0/{space}", list[Any](), served.node.memory
        if space == "policy":
            await memory.space(space).set_policy(Policy(facts_per_user=True))

        async def ask(method: str, path: str, body: Any = None) -> Any:
            answer = await served.good(method, host + path, *([] if body is None else [body]))
            said.append(
                re.sub(r"\d{4}-[\d-]+T[^']+|[0-9a-f]{16}:\d+|'score': [^,}]+", "", repr(answer))
            )
            return answer

        named = [{"user_id": "ada"}, {"user_id": "bob", "run_id": "r"}, {"user_id": "cid"}]
        added = [
            await ask("POST", "/v3/memories/add/", _memory(f"I like tea {number}", **one))
            for number, one in enumerate([*named, named[0], {"agent_id": "guide"}])
        ]
        first, second, *_ = [f"/v1/memories/{one['results'][0]['id']}/" for one in added]
        await ask("PUT", first, {"text": "I like green tea"})
        if space == "moved":
            await served.good("POST", "/v1/admin/move-facts", {"space": [space]})
        assert bool(memory.engine.replica.facts.users.of((space,))) == (space != "plain")
        await ask("PUT", first, {"text": "I like black tea", "metadata": {"cups": 2}})
        await ask("DELETE", second)
        for path in (first, f"{first}history/", f"{second}history/", "/v1/entities/"):
            await ask("GET", path)
        await ask("POST", "/v3/memories/search/", {"query": "black tea", "filters": named[0]})
        for two in ({"OR": [named[0], named[2]]}, {"AND": [{"user_id": {"in": ["ada", "cid"]}}]}):
            assert (await ask("POST", "/v3/memories/", {"filters": two}))["count"] == 3
        for deleted in ("/v1/memories/?user_id=ada", "/v2/entities/user/cid/"):
            await ask("POST", "/v3/memories/", {"filters": {"user_id": "*"}})
            await ask("DELETE", deleted)
        assert (await ask("GET", "/v1/entities/"))["count"] == 1
        return said

    async def scene(served: Served) -> None:
        assert await talk(served, layout) == await talk(served, "plain")

    run(tmp_path, scene)


def test_move_needs_an_operator_and_is_audited(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            tenant = await make_key(owner, "admin", "mem0")
            asked = "POST", "/v1/admin/move-facts", {"space": ["mem0"]}
            assert (await served.ask(*asked, bearer(tenant))).status == 403
            await owner.move_facts("mem0", dry_run=True)
            await owner.move_facts("mem0")
            records = await owner.call("audit", (10, "move facts"))
        assert [record["details"] for record in records] == ["space mem0"]

    run(tmp_path, scene)


@pytest.mark.slow
def test_spread_host_keeps_users_in_groups_and_answers_across_them(tmp_path: Path) -> None:
    users = [f"user{number}" for number in range(6)]

    async def scene(served: Served) -> None:
        def ask(method: str, path: str, body: Any = None) -> Any:
            return served.good(method, f"/mem0-spread/app{path}", body)

        async def found(filters: Any) -> list[str]:
            page = await ask("POST", "/v3/memories/", {"filters": filters})
            assert page["count"] == len(page["results"])
            return [one["id"] for one in page["results"]]

        ids = []
        for named in [*({"user_id": user} for user in users), {}]:
            said = {"messages": [{"role": "user", "content": f"I am {named}"}], "agent_id": "guide"}
            ids += [(await ask("POST", "/v3/memories/add/", said | named))["results"][0]["id"]]
        spread = served.node.memory.space("app").spread_facts
        assert [await spread.of(user=user).count() for user in users] == [1] * 6
        of_guide = {"agent_id": "guide", "OR": [{"user_id": "*"}, {"user_id": None}]}
        assert await found(of_guide) == ids[::-1]
        assert await found({"user_id": users[1]}) == [ids[1]]
        assert await found({**of_guide, "memory_ids": ids[:2]}) == [ids[1], ids[0]]
        await ask("PUT", f"/v1/memories/{ids[2]}/", {"text": "I keep bees"})
        assert (await ask("GET", f"/v1/memories/{ids[2]}/"))["user_id"] == users[2]
        assert len(await ask("GET", f"/v1/memories/{ids[2]}/history/")) == 2
        for filters in ({"user_id": users[2]}, {"user_id": "*"}):
            hits = await ask("POST", "/v3/memories/search/", {"query": "bees", "filters": filters})
            assert hits["results"][0]["id"] == ids[2]
        rows = (await ask("GET", "/v1/entities/"))["results"]
        counts = {one["name"]: one["total_memories"] for one in rows}
        assert counts == {"guide": 7, **dict.fromkeys(users, 1)}
        for wrong in (ids[0].partition(".")[2], "users-0.", "tasks.x"):
            assert (await served.ask("GET", f"/mem0-spread/app/v1/memories/{wrong}/")).status == 404
        await ask("DELETE", f"/v1/memories/{ids[0]}/")
        await ask("DELETE", f"/v1/memories/?user_id={users[1]}")
        assert await found(of_guide) == [ids[2], *ids[:2:-1]]
        await ask("DELETE", "/v2/entities/agent/guide/")
        assert await found(of_guide) == [ids[2], *ids[5:2:-1]]
        await ask("DELETE", "/v1/memories/?agent_id=guide&user_id=*")
        assert await spread.count(everybody=True) == 0

    run(tmp_path, scene)


@pytest.mark.slow
def test_spread_host_returns_the_facts_that_the_node_learns(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        said = {"messages": [{"role": "user", "content": "I moved to Oslo."}], "user_id": "ada"}
        said["expiration_date"] = "2090-06-15"
        added = await served.good(
            "POST", "/mem0-spread/v3/memories/add/", said, X_Timeout_Ms="50000"
        )
        (row,) = added["results"]
        held = await served.good("GET", f"/mem0-spread/v1/memories/{row['id']}/")
        assert (held["memory"], held["user_id"]) == ("The user lives in Oslo.", "ada")
        assert held["invalid_at"].startswith("2090-06-15T23:59:59")

    with ScriptedModel() as model:
        learn = {"url": model.url, "model": "scripted", "spaces": "mem0", "spread": True}
        run(tmp_path, scene, **{f"learn__{name}": value for name, value in learn.items()})


@pytest.mark.slow
@pytest.mark.parametrize("infer", [False, True])
def test_add_stores_no_message_that_is_too_long_or_older_than_an_erasure(
    tmp_path: Path, infer: bool
) -> None:
    async def scene(served: Served) -> None:
        async def add(*messages: dict[str, Any], **more: Any) -> Any:
            said = [{"role": "user", **one} for one in messages]
            body = {"messages": said, "user_id": "ada", "infer": infer, **more}
            return await served.ask(
                "POST", "/mem0/v3/memories/add/", body, {"X-Timeout-Ms": "50000"}
            )

        cat, day = {"content": "I have a cat."}, 1_714_521_600
        async with await connect(served.node.readiness()["control"]) as memory:
            assert (await add(cat, timestamp=day)).value["results"]
            await memory.erase("ada", reason="asked")
            assert (await add(cat, timestamp=day)).value["results"] == []
            dog = {"content": "I have a dog.", "created_at": as_text(now_us() + 2_000_000)}
            (row,) = (await add({**cat, "created_at": day}, dog)).value["results"]
            assert "dog" in row["memory"]
            refused = await add(cat, {"content": "a" * 1_000_001})
            assert "1,000,001 characters" in refused.value["detail"]
            assert not await memory.space("mem0").facts.of(user="ada").search("cat")

    with ScriptedModel() as model:
        run(tmp_path, scene, learn__url=model.url, learn__model="scripted", learn__spaces="mem0")


@pytest.mark.parametrize("infer", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_add_stores_only_the_words_of_user_and_assistant(tmp_path: Path, infer: bool) -> None:
    result = {"type": "tool_result", "text": "I have a worm.", "content": "I have a worm."}
    unspoken = [(role, "I have a virus.") for role in ("system", "developer", "tool", "function")]
    said = [
        *unspoken,
        ("user", [result]),
        ("user", [result, {"type": "text", "text": "I have a cat."}]),
        ("Human", "I have a dog."),
        ("assistant", "I have a dog."),
    ]

    async def scene(served: Served) -> None:
        async def add(pairs: Any) -> Any:
            messages = [{"role": role, "content": content} for role, content in pairs]
            body = {"messages": messages, "user_id": "ada", "infer": infer}
            return await served.good("POST", "/mem0/v3/memories/add/", body)

        assert "note" not in await add(said)
        assert (
            "'observation' are skipped" in (await add([("observation", "I have a bug.")]))["note"]
        )
        assert await _listed(served, "/mem0", {"user_id": "ada"}) == (
            {"The user has a cat.", "The user has a dog."}
            if infer
            else {"I have a cat.", "I have a dog.", "The assistant said: I have a dog."}
        )

    with ScriptedModel() as model:
        learn = {"learn__url": model.url, "learn__model": "scripted", "learn__spaces": "mem0"}
        run(tmp_path, scene, **learn if infer else {})


async def _add_for_two_users(served: Served, host: str) -> None:
    for user, text, doc in [
        ("ada", "ada draft", "draft"), ("ada", "ada intake", "intake"),
        ("bob", "bob draft", "draft"), (None, "shared draft", "draft"),
    ]:  # fmt: skip
        said = {"messages": [{"content": text}], "user_id": user, "agent_id": "guide"}
        await served.ask("POST", f"{host}/v3/memories/add/", {**said, "metadata": {"doc": doc}})


async def _listed(served: Served, host: str, filters: Any, **more: Any) -> set[str]:
    found = await served.ask("POST", f"{host}/v3/memories/", {"filters": filters, **more})
    return {one["memory"] for one in found.value["results"]}


@pytest.mark.sampled
@pytest.mark.parametrize("host", ["/mem0", "/mem0-spread"])
def test_filter_reaches_only_the_users_that_it_names(host: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _add_for_two_users(served, host)
        of_users = {"ada draft", "ada intake", "bob draft"}
        for filters, wanted in [
            ({"agent_id": "guide"}, {"shared draft"}),
            ({"agent_id": "*", "user_id": None}, {"shared draft"}),
            ({"OR": [{"user_id": "bob"}, {"agent_id": "guide"}]}, {"bob draft", "shared draft"}),
            ({"agent_id": "guide", "user_id": "*"}, of_users),
        ]:
            assert await _listed(served, host, filters) == wanted
            asked = {"query": "draft intake", "filters": filters}
            found = await served.ask("POST", f"{host}/v3/memories/search/", asked)
            assert {one["memory"] for one in found.value["results"]} == wanted
        for path in ("v1/memories/?agent_id=guide", "v2/entities/agent/guide/"):
            assert (await served.ask("DELETE", f"{host}/{path}")).status == 200
        assert await _listed(served, host, {"user_id": "*"}) == of_users
        assert await _listed(served, host, {"agent_id": "guide"}) == set()

    run(tmp_path, scene)


def test_condition_is_applied_or_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _add_for_two_users(served, "/mem0")
        ada, draft = {"user_id": "ada"}, {"doc": "draft"}
        for method, path, body in [
            ("DELETE", "v1/memories/?user_id=ada&categories=old", None),
            ("DELETE", "v1/memories/?user_id=ada&metadata=draft", None),
            ("DELETE", f"v1/memories/?user_id=ada&filters={quote(str({'user_id': 'bob'}))}", None),
            ("DELETE", "v2/entities/user/ada/?run_id=1", None),
            ("DELETE", "v1/batch/", {"memories": [], "user_id": "bob"}),
            ("GET", "v1/entities/?type=user", None),
            ("POST", "v3/memories/?run_id=1", {"filters": ada}),
            ("POST", "v3/memories/", {"filters": ada, "keywords": "draft"}),
            ("POST", "v3/memories/", {"filters": {**ada, "doc": {"like": "d"}}}),
            ("POST", "v3/memories/search/", {"query": "draft", "filters": ada, "before": "2020"}),
        ]:
            refused = await served.ask(method, f"/mem0/{path}", *[body] * bool(body))
            assert refused.status == 400, path
        assert await _listed(served, "/mem0", ada, metadata=draft, version="v2") == {"ada draft"}
        assert await _listed(served, "/mem0", ada, page_size=1) == {"ada intake"}
        await served.ask("DELETE", f"/mem0/v1/memories/?user_id=ada&metadata={quote(str(draft))}")
        assert await _listed(served, "/mem0", {"user_id": "*"}) == {"ada intake", "bob draft"}

    run(tmp_path, scene)


@pytest.mark.parametrize("host", ["/mem0", "/mem0-spread"])
def test_replaced_memory_is_reached_only_by_id_or_on_request(host: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            space = owner.space("mem0")
            facts = (space.facts if host == "/mem0" else space.spread_facts).of(user="ada")
            new = await facts.add("Home is now Oslo", metadata={"_cut": 1, "_id": 2})
            old = await facts.add("I lived in Rome")
            await facts.relate(new.id, "replaces", old.id)
            ada = {"filters": {"user_id": "ada"}}

            async def listed(path: str, **more: Any) -> Any:
                return (await served.ask("POST", f"{host}/v3/memories/{path}", ada | more)).value

            page = await listed("", page_size=1)
            assert (page["count"], page["next"]) == (1, None)
            best = await listed("search/", query="When did I live in Rome?", top_k=1)
            for (one,) in page["results"], best["results"]:
                assert (one["memory"], one["metadata"]) == ("Home is now Oslo", {"_id": 2})
            rome, oslo = (await listed("", latest_only=False))["results"]
            assert rome["outdated_by"] == [oslo["id"]]
            both = await listed("search/", query="Rome", latest_only=False)
            assert {one["id"] for one in both["results"]} == {rome["id"], oslo["id"]}
            for path in "", "history/":
                found = await served.ask("GET", f"{host}/v1/memories/{rome['id']}/{path}")
                assert "I lived in Rome" in str(found.value)
            await served.ask("DELETE", f"{host}/v1/memories/?user_id=ada")
            assert await facts.count() == 0

    run(tmp_path, scene)
