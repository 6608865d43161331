"""A filter that names users has the answers of a plain scan, and reads only these users' facts."""

from __future__ import annotations

from random import Random
from typing import Any
from unicodedata import normalize

import pytest

from crdtmem import Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.memory.memory import Memory
from crdtmem.replica.facts.views import FactViews
from crdtmem.replica.filters import named_users
from crdtmem.replica.select import selection
from crdtmem.replica.transaction import WriteOptions
from tests.recall.embedding_models import blind
from tests.support.kernel_node import operation, transaction_of
from tests.support.memories import fresh_url, with_memory
from tests.support.regions import Regions, in_regions
from tests.support.seeds import seeds

_USERS = ("ann", "bob", "zoé", "dan", "eve", "fay", "gus", "hal")
_APP = ("app",)


@pytest.mark.parametrize(
    ("where", "users"),
    [
        ({"user": "a"}, ["a"]),
        ({"user": {"$in": ["b", "a", None]}, "tags": "x"}, ["a", "b", None]),
        ({"AND": [{"OR": [{"user": {"eq": "a"}}, {"AND": [{"user": "b"}, {}]}]}]}, ["a", "b"]),
        ({"AND": [{"user": {"in": ["a", "b"]}}, {"user": "b"}]}, ["b"]),
        ({"user": normalize("NFD", "zoé")}, ["zoé"]),
        ({"OR": []}, []),
        ({"OR": [{"user": "a"}, {"agent": "b"}]}, None),
        ({"OR": [{"user": "a"}, {}]}, None),
        ({"NOT": {"user": "a"}}, None),
        ({"user": {"ne": "a"}}, None),
        ({"user": {"in": "ab"}, "OR": 3}, None),
    ],
)
def test_filter_is_limited_to_the_users_that_each_match_has(where, users) -> None:
    assert named_users(where) == users


def _scanned(where: dict[str, Any]) -> dict[str, Any]:
    """Return an equal filter that no index serves."""
    return {"NOT": {"NOT": where}}


def _filter(random: Random, depth: int = 2) -> dict[str, Any]:
    def user() -> str:
        return normalize(random.choice(("NFC", "NFD")), random.choice((*_USERS, "nobody")))

    if depth and random.random() < 0.6:
        parts = [_filter(random, depth - 1) for _ in range(random.choice((1, 2, 2, 3)))]
        return {random.choice(("AND", "OR", "OR", "OR", "NOT")): parts}
    return random.choice([
        {"user": user()}, {"user": user()}, {"user": {"$eq": user()}},
        {"user": {"in": [user(), user()]}}, {"user": {"$in": [user(), None]}}, {"user": {"in": []}},
        {"user": user(), "text": "tea"}, {"user": {"ne": user()}}, {"agent": "bot"},
    ])  # fmt: skip


async def _write(memory: Memory, random: Random) -> None:
    """Write a fact, whose id other users and regions may write too, or change the policy."""
    app, key, kind = memory.space(*_APP), f"fact-{random.randrange(40)}", random.random()
    scopes = {"user": random.choice((*_USERS, None)), "agent": random.choice((None, None, "bot"))}
    claim = {name: value for name, value in scopes.items() if value}
    claim["text"] = random.choice(("tea", "green tea", "rain"))
    if kind < 0.06:
        await app.set_policy(Policy(facts_per_user=random.random() < 0.7))
        return
    changes = {"claim": claim, **({"tags": {"odd": True}} if kind < 0.3 else {})}
    step = operation("fact", key, *(("delete",) if kind < 0.15 else ("write", changes)), space=_APP)
    await memory.commit(transaction_of(step), WriteOptions())


async def _answers(memory: Memory, where: Any, scopes: Any, limit: int, then: Any) -> list[Any]:
    facts = memory.space(*_APP).facts
    facts, asked = facts.of(**scopes) if scopes else facts, {"where": where, "everybody": True}
    found: list[Any] = [
        await facts.count(**asked),
        await memory.count("app", datatype="fact", where=where),
        [fact.as_value() for fact in await facts.as_of(then, **asked)],
    ]
    page = await facts.get_all(limit=limit, **asked)
    found.append([fact.as_value() for fact in page.facts])
    while page.after is not None:
        page = await facts.get_all(limit=limit, after=page.after, **asked)
        found.append([fact.as_value() for fact in page.facts])
    after = None
    while True:
        items = await memory.select("app", datatype="fact", where=where, limit=limit, after=after)
        found.append(([(item.key, item.value) for item in items], items.after))
        if (after := items.after) is None:
            return found


