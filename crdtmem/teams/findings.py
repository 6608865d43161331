"""``Findings``: shares, reads and settles the findings of a team.

A topic is one fact, and each agent's finding on it is one claim. Unlike ``Facts.add``, a finding
leaves the claims of colleagues in place, also those that its region has received. Otherwise any
agent could end a disagreement, or overturn a settlement, by having the last word.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.facts import Assembled, Fact, Facts
from crdtmem.api.facts.claim_input import CheckedStatement, Said
from crdtmem.api.facts.fact import Claim
from crdtmem.api.facts.prompt import HITS_FOR_PROMPTS
from crdtmem.api.facts.prompts.dialogue import as_question
from crdtmem.api.facts.reranking import Reranker
from crdtmem.api.facts.search_query import WITHOUT_FLOOR
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import joined_at
from crdtmem.crdt.datatypes.fact import CLAIM, FactType
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.fact_ids import normalised
from crdtmem.crdt.turns import text_digest
from crdtmem.crdt.verdicts import COMPATIBLE, CONFLICTS, REPLACED_BY
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName
from crdtmem.replica.transaction import Operation
from crdtmem.teams.lines import claims_of, persons_of, prompt_of
from crdtmem.teams.origins import with_origins
from crdtmem.teams.team import Team, team_of

TOOL: Final = "tool:"
"""The beginning of the ``source`` of a tool's result; the tool's name follows."""

SETTLED: Final = "settled"
"""The ``source`` of a settlement by an agent or a rule."""

FINDING_CHARACTERS: Final = 4_000
_TOPIC_CHARACTERS: Final = 200


class Findings:
    """The findings of a team, written with the author, trust and persons of a session."""

    def __init__(self, session: Session, team: Team | str) -> None:
        self._session = session
        self._team = team_of(team)
        self.facts: Facts = session.space(*self._team.space).facts.of(agent=self._team.name)
        """The findings as facts, whose ``subject`` is the topic."""

    async def share(
        self, text: str, *, topic: str = "", evidence: Iterable[str] = (), ttl_ms: int | None = None
    ) -> str:
        """Store a finding, and return its fact's id. Case and spacing of a topic do not count."""
        ttl_ms = self._team.ttl_ms if ttl_ms is None else ttl_ms
        said: Said = {"text": _checked(text), "evidence": evidence, "ttl_ms": ttl_ms}
        return await self._write(self._session, _bounded(normalised(_valid(topic))), said)

    async def share_result(self, tool: str, call: str, result: str) -> str:
        """Store the beginning of a tool's result with low trust; its ``call_text`` is the topic."""
        text, topic = _valid(result), _bounded(_valid(call))
        said: Said = {
            "text": text if len(text) <= FINDING_CHARACTERS else f"{text[:FINDING_CHARACTERS]}…",
            "source": TOOL + tool,
            "evidence": [TOOL + topic],
            "ttl_ms": self._team.ttl_ms,
        }
        writer = self._session.session(trust=min(self._session.options.trust, 0) - 1)
        return await self._write(writer, topic, said)

    async def _write(self, writer: Session, topic: str, said: Said) -> str:
        if not topic:
            return (await self.facts.add(**said)).id
        statement = CheckedStatement({**said, "subject": topic}, self.facts.scopes)
        held = await self.facts.get(key=topic)
        held = held and await with_origins(self.facts, held)
        name = statement.identity(topic) if held is None else held.id
        outdated = [one for one in claims_of([held] if held else []) if self._outdates(said, one)]
        now_us = writer._backend.now_us()
        changes = {CLAIM: {**statement.claim, "created_at_us": now_us}}
        options = statement.options(now_us, observed=_observed(outdated).dots)
        await writer._commit_operation(
            Operation(self._team.space, FactType.code, name, "write", (changes,), options)
        )
        for lost in [one for one in held.verdicts if one.relation == REPLACED_BY] if held else ():
            # The topic has lost against a finding in other words, which may be gone by now.
            with suppress(UnknownName):
                await self.facts.relate(name, COMPATIBLE if lost.gone else CONFLICTS, lost.fact_id)
        return name

    def _outdates(self, said: Said, claim: Claim) -> bool:
        """Return whether a new finding takes the place of a claim on its topic."""
        if claim.source != said.get("source"):
            return False
        is_own = claim.author == self._session.options.author
        if claim.text == said["text"] and not is_own:
            return True  # The datatype keeps the latest equal claims of other authors.
        memory: Any = self._session._backend
        is_result = "source" in said
        return (is_own or is_result) and claim.region == memory.region

    async def prompt(
        self, question: str, budget_tokens: int, rerank: Reranker | None = None
    ) -> Assembled:
        """Return the findings that suit a question best, and in the remaining room the newest."""
        context = await joined_at(self._session._backend, self._team.space)
        hits, degraded = list[Fact](), ""
        if question := as_question(question):
            found = await self.facts.recall(
                question,
                count=HITS_FOR_PROMPTS,
                min_score=WITHOUT_FLOOR,
                at_least=context,
                fold_turns=False,
                rerank=rerank,
            )
            hits, degraded = [hit.fact for hit in found.hits], found.degraded
        if len(hits) < HITS_FOR_PROMPTS:
            # A request such as "Go on" has no word in common with the work so far.
            hits += await self.facts.get_all(limit=HITS_FOR_PROMPTS)
        groups = await self._grouped(hits)
        # An audit reads the findings as of this context, so it has to cover all of them.
        context = await joined_at(self._session._backend, self._team.space)
        return replace(prompt_of(groups, budget_tokens, context), degraded=degraded)

    async def _grouped(self, hits: Sequence[Fact]) -> list[list[Fact]]:
        """Return each hit that holds with its rivals, unless it is the rival of a better hit."""
        groups, placed = [], set[str]()
        for fact in hits:
            if fact.id not in placed and not fact.replaced_by:
                rivals = await asyncio.gather(*map(self.facts.get, sorted(fact.rivals)))
                group = fact, *filter(None, rivals)
                groups.append([await with_origins(self.facts, one) for one in group])
                placed.update([fact.id, *fact.rivals])
        return groups

    async def settle(self, topic: str, text: str, *, seen: Iterable[Fact] = ()) -> bool:
        """Let a text replace the contested findings of a topic or id; return whether none is left.

        If the topic is among the facts that the settler has ``seen``, a finding that has arrived
        since stays contested. Raises ``UnknownName``, or ``ConditionFailed`` if all findings agree.
        """
        text, fact = _checked(text), (await self._named(topic)).as_conflict()
        if not fact.contested:
            raise ConditionFailed(
                f"the topic {topic!r:.60} is not contested", hint="share a finding instead"
            )
        known = [one.as_conflict() for one in seen if one.id == fact.id] or [fact]
        done = await self.facts.resolve(
            fact.id,
            expect=_observed(claims_of(known)),
            text=text,
            source=SETTLED,
            about=persons_of(claims_of([fact])),
            ttl_ms=self._team.ttl_ms,
        )
        now = await self.facts.get(done.id)
        return now is None or not now.as_conflict().contested

    async def _named(self, topic: str) -> Fact:
        if topic := _valid(topic):
            for key in (topic, normalised(topic)):
                if fact := await self.facts.get(key=_bounded(key)):
                    return fact
            if fact := await self.facts.get(_bounded(topic)):
                return fact
        raise UnknownName(
            f"the team has no finding on the topic {topic!r:.60}",
            hint="pass the topic as the finding's line shows it",
        )


