"""Chooses the node that a client uses, and repeats calls after a lost connection.

Every read and write returns a context; their union is what the client has *seen*. A node is used
only after it has joined all of that, so read-your-writes and monotonic reads hold across nodes
(Terry et al., "Session Guarantees"). A node that cannot catch up in time is skipped; if none
can, calls raise ``NotCovered`` until ``forget_seen``. Only writes that a node proves to be lost
are given up without that call: see ``client.losses``. After a lost connection the nodes are tried
in order, the lost one last, with jittered pauses between rounds; a client does not move back by
itself.

``Calls`` repeats a call where its error allows that, until the call's deadline. A caller's
``timeout_ms`` fixes that deadline. Without one, the time that the call has spent on a slow link
does not count, for ``_RENEWALS`` repetitions: so a long transfer survives a break, and a link that
always breaks does not carry it again and again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from crdtmem.api.lost_writes import lost_of, without_lost
from crdtmem.api.wire.values import decode_context, encode_context
from crdtmem.api.wire.verbs import NOT_RESENT
from crdtmem.client.address import Address
from crdtmem.client.connection import AnswerParts, NodeConnection, copy_error
from crdtmem.client.losses import Losses
from crdtmem.client.node_clock import NodeClock
from crdtmem.client.tls import ClientTls
from crdtmem.client.transport import open_connection
from crdtmem.common.backoff import Backoff
from crdtmem.common.chance import chance
from crdtmem.common.event_loops import deadline_after
from crdtmem.common.ownership import Owner
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import (
    Closed,
    ConfigError,
    CrdtmemError,
    Defect,
    MalformedFrame,
    NotCaughtUp,
    NotCovered,
    Overloaded,
    ReplicaHalted,
    Unreachable,
    WrongCluster,
)

SILENCE_MS: Final = 10_000
"""The time-out of a client without ``timeout_ms``, which counts only silence."""

_RENEWALS: Final = 2
_FIRST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 1.0
_LEAST_SHARE_MS: Final = 100
_LEAST_PATIENCE_MS: Final = 1_000
"""Least silence that counts as a loss: a busy node may need almost as long."""

_LONE_PATIENCE_MS: Final = 10_000

_ASK_AGAIN_MS: Final = 500
"""How long one request waits for a node to catch up. Its refusal may prove a loss."""

_TRANSIENT = (Closed, NotCovered, Overloaded, Unreachable)
"""Errors that may pass with time: the node is unreachable, stopping, busy or behind."""

_log = logging.getLogger("crdtmem.client")


def is_at_limit(error: CrdtmemError) -> bool:
    """Return whether a setting caused the refusal, so that waiting does not help."""
    return "setting" in error.details


class CallBackoff(Backoff):
    """Jittered pauses between the attempts of one call, doubling, until a deadline."""

    __slots__ = ("_deadline_s",)

    def __init__(self, deadline_s: float) -> None:
        super().__init__(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, jitter=(0.5, 1.5))
        self._deadline_s = deadline_s

    async def after(self, error: CrdtmemError) -> None:
        """Wait before the next attempt. Raises ``error`` if the pause would pass the deadline.

        An overloaded node names the pause itself.
        """
        loop = asyncio.get_running_loop()
        pause_s = self.take_s()
        asked_ms = error.details.get("retry_after_ms")
        if isinstance(asked_ms, int | float) and asked_ms >= 0:
            # Never early, and jittered so that not all clients return at once.
            pause_s = asked_ms * chance().uniform(1.0, 1.5) / 1_000
        if loop.time() + pause_s > self._deadline_s:
            raise error
        await asyncio.sleep(pause_s)


class Nodes:
    """The nodes of one client, and the connection to the node in use.

    ``timeout_ms`` bounds one search for a usable node; ``None`` stands for ``SILENCE_MS``. The
    shards of a client share their ``losses``.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        *,
        timeout_ms: int | None,
        seen: Context,
        key: str | None = None,
        tls: ClientTls | None = None,
        losses: Losses | None = None,
    ) -> None:
        # The protocol has whole milliseconds, and a program may compute 1.5 * 1_000.
        self.bound_ms = timeout_ms = None if timeout_ms is None else round(timeout_ms)
        """The caller's bound of every call; ``None`` if only silence counts."""
        timeout_ms = SILENCE_MS if timeout_ms is None else timeout_ms
        if timeout_ms < 1:
            raise ConfigError("a client's time-out is at least 1 ms", hint="leave it out: 10 s")
        self.addresses = addresses
        self.key = key
        self.tls = tls
        self.timeout_ms = timeout_ms
        self.seen = seen
        self.losses = losses or Losses()
        self.losses.keepers.append(self)
        self.limits = Limits()
        self.clock = NodeClock()
        self.region = ""
        self.replica_id = 0
        self.shard: int | None = None
        """The shard of these nodes, once one has named it; nodes of other shards are not used."""
        self.map_version = 0
        self.acts_as = ""
        """An API key or a certificate's name, whose rights each connection of a node takes."""
        self.covered: tuple[SpaceName, ...] = ()
        """The prefixes of the spaces that the API key is limited to."""
        self.behind: NotCovered | None = None
        """The refusal, if the last round has found only nodes that lack some of ``seen``."""
        self.closed = False
        self._index = 0
        self._connection: NodeConnection | None = None
        self._has_seen = False
        self._attempt: asyncio.Future[NodeConnection] | None = None
        self._owner: Owner | None = None
        # The latest refusal of each node, by its index, since a node was last found.
        self._refusals: dict[int, CrdtmemError] = {}
        # One search has time for every node, and for the first node a second time.
        count = len(addresses)
        self._catch_up_ms = max(_LEAST_SHARE_MS, timeout_ms // (count + 1))
        self._open_ms = timeout_ms if count == 1 else self._catch_up_ms
        # Without another node, a loss only leads back to the same one, so silence may last longer.
        lone_ms = max(_LONE_PATIENCE_MS, 3 * timeout_ms)
        self._patience_ms = lone_ms if count == 1 else max(_LEAST_PATIENCE_MS, self._catch_up_ms)

    def change_addresses(self, addresses: Sequence[Address]) -> None:
        """Use other addresses from the next search on, unless a node is in use or being sought."""
        if self.current is None and self._attempt is None and addresses != self.addresses:
            self.addresses, self._index = addresses, 0
            self._refusals.clear()

    def expect_host_takeover(self) -> None:
        """Allow as much time for connecting as for catching up.

        This is for a socket that another process may take over, which needs a second connection.
        """
        self._open_ms = self._catch_up_ms

    async def open(self) -> None:
        """Make the first connection. Raises after one round if no node can be used.

        A node that names a time to retry, because it has not caught up yet, is waited for.
        """
        self.check_owner()
        pauses = CallBackoff(deadline_after(self.timeout_ms))
        while True:
            try:
                await self._round()
            except Overloaded as error:
                if is_at_limit(error):
                    raise
                await pauses.after(error)
            else:
                return self.require_given_seen()

    def require_given_seen(self) -> None:
        """Raise ``NotCovered`` if the first connection has found a part of ``seen`` lost."""
        if self.losses.unreported:
            raise self.losses.take_error('connect with seen=error.details["resume"], or without it')

    async def close(self) -> None:
        """Close the connection; open calls raise ``Closed``. Idempotent."""
        self.closed = True
        self._has_seen = False
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.wait({self._attempt})
        if self._connection is not None:
            connection, self._connection = self._connection, None
            await connection.close(_closed())

    async def close_elsewhere(self, close: Callable[[], Coroutine[Any, Any, None]]) -> bool:
        """If the caller is on another event loop, run ``close`` on the client's; return if so."""
        if self._owner is None or not self._owner.is_foreign:
            return False
        self.closed = True
        await self._owner.close_there(close)
        return True

    def check_owner(self) -> asyncio.AbstractEventLoop:
        """Return the event loop of the first use.

        Raises ``LocalError`` in another process or event loop.
        """
        if self._owner is None:
            self._owner = Owner("client")
        return self._owner.check()

    @property
    def has_several_nodes(self) -> bool:
        """Whether the client has more than one node."""
        return len(self.addresses) > 1

    # ------------------------------------------------------------------ the seen context

    def saw(self, context: Context) -> None:
        """Add the context of an answer from the node in use to ``seen``."""
        self.seen = self.seen.merge(context)

    def saw_elsewhere(self, context: Context, replica_id: int) -> None:
        """Add the context of an answer to ``seen``, where another node may have given it.

        If so, the node in use has to prove again that it holds all that was seen.
        """
        if not context <= self.seen:
            self.saw(context)
            if replica_id != self.replica_id:
                self._has_seen = False

    def forget_seen(self) -> None:
        """Clear ``seen``, so that the client accepts a node with an older state."""
        self.seen, self.behind = Context(), None
        self._refusals.clear()
        self.losses.unreported.clear()
        if self._attempt is not None:
            self._attempt.cancel()

    # ------------------------------------------------------------------ connections

    @property
    def current(self) -> NodeConnection | None:
        """The connection that ``live`` would return at once; ``None`` if it must search."""
        connection = self._connection
        return (
            connection
            if connection is not None and self._has_seen and not connection.lost
            else None
        )

    async def live(self, deadline_s: float) -> NodeConnection:
        """Return a live connection to a node that has joined ``seen``.

        Reconnects if necessary, until the deadline. Raises ``Closed``, ``Unreachable``,
        ``NotCovered``, ``Overloaded``, or the error with which every node refuses.
        """
        loop = asyncio.get_running_loop()
        pauses = CallBackoff(deadline_s)
        while True:
            if self.closed:
                raise _closed()
            connection = self.current
            if connection is not None:
                return connection
            if self._attempt is None:
                # All waiting calls share one attempt; a call that gives up does not cancel it.
                self._attempt = asyncio.ensure_future(self._connect(deadline_s))
                self._attempt.add_done_callback(self._attempt_done)
            attempt = self._attempt
            done, _ = await asyncio.wait({attempt}, timeout=max(0.0, deadline_s - loop.time()))
            if self.closed:
                raise _closed()
            if not done:
                raise self._search_error()
            if attempt.cancelled():
                continue
            error = attempt.exception()
            if error is None:
                return attempt.result()
            # The attempt had the deadline of the call that began it; this call may have longer.
            if not isinstance(error, _TRANSIENT):
                raise copy_error(error) if isinstance(error, CrdtmemError) else error
            await pauses.after(copy_error(error))

    async def apart(self, deadline_s: float) -> NodeConnection:
        """Open a separate connection to the node in use. Raises the errors of ``live``."""
        pauses = CallBackoff(deadline_s)
        while True:
            connection = await self.live(deadline_s)
            address = self.addresses[self._index]
            try:
                return await self._opened(address)
            except (Unreachable, Overloaded) as error:
                is_silent = isinstance(error, Unreachable) and not connection.has_spoken()
                if is_silent and self.has_several_nodes:
                    # The node may hang, and its kernel would keep the connection in use open.
                    connection.drop(copy_error(error))
                if is_at_limit(error):
                    raise
                await pauses.after(error)

    async def leave(self, connection: NodeConnection, deadline_s: float) -> None:
        """Leave a node that is stopping. Without another node, wait until the connection closes."""
        if self.has_several_nodes:
            connection.drop(
                Unreachable(f"the node at {connection.shown} is stopping", hint="retry")
            )
        else:
            await connection.wait_lost(deadline_s)

    def _search_error(self) -> CrdtmemError:
        """Return the reason why the running search has found no node yet.

        A deadline may end a round anywhere, so refusals of earlier rounds count too.
        """
        if self._refusals:
            return copy_error(_combined_error(list(self._refusals.values())))
        return Unreachable(f"no node answers at {self._shown()}", hint="is one of them running?")

    def _shown(self) -> str:
        return ", ".join(map(str, self.addresses))

    def _attempt_done(self, attempt: asyncio.Future[NodeConnection]) -> None:
        self._attempt = None
        if not attempt.cancelled() and attempt.exception() is not None:
            _log.debug("connecting to %s failed: %s", self._shown(), attempt.exception())

    async def _connect(self, deadline_s: float) -> NodeConnection:
        """Search for a usable node, in rounds with growing pauses, until the deadline."""
        pauses = CallBackoff(deadline_s)
        if self.has_several_nodes and self._connection is not None and self._connection.lost:
            # Jitter: all clients of the lost node reconnect to the next one now.
            await asyncio.sleep(chance().uniform(0, _FIRST_PAUSE_S))
        while True:
            try:
                return await self._round()
            except _TRANSIENT as error:
                await pauses.after(error)

    async def _round(self) -> NodeConnection:
        """Try each node once. Raises one error for all nodes if none can be used."""
        for index in self._order():
            try:
                connection = await self._try(index)
            except CrdtmemError as error:
                self._refusals[index] = error
            else:
                self._refusals.clear()
                self.behind = None
                return connection
        refusal = _combined_error(list(self._refusals.values()))
        self.behind = refusal if isinstance(refusal, NotCovered) else None
        raise refusal

    def _order(self) -> list[int]:
        """Return the nodes in order of preference: the lost one is the last to be tried."""
        connection = self._connection
        others = [index for index in range(len(self.addresses)) if index != self._index]
        if connection is None:
            return list(range(len(self.addresses)))
        return [*others, self._index] if connection.lost else [self._index, *others]

    async def _try(self, index: int) -> NodeConnection:
        """Wait until one node has joined ``seen``, switch to it, and return the connection."""
        former = self._connection
        if former is not None and not former.lost and index == self._index:
            await self._await_seen(former)
            self._has_seen = True
            return former
        connection = await self._opened(self.addresses[index])
        try:
            replica_id, region, limits = _read_greeting(connection)
            shard, map_version = connection.greeting.get("shard") or (self.shard, 0)
            if self.shard not in (None, shard):
                raise WrongCluster(
                    f"the node {connection.shown} is of shard {shard}, not of shard {self.shard}",
                    hint="name the nodes of one shard; check the addresses in the file of shards",
                )
            if self.has_several_nodes and connection.greeting.get("caught_up") is False:
                raise NotCaughtUp(
                    f"the node {connection.shown} is joining its cluster, "
                    "and has not caught up yet",
                    hint="retry after a pause",
                )
            if replica_id != self.replica_id or not self._has_seen:
                await self._await_seen(connection)
        except BaseException:
            await connection.close(_closed())
            raise
        self._index, self._connection, self._has_seen = index, connection, True
        self.replica_id, self.region, self.limits = replica_id, region, limits
        self.clock = connection.clock
        self.shard, self.map_version, self.covered = shard, map_version, connection.covered
        if former is not None:
            former.drop(Unreachable("the client uses another node now", hint="retry"))
        return connection

    async def _opened(self, address: Address) -> NodeConnection:
        times = {"timeout_ms": self._open_ms, "patience_ms": self._patience_ms}
        times["silence_ms"] = self.timeout_ms if self.bound_ms is None else 0
        connection = await open_connection(address, **times, key=self.key, tls=self.tls)
        if address.socket_url:
            connection.redial = lambda: self._opened(address)
        if self.acts_as:
            deadline_s = deadline_after(self._open_ms)
            await connection.authenticate(self.acts_as, deadline_s, "act_as")
        return connection

    async def _await_seen(self, connection: NodeConnection) -> None:
        """Wait until a node has caught up with all that this client has seen (``seen``).

        Concurrent answers may extend ``seen`` meanwhile. Raises ``NotCovered`` after the time-out.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._catch_up_ms / 1_000
        joined = Context()
        while not self.seen <= joined:
            left_ms = max(0, int((deadline_s - loop.time()) * 1_000))
            seen = self.seen
            body = (encode_context(seen), min(left_ms, _ASK_AGAIN_MS))
            try:
                # The node keeps the deadline; the later one here only catches a hung node.
                answer = await connection.call("wait", body, deadline_s + self._catch_up_ms / 1_000)
            except NotCovered as error:
                if self._proves_loss(lost := lost_of(error), seen):
                    self.losses.accept(lost)
                    continue
                if left_ms > _ASK_AGAIN_MS and not lost:
                    continue
                raise NotCovered(
                    f"the node {connection.shown} has not joined all that this client has seen",
                    hint="wait until the nodes that hold it are back; or, to continue with an "
                    "older state, call forget_seen()",
                    context=str(seen),
                ) from error
            context = decode_context(answer)
            if context is None:
                raise MalformedFrame("the node answered no context", hint="is it a newer one?")
            joined = context

    def _proves_loss(self, lost: Mapping[int, int], seen: Context) -> bool:
        """Return whether the cuts that a node has named lower ``seen``, and count for all nodes.

        A node that has nothing of it is of another memory, and says nothing about the other nodes.
        """
        rest = without_lost(seen, lost)
        is_related = any(self.shard in (None, shard_of_replica(one)) for one in rest.vector)
        return rest is not seen and (is_related or not self.has_several_nodes)


def _read_greeting(connection: NodeConnection) -> tuple[int, str, Limits]:
    """Return the replica id, region and limits of a node's greeting."""
    greeting = connection.greeting
    try:
        return int(greeting["replica"]), str(greeting["region"]), Limits(**greeting["limits"])
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedFrame(
            f"the node's greeting has the wrong shape: {error}", hint="is it newer?"
        ) from error


def _closed() -> Closed:
    return Closed("this client was closed", hint="connect again")


def _combined_error(refusals: Sequence[CrdtmemError]) -> CrdtmemError:
    """Return one error for a round in which no node could be used.

    The error of a node that answers but is behind or busy comes first. A permanent error is
    returned only if all of them are permanent, because otherwise waiting may help.
    """
    if len(refusals) == 1:
        return refusals[0]
    for kind in (NotCovered, Overloaded):
        for refusal in refusals:
            if isinstance(refusal, kind):
                return refusal
    passing = [refusal for refusal in refusals if isinstance(refusal, _TRANSIENT)]
    if not passing:
        return refusals[0]
    messages = "; ".join(refusal.message for refusal in refusals)
    # A node that answers needs no start: its own hint says more.
    hints = [refusal.hint for refusal in refusals if refusal not in passing]
    return Unreachable(
        f"no node can be used: {messages}", hint=hints[0] if hints else "is one of them running?"
    )


class Calls:
    """Sends a client's calls to the node in use, and repeats them where that is safe."""

    def __init__(self, nodes: Nodes, *, timeout_ms: int, retry: bool) -> None:
        self.nodes = nodes
        self.retry = retry
        self._timeout_ms = timeout_ms
        self._separate_answers: set[AnswerParts] = set()

    async def call(self, verb: str, body: Any, *, wait_ms: int = 0, again: bool = True) -> Any:
        """Internal: send one request to the node, and return the answer as plain values.

        ``wait_ms`` is the time that the node itself may wait before it answers; ``again`` says
        whether the request may be repeated. Raises the node's error, or ``Unreachable``.
        """

        def ask(connection: NodeConnection, deadline_s: float, _: int) -> Awaitable[Any]:
            return connection.call(verb, body, deadline_s)

        return await self._ask(ask, wait_ms=wait_ms, again=again and verb not in NOT_RESENT)

    async def _ask[T](
        self,
        ask: Callable[[NodeConnection, float, int], Awaitable[T]],
        *,
        wait_ms: int = 0,
        again: bool = True,
        in_doubt: set[int] | None = None,
    ) -> T:
        """Call ``ask`` with a live connection, and again after a lost one, until the deadline.

        ``ask`` gets the deadline, and the part of ``wait_ms`` that the node may still wait.
        ``in_doubt`` collects the replicas that may have executed the request without an answer.
        """
        nodes = self.nodes
        loop = nodes.check_owner()
        allowed_s = (wait_ms + self._timeout_ms) / 1_000
        deadline_s, left_ms, renewals = loop.time() + allowed_s, wait_ms, _RENEWALS
        pauses: CallBackoff | None = None
        refusal: CrdtmemError | None = None
        while True:
            if (connection := nodes.current) is None:
                connection = await self._find(deadline_s, refusal)
                left_ms = self._left_ms(wait_ms, deadline_s - loop.time())
            if nodes.losses.unreported and not in_doubt:  # A write in doubt needs its outcome.
                nodes.losses.report()
            try:
                try:
                    return await ask(connection, deadline_s, left_ms)
                except CrdtmemError:
                    if renewals and connection.moved_s + allowed_s > deadline_s:
                        deadline_s, renewals = connection.moved_s + allowed_s, renewals - 1
                        pauses = None
                    raise
            except Unreachable:
                if nodes.closed or not (self.retry and again and connection.lost):
                    raise
                if loop.time() >= deadline_s:
                    raise
                if in_doubt is not None:
                    in_doubt.add(connection.replica_id)
            except Closed:
                # The node is stopping and has not executed the request.
                if nodes.closed or not (self.retry and again):
                    raise
                await nodes.leave(connection, deadline_s)
            except (Defect, ReplicaHalted) as error:
                # This node neither writes nor replicates any more; another one may.
                if not (self.retry and again and nodes.has_several_nodes):
                    raise
                refusal = error
                pauses = pauses or CallBackoff(deadline_s)
                await pauses.after(error)
                await nodes.leave(connection, deadline_s)
            except Overloaded as error:
                # Nothing was executed, or a part of a long delete, which says how much is left.
                # Without either the request itself is too large.
                if not self.retry or not error.details.keys() & {"left", "retry_after_ms"}:
                    raise
                if "left" in error.details:
                    deadline_s, pauses = loop.time() + allowed_s, None
                else:
                    pauses = pauses or CallBackoff(deadline_s)
                    await pauses.after(error)
            except CrdtmemError:
                # A replica knows the operation ids that it has committed, so a refusal proves
                # that this one has not executed the request.
                if in_doubt is not None:
                    in_doubt.discard(connection.replica_id)
                raise
            left_ms = self._left_ms(wait_ms, deadline_s - loop.time())

    async def _find(self, deadline_s: float, refusal: CrdtmemError | None) -> NodeConnection:
        """Return a live connection. Raises ``Unreachable``, or the last refusal: it says more."""
        # The time that a call may wait is granted to the node's answer, not to this search.
        until_s = min(deadline_s, deadline_after(self._timeout_ms))
        try:
            return await self.nodes.live(until_s)
        except Unreachable:
            if refusal is None:
                raise
            raise refusal from None

    def _left_ms(self, wait_ms: int, left_s: float) -> int:
        """Return the part of ``wait_ms`` that is left, so long before a call's deadline."""
        return max(0, min(wait_ms, round(left_s * 1_000) - self._timeout_ms))

    async def events(
        self, verb: str, body: Any, *, idle_ms: int | None = None, apart: bool = False
    ) -> AnswerParts:
        """Internal: send a request whose answer comes in parts; iterate, then read ``result``.

        ``idle_ms`` bounds the pause between two parts. The request is never repeated. With
        ``apart`` it gets a separate connection, so that a slow reader does not delay other calls.
        """
        self.nodes.check_owner()
        deadline_s = deadline_after(self._timeout_ms)
        connection = await self.nodes.live(deadline_s)
        self.nodes.losses.report()
        if not apart:
            return connection.events(verb, body, idle_ms=idle_ms)
        connection = await self.nodes.apart(deadline_s)
        events = connection.events(verb, body, idle_ms=idle_ms, owned=True)
        self._separate_answers = {other for other in self._separate_answers if not other.ended}
        self._separate_answers.add(events)
        return events

    async def _gather_page[T](
        self,
        verb: str,
        body: Any,
        decode: Callable[[Any], T],
        *,
        seen_at: int | None = None,
    ) -> tuple[list[T], Any]:
        """Return the decoded items of all parts of an answer, and the result at its end.

        The answer's context is added to ``seen``. It stands at the index ``seen_at`` of that
        result. Without one, a second request fetches it.
        """

        async def ask(connection: NodeConnection, deadline_s: float, _: int) -> tuple[list[T], Any]:
            found: list[T] = []
            async with connection.events(verb, body, idle_ms=self._timeout_ms) as events:
                async for part in events:
                    found += [decode(item) for item in part]
            end = events.result
            has_context = seen_at is not None and type(end) is tuple and len(end) > seen_at
            flat = end[seen_at] if has_context else None
            if flat is None:
                # The parts may have taken longer than one call may.
                deadline_s = deadline_after(self._timeout_ms)
                flat = await connection.call("context", (), deadline_s)
            self._saw(flat)
            return found, end

        return await self._ask(ask)

    def _saw(self, flat: Any) -> Context:
        """Decode a context from the node in use, add it to ``seen``, and return it."""
        context = decode_context(flat)
        if context is None:
            raise MalformedFrame("the node answered no context", hint="is it of the same version?")
        self.nodes.saw(context)
        return context

    async def _first_part(self, verb: str, body: Any) -> tuple[AnswerParts, Any]:
        """Begin an answer in parts, and return it with its first part, or ``None`` if it has none.

        Before the first part has arrived, the request can be repeated.
        """
        deadline_s = deadline_after(self._timeout_ms)
        pauses = CallBackoff(deadline_s)
        while True:
            events = await self.events(verb, body, idle_ms=self._timeout_ms, apart=True)
            try:
                return events, await anext(events, None)
            except (Closed, Overloaded, Unreachable) as error:
                await events.close()
                if self.nodes.closed or not self.retry:
                    raise
                await pauses.after(error)
            except BaseException:
                await events.close()
                raise
