"""Routes to a team's findings. Each calls ``Findings``, as an agent in Python does."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from crdtmem.api.session import Session
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import UnknownName
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.requests import milliseconds_of
from crdtmem.node.http.models.teams import (
    RecordsAnswer,
    SettleFinding,
    ShareFinding,
    TeamPromptAnswer,
    TeamPromptQuery,
    TopicAnswer,
    TopicQuery,
    WrittenFindingAnswer,
)
from crdtmem.node.http.routes.values import READ_HEADERS, READ_REFUSALS, WRITING
from crdtmem.node.http.routing import Route
from crdtmem.replica.transaction import Committed, Transaction, WriteOptions
from crdtmem.teams.findings import Findings
from crdtmem.teams.paragraph import prompt_value
from crdtmem.teams.team import Team


def _team(exchange: HttpExchange, **options: Any) -> Team:
    """Return the team of the space in the path. Raises ``Forbidden`` or ``UnknownName``."""
    exchange.require("keys", (exchange.space,))
    if not is_team_space(exchange.space):
        raise UnknownName(
            f"the space {space_text(exchange.space)!r:.80} is not that of a team",
            hint="write the space as teams,NAME",
        )
    return Team(exchange.space[-1], **options)


async def _session(exchange: HttpExchange, options: WriteOptions | None = None) -> Session:
    if options is not None:
        # A key that may only read is told so, whatever the topic holds.
        exchange.require("commit", (options, Transaction()))
    await exchange.join_context()
    return Session(RequestBackend(exchange), options or WriteOptions())


async def _share(exchange: HttpExchange, body: ShareFinding) -> web.StreamResponse:
    """Store a finding."""
    session = await _session(exchange, exchange.write_options())
    team = _team(exchange, half_life_ms=body.half_life_ms)
    findings = Findings(session, team, body.agent, body.conversation)
    seen = () if body.observed is None else Observed.parse(body.observed)
    with exchange.reporting_partial_writes():
        shared = await findings.add(body.text, body.topic, body.evidence, _ttl_ms(body), seen)
        return await _written(exchange, findings, shared.fact_id, shared.committed)


async def _settle(exchange: HttpExchange, body: SettleFinding) -> web.StreamResponse:
    """Settle a topic, or answer the retry of that request."""
    session = await _session(exchange, exchange.write_options())
    findings = Findings(session, _team(exchange, ttl_ms=_ttl_ms(body)), body.agent)
    topic = await findings.topic(body.topic)
    seen = None if body.observed is None else Observed.parse(body.observed)
    if exchange.is_repeated:
        committed = await exchange.earlier_attempt()
    else:
        committed = (await findings.decide(topic, body.text, seen)).committed
    assert committed is not None
    return await _written(exchange, findings, topic.id, committed)


def _ttl_ms(body: ShareFinding | SettleFinding) -> int | None:
    return None if body.ttl_ms is None else milliseconds_of(body.ttl_ms)


async def _written(
    exchange: HttpExchange, findings: Findings, fact_id: str, committed: Committed
) -> web.StreamResponse:
    answer = await findings.outcome_value(fact_id, committed)
    return exchange.reply(answer, context=str(committed.context), safe=True)


async def _topic(exchange: HttpExchange, query: TopicQuery) -> web.StreamResponse:
    """Return a topic with all its sides."""
    findings = Findings(await _session(exchange), _team(exchange, by_record=query.by_record))
    return exchange.reply((await findings.topic(query.topic)).as_value())


async def _prompt(exchange: HttpExchange, query: TeamPromptQuery) -> web.StreamResponse:
    """Return the findings for a request."""
    findings = Findings(await _session(exchange), _team(exchange, by_record=query.by_record))
    return exchange.reply(prompt_value(await findings.prompt(query.question, query.budget_tokens)))


async def _records(exchange: HttpExchange) -> web.StreamResponse:
    """Return the records of the agents."""
    findings = Findings(await _session(exchange), _team(exchange))
    return exchange.reply({"records": await findings.records()})


_PATH: Final = "/v1/spaces/{space}/findings"
_READING: Final[dict[str, Any]] = {"headers": READ_HEADERS, "refusals": READ_REFUSALS | {404, 413}}

ROUTES: Final = (
    Route(
        "POST", _PATH, "findings_share", "Share a finding with a team.", _share, tag="teams",
        description="The space is `teams,NAME`.", answer=WrittenFindingAnswer, body=ShareFinding,
        **WRITING,
    ),
    Route(
        "POST", f"{_PATH}/settle", "findings_settle", "Settle a contested topic.", _settle,
        tag="teams", answer=WrittenFindingAnswer, body=SettleFinding, repeat=_settle, **WRITING,
    ),
    Route(
        "GET", _PATH, "findings_topic", "Read all sides of a topic.", _topic, tag="teams",
        answer=TopicAnswer, query=TopicQuery, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/prompt", "findings_prompt", "Build the findings for a prompt.", _prompt,
        tag="teams", answer=TeamPromptAnswer, query=TeamPromptQuery, **_READING,
    ),
    Route(
        "GET", f"{_PATH}/records", "findings_records", "List the records of a team's agents.",
        _records, tag="teams", answer=RecordsAnswer, **_READING,
    ),
)  # fmt: skip
