"""Holds requests about the memory back until the node has received its cluster's state.

A node that joins on an empty disk or a restored backup would answer ``null`` for keys that exist.
So it refuses reads with ``NotCaughtUp`` until it has held the state once
(``membership.StateWait``). From then on it answers from what it holds, also when it restarts, is
cut off or lags.

Requests that may wait do so, up to their own time-out: reads that name a context, and writes, since
conditions, deletes and updates need what they change. Programs may therefore write as soon as a
node has started.

Invariant: once the node holds the state, the tables of verbs contain the plain handlers, so that
requests are not checked any more. The protocols keep a reference to the tables, which change in
place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from crdtmem.api.wire.values import ANY_TIMEOUT, decode_write_options, require
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.batch import Batch
from crdtmem.errors import Closed, CrdtmemError
from crdtmem.memory.memory import Memory
from crdtmem.node.access.rules import READS
from crdtmem.node.handlers.request import LATER, Handler, Quick, VerbRequest
from crdtmem.replica.wait_queue import not_a_member, not_covered

_NEEDS_STATE: Final = READS | {
    "spaces", "moment", "backup", "api_keys", "create_api_key", "revoke_api_key", "audit",
    "move_facts", "hand_over", "release", "check_erasure", "erasure_sources", "shard_records",
}  # fmt: skip
"""The verbs that are refused: those whose answer would be wrong without the cluster's state."""

_WRITE: Final = "commit"

_WAITING: Final = frozenset([name for name, verb in VERBS.items() if verb.awaits])
"""The verbs that wait for a context."""


class StateGate:
    """Delays or refuses requests until a joining node has received its cluster's data.

    ``handlers`` and ``quick`` are the verb tables to use now. While the node waits, they hold
    wrappers in place of some of the original functions.
    """

    def __init__(
        self, memory: Memory, handlers: Mapping[str, Handler], quick: Mapping[str, Quick]
    ) -> None:
        self._memory = memory
        self._plain = handlers, quick
        self.handlers = dict(handlers)
        self.quick = dict(quick)
        # Called when the tables have changed.
        self.on_change: list[Callable[[], None]] = []
        # The requests that wait: each with what begins it, and the timer that refuses it.
        self._waiting: dict[VerbRequest, tuple[Callable[[], None], asyncio.TimerHandle]] = {}

    def hold_until_caught_up(self) -> None:
        """Wrap the verbs if the node waits for its cluster's data; called for each new engine."""
        if self._memory.engine.membership.state_wait.is_over:
            self._open()
            return
        handlers, quick = self._plain
        for verb in (_NEEDS_STATE | _WAITING | {_WRITE}) & handlers.keys():
            self.handlers[verb] = partial(self._run_delay_or_refuse, verb)
        self.quick.update(
            {verb: partial(self._answer_quick_or_defer, answer) for verb, answer in quick.items()}
        )
        self._changed()
        self._memory.runtime.subscriptions.append(self)

    def change_verbs(self, handlers: Mapping[str, Handler], quick: Mapping[str, Quick]) -> None:
        """Serve other functions for the same verbs from now on."""
        former, self._plain = self._plain, (handlers, quick)
        for verb in [verb for verb in handlers if self.handlers[verb] is former[0][verb]]:
            self.handlers[verb] = handlers[verb]
        for verb, answer in quick.items():
            is_plain = self.quick[verb] is former[1][verb]
            self.quick[verb] = answer if is_plain else partial(self._answer_quick_or_defer, answer)
        self._changed()

    def _open(self) -> None:
        """Serve every verb, and begin the requests that wait."""
        handlers, quick = self._plain
        self.handlers.update(handlers)
        self.quick.update(quick)
        self._changed()
        for request, begin in self._take_waiting():
            try:
                begin()
            except Exception as error:  # noqa: BLE001 - whatever a request provokes ends with it
                request.set_exception(error)

    def _changed(self) -> None:
        for tell in self.on_change:
            tell()

    # ------------------------------------------------------------------ as a subscription

    def push(self, _: Iterable[Batch]) -> None:
        """Open once the published state is that of the cluster."""
        if self._memory.engine.membership.state_wait.is_over:
            # The subscriptions may not change while they are notified.
            asyncio.get_running_loop().call_soon(self._end_wait)

    def _end_wait(self) -> None:
        subscriptions = self._memory.runtime.subscriptions
        if self in subscriptions and self._memory.engine.membership.state_wait.is_over:
            subscriptions.remove(self)
            self._open()

    def close(self) -> None:
        """Refuse the requests that wait, since the engine ends."""
        for request, _ in self._take_waiting():
            request.set_exception(Closed("the node stops or takes a new id", hint="retry"))

    # ------------------------------------------------------------------ requests

    def _run_delay_or_refuse(self, verb: str, request: VerbRequest, body: Any) -> None:
        """Run a request, unless the node still waits for its cluster's data.

        In that case writes and requests with a context wait until their timeout, other requests
        that need the data are refused, and the rest run at once.
        """

        def begin() -> None:
            # The state may bring the record of a shard, and with it other handlers.
            self._plain[0][verb](request, body)

        state_wait = self._memory.engine.membership.state_wait
        if not state_wait.is_waiting:
            begin()
        elif verb == _WRITE:
            require(type(body) is tuple and len(body) > 0, "the body of commit")
            timeout_ms = decode_write_options(body[0]).timeout_ms
            self._wait(request, begin, timeout_ms, not_a_member())
        elif (wait_ms := _context_timeout_ms(verb, body)) is not None:
            self._wait(request, begin, wait_ms, not_covered())
        elif verb in _NEEDS_STATE:
            state_wait.require_caught_up()
        else:
            begin()

    def _answer_quick_or_defer(self, answer: Quick, bodies: Sequence[Any]) -> Sequence[Any]:
        """Answer a quick verb, or return ``LATER`` while the node waits for its cluster's data."""
        return [LATER] if self._memory.engine.membership.state_wait.is_waiting else answer(bodies)

    def _wait(
        self,
        request: VerbRequest,
        begin: Callable[[], None],
        timeout_ms: int,
        timeout_error: CrdtmemError,
    ) -> None:
        """Begin a request once the node holds the state, or refuse it after its time-out."""
        loop = asyncio.get_running_loop()
        timer = loop.call_later(timeout_ms / 1_000, self._refuse, request, timeout_error)
        self._waiting[request] = begin, timer

    def _refuse(self, request: VerbRequest, timeout_error: CrdtmemError) -> None:
        del self._waiting[request]
        request.set_exception(timeout_error)

    def _take_waiting(self) -> list[tuple[VerbRequest, Callable[[], None]]]:
        """Remove the requests that wait, and return those whose clients are still there."""
        waiting, self._waiting = self._waiting, {}
        for _, timer in waiting.values():
            timer.cancel()
        return [(request, begin) for request, (begin, _) in waiting.items() if not request.done()]


def _context_timeout_ms(verb: str, body: Any) -> int | None:
    """Return how long a request waits for a context; ``None`` if it names none."""
    if verb not in _WAITING or type(body) is not tuple:
        return None
    # An empty context is joined everywhere.
    if not any(body[at] for at in VERBS[verb].awaits if at < len(body)):
        return None
    at = VERBS[verb].timeout_at
    timeout_ms: int = ANY_TIMEOUT.decode(body[at] if at is not None and at < len(body) else None)
    return timeout_ms
