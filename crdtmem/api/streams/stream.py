"""Streams of events: publish, read from any place, and consume in groups.

``space.stream(name)`` is a ``Stream``. Its events are kept in every region, and each region reads
them in the order in which it got them; an event never comes before one that its publisher had read.
A *cursor* is a context, and means the same in every region. So a consumer that moves to another
region goes on where it stood.

A group commits its cursor to the stream, and goes on from there when it subscribes again, anywhere.
Positions that two regions committed at the same time are joined. ``subscription`` has the
consumer that reads alone, and ``shared`` the one that shares a group with others.
"""

from __future__ import annotations

from collections.abc import Callable, MutableMapping
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, overload

from crdtmem.api.backend import CommitSteps, InternalBackend
from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.long_messages import first_part_of
from crdtmem.api.facts.outdated_turns import changes_of
from crdtmem.api.facts.sections import form_of
from crdtmem.api.handles import Write
from crdtmem.api.places import page_size
from crdtmem.api.streams.groups import Group, StreamPlace, count_events, describe_group
from crdtmem.api.streams.shared import SharedSubscription, Terms
from crdtmem.api.streams.subscription import Subscription
from crdtmem.api.streams.worker import GroupWorker
from crdtmem.api.working import StopFlag
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.streams.event import Event, EventsRead
from crdtmem.crdt.streams.groups import MOST_GROUPS_PER_PAGE
from crdtmem.crdt.streams.rules import RULE
from crdtmem.crdt.streams.summary import summary_key
from crdtmem.crdt.version_vector import AnyContext, Context, complete_text
from crdtmem.errors import InvalidValue, UnknownName
from crdtmem.replica.transaction import Operation, made_from, with_added_subjects

if TYPE_CHECKING:
    from crdtmem.api.streams.views import Fold, Summarize, Summary


