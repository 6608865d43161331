"""``Participant``: one agent in one conversation, with its spaces, its author and its filter.

Invariant: a text reaches a node only as ``store_filter`` leaves it. Only a question that the
filter drops is still searched for, and only if that sends it to no service.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from crdtmem.agent.background_work import BackgroundWork
from crdtmem.agent.layout import KnownLayout, Look
from crdtmem.agent.link import MemoryLink
from crdtmem.agent.open_turns import ConversationTurns, OpenTurn, OpenTurns, earliest
from crdtmem.agent.options import AgentOptions
from crdtmem.agent.team_state import TeamState
from crdtmem.api.facts import Facts
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, dated
from crdtmem.api.facts.prompts.dialogue import as_question
from crdtmem.api.facts.two_places import facts_in
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import concerning
from crdtmem.common.callbacks import call_off_memory_loop
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.forget_requests import ForgetRequests
from crdtmem.learning.message_steps import OutdatedLayout
from crdtmem.learning.turns import check_length
from crdtmem.recall.embedders.choice import REMOTE
from crdtmem.teams.handover import without_tokens

_ANY_WORD: Final = "memory"


class _OtherPlace(Exception):
    """Ends an attempt that was begun for another space than that of its user."""


class AgentParts(NamedTuple):
    """The collaborators that the conversations of an ``AgentMemory`` share."""

    options: AgentOptions
    link: MemoryLink
    turns: OpenTurns
    author: PreferredAuthor
    """The author of the users' messages, and of agents without a name."""
    team: TeamState | None
    work: BackgroundWork
    layout: KnownLayout


