"""Tests recall in a space that keeps each user's facts in a space of their own."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest

from crdtmem.api.facts import Facts, Recalled
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.policy import Policy
from crdtmem.memory.memory import Memory
from crdtmem.recall import space_index
from crdtmem.recall.shortlist import Shortlist
from tests.recall.embedding_models import MODELS, Model, blind
from tests.support.memories import fresh_url, with_memory

_USERS = ("ada", "bob", "cem", "dora", "eve")
_PHRASES = (
    "I live in Rome", "I moved to Bergen", "always answer briefly", "the lake was cold",
    "Bruno barks at thunder", "my budget is 300 euros", "my budget is now 400 euros", "tea at noon",
)  # fmt: skip
_QUESTIONS: tuple[tuple[str, dict[str, Any]], ...] = (
    ("Where do I live?", {"count": 2}),
    ("What did Ann say about the lake?", {"count": 1}),
    ("Write a letter about Bruno", {"count": 2}),
    ("What is my budget?", {"count": 30}),
    ("cold tea", {"count": 2, "where": {"tags": "odd"}}),
)


def _told(found: Recalled) -> list[Any]:
    texts = {hit.fact.id: hit.fact.text for hit in found}
    return [(hit.fact.text, hit.score, hit.parts, texts.get(hit.instead_of)) for hit in found]


async def _answers(facts: Facts, **more: Any) -> list[Any]:
    return [_told(await facts.recall(asked, **options, **more)) for asked, options in _QUESTIONS]


async def _fill(memory: Memory, space: str, users: tuple[str, ...] = _USERS) -> list[str]:
    """Write the same conversations each time, but only those of ``users``; return the ids."""
    chance, ids = Random(1), []
    for number in range(90):
        user = chance.choice([*_USERS, None])
        author, agent = chance.choice(["Ann", "Ben"]), chance.choice(["red", "blue"])
        text = f"{' and '.join(chance.sample(_PHRASES, chance.choice([1, 2])))} {number}"
        if user in users or (user is None and users == _USERS):
            facts = memory.session(author=author).space(space).facts
            scoped = facts.of(user=user, agent=agent, session="talk")
            ids.append((await scoped.add(text, tags=["odd"] if number % 2 else [])).id)
    return ids


async def _split(memory: Memory) -> Facts:
    await memory.space("split").set_policy(Policy(facts_per_user=True))
    return memory.space("split").facts


def _pack_all(memory: Memory) -> None:
    for table in [*memory.engine.state.tables.values()]:
        pack_table(table)


@pytest.fixture
def _few_candidates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the shortlist much shorter than the facts."""
    monkeypatch.setattr(space_index, "CANDIDATES", 2)


@pytest.mark.deep
@pytest.mark.usefixtures("_few_candidates")
def test_question_to_everybody_gets_hits_and_scores_of_one_space_now_and_in_past() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(MODELS("static"))
        both = memory.space("plain").facts, await _split(memory)
        ids = [await _fill(memory, name) for name in ("plain", "split")]
        assert len(memory.engine.replica.facts.users.of(("split",))) == len(_USERS)
        then = await memory.joined()

        async def compare(**more: Any) -> None:
            for asked in (both, [facts.of(agent="red") for facts in both]):
                _pack_all(memory)
                plain, split = [await _answers(facts, everybody=True, **more) for facts in asked]
                assert all(plain)
                assert split == plain

        for facts, own in zip(both, ids, strict=True):
            for fact_id in own[::9]:
                await facts.delete(fact_id)
            await facts.update(own[1], text="the lake is warm")
            await facts.of(user="fay").add("I live in Rome")
        await compare()
        await compare(as_of=then)
        plain, split = [await _answers(facts.of(user="ada"), as_of=then) for facts in both]
        assert split == plain

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_question_of_user_gets_scores_of_space_with_only_that_user() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(MODELS("static"))
        ada = (await _split(memory)).of(user="ada")
        await _fill(memory, "split")
        await _fill(memory, "alone", ("ada",))
        _pack_all(memory)
        assert await _answers(ada) == await _answers(memory.space("alone").facts.of(user="ada"))
        assert not memory.recall_indexer.is_open(user_space(("split",), "bob"))
        assert not (await memory.space("split").facts.of(user="nobody").recall("tea")).hits

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_filter_of_two_users_gets_scores_of_space_with_only_these_users() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(MODELS("static"))
        split = await _split(memory)
        await _fill(memory, "split", _USERS[:4])
        await _fill(memory, "alone", ("ada", "bob"))
        where, alone = {"OR": [{"user": "ada"}, {"user": "bob"}]}, memory.space("alone").facts
        for asked, _ in _QUESTIONS:
            found = _told(await split.recall(asked, where=where, everybody=True))
            assert found
            assert found == _told(await alone.recall(asked, everybody=True))
        assert not memory.recall_indexer.is_open(user_space(("split",), "cem"))

    with_memory(fresh_url(), body)


