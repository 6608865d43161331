"""A memory without an event loop: a ``Backend`` for facts over a replica that tests drive.

A hundred random histories of three regions, with expiries, would take minutes in real time, and
differ each time. ``KernelMemory`` never waits, so ``finish`` completes a call at once, and the test
sets the time.
"""

from __future__ import annotations

from collections.abc import Coroutine
from itertools import count
from typing import Any

from crdtmem.api.backend import ChangeFeed
from crdtmem.api.facts import Facts
from crdtmem.api.facts.search_query import RecallPage, RecallQuery
from crdtmem.api.session import Session
from crdtmem.api.versions import KeyHistory
from crdtmem.crdt import slices
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.slices import finish as run_to_end
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import HistoryGap
from crdtmem.replica.facts.index import FactPage, FactQuery
from crdtmem.replica.member_reading import check_member
from crdtmem.replica.read_results import Conflict, Reading
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions
from tests.support.kernel_node import SPACE, KernelNode


def finish[T](call: Coroutine[Any, Any, T]) -> T:
    """Return the result of a call that never waits."""
    try:
        call.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    call.close()
    raise AssertionError("it waits for something")


class KernelMemory:
    """One region's memory. ``hear`` joins the batches of another region."""

    def __init__(self, replica: int, region: str) -> None:
        self.node = KernelNode(replica, region)
        self._numbers = count(1)
        self._heard: dict[int, int] = {}

    def facts(self, author: str, trust: int = 0) -> Facts:
        """Return the facts of the tests' only space, for one author."""
        return Session(self, WriteOptions(author=author, trust=trust)).space(*SPACE)._facts()

    def hear(self, other: KernelMemory) -> None:
        """Join all batches of another region."""
        heard = self._heard.get(other.replica_id, 0)
        for batch in other.node.log[heard:]:
            self.node.offer(batch)
        self._heard[other.replica_id] = len(other.node.log)
        self.node.run()

    def end_expired(self) -> None:
        """Write the removals of expired entries, as a node does periodically."""
        self.node.apply(self.node.replica.handle_timeout(self.node.now_us))
        self.node.run()

    # ------------------------------------------------------------------ Backend

    @property
    def limits(self) -> Limits:
        return self.node.replica.limits

    @property
    def replica_id(self) -> int:
        return self.node.replica.identity.replica

    def now_us(self) -> int:
        return self.node.now_us

    def draw_number(self) -> int:
        return next(self._numbers)

    async def commit(self, transaction: Transaction, options: WriteOptions) -> Committed:
        return self.node.commit(transaction)

    async def read(
        self,
        space: SpaceName,
        datatype: int,
        key: str,
        *,
        at_least: Context | None = None,
        as_of: Context | None = None,
        timeout_ms: int = 10_000,
    ) -> Reading:
        assert as_of is None, "here is no log"
        known = self.node.replica.context
        assert at_least is None or at_least <= known, "here nobody can wait"
        return self.node.replica.read(space, datatype, key, self.node.now_us)

    async def keys(
        self, space: SpaceName, datatype: int, *, after: str = "", limit: int | None = None
    ) -> list[str]:
        table = self.node.replica.state.find(space, datatype)
        return [] if table is None else sorted(key for key in table.slots if key > after)[:limit]

    async def conflicts(self, space: SpaceName | None, *, groups: bool = True) -> list[Conflict]:
        return [Conflict(*row) for row in self.node.replica.conflicts(space, self.node.now_us)]

    async def spaces(self, *, system: bool = False) -> list[SpaceName]:
        return sorted({space for space, _ in self.node.replica.state.tables})

    async def read_member(self, space: SpaceName, datatype: int, key: str, member: Any) -> Reading:
        element = check_member(datatype, member)
        return run_to_end(
            self.node.replica.read_member(space, datatype, key, element, self.node.now_us)
        )

    async def read_updates(self, space: SpaceName, key: str, **asked: Any) -> Reading:
        raise AssertionError("facts are no documents")

    async def read_log(self, space: SpaceName, key: str, **asked: Any) -> Reading:
        raise AssertionError("facts are no logs")

    async def history(
        self,
        space: SpaceName,
        datatype: int,
        key: str,
        *,
        after: str | None = None,
        limit: int = 100,
    ) -> KeyHistory:
        raise HistoryGap("here is no log")

    async def moment(
        self, *, at_us: int | None = None, region: str | None = None, dot: str | None = None
    ) -> Context:
        raise AssertionError("here is no log")

    async def joined(self) -> Context:
        return self.node.replica.context

    async def changes(
        self,
        space: SpaceName | None = None,
        *,
        after: Context | None = None,
        limit_batches: int = 10_000,
    ) -> ChangeFeed:
        raise AssertionError("here is no log")

    async def recall(self, space: SpaceName, query: RecallQuery) -> RecallPage:
        raise AssertionError("here is no index")

    async def find_facts(self, space: SpaceName, query: FactQuery) -> FactPage:
        return slices.finish(self.node.replica.find_facts(space, query, self.now_us))

    async def count_facts(self, space: SpaceName, query: FactQuery) -> int:
        return slices.finish(self.node.replica.count_facts(space, query, self.now_us))

    async def _shard_clients(self, space: SpaceName | None) -> list[KernelMemory]:
        return [self]
