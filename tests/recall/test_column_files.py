"""Tests that saved columns spare a rebuild, and keep no text that the memory has lost."""

from __future__ import annotations

import zlib
from unittest.mock import patch

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.recall import column_files, index_keeper, indexer, space_index, text_columns
from crdtmem.recall.embedders.static import StaticEmbedder
from crdtmem.recall.index_folders import COLUMNS_MAGIC
from tests.recall.embedding_models import Model, told
from tests.support.inside import run
from tests.support.waiting import eventually

SECRET, QUESTION = "Alice takes zolpidem at night.", "What does Alice take?"
OWN = user_space(("t",), "alice")


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(index_keeper, "_FEWEST_SAVED_TEXTS", 3)
    return Store(tmp_path, monkeypatch)


class Store:
    """A store with the facts of two users, and the texts that its indexes have analysed."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.analysed, self.model = folder, [], None
        marks_of = space_index.marks_of_document

        def noted(document):
            self.analysed.append(document.text)
            return marks_of(document)

        monkeypatch.setattr(space_index, "marks_of_document", noted)

    def use(self, body):
        async def main():
            async with Memory.open(f"sqlite:///{self.folder}/m.db", tune_gc=False) as memory:
                if self.model:
                    self.model.used_by(memory)
                results.append(await body(memory, memory.space("t").facts.of(user="alice")))

        results = []
        run(main)
        return results[0]

    async def fill(self, memory, facts):
        await memory.space("t").set_policy(Policy(facts_per_user=True))
        for user in ("alice", "bob"):
            own = memory.session(author="carol").space("t").facts.of(user=user)
            for number in range(20):
                await own.add(f"{user} has locker {number}.")
        await memory.space("t").facts.of(user="alice").add(SECRET, key="secret", about=["dave"])
        await memory.space("t").facts.of(user="bob").recall(QUESTION)
        return await ask(memory, facts)

    def files(self):
        return [*(self.folder / "m.db-recall").glob("*/*")]

    def has(self, word):
        try:
            return any(word.encode() in content(file) for file in self.files())
        except FileNotFoundError:
            return self.has(word)


def content(file):
    data = file.read_bytes()
    if not data.startswith(COLUMNS_MAGIC):
        return data
    return zlib.decompressobj().decompress(data.removeprefix(COLUMNS_MAGIC))


async def ask(_, facts):
    return told(await facts.recall(QUESTION))


async def pack(memory):
    """Let Alice be idle until her table is packed and her index closed."""
    table = memory.engine.state.table(OWN, FactType.code)
    assert table.packed or pack_table(table)

    def is_closed():
        # The memory's own round over idle tables replaces this choice.
        memory.recall_indexer._close_idle(memory.now_us() + 1)
        return not memory.recall_indexer.is_open(OWN)

    await eventually(is_closed, "a closed index")
    async with memory.recall_indexer._opening:
        pass


def test_returning_user_gets_equal_hits_and_only_new_texts_are_analysed(store):
    async def body(memory, facts):
        first = await store.fill(memory, facts)
        await pack(memory)
        assert store.has("zolpidem")
        store.analysed.clear()
        assert await ask(memory, facts) == first
        await pack(memory)
        await facts.add("Alice takes the train.")
        assert "Alice takes the train." in [text for text, *_ in await ask(memory, facts)]
        assert store.analysed == ["Alice takes the train."]

    store.use(body)


@pytest.mark.sampled
@pytest.mark.parametrize("state", ["packed", "returned", "restarted"])
@pytest.mark.parametrize("costly", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("loss", ["erasure", "author", "delete"])
def test_removed_text_leaves_the_saved_columns(store, monkeypatch, state, costly, loss):
    word = "carol" if loss == "author" else "zolpidem"
    if costly:
        monkeypatch.setattr(indexer, "REBUILT_FACTS", 3)

    async def lose(memory, facts):
        assert store.has(word)
        if loss == "delete":
            await facts.delete(key="secret")
            await eventually(lambda: not store.has(word), "files without the text")
        else:
            subject, replaced = ("carol", ["carol"]) if loss == "author" else ("dave", [])
            await memory.erase(subject, replace=replaced, reason="asked")
            await eventually(lambda: not store.has(word), "files without the erased")
        assert any("locker" in text for text, *_ in await ask(memory, facts))

    async def body(memory, facts):
        await store.fill(memory, facts)
        if state != "restarted":
            await pack(memory)
            if state == "returned":
                await ask(memory, facts)
            await lose(memory, facts)

    store.use(body)
    if state == "restarted":
        store.use(lose)
    assert not store.has(word)


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["flipped", "cut", "half", "empty", "other release"])
def test_unusable_file_is_replaced_by_a_rebuild(store, monkeypatch, fault):
    first = store.use(store.fill)
    for file in [one for one in store.files() if one.name == "texts"]:
        data = file.read_bytes()
        flipped = data[:99] + bytes([data[99] ^ 1]) + data[100:]
        spoiled = {"flipped": flipped, "cut": data[:-9], "half": data[:200], "empty": b""}
        file.write_bytes(spoiled.get(fault, data))
    if fault == "other release":
        monkeypatch.setattr(column_files, "__version__", "99.0.0")
    store.analysed.clear()
    assert store.use(ask) == first
    assert SECRET in store.analysed


@pytest.mark.sampled
@pytest.mark.parametrize("is_costly", [False, True])
def test_only_costly_columns_spare_a_quick_model_its_work(store, monkeypatch, is_costly):
    if is_costly:
        monkeypatch.setattr(column_files, "REBUILT_FACTS", 3)
    first = store.use(store.fill)
    embed = StaticEmbedder.embed
    with patch.object(StaticEmbedder, "embed", autospec=True, side_effect=embed) as embedding:
        assert store.use(ask) == first
    assert embedding.called != is_costly


def test_slow_model_embeds_nothing_again_for_loaded_columns(store):
    store.model = Model()
    first = store.use(store.fill)
    store.model, store.analysed[:] = Model(), []
    assert store.use(ask)[0][0] == first[0][0] == SECRET
    assert not store.analysed
    assert not [text for text in store.model.texts if "locker" in text]


@pytest.mark.slow
def test_slow_model_embeds_nothing_again_after_a_deletion_took_the_columns(store):
    async def delete(_, facts):
        await facts.delete(key="secret")
        await eventually(lambda: not store.has("zolpidem"), "files without the text")

    store.model = Model()
    store.use(store.fill)
    store.use(delete)
    store.model = Model()
    assert store.use(ask)
    assert not [text for text in store.model.texts if "locker" in text]


@pytest.mark.sampled
@pytest.mark.parametrize("is_packed", [False, True])
def test_deletion_just_before_the_end_of_a_process_takes_the_columns(store, is_packed):
    async def delete(memory, facts):
        if is_packed:
            await ask(memory, facts)
            await pack(memory)
        assert store.has("zolpidem")
        await facts.delete(key="secret")

    store.use(store.fill)
    store.use(delete)
    assert not store.has("zolpidem")
    assert store.has("bob has locker")


def test_columns_that_missed_a_deletion_go_when_another_user_searches(store):
    async def search(memory, _):
        await memory.space("t").facts.of(user="bob").recall(QUESTION)
        await eventually(lambda: not store.has("zolpidem"), "files without the text")

    store.use(store.fill)
    saved = {file: file.read_bytes() for file in store.files()}
    store.use(lambda _, facts: facts.delete(key="secret"))
    for file, data in saved.items():
        file.write_bytes(data)
    assert store.has("zolpidem")
    store.use(search)


@pytest.mark.slow
def test_loaded_columns_that_outgrow_memory_move_into_a_database(store, monkeypatch):
    async def grow(memory, facts):
        await ask(memory, facts)
        await facts.add("Alice takes the train.")
        return await ask(memory, facts)

    store.use(store.fill)
    monkeypatch.setattr(text_columns, "SMALL_FACTS", 22)
    grown = store.use(grow)
    assert store.has("SQLite format")
    assert store.use(ask) == grown