class Stream[R]:
    """A durable sequence of events, which every region publishes to and reads from any cursor.

    ```python
    calls = memory.session(author="ada").space("team").stream("calls")
    call = await calls.publish({"tool": "search"}, kind="call", key="run-7")
    await calls.publish({"found": 3}, kind="result", key="run-7", answers=call.dot)
    page = await calls.read()
    print([event.kind for event in page.events], page.cursor)
    ```

    Each region reads events in the order in which it got them, but never an event before one that
    its publisher had read. A *cursor* is a ``Context``, and means the same in every region.
    Publishing is a write like any other: ``R`` is its result, as in ``Space``.

    A publication that was retried at another node may be stored twice, under two dots. Readers get
    the first copy that they meet, and a page may end early before the second. Views and the archive
    use the first copy in canonical order. Either dot works as ``answers``, ``undoes`` or ``key``,
    and a cut or erasure removes both. The change feed, ``mentions`` and a person's export list
    both. A bridge's verification may replace one copy by the other, and reports that as a repair.
    The outcome of a repeated publication may have no ``results``; its dot is in ``first``.
    """

    __slots__ = ("_backend", "_space", "_steps", "_views", "_write", "name")

    def __init__(
        self,
        backend: InternalBackend,
        space: SpaceName,
        name: str,
        write: Write[R],
        steps: CommitSteps | None = None,
    ) -> None:
        self._steps = steps
        self._backend = backend
        self._space = space
        self._write = write
        self._views: MutableMapping[Any, Any] | None = None
        self.name = name
        """The name of the stream within its space."""

    def __repr__(self) -> str:
        return f"<stream {self.name!r} in {space_text(self._space)}>"

    def publish(
        self,
        value: Any,
        *,
        kind: str = "",
        key: str = "",
        headers: dict[str, Any] | None = None,
        answers: Event | str = "",
        undoes: Event | str = "",
        basis: Any = None,
    ) -> R:
        """Publish an event with any value. The ``dot`` of the outcome names it in every region.

        - ``kind`` says what happened, such as ``"call"``. Rules apply by kind.
        - ``key`` groups events, such as those of one run. ``read`` and ``Space.audit`` select by
          it.
        - ``headers`` are further values by name.
        - ``answers`` is the earlier event, or its dot, that this one answers.
        - ``undoes`` is the event, or its dot, that this one takes back. It becomes a header.
        - ``basis`` is what a decision relied on: a context, or the result of ``Facts.prompt``,
          ``recall`` or ``assemble``. It becomes a header, from which ``Space.audit`` shows the
          facts as they were, if they are in this space or in one above it.

        If the stream has a ``rule``, this raises ``Forbidden`` for an author whom it excludes, and
        ``InvalidValue`` for a value that fails its schema.
        """
        answered, undone = getattr(answers, "dot", answers), getattr(undoes, "dot", undoes)
        if undone:
            headers = {**(headers or {}), "undoes": undone}
        if basis is not None:
            headers = {**(headers or {}), "basis": _basis_of(basis)}
        arguments = value, kind, key, headers, answered
        return self._write(Operation(self._space, StreamType.code, self.name, "publish", arguments))

    def rule(self, kind: str, **rule: Any) -> R:
        """Set the rule for the events of a kind; the kind ``"*"`` stands for all without a rule.

        - ``version`` is required. The highest version counts in every region.
        - ``schema`` is a JSON Schema that the value must satisfy.
        - ``formats`` says how its ``format`` keywords are checked: ``True`` as the RFCs demand,
          ``False`` not at all. By default Python's spellings pass too, such as a time without a
          zone.
        - ``limits=False`` accepts patterns and events whose check may hold up the node.
        - ``authors`` lists the authors who may publish.
        - ``masked`` lists fields, such as ``"card.number"``, that are stored as ``***``.

        Besides the RFC forms, a rule by default accepts times without a zone, signed or fractional
        durations, URIs with any characters except spaces after the scheme, non-ASCII email
        addresses, IPv6 zones, and any ``regex``. Unknown formats are never checked. If ``$schema``
        names draft 6 or 7, that draft's formats are always checked strictly.

        A node accepts no other writes while it validates an event, so schemas are limited:

        - A ``$ref`` must point to ``#/$defs/NAME`` and cannot be recursive. Lookahead, lookbehind
          and draft 4 are not supported.
        - A schema can have 50,000 keywords and list items, and its patterns must compile in about
          0.2 seconds.
        - An event is rejected with ``limit_exceeded`` if validation would take more than two
          milliseconds plus about a microsecond per byte.

        ``limits=False`` removes the limits on pattern cost and validation time. Use it only if you
        trust all publishers.

        The file for ``crdtmem stream rule`` can be UTF-8 or UTF-16, with comments and trailing
        commas.

        Raises ``InvalidValue`` for a malformed rule, or one that changes an existing version. An
        API key needs the role ``admin``.
        """
        return self.set(RULE + kind, rule)

    def cut(self, before: AnyContext) -> R:
        """Delete all events that the cursor or context ``before`` covers, in every region.

        A reader whose cursor had not passed them all gets a ``HistoryGap``.
        """
        return self._do("cut", complete_text(Context.of(before)))

    def set(self, name: str, value: Any) -> R:
        """Set an attribute of the stream as a whole; ``None`` removes it."""
        return self._do("set", name, value)

    async def read(
        self,
        *,
        after: AnyContext | None = None,
        last: int | None = None,
        key: str = "",
        order: str = "arrival",
        limit: int = 500,
        wait_ms: int = 0,
    ) -> EventsRead:
        """Return a page of events; pass its ``cursor`` as ``after`` to get the next page.

        - ``after`` is a cursor or any other context. By default the page begins with the first
          event.
        - ``last`` asks for the last so many events instead.
        - ``key`` selects the events with that key.
        - ``order`` is ``"arrival"``, the order of this region, or ``"canonical"``, which is the
          same in all regions. In canonical order an event is returned only once no earlier one can
          still arrive from any member.
        - ``limit`` is the most events of the page; more than 1,000 count as 1,000.
        - ``wait_ms`` is how long to wait if there is no event yet. After it the page is empty.

        Raises ``HistoryGap`` if events after the cursor were deleted; ``details["resume"]`` is the
        cursor before those that remain.
        """
        page_size(limit, "events")
        if last is not None:
            page_size(last, "events")
        selected: dict[str, Any] = {"after": after, "last": last, "key": key, "order": order}
        return await self._backend.read_events(
            self._space, self.name, **selected, limit=min(limit, 1_000), wait_ms=wait_ms
        )

    async def end(self) -> Context:
        """Return the cursor behind the last event that this replica has now."""
        return (await self.read(last=1)).cursor

    async def view[V](self, fold: Fold[V]) -> V:
        """Return a value that is computed from all events, such as their number or open calls.

        ``fold`` is ``count_events``, ``latest_per_key``, ``open_calls``, a ``CountBy``,
        ``LastEvents``, ``TimeWindows``, ``DayWindows``, ``SessionWindows`` or ``TopicWindows``, or
        your own function ``fold(state, events)``. That gets the former state, ``None`` at first,
        and the next events in canonical order, and returns the new state. Its result must not
        depend on how the events are divided among calls.

        Keep the stream object: it caches its last 16 views, so further calls with an equal ``fold``
        read only new events. Events that were cut, erased or undone do not count. Raises
        ``NotCaughtUp`` if the node still fetches older events.

        Events that were removed by compaction (``--events-keep latest``) may still be counted.
        """
        from crdtmem.api.streams.views import new_view_cache, view

        if self._views is None:
            self._views = new_view_cache()
        return await view(self._views, fold, self.read, self._backend.erasures_digest)

    async def summary(
        self, summarize: Summarize, *, version: int | str = 1, every: int = 1
    ) -> Summary:
        """Return a summary of the events, which the space stores for the next call in any region.

        - ``summarize(former, events)`` usually asks a model. It gets the former summary, ``None``
          at first, and the events since, and returns the new summary. It may be a coroutine
          function; any other runs in a thread.
        - ``version`` names the summary. Pass another one to begin again, such as for a new prompt.
        - ``every`` is how many new events it takes to call ``summarize``. With fewer, the stored
          summary is returned.

        The summary also begins again once an event in it is erased or undone.

        A summary that covers more than 1,000 persons is discarded when any person is erased, even
        one whom it does not cover.
        """
        from crdtmem.api.streams.summaries import summary

        place = self._space, REGISTER, summary_key(self.name, version)

        def keep(stored: dict[str, Any], persons: set[str], read: Context) -> Any:
            operation = with_added_subjects(Operation(*place, "set", (stored,)), persons)
            return self._write(made_from(operation, read))

        held, erasures = partial(self._backend.read, *place), self._backend.erasures_digest
        return await summary(held, keep, summarize, self.read, erasures, every)

    async def groups(self) -> dict[str, Context]:
        """Return the committed cursor of each consumer group, by the group's name.

        That of a shared group covers what all its buckets have committed.
        """
        return await self._place.positions()

    async def group(self, name: str) -> Group | None:
        """Return a consumer group with its consumers and positions; ``None`` if there is none."""
        found = await self._place.states("group", name)
        return describe_group(found[0]) if found else None

    async def list_groups(self, *, after: str = "", limit: int = 100) -> list[Group]:
        """Return the consumer groups whose names follow ``after``, in the order of their names.

        A page has at most ``limit`` groups, 1,000 at most, and fewer if they are very large. Pass
        its last name as ``after`` to get the next page, until a page is empty.
        """
        page_size(limit, "groups")
        found = await self._place.states("groups", after, min(limit, MOST_GROUPS_PER_PAGE))
        return [describe_group(state) for state in found]

    async def lag(self, group: str | Group) -> int:
        """Return how many events a group has not committed; counting stops at 10,000.

        ``group`` is a name, or a ``Group`` that was just read. Raises ``UnknownName`` if there is
        no such group.
        """
        found = group if isinstance(group, Group) else await self.group(group)
        if found is None:
            raise UnknownName(f"the stream has no group {group!r:.60}", hint="see list_groups()")
        positions = {number: one.vector for number, one in enumerate(found.positions)}
        return await count_events(self.read, found.cursor, positions if found.shared else None)

    def forget(self, group: str) -> R:
        """Remove a consumer group that is no longer used.

        As long as a group has a cursor, retention keeps the events that it has not read. Running
        consumers of a shared group get ``ConditionFailed``.

        Stop consumers at other nodes first. A concurrent commit restores the old positions, even
        into a new group of the same name, which then skips the events that the old group committed.
        """
        return self._do("forget", group)

    @overload
    async def subscribe(
        self,
        group: str,
        *,
        after: AnyContext | None = None,
        max_lag: int | None = None,
        shared: Literal[True],
        consumer: str = "",
        lease_ms: int = 10_000,
        max_attempts: int | None = None,
        max_handling_ms: int = 300_000,
    ) -> SharedSubscription: ...

    @overload
    async def subscribe(
        self,
        group: str = "",
        *,
        after: AnyContext | None = None,
        max_lag: int | None = None,
        shared: bool = False,
        consumer: str = "",
        lease_ms: int = 10_000,
        max_attempts: int | None = None,
        max_handling_ms: int = 300_000,
    ) -> Subscription: ...

    async def subscribe(
        self,
        group: str = "",
        *,
        after: AnyContext | None = None,
        max_lag: int | None = None,
        shared: bool = False,
        consumer: str = "",
        lease_ms: int = 10_000,
        max_attempts: int | None = None,
        max_handling_ms: int = 300_000,
    ) -> Subscription:
        """Return a ``Subscription``, which follows the stream.

        - ``group`` names a consumer group. The subscription begins at the cursor that the group has
          committed, in any region. Without ``shared``, run one consumer of a group at a time.
        - ``after`` is where it begins if there is no such cursor; by default with the first event.
        - ``max_lag`` makes a consumer that is more than so many events behind skip to the last
          ``max_lag`` ones: see ``Subscription.skipped``.
        - ``shared`` divides the events by key among the group's consumers. The result is a
          ``SharedSubscription``. The remaining arguments need it.
        - ``consumer`` is a name of this consumer, by default a random one. A consumer that restarts
          under its name gets its buckets back at once.
        - ``lease_ms`` is for how long the consumer may be silent before others take its buckets.
        - ``max_attempts`` is how often an event may fail before it is rejected: see ``fail``.
        - ``max_handling_ms`` is the longest time between two calls of the subscription. After it
          the consumer counts as dead, so that a handler that hangs does not block its buckets.

        A group can have 128 consumers, of which those beyond 32 stand by. A consumer can have
        100,000 uncommitted events, and a group 1,000 uncommitted failed events. An export has
        only a group's position.
        """
        page_size(max_lag, "events")
        terms = Terms(consumer, lease_ms, max_attempts, max_handling_ms)
        if shared:
            joining = SharedSubscription(self._place, self._steps, group, terms, max_lag)
            await joining._join(after)
            joining._keep_lease()
            return joining
        if terms != Terms():
            raise InvalidValue(
                "consumer, lease_ms, max_attempts and max_handling_ms are for shared groups",
                hint="subscribe with shared=True; such a group may have a single consumer",
            )
        stored = await self._place.position(group) if group else Context()
        begun = stored if stored.vector else None if after is None else Context.of(after)
        placed = self._backend, self._place, stored
        return Subscription(self.read, self._commit, group, begun, max_lag, *placed)

    async def work(
        self,
        group: str,
        handler: Callable[[Event], Any],
        *,
        concurrency: int = 1,
        max_attempts: int | None = None,
        retry_ms: int = 1_000,
        longest_retry_ms: int = 60_000,
        after: AnyContext | None = None,
        consumer: str = "",
        lease_ms: int = 10_000,
        max_handling_ms: int = 300_000,
        grace_ms: int = 5_000,
        stop: StopFlag | None = None,
    ) -> None:
        """Call ``handler(event)`` for the events of a shared group, until the process gets SIGTERM.

        An event is committed once its handler has returned, so delivery is at least once. An
        exception is a failed attempt: the event comes again, and later ones of its key wait for it.
        Handlers run as those of ``Tasks.work`` do, and ``grace_ms`` and ``stop`` mean the same.

        - ``concurrency`` is the most handlers that run at once, each for another bucket.
        - ``max_attempts`` is how often an event may fail before it is rejected; by default it never
          is.
        - ``retry_ms`` is the pause after an event's first failure. It doubles with each further
          one, up to ``longest_retry_ms``.
        - ``max_handling_ms`` is how long a handler may run. After it the attempt has failed.
        - ``after``, ``consumer`` and ``lease_ms`` are those of ``subscribe``.

        The call waits for a node that is down or full. Raises ``Closed`` if the memory is closed,
        ``ConditionFailed`` if the group is forgotten or another consumer takes this one's name,
        ``HistoryGap`` if unread events were deleted, and other errors that a retry cannot mend.

        The next batch is taken when the slowest handler has ended. A handler can overlap with later
        events of its key at another worker if its own worker is disconnected for a lease, or if it
        is a thread that outlasts ``grace_ms`` or ``max_handling_ms``.
        """
        terms = Terms(consumer, lease_ms, max_attempts, max_handling_ms)._asdict()
        subscribe = partial(self.subscribe, group, shared=True, after=after, **terms)
        pauses_ms = retry_ms, longest_retry_ms
        await GroupWorker(subscribe, handler, concurrency, pauses_ms, grace_ms).run(stop)

    @property
    def _place(self) -> StreamPlace:
        return StreamPlace(self._backend, self._space, self.name)

    def _commit(self, group: str, cursor: Context) -> R:
        return self._do("commit", group, str(cursor))

    def _do(self, name: str, *arguments: Any) -> R:
        return self._write(
            Operation(self._space, StreamType.code, self.name, name, arguments, None)
        )


