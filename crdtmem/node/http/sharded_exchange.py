"""An HTTP request to a node of a shard, which answers for the whole memory.

A verb goes to the node's own handler if its declaration leads to this shard alone, and else to
``node.shards.forwarding``. So routes and pages need not know of shards. A request that asks for one
shard, by ``/shard/N/…`` or ``X-Shard``, gets a plain ``HttpExchange`` instead.

Invariants: a request waits only for the shards that it concerns; a tenant that leaves during a call
is followed; a forwarded space is not named in this shard's audit log.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from crdtmem.api.backend import ChangeFeed, InternalBackend
from crdtmem.api.covered_spaces import covered_spaces
from crdtmem.api.shards.tenants import concerned_shards, concerning
from crdtmem.api.wire.values import encode_context
from crdtmem.api.wire.verbs import VERBS, Access, Merge, Routing
from crdtmem.client.routed_calls import named_space
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.policy import HIDDEN_SPACES, SYSTEM_SPACE, policy_space
from crdtmem.crdt.version_vector import AnyContext, Context
from crdtmem.errors import CrdtmemError, Unreachable, WrongShard
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.shards.forwarding import Caller, Forwarding, ForwardingClient, OnPart
from crdtmem.replica.shard import Shard, written_spaces
from crdtmem.runtime.shared_changes import SharedPart

_OF_CONTEXTS: Final = frozenset({Merge.CONTEXT, Merge.WAIT, Merge.DIGEST, Merge.MOMENT})
"""The verbs that name no space, and need only the shard of the space in the request's path."""

_OF_SHARD_IN_PATH: Final = frozenset({"members", "stranded", "reclaim"})
"""The verbs about one shard, with which the page of a space means the shard of that space."""

_CONTEXT_S: Final = 2.0
"""How long a finished answer waits for the contexts of other shards."""

_NOTHING: Final = Context()
_log = logging.getLogger("crdtmem.http")


