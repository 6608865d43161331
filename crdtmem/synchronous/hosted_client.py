"""The memory behind ``attach_sync`` in the process that hosts the store.

Its calls have two event loops. A call with plain data runs on the host's loop, with the host's
``Memory`` (``hosted``). A call that is given code of the program, such as a handler or a generator,
runs on the client's own loop, and so do documents and feeds that wait. Spaces and handles serve
both, because their backend is the memory of whichever loop calls them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import is_dataclass
from datetime import date
from enum import Enum
from pathlib import PurePath
from typing import Any, Final, cast

from crdtmem.api.backend import InternalBackend
from crdtmem.api.session import Session
from crdtmem.client.client import Client
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions
from crdtmem.synchronous.hosted import HostedCalls
from crdtmem.synchronous.loops import LoopCaller

_DATA: Final = (
    str, dict, int, type(None), list, tuple, float, bytes, bytearray, set, frozenset, date, Enum,
    PurePath, Context, Observed, Transaction,
)  # fmt: skip


def is_data(arguments: Iterable[object]) -> bool:
    """Return whether using some arguments runs no code of the program. In doubt it does."""
    for one in arguments:
        if not isinstance(one, _DATA):
            is_own_record = is_dataclass(one) and type(one).__module__.startswith("crdtmem.")
            if not is_own_record or callable(one):
                return False
    return True


class HostedClient(Session):
    """A client whose methods are the host's own when they are called on the host's loop."""

    def __init__(self, client: Client, calls: HostedCalls) -> None:
        self._client, self._calls = client, calls
        super().__init__(cast("InternalBackend", self), client.options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._calls.memory if self._calls.is_current else self._client, name)

    def __dir__(self) -> Iterable[str]:
        return dir(self._client)

    def __repr__(self) -> str:
        return repr(self._client)

    async def commit(
        self, transaction: Transaction, options: WriteOptions | None = None
    ) -> Committed:
        """See ``MemoryProtocol``."""
        if options is None:
            return await super().commit(transaction)
        return await self._commit(transaction, options)

    def _commit(self, transaction: Transaction, options: WriteOptions) -> Awaitable[Committed]:
        return cast("Awaitable[Committed]", self.__getattr__("_commit")(transaction, options))

    async def close(self) -> None:
        """End the direct calls, and close the client. Runs on the client's loop."""
        await self._calls.close()
        await self._client.close()


class TwoLoops:
    """The ``LoopCaller`` of a ``HostedClient``: the client's ``own`` loop, and the host's."""

    def __init__(self, own: LoopCaller, calls: HostedCalls) -> None:
        self.own, self._calls = own, calls

    def run_at_host(self, call: Callable[[], Any]) -> Any:
        """Do as ``run`` on the host's loop. The call must leave nothing bound to that loop."""
        return self._calls._run_directly(lambda _: call())

    def run(self, call: Callable[[], Any]) -> Any:
        """See ``LoopCaller``."""
        return self.own.run(call)

    async def ask(self, call: Callable[[], Any]) -> Any:
        """See ``LoopCaller``."""
        return await self.own.ask(call)

    def check_open(self) -> None:
        """See ``LoopCaller``."""
        self.own.check_open()

    def close(self, last: Callable[[], Awaitable[None]] | None = None) -> None:
        """See ``LoopCaller``."""
        self.own.close(last)


def run_anywhere(loop: LoopCaller, call: Callable[[], Any]) -> Any:
    """Make a call that runs no code of the program, on the host's loop if there is one."""
    return loop.run_at_host(call) if type(loop) is TwoLoops else loop.run(call)
