"""Tests that a search does not depend on how far a node's pass over the erased authors is."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem.api.facts.search_query import RecallHit, RecallQuery
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.subjects import PSEUDONYM
from crdtmem.memory.memory import Memory
from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.recall.indexer import RecallIndexer
from crdtmem.replica.subjects.erased import ErasedSubjects
from tests.recall.embedding_models import letters
from tests.support.memories import opened

SPACE = ("team",)


async def _add(memory: Memory, author: str, text: str) -> None:
    await memory.session(author=author).space("team").facts.add(text, user="u1")


async def _hits(memory: Memory, scopes: dict[str, str] | None) -> list[RecallHit]:
    query = RecallQuery("What does Ann say about tea?", scopes)
    return (await memory.search_service.search(SPACE, query)).hits


async def _no_purge(_: RecallIndexer) -> None:
    """Leave the indexes as they are, like a scrub that has not begun."""


@pytest.mark.parametrize("scopes", [None, {"user": "u1"}])
def test_search_gives_equal_hits_before_and_after_the_pass_over_erased_authors(
    monkeypatch: pytest.MonkeyPatch, scopes: dict[str, str] | None
) -> None:
    rename = ErasedSubjects.pseudonymise_authors
    monkeypatch.setattr(ErasedSubjects, "pseudonymise_authors", lambda *_: iter(()))
    monkeypatch.setattr(RecallIndexer, "_purge_erased", _no_purge)

    async def scene() -> None:
        async with await opened("memory:") as memory:
            memory.recall_indexer.use(FunctionEmbedder(letters, "letters", 6))
            await _add(memory, "ann", "tea is hot")
            await _add(memory, "bob", "tea is green")
            assert {hit.fact["author"] for hit in await _hits(memory, scopes)} == {"ann", "bob"}

            await memory.erase("ann", reason="asked", replace=["ann"])
            before = await _hits(memory, scopes)
            authors = {hit.fact["text"]: hit.fact["author"] for hit in before}
            assert authors["tea is hot"].startswith(PSEUDONYM)
            assert authors["tea is green"] == "bob"
            assert not any(hit.parts["speaker"] for hit in before)

            # The pass still has to find the name, or a packed table would keep it.
            replica = memory.engine.replica
            stamps = [
                one[2] for table, *_, one in replica.state.entries() if table.datatype == FACT
            ]
            assert "ann" in {stamp.author for stamp in stamps}
            list(rename(replica.erased, replica.state))
            replica.facts.forget()
            await memory.recall_indexer.rebuild(SPACE)
            assert await _hits(memory, scopes) == before

            await _add(memory, "ann", "tea is back")
            authors = {hit.fact["text"]: hit.fact["author"] for hit in await _hits(memory, scopes)}
            assert authors["tea is back"] == "ann"

    asyncio.run(scene())
