"""``MemoryLink``: carries an agent's calls to its memory, and decides what a failure means."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import finalize

from crdtmem.agent.background_work import BackgroundWork
from crdtmem.agent.open_turns import enclosing_turn, part_of_turn
from crdtmem.agent.options import AgentOptions
from crdtmem.api.facts.cross_encoder import load_cross_encoder
from crdtmem.api.session import Session
from crdtmem.common.event_loops import is_own_loop, running_loop
from crdtmem.common.shared_cache import SharedCache
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import CrdtmemError, Forbidden, LocalError, Unreachable
from crdtmem.recall.embedders.static_files import download_hint
from crdtmem.synchronous.reach import AdapterMemory, can_block

_log = logging.getLogger("crdtmem.agent")

_WARNINGS_KEPT: Final = 10_000
_WAIT_SHARE: Final = 0.8
"""A wait for other nodes ends before the call's time-out, so that its error names the cause."""

_READ_ONLY: Final = "this API key has the role read,"
"""A node begins that refusal so, and gives it no code of its own."""


class MemoryLink:
    """The connection of an ``AgentMemory``. Its background work retires when it is dropped."""

    def __init__(self, memory: AdapterMemory, options: AgentOptions, work: BackgroundWork) -> None:
        self._memory = memory
        self._options = options
        self._work = work
        rerank = options.rerank
        self._unloaded = "" if rerank is None or callable(rerank) else os.fspath(rerank)
        self._warnings = SharedCache[int, None](_WARNINGS_KEPT)
        if memory.has_own_thread:  # In virtual time, no run may depend on the garbage collector.
            finalize(self, work.retire).atexit = False

    async def ask[T](
        self, call: Callable[[Session], Awaitable[T]], instead: T, user: str, space: SpaceName
    ) -> T:
        """Call a function with a session; on failure the options may choose ``instead``."""
        options, turn = self._options, enclosing_turn()

        async def started(memory: Any) -> T:
            self._work.start(memory)
            session = self._memory.writer(memory)
            # The learner has no durability: it goes on in a partition, and learns lost facts again.
            if options.durability is not None:
                wait_ms = int(options.timeout_ms * _WAIT_SHARE)
                session = session.session(durability=options.durability, timeout_ms=wait_ms)
            with part_of_turn(*turn):
                return await call(session)

        if model := self._unloaded:
            # Before the time-out begins: PyTorch alone takes seconds to import.
            loading = load_cross_encoder(model)
            loading.result() if can_block() else await asyncio.wrap_future(loading)
            self._unloaded = ""
        timeout_s = options.timeout_ms / 1_000
        try:
            return await self._memory.ask_for(user, space, started, timeout_s)
        except TimeoutError:
            error: CrdtmemError = Unreachable(
                f"the memory has not answered within {timeout_s:g} s",
                hint=download_hint() or 'check its node, or pass if_unreachable="continue"',
            )
        except CrdtmemError as failure:
            error = failure
        if options.if_unreachable == "raise" or isinstance(error, LocalError):
            raise error
        _log.warning("the agent goes on without its memory: %s", error)
        return instead

    @property
    def may_block(self) -> bool:
        """Whether the caller can wait for the memory without stopping the memory's own loop."""
        return can_block() or (self._memory.has_own_thread and not is_own_loop(running_loop()))

    @contextmanager
    def unless_read_only(self) -> Iterator[None]:
        """Let a block end at its first write if the API key may only read."""
        try:
            yield
        except Forbidden as error:
            if not error.message.startswith(_READ_ONLY):
                raise
            self.warn_once("the agent's API key may only read, so its turns are not stored")

    def warn_once(self, template: str, *values: object, about: str = "") -> None:
        """Log a warning the first time for a template and a user, and later with ``INFO``."""
        key = hash((template, about))  # No user's name stays here after an erasure.
        _log.log(logging.INFO if key in self._warnings else logging.WARNING, template, *values)
        self._warnings[key] = None
