"""Registers the coroutine calls of a transaction, and runs those that were not awaited.

Most writes of a transaction are plain calls. Methods that read first, such as ``facts.add``, are
coroutines: without ``await`` they would write nothing, while the other steps commit. The end of the
block therefore runs each call that was not awaited.

Each such call reads from the memory, which takes a round trip for clients of a node. So up to
``_CONCURRENT_CALLS`` calls run concurrently, unless they call back into the user's code. Their
writes are still added in the order of the calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar
from hashlib import blake2b
from inspect import CORO_CLOSED, CORO_CREATED, getcoroutinestate
from itertools import groupby
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey
from crdtmem.crdt.codec import detached
from crdtmem.crdt.slices import sliced
from crdtmem.errors import LocalError

_CONCURRENT_CALLS: Final = 100

DEFERRED_STEPS: ContextVar[list[Callable[[], object]] | None] = ContextVar("steps", default=None)
"""The writes of a call that runs concurrently, held back until earlier calls have added theirs."""


def add_step(add: Callable[..., object], *arguments: Any) -> None:
    """Add a write to its transaction; in a concurrent call, only after those of earlier calls."""
    kept = DEFERRED_STEPS.get()
    if kept is None:
        add(*arguments)
    else:
        kept.append(lambda: add(*arguments))


async def _run(call: Coroutine[Any, Any, Any]) -> list[Callable[[], object]]:
    """Run a call in a task of its own; return its writes, not added yet."""
    kept: list[Callable[[], object]] = []
    DEFERRED_STEPS.set(kept)
    await call
    return kept


async def _run_concurrently(calls: list[Coroutine[Any, Any, Any]]) -> None:
    """Run calls concurrently, and add their writes in order; raises the first error."""
    outcomes = await asyncio.gather(*map(_run, calls), return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
        for add in outcome:
            add()


class TransactionCalls:
    """The coroutine calls of one transaction, in their order."""

    __slots__ = ("_serial", "_calls", "_named", "any", "claims", "ended", "own_id")

    def __init__(self, own_id: bytes | None = None) -> None:
        self.own_id = own_id
        """The operation id, if a user chose it."""
        self._named: dict[bytes, int] = {}
        self._calls: list[Coroutine[Any, Any, Any]] = []
        self._serial: set[Coroutine[Any, Any, Any]] = set()
        self.claims: dict[SpaceKey, Mapping[str, Any]] = {}
        """The last claim that the transaction writes to each fact, by space and id."""
        self.any = False
        """Whether facts or tasks were used, whose calls may find nothing to change."""
        # Set once the transaction was committed or discarded.
        self.ended = False

    def repeatable_name(self, content: bytes) -> str:
        """Return a name for a new item, which each attempt under ``own_id`` gives it too."""
        assert self.own_id is not None
        hashed = blake2b(blake2b(self.own_id).digest() + content).digest()
        number = self._named[hashed] = self._named.get(hashed, 0) + 1
        return blake2b(b"%d" % number, key=hashed, digest_size=16).hexdigest()

    def check_open(self) -> None:
        """Raise ``LocalError`` for a write after the end, which would be lost."""
        if self.ended:
            raise LocalError(
                "this transaction has ended, so it takes no more writes",
                hint="write inside its with block, or begin another one",
            )

    def register(self, target: object, *names: str, serial: bool = False) -> None:
        """Make these coroutine methods of an object register each call.

        Pass ``serial`` if they may run the user's code, which expects one call after the other.
        """
        for name in names:
            setattr(target, name, self._registering(name, getattr(target, name), serial=serial))

    def _registering(
        self, name: str, method: Callable[..., Coroutine[Any, Any, Any]], *, serial: bool
    ) -> Callable[..., Coroutine[Any, Any, Any]]:
        """Return a method that registers each of its coroutines."""

        def call(*args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
            self.check_open()
            # The call may run only at the end of the block.
            coroutine = method(*detached(args), **detached(kwargs))
            self._calls.append(coroutine)
            self.any = True
            if serial or kwargs.get("extract") is not None:
                self._serial.add(coroutine)
            return coroutine

        # For ``help`` and ``inspect``. ``functools.wraps`` takes far longer, and each
        # ``facts.of(…)`` registers all its verbs.
        call.__name__, call.__doc__ = name, method.__doc__
        vars(call)["__wrapped__"] = method
        return call

    async def finish(self) -> None:
        """Run the calls that were not awaited; their errors pass through.

        Raises ``LocalError`` if a task still runs one.
        """
        try:
            if any(getcoroutinestate(call) != CORO_CLOSED for call in self._calls):
                # Lets a task start that was just created for a call.
                await asyncio.sleep(0)
            for call in self._calls:
                if getcoroutinestate(call) not in (CORO_CREATED, CORO_CLOSED):
                    name = getattr(call, "__qualname__", "a verb")
                    raise LocalError(
                        f"{name} of this transaction still runs in a task",
                        hint="await the task before the block of the transaction ends",
                    )
            waiting = [call for call in self._calls if getcoroutinestate(call) == CORO_CREATED]
            for serial, calls in groupby(waiting, self._serial.__contains__):
                for some in sliced(calls, 1 if serial else _CONCURRENT_CALLS):
                    if len(some) == 1:
                        await some[0]
                    else:
                        await _run_concurrently(some)
        finally:
            self.discard()

    def discard(self) -> None:
        """Drop the calls that were not awaited."""
        for call in self._calls:
            if getcoroutinestate(call) == CORO_CREATED:
                call.close()
        self._calls.clear()
        self._serial.clear()
