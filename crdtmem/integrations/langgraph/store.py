"""``CrdtStore``: LangGraph's long-term memory, shared by all processes and regions.

A namespace is the space ``(root, *namespace)``, an item a register that holds the item's own dict.
The puts of a batch are one transaction; its reads see the state before them, as in LangGraph's own
stores. An item that two regions change at the same time has the changes of both: see
``merged_items``. So has one that parallel nodes of a graph change: see ``shown``. A read that
refreshes a TTL prolongs the item, which hides no other write.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, Final

from langgraph.store.base import BaseStore

from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError
from crdtmem.integrations.langgraph.batch import OperationBatch
from crdtmem.integrations.langgraph.item_marks import ItemMarks, validate_subject_pattern
from crdtmem.integrations.langgraph.runs import Run, run_of
from crdtmem.integrations.langgraph.shown import shown_here
from crdtmem.integrations.langgraph.store_callers import NOBODY, call_for_all, run_callers
from crdtmem.integrations.langgraph.text_index import TextIndex
from crdtmem.integrations.langgraph.users import users_of
from crdtmem.synchronous.reach import AdapterMemory, AnyMemory, sync_method

_log = logging.getLogger("crdtmem.langgraph")
_numbers: Final = count()
_START_S: Final = 5.0
"""How long the start of a run waits for the context of a store that it may never use."""


class CrdtStore(BaseStore, AdapterMemory):
    """LangGraph's long-term memory (a ``BaseStore``), shared by all processes and regions.

    If two regions, or two nodes of graphs, change one item at the same time, it keeps the changes
    of both: by field, list item and line of text. Outside a graph, a put replaces the item that its
    node holds. The methods without ``await`` work on any thread that runs no event loop, the others
    on any loop.

    An item whose namespace or key names the user of the writing run is marked as that user's data,
    so that an erasure removes it. Other items may be shared, and stay.

    If a node is lost with a write that no other node has, only the user of the writing run has to
    wait for it, or else its thread; outside a run, its namespace.

    - ``memory`` is a ``Shared``, the URL or path to open one from, an open asynchronous memory, or
      a session of one. A store that has opened a URL must be closed: call ``close``, or use
      ``with``.
    - ``index`` names another model for ``search(query=…)`` than the built-in one, as in LangGraph's
      stores: ``embed``, ``fields``, and ``distance_type`` (``cosine``, ``l2``, ``inner_product``).
    - ``ttl`` is LangGraph's configuration of expiry, such as ``{"default_ttl": 60}`` in minutes.
    - ``root`` is the first label of all spaces: a namespace is the space ``(root, *namespace)``.
    - ``author`` is the author of all writes.
    - ``about`` is a pattern for the first labels of namespaces that name a person, such as
      ``("users", "{user_id}")``; ``*`` matches any label. Items in them are also marked as that
      person's data, whoever writes them.
    - ``key`` is the API key for the URL of a node; the default is ``CRDTMEM_KEY``.
    - ``durability`` is that of all writes, such as ``"majority"``: see ``Session.session``.

    ```python
    with CrdtStore("sqlite:///agents.db") as store:
        store.put(("users", "alice"), "drink", {"text": "likes tea"})
        graph = builder.compile(store=store)
    ```

    The puts of one ``batch`` become visible together, unless they exceed the transaction limits.
    For the limits of large items, see ``docs/langgraph.md#items``.
    """

    supports_ttl = True

    def __init__(
        self,
        memory: AnyMemory,
        *,
        index: Mapping[str, Any] | None = None,
        ttl: Any = None,
        root: str = "store",
        author: str = "",
        about: Sequence[str] = (),
        key: str | None = None,
        durability: str | None = None,
    ) -> None:
        self.index_config = index
        self.ttl_config = ttl
        self._index = None if index is None else TextIndex(index)
        self.embeddings = None if self._index is None else self._index.embeddings
        AdapterMemory.__init__(self, memory, key=key, durability=durability)
        self._number = next(_numbers)
        self._root = root
        self._author = author
        self._about = validate_subject_pattern(about)

    async def abatch(self, ops: Iterable[Any]) -> list[Any]:
        """Carry out LangGraph's operations, and return a result for each.

        The reads see the state before the batch. The puts are one transaction, unless they are too
        large for that.
        """
        index = self._index
        users = users_of().checked().marks
        context = await self._context_of(run_of(), users, None)

        def writer(memory: Any, about: Sequence[str]) -> Any:
            session = self.writer(memory, author=self._author, about=about)
            return session if context is None else session.made_from(context)

        marks = ItemMarks(self._about, users, frozenset(self._options.get("about", ())))
        batch = OperationBatch(self._root, marks, writer, ops, index, shown_here(self._number))
        vectors = {} if index is None else await index.embed(*batch.texts())
        serve = partial(call_for_all, run_callers(users), batch.spaces())
        call: Any = partial(batch.carry_out, vectors=vectors)
        results: list[Any] = await self._with_memory(partial(serve, call), None)
        while index is not None and (texts := batch.merged_texts()):
            vectors = await index.embed(texts, [])
            call = partial(batch.embed_merged, vectors=vectors)
            await self._with_memory(partial(serve, call), None)
        return results

    batch = sync_method(abatch)

    async def _context_of(
        self, run: Run | None, users: frozenset[str], timeout_s: float | None
    ) -> Context | None:
        """Return the context that a run's puts name; ``None`` if they can mark no person."""
        if run is None or not (users or self._about or "about" in self._options):
            return None
        if self._number not in run.stores:
            read = partial(run.context, space=(self._root,))
            run.stores[self._number] = await self.ask_for(NOBODY, (self._root,), read, timeout_s)
        return run.stores[self._number]

    async def _note_start(self, run: Run, users: frozenset[str]) -> None:
        """Read a run's context now, since an erasure may come before its first use of the store."""
        try:
            await self._context_of(run, users, _START_S)
        except (CrdtmemError, TimeoutError) as error:
            run.stores[self._number] = Context()  # Any erasure may be later than the run's start.
            _log.warning(
                "the store is away, so this run stores no item of a user who was ever erased: %r",
                error,
            )
