"""The pages of facts: their list, the answers to a question, and a fact with its forms."""

from __future__ import annotations

from typing import Any, Final, cast

from aiohttp import web
from pydantic import Field

from crdtmem.api.export import from_text
from crdtmem.api.facts import Claim, Facts, Remembered, Said, Verdict
from crdtmem.api.facts.claim_order import by_support
from crdtmem.api.facts.kinds import of_kind, without_kind
from crdtmem.api.facts.prompt import HITS_FOR_PROMPTS, REASONS, assembled, places_in
from crdtmem.api.facts.reader import IN_CONFLICT
from crdtmem.api.facts.search_query import PARTS_EXPLAINED
from crdtmem.api.session import Session
from crdtmem.crdt.datatypes.fact import SCOPES, content_of
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.verdicts import COMPATIBLE, JUDGED, REPLACED_BY, REPLACES
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.conflicts import STILL_OPEN, SettledQuery, SettlingForm
from crdtmem.node.http.pages.conversations import is_turn, turns_behind
from crdtmem.node.http.pages.deleted import page_of_deleted
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page, redirect
from crdtmem.node.http.routes.facts import cursor_after, position_after, remember
from crdtmem.replica.transaction import WriteOptions
from crdtmem.teams.conflicts import topic_at
from crdtmem.teams.findings import Findings

_HITS: Final = 10


class AskingQuery(QueryModel):
    """The fields of the search form, which browsers also send if they are empty."""

    words: str = Field("", description="Words that a fact must contain, or a question.")
    user: str = Field("", description="Only facts of this user.")
    agent: str = Field("", description="Only facts of this agent.")
    session: str = Field("", description="Only facts of this session.")
    run: str = Field("", description="Only facts of this run.")
    contested: bool = Field(False, description="Only contested facts.")
    kind: str = Field("", description="Only facts of this kind: always or wish.")

    def scopes(self) -> dict[str, str]:
        """Return the scopes by name; empty for the facts of all users."""
        return {name: scope for name in SCOPES if (scope := getattr(self, name))}

    def where(self) -> dict[str, Any]:
        """Return the filter."""
        marked = of_kind(self.kind) if self.kind else {}
        return {**IN_CONFLICT, **marked} if self.contested else marked


class FactsPageQuery(AskingQuery):
    """The search form, and the page of its results."""

    cursor: str = Field("", description="The cursor of the previous page.")


class RecallPageQuery(AskingQuery):
    """The search form with a question, optionally about the past."""

    as_of: str = Field("", description="A past moment, such as 2h, or an answer's context.")
    budget: int = Field(500, ge=1, le=100_000, description="The prompt's size in tokens.")


class Settle(SettlingForm):
    """The form that settles the conflict of a fact, overrules a verdict, or marks the fact."""

    claim: str = Field("", description="The dot of the claim that holds; empty if none does.")
    text: str = Field("", description="The new text, for a fact without a predicate.")
    object: str = Field("", description="The new object, for a fact with a predicate.")
    other: str = Field("", description="The id of another fact, to overrule the verdict on both.")
    relation: str = Field("", description="What this fact is to that one, or replaced_by.")
    mark: str = Field("", description="The new kind of the fact: always, wish or none.")


def _in_scope(visit: Visit, query: AskingQuery) -> Facts:
    """Return the facts within the scopes of the form; without scopes, those of all users."""
    facts, scopes = visit.opened().facts, query.scopes()
    return facts.of(**scopes) if scopes else facts


async def _facts(visit: Visit) -> web.StreamResponse:
    """Return a page of a space's facts."""
    query: FactsPageQuery = visit.query()
    facts, after = _in_scope(visit, query), position_after(query.cursor or None)
    asked: dict[str, Any] = {"where": query.where(), "after": after, "limit": ROWS}
    if query.words.strip():
        found = await facts.search(query.words, everybody=True, **asked)
    else:
        found = await facts.get_all(everybody=True, **asked)
    cursor = cursor_after(found)
    return await visit.reply(
        "facts", tab="facts", query=query, facts=found.facts,
        more=cursor and visit.path_with(cursor=cursor),
    )  # fmt: skip


async def _recall(visit: Visit) -> web.StreamResponse:
    """Return the best answers to a question, the parts of their scores, and the prompt."""
    query: RecallPageQuery = visit.query()
    # Without a question no verb is called, so the visitor's rights are checked here.
    visit.exchange.require("keys", (visit.space,))
    found = prompt = None
    if query.words.strip():
        facts, as_of = _in_scope(visit, query), await visit.moment(query.as_of)
        asked: dict[str, Any] = {"where": query.where(), "as_of": as_of, "everybody": True}
        found = await facts.recall(query.words, count=HITS_FOR_PROMPTS, **asked)
        prompt = assembled(found, query.budget)
    hits = [] if found is None else found.hits[:_HITS]
    return await visit.reply(
        "recall", tab="recall", query=query, found=found, hits=hits, prompt=prompt,
        notes=await visit.language_notes(visit.space),
        parts=PARTS_EXPLAINED, reasons=REASONS, places=prompt and places_in(prompt),
        longest=max([sum(max(one, 0) for one in hit.parts.values()) for hit in hits], default=0),
        used={name for hit in hits for name in hit.parts},
        again=found is not None and found.context and visit.path_with(as_of=str(found.context)),
    )  # fmt: skip


async def _compatible(visit: Visit) -> list[Verdict]:
    """Return the verdicts ``compatible`` that a fact stores; ``Fact.verdicts`` leaves them out."""
    stored = (await visit.memory.read(visit.space, "fact", visit.key)).value or {}
    others = {one["fact_id"] for one in stored.get(JUDGED, ()) if one["relation"] == COMPATIBLE}
    facts = visit.opened().facts
    rulings = [await facts.verdict(visit.key, other) for other in sorted(others)]
    return [one for one in rulings if one is not None and one.relation == COMPATIBLE]