def _pack_all(memory: Memory) -> None:
    for table in [*memory.engine.state.tables.values()]:
        pack_table(table)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, of=20))
def test_pages_counts_and_the_past_equal_those_of_a_plain_scan(seed, monkeypatch) -> None:
    monkeypatch.setattr(selection, "FEW", 2)
    random = Random(seed)

    async def body(regions: Regions) -> None:
        memory, has_matched = regions[0], False
        await memory.space(*_APP).set_policy(Policy(facts_per_user=seed % 2 == 0))
        for _ in range(2):
            then = await memory.joined()
            for _ in range(45):
                await _write(random.choice(regions.memories), random)
            await regions.exchange()
            for drawn in range(40):
                if drawn >= 4 and has_matched:
                    break
                if random.random() < 0.4:
                    _pack_all(memory)
                where, scopes = _filter(random), random.choice(({}, {}, {}, {"agent": "bot"}))
                asked = scopes, random.choice((1, 3, 100)), then
                found = await _answers(memory, where, *asked)
                assert found == await _answers(memory, _scanned(where), *asked), where
                has_matched |= bool(found[0] and named_users(where))
        assert has_matched

    in_regions(body, "eu", "us")


_TWO = {"AND": [{"OR": [{"user": "ann"}, {"user": {"in": ["bob", "nobody"]}}]}, {"text": "tea"}]}


async def _fill(memory: Memory, *, per_user: bool) -> Any:
    memory.recall_indexer.use(blind())
    await memory.space(*_APP).set_policy(Policy(facts_per_user=per_user))
    facts = memory.space(*_APP).facts
    for user in _USERS:
        await facts.of(user=user).add("tea")
        await facts.of(user=user).add("rain")
    return facts


async def _ask_in_all_ways(memory: Memory, facts: Any) -> None:
    asked, now = {"where": _TWO, "everybody": True}, await memory.joined()
    selected = await memory.select("app", datatype="fact", where=_TWO)
    for users in (
        [item.value["user"] for item in selected],
        [fact.user for fact in (await facts.get_all(**asked)).facts],
        [fact.user for fact in await facts.as_of(now, **asked)],
        [hit.fact.user for hit in await facts.recall("tea", min_score=0, **asked)],
        [hit.fact.user for hit in await facts.recall("tea", min_score=0, as_of=now, **asked)],
    ):
        assert sorted(users) == ["ann", "bob"]
    assert await facts.count(**asked) == await memory.count(datatype="fact", where=_TWO) == 2
    assert (await facts.delete_all(**asked)).deleted == 2


def test_filter_of_two_users_reads_no_table_of_another_user() -> None:
    class Forbidden:
        def read(self) -> bytes:
            raise AssertionError("the table of another user was read")

    async def body(memory: Memory) -> None:
        facts = await _fill(memory, per_user=True)
        assert await facts.count(everybody=True) == 2 * len(_USERS)
        _pack_all(memory)
        for user in _USERS[2:]:
            table = memory.engine.state.tables[user_space(_APP, user), FACT]
            table.packed = table.packed._replace(blobs=(Forbidden(),))
        await _ask_in_all_ways(memory, facts)
        assert [one async for one in memory.export(about="nobody")] == []

    with_memory(fresh_url(), body)


def test_filter_of_two_users_tests_no_fact_of_another_user_in_one_table(monkeypatch) -> None:
    monkeypatch.setattr(selection, "FEW", 2)
    viewed, view, tester = set(), FactViews.of, selection.Scan.tester

    def noting_tester(scan, table):
        test = tester(scan, table)
        return lambda key, slot: viewed.add(slot["claim"][1]["user"]) or test(key, slot)

    def noting_view(views, key):
        found = view(views, key)
        viewed.update([found.look("user")] if found else [])
        return found

    async def body(memory: Memory) -> None:
        facts = await _fill(memory, per_user=False)
        monkeypatch.setattr(selection.Scan, "tester", noting_tester)
        monkeypatch.setattr(FactViews, "of", noting_view)
        await _ask_in_all_ways(memory, facts)
        assert viewed == {"ann", "bob"}

    with_memory(fresh_url(), body)