class ShardedExchange(HttpExchange):
    """A request whose verbs reach all shards, with the rights of its caller."""

    __slots__ = ("_caller", "_forwarding", "_reached", "_written")

    def __init__(self, forwarding: Forwarding, caller: Caller, *given: Any) -> None:
        super().__init__(*given)
        self._forwarding, self._caller = forwarding, caller
        # The spaces whose shards were asked; the empty one stands for all.
        self._reached: frozenset[SpaceName] = frozenset()
        self._written = _NOTHING

    @property
    def _shard(self) -> Shard:
        shard = self.face.node.shards.shard
        assert shard is not None
        return shard

    def of_this_shard(self) -> HttpExchange:
        """Return the same request, with verbs that reach only the node's own shard."""
        own = HttpExchange(self.face, self.request, self.target, self.credential)
        return own.lasting() if self._is_lasting else own

    async def other_shards(self, space: SpaceName | None) -> Sequence[InternalBackend]:
        """Return the caller's client at the shard of a space, or those at all shards."""
        if self._has(space):
            return ()
        with self._client(space) as client:
            return await client.router.connected_clients(space)

    async def unfolded(self, token: str) -> Context:
        """Return the context of a token, after a call at each shard whose fold is unknown here.

        The request's shard may have been split off from one of these, and hold its writes.
        """
        own, named = self._shard, set(map(shard_of_replica, marks_in(Context.parse(token).vector)))
        for number in sorted(named.intersection(own.map.sites) - {own.number}):
            try:
                async with asyncio.timeout(_CONTEXT_S):
                    with self._forwarding.client_of(self._caller, own.number, number, 0) as client:
                        await client.router.on(number, lambda one: one.joined())
            except (TimeoutError, CrdtmemError) as error:
                # A shard that needs this fold then refuses the request.
                _log.debug("shard %d has not sent its folds: %r", number, error)
        return await super().unfolded(token)

    def keeping_other_shards(self, space: SpaceName | None) -> AbstractContextManager[object]:
        """Return a block in which the caller's client counts as busy."""
        return nullcontext() if self._has(space) else self._client(space)

    # ------------------------------------------------------------------ verbs

    async def ask(self, verb: str, body: Any, on_part: OnPart | None = None) -> Any:
        """Call a verb at the shards that its declaration names."""
        if "{space}" in self.route.path and self.space not in HIDDEN_SPACES:
            if verb in _OF_SHARD_IN_PATH and not self._is_here(self.space):
                self.require(verb, body)
                with self._client(self.space) as client:
                    return await client.router.at(self.space, lambda one: one.call(verb, body))
            is_open = concerned_shards(self._shard.map.placement) is None
            if is_open and (verb == "spaces" or VERBS[verb].routing in _OF_CONTEXTS):
                with concerning([self.space], below=verb == "spaces"):
                    return await self.ask(verb, body)
        if not self._is_answered_here(verb, body):
            return await self._forward(verb, body, on_part)
        # The checks of an API key add their salt to the operation id.
        operation_id = body[1].operation_id if verb == "commit" else None
        parts = None if on_part is None else _Parts(on_part)
        try:
            return await super().ask(verb, body, parts)
        except WrongShard:
            if parts is not None and parts.last is not None:
                if not isinstance(parts.last, SharedPart) or parts.last.cursor is None:
                    raise
                body = (*body[:2], encode_context(parts.last.cursor), *body[3:])
        if verb == "commit":
            body[1].operation_id = operation_id
        return await self._forward(verb, body, on_part)

    def start_verb(self, verb: str, body: Any) -> VerbCall:
        """Call a verb without waiting; another shard is asked when its answer is awaited."""
        if self._is_answered_here(verb, body):
            return super().start_verb(verb, body)
        call = VerbCall(grant=self.grant)
        call.run(self._forward(verb, body, None))
        return call

    async def open_feed(
        self, space: SpaceName | None, after: AnyContext | None, **terms: Any
    ) -> ChangeFeed:
        """Open a change feed at the shard of a space, or at all shards."""
        if self._has(space) and not (terms.get("groups") and self._lacks_groups(space)):
            return await super().open_feed(space, after, **terms)
        with self._client(space) as client:
            return await client.changes(space, after=after, **terms)

    def _is_here(self, space: SpaceName) -> bool:
        return self._shard.owns(space)

    def _has(self, space: SpaceName | None) -> bool:
        """Return whether this shard has a space, or for ``None`` all that the caller may see."""
        return self._has_all(()) if space is None else self._is_here(space)

    def _lacks_groups(self, space: SpaceName | None) -> bool:
        return not all(map(self._is_here, covered_spaces(space)))

    def _has_all(self, prefix: SpaceName) -> bool:
        """Return whether this shard has all spaces below a prefix that the caller needs."""
        placement = self._shard.map.placement
        owners = set(placement.owners_below(prefix))
        owners = owners & (concerned_shards(placement) or set()) or owners
        if self.grant is not None and self.grant.spaces:
            owners &= {one for space in self.grant.spaces for one in placement.owners_below(space)}
        return owners <= {self._shard.number}

    def _is_answered_here(self, verb: str, body: Any) -> bool:
        declared = VERBS[verb]
        if declared.routing is Routing.TENANT:
            return all(
                self._is_here(space) and (not is_policy or self._is_only_governor(space))
                for space, is_policy in written_spaces(body[1].steps)
            )
        space = named_space(verb, body)
        if space == SYSTEM_SPACE and declared.access is Access.PLACE:
            return self._is_here(policy_space(body[2]) or SYSTEM_SPACE)
        if verb == "subscribe" and declared.unpack(body)[-1] and self._lacks_groups(space):
            return False
        if space is not None:
            is_merged = space in HIDDEN_SPACES and declared.own_spaces is not None
            return self._has_all(()) if is_merged else self._is_here(space)
        is_below = declared.access is Access.PREFIX or (verb == "spaces" and len(body) == 3)
        return isinstance(declared.routing, Routing) or self._has_all(body[0] if is_below else ())

    def _is_only_governor(self, space: SpaceName) -> bool:
        below = () if space in HIDDEN_SPACES else space
        return self._shard.map.placement.owners_below(below) == [self._shard.number]

    def _client(self, space: SpaceName | None) -> AbstractContextManager[ForwardingClient]:
        """Count the request as forwarded, and no longer against the node's admission limits."""
        shard = self._shard
        to = shard.map.placement.owner(space) if space else None
        self.release_admission()
        self._note_reached(space)
        return self._forwarding.client_of(self._caller, shard.number, to, len(self._data))

    async def _forward(self, verb: str, body: Any, on_part: OnPart | None) -> Any:
        space = named_space(verb, body)
        if verb == "commit":
            # A policy may go to several shards.
            written = written_spaces(body[1].steps)
            space = next((None if is_policy else one for one, is_policy in written), None)
        else:
            # A refusal must not depend on whether the other shard answers, or knows the key.
            self.require(verb, body)
        with self._client(space) as client:
            if space and space not in HIDDEN_SPACES and "X-Timeout-Ms" in self.request.headers:
                await client.reach(space, self.timeout_ms())
            answer = await client.forward(verb, body, on_part)
        if verb == "commit":
            self._written = self._written.merge(answer.context)
        return answer

    # ------------------------------------------------------------------ the context of the answer

    def _note_reached(self, space: SpaceName | None) -> None:
        """Note that the request reaches the shard of a space, or all that concern the caller."""
        if space in HIDDEN_SPACES:
            # Such as the policy of a space that the request reaches anyway.
            return
        if space:
            self._reached |= {space}
        else:
            placement = self._shard.map.placement
            numbers = concerned_shards(placement)
            self._reached |= {*map(placement.some_space_of, numbers)} if numbers else {()}

    async def _present_context(self) -> Context:
        own = (await super()._present_context()).merge(self._written)
        reached = self._reached
        if self.route.path.startswith("/v1/spaces/{space}"):
            # Not by the verbs of this exchange: a consumer reads by that of its first request.
            reached = frozenset([() if self.space in HIDDEN_SPACES else self.space])
        far = [space for space in reached if not (space and self._is_here(space))]
        if not far:
            return own
        try:
            async with asyncio.timeout(_CONTEXT_S):
                with concerning(far if all(far) else ()):
                    return own.merge(await self._forward("context", (), None))
        except (TimeoutError, CrdtmemError) as error:
            if self.request.method == "GET" and self.route.path.startswith("/v1/spaces/{space}"):
                words = "the shard of this space has not told the context of its answer"
                raise Unreachable(words, hint="retry") from error
            # The request is done, so it must not fail for a shard that has gone away since.
            _log.info("the context of an answer covers only its writes at other shards: %r", error)
            return own


class _Parts:
    """Passes the parts of an answer on, and remembers the last one that was not empty."""

    def __init__(self, on_part: Callable[[Any], Awaitable[None]]) -> None:
        self._on_part = on_part
        self.last: Any = None

    async def __call__(self, part: Any) -> None:
        self.last = part or self.last
        await self._on_part(part)
