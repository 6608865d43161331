"""``TeamMember``: the part of a turn that reads and writes a team's findings.

Invariant: during a user's turn, also in a sub-agent without a user, no text reaches the team unless
``from_users`` is set. Every write of such a turn is marked with the user, and made from the turn's
first context, so the user's erasure takes it along. A rejection of the agent's turn, or of any turn
whose tool runs the agent, takes its writes back: see ``teams.tentative``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from crdtmem.agent.memories import Memories
from crdtmem.agent.memory_tools import FILTERED, UNREACHED, ToolSpec
from crdtmem.agent.message_content import as_list
from crdtmem.agent.message_lists import unanswered
from crdtmem.agent.open_turns import calling_turn
from crdtmem.agent.participant import Participant
from crdtmem.agent.team_state import UNNAMED, no_team
from crdtmem.agent.team_tools import SEARCH, SETTLE, SHARE, TEAM_TOOLS
from crdtmem.agent.tool_writes import ToolWrites, uncancelled
from crdtmem.api.facts import Assembled
from crdtmem.api.facts.messages import ASSISTANT, USER, Message
from crdtmem.api.facts.prompts.dialogue import MAJOR, Dialogue
from crdtmem.api.session import Session
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName
from crdtmem.learning.authors import also_about
from crdtmem.learning.dated_writes import unless_erased
from crdtmem.teams.answers import record_answer
from crdtmem.teams.findings import Findings, call_text, value_text
from crdtmem.teams.handover import await_handovers, handover_token, tokens_in
from crdtmem.teams.paragraph import TEAM_HEADING, paragraph_of
from crdtmem.teams.prompts import TeamPrompt
from crdtmem.teams.tentative import TentativeClaims

_FINDING: Final = "finding"
"""The role with which ``store_filter`` gets the texts of a finding."""


class TeamMember:
    """One agent of a team, in a turn that ``began`` at a context. Raises ``InvalidValue``.

    ``turns`` are the writes of the turns that may yet reject what the agent writes.
    """

    def __init__(
        self, speaker: Participant, began: Context | None, turns: Sequence[ToolWrites] = ()
    ) -> None:
        if speaker.parts.team is None:
            raise no_team()
        self._state = speaker.parts.team
        self._team = self._state.team
        self._speaker = speaker
        self._began = began
        self._turns = turns
        self._claims = TentativeClaims() if turns else None

        self._key = speaker.user, speaker.conversation, speaker.agent
        self._name = "" if speaker.agent == UNNAMED else speaker.agent

    def _findings(self, session: Session) -> Findings:
        user, name, _ = self._key
        run = f"{user}\0{name}" if user and name else name
        return Findings(session, self._team, self._name, run, self._state.topics, self._claims)

    def _note_shown(self, found: TeamPrompt) -> None:
        """Note the agent's own findings in a prompt. An agent without a name recognises none."""
        if name := self._name:
            own = [bytes.fromhex(one.id) for one in found.shown if one.agent == name]
            self._state.note_own_findings(self._key, self._speaker, own)

    @property
    def _may_write(self) -> bool:
        return self._team.from_users or not (self._speaker.user or calling_turn()[0])

    @property
    def tool_specs(self) -> dict[str, ToolSpec]:
        """The team's tools that this agent may call here."""
        settles = self._may_write and self._speaker.agent in self._team.settlers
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
        state, has_all = self._state, await self._await_handovers(session, said)
        own = await recall(session)
        asked = Dialogue(sent, ())
        question = " ".join([one.text for one in asked.questions if one.weight >= MAJOR])
        budget = state.shared_tokens if self._speaker.user else state.budget_tokens
        found = await self._findings(session).prompt(question, budget, state.rerank)
        state.prompts[self._key] = found
        self._note_shown(found)
        if found.standing_left_out:
            self._speaker.parts.link.warn_once(
                "a prompt lacks %d standing rules of the team: raise budget_tokens, or unmark some",
                found.standing_left_out,
            )
        paragraphs = own.text, paragraph_of(found, lacks_handover=not has_all)
        return replace(
            own,
            text="\n\n".join(filter(None, paragraphs)),
            prompt=own.prompt or found,
            findings=found,
            lacks_handover=not has_all,
            silent_regions=found.silent_ms,
        )

    async def _await_handovers(self, session: Session, said: Sequence[Message]) -> bool:
        """Return whether all hand-overs have arrived. Each token costs the agent a single wait."""
        if not (tokens := tokens_in(one.text for one in said)):
            return True
        # The agent that has answered a message has waited for it, perhaps in another process.
        asked_at = max([at for at, one in enumerate(said) if one.role == USER], default=0)
        answered_at = max([at for at in range(asked_at) if said[at].role == ASSISTANT], default=0)
        open_ = [one.text for at, one in enumerate(said) if one.role != USER or at >= answered_at]
        awaited = self._state.awaited
        due = {one for one in tokens_in(open_) if (self._key, text_digest(one)) not in awaited}
        due |= tokens_in(one.text for one in unanswered(said))
        spaces = self._speaker.spaces
        has_due = await await_handovers(session, spaces, due, self._state.handover_ms)
        for token in due:
            awaited[self._key, text_digest(token)] = True
        return has_due and await await_handovers(session, spaces, tokens - due, 0)

    async def _write[T](self, call: Callable[[Session], Awaitable[T]]) -> T | None:
        """Call a function with the agent's session; ``None`` if the agent goes on without it."""
        speaker, (outer_user, outer_began) = self._speaker, calling_turn()

        async def write(session: Session) -> T | None:
            session = also_about(speaker.fenced(session, self._began), speaker.user, outer_user)
            if outer_began is not None and not speaker.user:
                session = session.made_from(outer_began)
            return await speaker.author.write(session, call)

        async def ask() -> T | None:
            try:
                return await speaker.ask(write, None)
            finally:
                for writes in self._turns:
                    speaker.parts.turns.unsettled.add(writes, self._end)
                    if writes.state != "tentative":
                        await writes.try_to_end()  # The turn has ended meanwhile.

        # A guard that runs beside the model cancels the tool, and its write must still be known.
        return await (uncancelled(ask()) if self._turns else ask())

    async def _end(self) -> bool:
        """Take the claims back at the first rejection, or confirm them at the last turn's end."""
        is_rejected = any(one.is_dropped for one in self._turns)

        async def end(session: Session) -> bool:
            await self._findings(session).end_claims(is_rejected=is_rejected)
            return True

        if not is_rejected and any(one.state == "tentative" for one in self._turns):
            return True
        return await self._speaker.ask(partial(self._speaker.author.write, call=end), False)

    async def _write_unless_erased(self, call: Callable[[Session], Awaitable[object]]) -> None:
        await self._write(lambda by: unless_erased(by, None, call))

    async def _kept(self, text: str) -> str:
        """Return a text as it may enter the team. Raises ``InvalidValue`` if none may."""
        if not self._may_write:
            raise InvalidValue(
                "nothing of a user's conversation is shared with the team",
                hint="allow it by Team(name, from_users=True), or work without a user",
            )
        return await self._speaker.filtered(_FINDING, text)

    async def share(
        self,
        text: str,
        topic: str,
        evidence: Iterable[str],
        ttl_ms: int | None = None,
        *,
        is_of_run: bool = False,
    ) -> str | None:
        """Store a finding; return its id, or an empty text if ``store_filter`` has dropped it."""
        kept, topic = await self._kept(text), await self._kept(topic)
        if text and not kept:
            return ""
        cited = [*filter(None, [await self._kept(one) for one in as_list(evidence)])]
        seen = self._state.own_findings(self._key, self._speaker)
        shared = await self._write(
            lambda by: self._findings(by).add(kept, topic, cited, ttl_ms, seen, is_of_run=is_of_run)
        )
        if shared is None:
            return None
        self._state.note_own_findings(self._key, self._speaker, [shared.id])
        return shared.fact_id

    async def note_result(self, tool: str, arguments: object, result: object) -> None:
        """Store the result of a tool, if the team learns from that tool here."""
        if tool not in self._team.learn_from or tool in TEAM_TOOLS:
            return
        if not self._may_write:
            self._speaker.parts.link.warn_once(
                "results of %s in a user's turn are shared only with from_users=True", tool
            )
            return
        call = await self._kept(call_text(tool, arguments))
        text = await self._kept(value_text(result))
        if call.strip() and text.strip():
            await self._write_unless_erased(
                lambda by: self._findings(by).share_result(tool, call, text)
            )

    async def settle(self, topic: str, text: str) -> bool | None:
        """Settle a topic as the agent has last seen it; return whether no disagreement is left."""
        if self._speaker.agent not in self._team.settlers:
            raise InvalidValue(
                f"the agent {self._speaker.agent!r:.60} may not settle findings",
                hint="name it in Team(name, settlers=[…])",
            )
        kept, seen = await self._kept(text), self._state.seen_by(self._key)
        return await self._write(lambda by: self._findings(by).settle(topic, kept, seen=seen))

    async def search(self, question: str) -> TeamPrompt | None:
        """Return the findings for a question, which then count for the agent's next answer."""
        state = self._state

        async def read(session: Session) -> TeamPrompt | None:
            asked = await self._speaker.as_searched(session, question)
            found = await self._findings(session).search(asked, state.budget_tokens, state.rerank)
            state.note_search(self._key, found)
            self._note_shown(found)
            return found

        return await self._speaker.ask(read, None)

    async def note_answer(self, text: str, findings: Assembled | None) -> None:
        """Record the findings that the agent was given for an answer, if there were any."""
        basis = self._state.take_basis(self._key, findings)
        if basis is not None and basis.facts:
            await self._write_unless_erased(
                lambda by: record_answer(
                    by, self._team, self._speaker.conversation, text, basis, self._name
                )
            )

    async def handover(self) -> str:
        """Return the token of a hand-over. Without a memory it is a token that never arrives."""
        speaker = self._speaker
        return await speaker.ask(lambda by: handover_token(by, speaker.spaces), "[handover c1.]")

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
            shared = await self.share(text, topic, evidence, is_of_run=True)
            return {None: "", "": FILTERED}.get(shared, "Shared with the team.")
        if tool == SETTLE:
            still = "The topic is still contested, by a newer or more trusted finding."
            return {None: "", True: "Settled.", False: still}[await self.settle(topic, text)]
        if (found := await self.search(text)) is None:
            return ""
        return paragraph_of(found) or f"{TEAM_HEADING}\nNothing yet."