async def _fact(visit: Visit) -> web.StreamResponse:
    """Return the page of a fact: its claims by content, and its verdicts."""
    held = await visit.opened().facts.get(visit.key)
    if held is None:
        return await page_of_deleted(visit)
    fact, groups = held.as_conflict(), dict[bytes, list[Claim]]()
    claims: list[Claim] = by_support(fact.claims) or [fact]
    verdicts = *fact.verdicts, *await _compatible(visit)
    pairs = [(one, map(parse_dot, (fact.dot, one.claim.dot))) for one in verdicts]
    if topic := await topic_at(Session(visit.memory, WriteOptions()), visit.space, visit.key):
        claims = [one for side in topic.findings for one in side]
        fact = topic.facts[0].as_conflict()
    for claim in claims:
        groups.setdefault(content_of(claim.as_value()), []).append(claim)
    return await visit.reply(
        "fact", tab="facts", fact=fact, groups=groups, query=visit.query(),
        # A resolver may choose a value that equals no claim, or none at all.
        shown=None if fact.rivals else content_of(fact.as_value()),
        verdicts=[(one, Observed(filter(None, dots))) for one, dots in pairs],
        is_turn=is_turn(fact), turns=await turns_behind(visit, fact),
        metadata=without_kind(fact.metadata),
    )  # fmt: skip


async def _change(visit: Visit) -> web.StreamResponse:
    """Settle a conflict, overrule a verdict or mark the fact, and redirect to the fact."""
    sent: Settle = await visit.form()
    if sent.mark:
        async with visit.recorded("mark"):
            await _mark(visit, sent)
        return redirect(path_to("facts", visit.space, visit.key))
    async with visit.recorded("overrule" if sent.other else "settle") as outcome:
        await (_overrule if sent.other else _settle)(visit, sent)
        if is_open := not sent.other and await _is_still_open(visit, sent):
            outcome.result = STILL_OPEN
    return redirect(path_to("facts", visit.space, visit.key, unsettled="true" if is_open else ""))


async def _is_still_open(visit: Visit, sent: Settle) -> bool:
    """Return whether claims that the form showed have outlasted it, and are still in conflict."""
    held = await visit.opened().facts.get(visit.key)
    if held is None or not (fact := held.as_conflict()).contested:
        return False
    shown, trust = Observed.parse(sent.observed).dots, sent.trust_of(visit)
    trusts = [one.trust for one in fact.claims if parse_dot(one.dot) in shown]
    trusts += [one.trust for one in fact.verdicts if parse_dot(one.claim.dot) in shown]
    return max(trusts, default=trust) > trust


async def _settle(visit: Visit, sent: Settle) -> None:
    said = {name: value for name in ("text", "object") if (value := getattr(sent, name))}
    if sent.claim and said:
        raise InvalidValue(
            "a claim was chosen, and another one written",
            hint="go back, and choose “None of these” if what you wrote holds",
        )
    if not (sent.claim or said):
        raise InvalidValue(
            "no claim was chosen, and none written", hint="go back, and choose a claim or write one"
        )
    if "object" in said:
        said["object"] = from_text(said["object"])
    options, dot, seen = sent.options(visit), sent.claim or None, Observed.parse(sent.observed)
    session = Session(visit.memory, options)
    topic = await topic_at(session, visit.space, visit.key)
    # A standing rule stays a rule, whichever text a person chooses for it.
    if topic is None or any(one.rules for one in topic.claimed):
        work = visit.opened(options).facts.resolve(visit.key, dot=dot, expect=seen, **said)
    else:
        work = Findings(session, visit.space[-1]).resolve(topic, dot, seen, cast("Said", said))
    await remember(
        visit.memory, work, options, Remembered(visit.key, "update", "settled"), visit.space
    )


async def _mark(visit: Visit, sent: Settle) -> None:
    """Store the kind of the form, unless the fact's claims have changed since the page."""
    options, kind = sent.options(visit), "" if sent.mark == "none" else sent.mark
    work = visit.opened(options).facts.update(visit.key, expect=sent.observed, kind=kind)
    await remember(visit.memory, work, options, Remembered(visit.key, "update"), visit.space)


async def _overrule(visit: Visit, sent: Settle) -> None:
    """Store the verdict of the form, unless one of its claims has changed since the page."""
    options, seen = sent.options(visit), Observed.parse(sent.observed).dots
    facts = visit.opened(options).facts

    async def relate() -> Remembered:
        pair = [await facts.get(name) for name in (visit.key, sent.other)]
        shown = [fact for fact in pair if fact is not None and parse_dot(fact.dot) in seen]
        if len(shown) < len(pair):
            raise ConditionFailed("one of the facts has changed", hint="go back, and reload")
        is_reversed = sent.relation == REPLACED_BY
        first, second = shown[::-1] if is_reversed else shown
        return await facts.relate(first, REPLACES if is_reversed else sent.relation, second)

    done = await remember(
        visit.memory, relate(), options, Remembered(visit.key, "update"), visit.space
    )
    if done.reason:
        raise ConditionFailed(done.reason, hint="go back, and give a higher trust")


ROUTES: Final = (
    page("/facts/{space}", "page_of_facts", "A space's facts", _facts, FactsPageQuery),
    page("/recall/{space}", "page_of_recall", "What answers a question", _recall, RecallPageQuery),
    page("/facts/{space}/{id}", "page_of_a_fact", "One fact", _fact, SettledQuery),
    form(
        "/facts/{space}/{id}", "settle_on_page", "Settle or mark a fact, or overrule a verdict,",
        _change, Settle, SettledQuery,
    ),
)  # fmt: skip