def call_text(tool: str, arguments: object) -> str:
    """Return one text for equal calls, whether a framework has the arguments as a dict or JSON."""
    if isinstance(arguments, str):
        with suppress(ValueError):  # A tool may take free text.
            arguments = json.loads(arguments)
    if isinstance(arguments, dict):
        named = [f"{name}={value_text(value)}" for name, value in arguments.items()]
        return f"{tool}({', '.join(sorted(named))})"
    return f"{tool}({value_text(arguments)})"


def value_text(value: object) -> str:
    """Return an argument or a result of a tool as text; ``None`` is empty."""
    if isinstance(value, dict | list | tuple):
        with suppress(TypeError, ValueError):  # JSON lacks its keys, or it contains itself.
            return json.dumps(value, ensure_ascii=False, sort_keys=True, default=str)
    return "" if value is None else str(value)


def _observed(claims: Iterable[Claim]) -> Observed:
    return Observed([dot for claim in claims if (dot := parse_dot(claim.dot)) is not None])


def _valid(text: object) -> str:
    if not isinstance(text, str):
        raise InvalidValue(
            f"a finding and its topic must be texts, not {text!r:.40}", hint="pass a text"
        )
    return text.encode("utf-8", "replace").decode().strip()


def _checked(text: str) -> str:
    if len(text := _valid(text)) > FINDING_CHARACTERS:
        raise LimitExceeded(
            f"a finding has {len(text):,} characters; the limit is {FINDING_CHARACTERS:,}",
            hint="share a summary, and name the document as its evidence",
        )
    return text


def _bounded(topic: str) -> str:
    """Return a topic, or the beginning of a long one with a digest that keeps it distinct."""
    if len(topic) <= _TOPIC_CHARACTERS:
        return topic
    return f"{topic[: _TOPIC_CHARACTERS // 2]}… {text_digest(topic)}"
