"""An index is closed again if the task that opens it is cancelled."""

from __future__ import annotations

import asyncio
import threading

import pytest

from crdtmem.recall.index_keeper import IndexKeeper
from tests.recall.embedding_models import blind, count_all_as_large
from tests.support.memories import opened
from tests.support.waiting import PATIENCE_S, eventually


@pytest.mark.parametrize("asks_later", [False, True])
def test_cancelled_verification_leaves_no_index_open(tmp_path, monkeypatch, asks_later):
    keepers, proceed = [], threading.Event()
    create, close = IndexKeeper.__init__, IndexKeeper.close

    def held_back(keeper, *arguments, **options):
        create(keeper, *arguments, **options)
        keepers.append(keeper)
        assert proceed.wait(PATIENCE_S)

    def noted(keeper, **options):
        keepers.remove(keeper)
        return close(keeper, **options)

    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            memory.recall_indexer.use(blind())
            facts = memory.space("app").facts.of(user="ada")
            await facts.add("Bruno barks")
            verifying = asyncio.create_task(memory.recall_indexer.verify(("app",)))
            await eventually(lambda: keepers, "opening of the index")
            verifying.cancel()
            await asyncio.wait({verifying})
            proceed.set()
            if asks_later:
                assert len(await facts.recall("Bruno?")) == 1
                assert len(keepers) == 1

    count_all_as_large(monkeypatch)
    monkeypatch.setattr(IndexKeeper, "__init__", held_back)
    monkeypatch.setattr(IndexKeeper, "close", noted)
    asyncio.run(scene())
    assert keepers == []
