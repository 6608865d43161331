"""Our store passes the checks of stores, embedded and over a node; so do LangGraph's own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import count
from typing import Any

import pytest
from langgraph.store.base import BaseStore
from langgraph.store.memory import InMemoryStore
from langgraph.store.sqlite import SqliteStore

from crdtmem.integrations.langgraph import CrdtStore
from crdtmem.integrations.langgraph.conformance import CHECKS
from tests.support.processes import NodeProcess

_BY_MEANING = {"best_of_several_fields_counts", "questions_find_the_nearest_texts_first"}
_NOT_OF_SQLITE = {
    "call_without_await_on_a_loop_raises_invalid_state",
    "thousands_of_operations_at_once_succeed",
    # An extension does that, which not every Python can load.
    *_BY_MEANING,
    *(f"nearest_by_{distance}" for distance in ("cosine", "l2", "inner_product")),
}
_roots = count()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.mark.sampled
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("name", CHECKS)
def test_embedded_store(name: str, asynchronous: bool) -> None:
    CHECKS[name](partial(CrdtStore, "memory:"), asynchronous=asynchronous)


@pytest.mark.sampled
@pytest.mark.parametrize("name", CHECKS)
def test_store_of_node(name: str, node: NodeProcess) -> None:
    def make(**options: Any) -> AbstractContextManager[BaseStore]:
        return CrdtStore(node.url, root=f"root{next(_roots)}", **options)

    CHECKS[name](make, asynchronous=True)


@contextmanager
def sqlite_store(**options: Any) -> Iterator[SqliteStore]:
    with SqliteStore.from_conn_string(":memory:", **options) as store:
        store.setup()
        yield store


@pytest.mark.sampled
@pytest.mark.parametrize("name", sorted(CHECKS.keys() - _NOT_OF_SQLITE))
def test_sqlite_store_of_langgraph(name: str) -> None:
    CHECKS[name](sqlite_store, asynchronous=False)


@pytest.mark.parametrize("name", sorted({*_BY_MEANING, "nearest_by_cosine"}))
def test_in_memory_store_of_langgraph(name: str) -> None:
    CHECKS[name](lambda index: nullcontext(InMemoryStore(index=index)), asynchronous=True)