def test_question_of_user_finds_facts_in_main_space_and_in_own_space() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        ada = memory.space("split").facts.of(user="ada")
        await ada.add("tea at home")
        await memory.space("split").facts.of(user="bob").add("tea of Bob")
        await (await _split(memory)).of(user="cem").add("tea of Cem")
        assert [str(hit.fact) for hit in await ada.recall("tea")] == ["tea at home"]
        await ada.add("more tea in her space")
        found = await ada.recall("tea")
        assert {str(hit.fact) for hit in found} == {"tea at home", "more tea in her space"}
        assert (found.behind, found.context) == (0, await memory.joined())

    with_memory(fresh_url(), body)


def test_write_of_user_drops_cached_answers_of_everybody_but_not_of_other_users() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        facts = await _split(memory)

        async def counts() -> list[int]:
            asked = facts.of(user="ada"), facts.of(user="bob"), facts
            return [len(await each.recall("tea", everybody=True)) for each in asked]

        for user in ("ada", "bob"):
            await facts.of(user=user).add("tea")
        assert await counts() == [1, 1, 2]
        await facts.of(user="ada").add("more tea")
        assert await counts() == [2, 1, 3]
        assert memory.search_service.usage(("split",)).hits == 1
        for report in (
            *await memory.recall_indexer.status(),
            await memory.recall_indexer.verify(("split",)),
            await memory.recall_indexer.rebuild(("split",)),
        ):
            assert (report.space, report.documents, report.sound) == (("split",), 3, True)

    with_memory(fresh_url(), body)


@pytest.mark.slow
def test_question_to_everybody_evicts_no_index_and_unpacks_only_tables_of_hits() -> None:
    async def body(memory: Memory) -> None:
        recall = memory.recall_indexer
        recall.use(blind())
        facts = await _split(memory)
        users = [f"u{number:02}" for number in range(12)]
        for user in users:
            for number in range(10):
                await facts.of(user=user).add(f"tea {number}")
        for user in users[4:7]:
            await facts.of(user=user).recall("tea")
        recall.note_memory(0, 4 * recall.size_bytes)
        _pack_all(memory)
        assert len(await facts.recall("tea", count=1, everybody=True)) == 1
        spaces = {user: user_space(("split",), user) for user in users}
        assert [user for user in users if recall.is_open(spaces[user])] == users[4:7]
        tables = [memory.engine.state.table(space, FACT) for space in spaces.values()]
        assert len([table for table in tables if table.packed is None]) == 1

    with_memory(fresh_url(), body)


def test_question_to_everybody_asks_slow_model_for_each_fact_once(tmp_path: Path) -> None:
    async def write(memory: Memory) -> None:
        for user in _USERS:
            await (await _split(memory)).of(user=user).add(f"tea of {user}")

    async def ask(memory: Memory) -> None:
        model = Model()
        model.used_by(memory)
        memory.recall_indexer.note_memory(0, 1)
        for question in ("tea", "coffee"):
            assert len(await memory.space("split").facts.recall(question, everybody=True)) == 5
        assert sorted(model.texts) == ["coffee", "tea", *[f"tea of {user}" for user in _USERS]]

    for body in (write, ask):
        with_memory(f"sqlite:///{tmp_path}/m.db", body)


def test_past_question_to_everybody_ignores_writes_that_come_during_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(memory: Memory) -> None:
        recall = memory.recall_indexer
        recall.use(blind())
        facts = await _split(memory)
        ids = [(await facts.of(user=user).add(f"tea of {user}")).id for user in _USERS]
        then = await memory.joined()
        before = _told(await facts.recall("tea", everybody=True, as_of=then))
        on_thread = recall.on_thread

        async def write_meanwhile(work: Any, *arguments: Any) -> Any:
            if ids and getattr(work, "__func__", None) is Shortlist.count_documents:
                await facts.delete(ids.pop())
                await facts.of(user="dora").add(f"late tea {len(ids)}")
            return await on_thread(work, *arguments)

        monkeypatch.setattr(recall, "on_thread", write_meanwhile)
        assert _told(await facts.recall("tea", everybody=True, as_of=then)) == before
        assert (len(before), ids) == (len(_USERS), [])

    with_memory(fresh_url(), body)


def test_move_to_spaces_of_users_changes_no_hit_of_everybody() -> None:
    async def body(memory: Memory) -> None:
        memory.recall_indexer.use(blind())
        facts = memory.space("split").facts
        for user in _USERS:
            await facts.of(user=user).add(f"tea of {user}")
        before = [(hit.dot, hit.score) for hit in await facts.recall("tea", everybody=True)]
        assert (await memory.move_facts("split")).moved == len(_USERS)
        after = [(hit.dot, hit.score) for hit in await facts.recall("tea", everybody=True)]
        assert after == before
        assert len(await facts.of(user="ada").recall("tea")) == 1

    with_memory(fresh_url(), body)
