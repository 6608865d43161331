"""Refuses requests about the tenants of other shards, and leaves those tenants out of listings.

Writes are refused where they are staged: see ``replica.shard``. A node without shards serves its
plain handlers, and so pays nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from crdtmem.api.wire.values import decode_space
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.batch import SpaceName, SpaceTest
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space
from crdtmem.memory.memory import Memory
from crdtmem.node.access.grant import Grant, may_see
from crdtmem.node.handlers.erasure_parts import ConnectAsNode, with_erasure_parts
from crdtmem.node.handlers.request import Handler, Quick, VerbRequest
from crdtmem.replica.shard import Shard

_LONG_POLLS: Final = frozenset(
    [name for name, verb in VERBS.items() if verb.timeout_at is not None and not verb.awaits]
)
"""The verbs that wait for something else than a context, such as the next event."""
_LEAST_SWEPT: Final = 64


def require_owned(memory: Memory, labels: Any) -> None:
    """Raise ``WrongShard`` for the labels of another shard's space; ``None`` stands for all."""
    shard = memory.engine.replica.shard
    if shard is not None and labels is not None:
        space = decode_space(labels)
        if not shard.owns(space):
            raise shard.wrong_shard(space)


def require_owned_body(memory: Memory, body: Any) -> None:
    """Raise ``WrongShard`` if a body names a space or a policy that only other shards have."""
    labels, shard = _first(body), memory.engine.replica.shard
    require_owned(memory, labels)
    if labels == SYSTEM_SPACE and len(body) > 2 and type(body[2]) is str:
        space = policy_space(body[2])
        if shard is not None and space and not shard.governs(decode_space(space)):
            raise shard.wrong_shard(space)


def shown_spaces(memory: Memory, grant: Grant | None) -> SpaceTest | None:
    """Return the test of whether a listing shows a space to a caller; ``None`` if it shows all."""
    shard = memory.engine.replica.shard
    if shard is None:
        return None if grant is None else grant.sees
    return lambda space: shard.owns(space) and may_see(grant, space)


class ShardGuard:
    """Wraps the handlers of a node that is of a shard."""

    def __init__(self, memory: Memory, connect: ConnectAsNode) -> None:
        self._memory, self._connect = memory, connect
        # The requests that may wait for long, each with its space.
        self._waiting: dict[VerbRequest, SpaceName] = {}
        self._sweep_at = _LEAST_SWEPT

    def guarded(
        self, handlers: Mapping[str, Handler], quick: Mapping[str, Quick]
    ) -> tuple[dict[str, Handler], dict[str, Quick]]:
        """Return both tables with a check before each verb whose body begins with a space."""
        checked = {
            name: partial(self._handle, handler, name in _LONG_POLLS)
            for name, handler in handlers.items()
            if VERBS[name].names_space
        }
        return {**with_erasure_parts(self._memory, handlers, self._connect), **checked}, {
            name: partial(self._answer, answer) for name, answer in quick.items()
        }

    def _handle(self, handler: Handler, may_wait: bool, request: VerbRequest, body: Any) -> None:
        require_owned_body(self._memory, body)
        handler(request, body)
        # An HTTP request awaits its work itself, and is never marked as done.
        if may_wait and hasattr(request, "forget"):
            if len(self._waiting) >= self._sweep_at:
                self._waiting = {one: at for one, at in self._waiting.items() if not one.done()}
                self._sweep_at = max(_LEAST_SWEPT, 2 * len(self._waiting))
            self._waiting[request] = _first(body)

    def _answer(self, answer: Quick, bodies: Sequence[Any]) -> Sequence[Any]:
        known = None
        for body in bodies:
            if (labels := _first(body)) != known:
                require_owned(self._memory, labels)
                known = labels
        return answer(bodies)

    def refuse_waiting(self, shard: Shard) -> None:
        """End the waiting requests about spaces that have left, so that they go to the heir."""
        for request, space in list(self._waiting.items()):
            if not request.done() and not shard.owns(space):
                request.set_exception(shard.wrong_shard(space))


def _first(body: Any) -> Any:
    """Return the first part of a body; a handler refuses a body without one."""
    return body[0] if type(body) is tuple and body else None