class Participant:
    """An agent's access to the memory within a conversation. ``user`` may be empty in a team."""

    def __init__(self, parts: AgentParts, scopes: dict[str, str], author: str = "") -> None:
        author = author if parts.options.agent_authors else ""
        self.parts = parts
        self.scopes = scopes
        self.turns = ConversationTurns(parts.turns, scopes)
        self.user = scopes["user"]
        self.conversation = scopes.get("session", "")
        self.agent = author or parts.options.author
        self.author = PreferredAuthor(author) if author else parts.author
        self.placed = parts.layout.likely(self.user)
        """The place of the user, which ``ask`` brings up to date."""

    @property
    def space(self) -> SpaceName:
        """The space with the user's turns and facts."""
        return self.placed.space

    @property
    def places(self) -> list[SpaceName]:
        """The user's ``space``, and then any other that has facts of the user."""
        return [self.space, *filter(None, [self.placed.other])]

    @property
    def spaces(self) -> list[SpaceName]:
        """The spaces that a prompt reads."""
        team = self.parts.team
        return [self.space] * bool(self.user) + ([] if team is None else [team.team.space])

    async def ask[T](
        self, call: Callable[[Session], Awaitable[T]], instead: T, look: Look = Look.KEPT
    ) -> T:
        """Call a function with a session, at the user's place: see ``MemoryLink.ask``."""
        layout = self.parts.layout

        async def at_place(expected: SpaceName, session: Session) -> T:
            nonlocal look
            placed = await layout.place(session, self.user, look)
            self.placed = placed if look is Look.BY_STEP else placed._replace(assumed=None)
            self.parts.work.learn_in(layout.spaces)
            if placed.space != expected:
                look = Look.KEPT
                raise _OtherPlace
            return await call(session)

        while True:
            space = self.spaces[0]
            work = partial(at_place, space) if self.user else call
            try:
                return await self.parts.link.ask(work, instead, self.user, space)
            except _OtherPlace:
                continue  # The link has to know the space, for the user's last writes there.
            except OutdatedLayout:
                layout.forget()
                look = Look.KEPT

    def facts(self, session: Session, place: SpaceName | None = None) -> Facts:
        """Return the user's facts, from all conversations, in ``space`` or another place."""
        facts = session.space(place or self.space)._facts()
        return facts.of(user=self.user, agent=self.scopes.get("agent"))

    def all_facts(self, session: Session) -> Facts:
        """Return the user's facts in all ``places``."""
        return facts_in(self.facts(session), self.places)

    def own_facts(self, session: Session, place: SpaceName | None = None) -> Facts:
        """Return the turns and facts of this conversation."""
        return session.space(place or self.space)._facts().of(**self.scopes)

    def requests(self, session: Session) -> ForgetRequests:
        """Return this conversation's requests to forget."""
        return ForgetRequests(self.own_facts(session))

    async def change_facts[T](
        self, session: Session, change: Callable[[Facts], Awaitable[T]], *places: SpaceName
    ) -> T:
        """Call a function that changes as this agent the user's facts, by default in ``space``."""
        return await self.author.write(
            session, lambda writer: change(facts_in(self.facts(writer), places or [self.space]))
        )

    async def joined(self, session: Session) -> Context:
        """Return the present context of the shards with the ``spaces``."""
        with concerning(self.spaces):
            return await session._backend.joined()

    def fenced(self, session: Session, began: Context | None) -> Session:
        """Return a session whose writes fail if the user was erased after a turn ``began``."""
        return session if began is None else session.made_from(earliest(self.user, began))

    def in_turn(self, session: Session, turn: OpenTurn | None) -> Session:
        """Return a session that is ``fenced`` by a turn, if that has begun."""
        return self.fenced(session, None if turn is None else turn.began)

    async def filtered(self, role: str, text: str) -> str:
        """Return a text as the program's ``store_filter`` leaves it; empty to store nothing."""
        return (await self._filtered([Message(role, text)]))[0].text

    async def _filtered(self, said: list[Message]) -> list[Message]:
        options = self.parts.options
        if options.store_filter is None or not any(one.text for one in said):
            return said
        return await call_off_memory_loop(
            lambda: [one._replace(text=options.filtered(one.role, one.text)) for one in said]
        )

    async def in_zone(self, message: Message, now_us: int) -> Message:
        """Return a message in the user's time zone, if the program has named that."""
        options, at_us = self.parts.options, dated(message.at_us, now_us).get("valid_at", now_us)
        find = partial(options.offset_minutes, self.user, at_us)
        offset = await call_off_memory_loop(find) if callable(options.timezone) else find()
        return message if offset is None else message._replace(offset_minutes=offset)

    async def as_stored(self, said: Iterable[Message]) -> list[Message]:
        """Return some messages with the texts that their turns have."""
        return await self._filtered(self._untagged(said))

    async def storable(self, said: Iterable[Message]) -> list[Message]:
        """Return the messages to store, none without a user. Raises ``LimitExceeded``."""
        kept = await self.as_stored(said) if self.user else []
        for message in kept:
            check_length(message)
        return kept

    async def searchable(self, session: Session, said: Sequence[Message]) -> list[Message]:
        """Return the messages by which a prompt is searched: see ``as_searched``."""
        sent = self._untagged(said)
        if self.parts.options.store_filter is None:
            return sent
        last = [at for at, one in enumerate(sent) if one.role == USER and one.text.strip()][-1:]
        others = [
            one if one.role in (USER, ASSISTANT) and at not in last else one._replace(text="")
            for at, one in enumerate(sent)
        ]
        kept = await self._filtered(others)
        for at in last:
            kept[at] = sent[at]._replace(text=await self.as_searched(session, sent[at].text))
        return kept

    async def as_searched(self, session: Session, question: str) -> str:
        """Return a question as ``store_filter`` leaves it; empty if it may not be searched for.

        A question that the filter drops still finds memories, if no service can receive it.
        """
        kept = await self.filtered(USER, question)
        if kept or not question or callable(self.parts.options.rerank):
            return kept
        for space in self.spaces:
            # Asked each time, since a node may have been restarted with a service.
            facts = session.space(space)._facts().of(user=self.user or _ANY_WORD)
            if f"@{REMOTE}" in (await facts.recall(_ANY_WORD, count=1)).model:
                return ""
        return as_question(question)

    def _untagged(self, said: Iterable[Message]) -> list[Message]:
        if self.parts.team is None:
            return [*said]
        return [one._replace(text=without_tokens(one.text)) for one in said]
