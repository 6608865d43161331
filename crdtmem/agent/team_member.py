"""``TeamMember``: the part of a conversation that reads and writes a team's findings.

Invariant: during a user's turn, also in a sub-agent without a user, no text reaches the team unless
``from_users`` is set. Every write of such a turn is marked with the user, and made from the turn's
first context, so the user's erasure takes it along.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol, TypeVar

from crdtmem.agent.memories import TEAM_HEADING, Memories
from crdtmem.agent.memory_tools import FILTERED, UNREACHED, ToolSpec
from crdtmem.agent.open_turns import calling_turn
from crdtmem.agent.team_state import TeamState
from crdtmem.agent.team_tools import SEARCH, SETTLE, SHARE, TEAM_TOOLS
from crdtmem.api.facts import Assembled
from crdtmem.api.facts.messages import Message
from crdtmem.api.facts.prompts.dialogue import MAJOR, Dialogue
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.subjects import is_refused_as_erased
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.teams.answers import record_answer
from crdtmem.teams.findings import Findings, call_text, value_text
from crdtmem.teams.handover import await_handovers, handover_token

T = TypeVar("T")

_FINDING: Final = "finding"
"""The role with which ``store_filter`` gets the texts of a finding."""

_LACKS_HANDOVER: Final = (
    "Some of what the colleague who handed this work over knew has not arrived here yet, "
    "so findings may be missing or out of date."
)
_MORE: Final = "The team has more findings than fit here."


class _Chat(Protocol):
    """The part of ``Conversation`` that a member uses."""

    _user: str
    _name: str
    _spaces: list[SpaceName]
    _author: PreferredAuthor

    async def _ask(self, call: Callable[[Session], Awaitable[T]], instead: T) -> T: ...

    def _filtered(self, role: str, text: str) -> str: ...

    def _in_turn(self, session: Session, memories: Memories | None = None) -> Session: ...


class TeamMember:
    """One agent of a team, in one conversation."""

    def __init__(self, state: TeamState, chat: _Chat, agent: str) -> None:
        self._state = state
        self._team = state.team
        self._chat = chat
        self._agent = agent
        self._key = chat._user, chat._name, agent

    @property
    def _may_write(self) -> bool:
        return self._team.from_users or not (self._chat._user or calling_turn()[0])

    @property
    def tool_specs(self) -> dict[str, ToolSpec]:
        """The team's tools that this agent may call here."""
        settles = self._may_write and self._agent in self._team.settlers
        allowed = {SHARE: self._may_write, SEARCH: True, SETTLE: settles}
        return {name: spec for name, spec in TEAM_TOOLS.items() if allowed[name]}

    async def beside(
        self,
        session: Session,
        said: Sequence[Message],
        sent: Sequence[Message],
        recall: Callable[[Session], Awaitable[Memories]],
    ) -> Memories:
        """Wait for the hand-overs in ``said``; return ``recall`` with the findings for ``sent``."""
        state, texts = self._state, [one.text for one in said]
        has_all = await await_handovers(session, self._chat._spaces, texts, state.handover_ms)
        own = await recall(session)
        asked = Dialogue(sent, ())
        question = " ".join([one.text for one in asked.questions if one.weight >= MAJOR])
        budget = state.shared_tokens if self._chat._user else state.budget_tokens
        found = await Findings(session, self._team).prompt(question, budget, state.rerank)
        state.note_prompt(self._key, found)
        lines = [*filter(None, (_listed(found), "" if has_all else _LACKS_HANDOVER))]
        paragraphs = own.text, "\n".join([TEAM_HEADING, *lines]) if lines else ""
        return replace(
            own,
            text="\n\n".join(filter(None, paragraphs)),
            prompt=own.prompt or found,
            findings=found,
            lacks_handover=not has_all,
        )

    async def _write(
        self, call: Callable[[Session], Awaitable[T]], memories: Memories | None = None
    ) -> T | None:
        """Call a function with the agent's session; ``None`` if the agent goes on without it."""
        chat, (outer_user, began) = self._chat, calling_turn()

        async def write(session: Session) -> T | None:
            persons = filter(None, (*session.options.about, chat._user, outer_user))
            session = chat._in_turn(session, memories).session(about=[*dict.fromkeys(persons)])
            if began is not None and not chat._user:
                session = session.made_from(began)
            return await chat._author.write(session, call)

        return await chat._ask(write, None)

    async def _write_unless_erased(
        self, call: Callable[[Session], Awaitable[object]], memories: Memories | None = None
    ) -> None:
        try:
            await self._write(call, memories)
        except ConditionFailed as error:
            if not is_refused_as_erased(error):
                raise

    def _kept(self, text: str) -> str:
        """Return a text as it may enter the team. Raises ``InvalidValue`` if none may."""
        if not self._may_write:
            raise InvalidValue(
                "nothing of a user's conversation is shared with the team",
                hint="allow it by Team(name, from_users=True), or work without a user",
            )
        return self._chat._filtered(_FINDING, text)

    async def share(
        self, text: str, topic: str, evidence: Iterable[str], ttl_ms: int | None = None
    ) -> str | None:
        """Store a finding; return its id, or an empty text if ``store_filter`` has dropped it."""
        kept, topic = self._kept(text), self._kept(topic)
        if text and not kept:
            return ""
        given = [evidence] if isinstance(evidence, str) else evidence
        cited = [*filter(None, map(self._kept, given))]
        return await self._write(
            lambda by: Findings(by, self._team).share(
                kept, topic=topic, evidence=cited, ttl_ms=ttl_ms
            )
        )

    async def note_result(self, tool: str, arguments: object, result: object) -> None:
        """Store the result of a tool, if the team learns from that tool here."""
        if tool not in self._team.learn_from or tool in TEAM_TOOLS:
            return
        if not self._may_write:
            self._state.warn_of_private_result(tool)
            return
        call, text = self._kept(call_text(tool, arguments)), self._kept(value_text(result))
        if call.strip() and text.strip():
            await self._write_unless_erased(
                lambda by: Findings(by, self._team).share_result(tool, call, text)
            )

    async def settle(self, topic: str, text: str) -> bool | None:
        """Settle a topic as the agent has last seen it; return whether no disagreement is left."""
        if self._agent not in self._team.settlers:
            raise InvalidValue(
                f"the agent {self._agent!r:.60} may not settle findings",
                hint="name it in Team(name, settlers=[…])",
            )
        kept, seen = self._kept(text), self._state.seen_by(self._key)
        return await self._write(lambda by: Findings(by, self._team).settle(topic, kept, seen=seen))

    async def search(self, question: str) -> Assembled | None:
        """Return the findings for a question, which then count for the agent's next answer."""
        state = self._state

        async def read(session: Session) -> Assembled | None:
            findings = Findings(session, self._team)
            found = await findings.prompt(question, state.budget_tokens, state.rerank)
            state.note_search(self._key, found)
            return found

        return await self._chat._ask(read, None)

    async def note_answer(self, text: str, memories: Memories | None) -> None:
        """Record the findings that the agent was given for an answer, if there were any."""
        basis = self._state.take_basis(self._key, memories.findings if memories else None)
        if basis is not None and basis.facts:
            await self._write_unless_erased(
                lambda by: record_answer(by, self._team, self._chat._name, text, basis), memories
            )

    async def handover(self) -> str:
        """Return the token of a hand-over. Without a memory it is a token that never arrives."""
        chat = self._chat
        return await chat._ask(lambda by: handover_token(by, chat._spaces), "[handover c1.]")

    async def call_tool(self, name: str, arguments: object) -> str:
        """Carry out one of the team's tools, and return its answer for the model."""
        fields = [*TEAM_TOOLS[name].parameters["properties"]]
        given = arguments if isinstance(arguments, Mapping) else {fields[0]: arguments}
        texts: list[Any] = [given.get(field) or "" for field in fields]
        if not (all(isinstance(one, str) for one in texts) and texts[0].strip()):
            return f"That failed: pass a text as {', '.join(fields)}."
        try:
            return await self._answer(name, *texts) or UNREACHED
        except (ConditionFailed, InvalidValue, LimitExceeded, UnknownName) as error:
            return f"That failed: {error.message}."

    async def _answer(self, tool: str, text: str, topic: str = "", evidence: str = "") -> str:
        """Return the answer of a tool; empty if the memory was not reached."""
        if tool == SHARE:
            shared = await self.share(text, topic, evidence)
            return {None: "", "": FILTERED}.get(shared, "Shared with the team.")
        if tool == SETTLE:
            still = "The topic is still contested, by a newer or more trusted finding."
            return {None: "", True: "Settled.", False: still}[await self.settle(topic, text)]
        if (found := await self.search(text)) is None:
            return ""
        return f"{TEAM_HEADING}\n{_listed(found) or 'Nothing yet.'}"


def _listed(found: Assembled) -> str:
    return f"{found.text}\n{_MORE}".lstrip() if found.skipped else found.text
