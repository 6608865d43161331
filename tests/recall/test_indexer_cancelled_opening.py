"""An index is closed again if the task that opens it is cancelled."""

from __future__ import annotations

import asyncio
import threading

import pytest

from crdtmem.errors import StoreError
from crdtmem.recall.index_keeper import IndexKeeper
from tests.recall.embedding_models import blind, count_all_as_large
from tests.support.memories import opened
from tests.support.waiting import PATIENCE_S, eventually


@pytest.fixture
def proceed():
    return threading.Event()


@pytest.fixture
def keepers(monkeypatch, proceed):
    """Return the list of open keepers. Each opening waits until ``proceed`` is set."""
    keepers, create, close = [], IndexKeeper.__init__, IndexKeeper.close

    def held_back(keeper, *arguments, **options):
        create(keeper, *arguments, **options)
        keepers.append(keeper)
        assert proceed.wait(PATIENCE_S)

    def noted(keeper, **options):
        keepers.remove(keeper)
        return close(keeper, **options)

    count_all_as_large(monkeypatch)
    monkeypatch.setattr(IndexKeeper, "__init__", held_back)
    monkeypatch.setattr(IndexKeeper, "close", noted)
    return keepers


async def _cancel_during_opening(memory, keepers, proceed):
    """Cancel a verification while it opens an index, and return the facts of that index."""
    memory.recall_indexer.use(blind())
    facts = memory.space("app").facts.of(user="ada")
    await facts.add("Bruno barks")
    verifying = asyncio.create_task(memory.recall_indexer.verify(("app",)))
    await eventually(lambda: keepers, "opening of the index")
    verifying.cancel()
    await asyncio.wait({verifying})
    proceed.set()
    return facts


@pytest.mark.parametrize("asks_later", [False, True])
def test_cancelled_verification_leaves_no_index_open(tmp_path, keepers, proceed, asks_later):
    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            facts = await _cancel_during_opening(memory, keepers, proceed)
            if asks_later:
                assert len(await facts.recall("Bruno?")) == 1
                assert len(keepers) == 1

    asyncio.run(scene())
    assert keepers == []


def test_failure_to_close_a_cancelled_index_is_logged(
    tmp_path, monkeypatch, caplog, keepers, proceed
):
    close = IndexKeeper.close

    def failing(keeper, **options):
        close(keeper, **options)
        raise StoreError("the disk is gone")

    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            await _cancel_during_opening(memory, keepers, proceed)
            await eventually(lambda: "the disk is gone" in caplog.text, "the warning")
            assert [alarm.name for alarm in memory.runtime.alarms] == ["recall"]

    monkeypatch.setattr(IndexKeeper, "close", failing)
    asyncio.run(scene())