def _basis_of(basis: Any) -> dict[str, Any]:
    """Return the context and the fact ids of the read on which an event is based.

    ``basis`` is a context, or a result that has a context and facts or hits. Of a prompt, the
    quoted facts count too, and the dots of its events follow. ``outdated`` has for each such turn
    the ids of the facts that were shown with it, or an empty id if the filter excluded one.
    ``parts`` has for each later part of a long message the id of the first part, and ``form`` is
    the ``Form`` of a text with sections.
    """
    facts = getattr(basis, "facts", None) or [hit.fact for hit in getattr(basis, "hits", ())]
    context = str(Context.of(getattr(basis, "context", basis)))
    shown = [*facts, *getattr(basis, "quoted", ())]
    outdated = {
        fact.id: [name if str(claim) else "" for name, claim in changes.items()]
        for fact in shown
        if isinstance(fact, Fact) and (changes := changes_of(fact))
    }
    events = [event.dot for event in getattr(basis, "events", ())]
    parts = {
        one.id: name for one in shown if isinstance(one, Fact) and (name := first_part_of(one))
    }
    form = int(form_of(getattr(basis, "text", None)))
    named = {"events": events, "outdated": outdated, "parts": parts, "form": form}
    more = {name: part for name, part in named.items() if part}
    return {"context": context, "facts": [fact.id for fact in shown], **more}
