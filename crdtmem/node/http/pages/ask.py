"""The page *Ask*: the prompt that an agent gets for a question, and the hits of a recall.

Invariant: the prompt comes from the functions that build and word an agent's. Where no agent would
get one, the page shows none.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from aiohttp import web
from pydantic import Field

from crdtmem.api.facts import Assembled
from crdtmem.api.facts.messages import day_of
from crdtmem.api.facts.prompt import BUDGET, REASONS, places_in
from crdtmem.api.facts.prompts.paragraph import user_paragraph
from crdtmem.api.facts.search_query import PARTS_EXPLAINED
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import concerning
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.node.http.pages.facts import AskingQuery, in_scope
from crdtmem.node.http.pages.visit import Visit, page
from crdtmem.replica.transaction import WriteOptions
from crdtmem.teams.findings import Findings
from crdtmem.teams.paragraph import paragraph_of

_HITS: Final = 10
# A prompt also leaves room empty that only unrelated memories would fill.
_REASONS: Final = {**REASONS, BUDGET: f"{REASONS[BUDGET]}, or is too far from the question"}


class RecallPageQuery(AskingQuery):
    """The search form with a question, optionally about the past."""

    as_of: str = Field("", description="A past moment, such as 2h, or an answer's context.")
    budget: int = Field(1_000, ge=1, le=100_000, description="The prompt's size in tokens.")


class _Given(NamedTuple):
    """The text that an agent gets, the prompt within it, and words for that agent."""

    text: str
    prompt: Assembled
    agent: str


async def _given(visit: Visit, query: RecallPageQuery) -> _Given | None:
    """Return what an agent gets now; ``None`` if the form names neither a user nor a team."""
    if is_team_space(visit.space):
        findings = Findings(Session(visit.memory, WriteOptions()), visit.space[-1])
        found = await findings.prompt(query.words, query.budget)
        return _Given(paragraph_of(found), found, f"an agent of the team {visit.space[-1]}")
    if not query.user:
        return None
    # An agent reads all conversations of its user, and the session names only its own.
    facts = visit.opened().facts.of(user=query.user, agent=query.agent or None)
    prompt = await facts.prompt(query.words, conversation=query.session, budget_tokens=query.budget)
    text = user_paragraph(prompt.text, day_of(visit.exchange.date_us(), 0))
    return _Given(text, prompt, f"an agent of the user {query.user}")


async def _ask(visit: Visit) -> web.StreamResponse:
    """Return the prompt for a question, its best answers, and the parts of their scores."""
    query: RecallPageQuery = visit.query()
    # Without a question no verb is called, so the visitor's rights are checked here.
    visit.exchange.require("keys", (visit.space,))
    facts = await in_scope(visit, query)
    found = given = as_of = None
    if query.words.strip():
        with concerning(facts._spaces):
            as_of = await visit.moment(query.as_of)
        asked: dict[str, Any] = {"where": query.where(), "as_of": as_of, "everybody": True}
        found = await facts.recall(query.words, count=_HITS, **asked)
        given = await _given(visit, query) if as_of is None else None
    hits = [] if found is None else found.hits
    left_out = given.prompt.left_out if given else ()
    ids = [hit.fact.id for hit in hits] + [name for o in left_out for name in (o.id, o.other_id)]
    return await visit.reply(
        "recall", tab="recall", query=query, found=found, hits=hits, given=given,
        spaces=await facts._spaces_of(filter(None, ids)),
        is_past=as_of is not None, notes=await visit.language_notes(visit.space),
        parts=PARTS_EXPLAINED, reasons=_REASONS, places=given and places_in(given.prompt),
        longest=max([sum(max(one, 0) for one in hit.parts.values()) for hit in hits], default=0),
        used={name for hit in hits for name in hit.parts},
        again=found is not None and found.context and visit.path_with(as_of=str(found.context)),
    )  # fmt: skip


ROUTES: Final = (
    page("/recall/{space}", "page_of_recall", "What answers a question", _ask, RecallPageQuery),
)
