"""The pages of facts: their list, and a fact with its forms."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, cast

from aiohttp import web
from pydantic import Field

from crdtmem.api.facts import Fact, Facts, Said, Verdict
from crdtmem.api.facts.kinds import of_kind, without_kind
from crdtmem.api.facts.reader import IN_CONFLICT
from crdtmem.api.facts.user_facts import with_owners_places
from crdtmem.api.session import Session
from crdtmem.api.transfer.export import from_text
from crdtmem.crdt.datatypes.fact import SCOPES
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.facts.verdicts import COMPATIBLE, JUDGED, REPLACED_BY, REPLACES
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.conflicts import STILL_OPEN, SettledQuery, SettlingForm
from crdtmem.node.http.pages.conversations import is_turn, turns_behind
from crdtmem.node.http.pages.deleted import page_of_deleted
from crdtmem.node.http.pages.overtaken import (
    OVERTAKEN,
    Overtaken,
    last_writer_of_fact,
    turn_to_settle,
)
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.sides import ShownSide, settlement_of, sides_of_fact, sides_of_topic
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page, redirect
from crdtmem.node.http.routes.facts import cursor_after, position_after
from crdtmem.replica.transaction import WriteOptions
from crdtmem.teams.conflicts import topic_at
from crdtmem.teams.findings import Findings
from crdtmem.teams.topic import Topic

_SIDES: Final = 6
_CLAIMS: Final = 3
"""The claims that a list of sides shows of each."""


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


class FactPageQuery(SettledQuery):
    """A page of a fact's sides, or of the claims of one side."""

    side: int = Field(0, ge=0, le=1 << 31, description="The side to list; the leader is 1.")
    first: int = Field(0, ge=0, le=1 << 31, description="The number of sides or claims to skip.")


class Settle(SettlingForm):
    """The form that settles the conflict of a fact, overrules a verdict, or marks the fact."""

    claim: str = Field("", description="The dot of the claim that holds, unless one is written.")
    text: str = Field("", description="The new text, for a fact without a predicate.")
    object: str = Field("", description="The new object, for a fact with a predicate.")
    other: str = Field("", description="The id of another fact, to overrule the verdict on both.")
    relation: str = Field("", description="What this fact is to that one, or replaced_by.")
    mark: str = Field("", description="The new kind of the fact: always, wish or none.")


async def in_scope(visit: Visit, query: AskingQuery) -> Facts:
    """Return the facts within the scopes of the form; without scopes, those of all users."""
    facts, scopes = visit.opened().facts, query.scopes()
    return await (facts.of(**scopes) if scopes else facts)._found()


async def facts_for_page(visit: Visit, options: WriteOptions) -> Facts:
    """Return the facts through which a page reads or changes the fact in the path."""
    return await with_owners_places(visit.opened(options).facts, visit.key)


async def _held(visit: Visit) -> Fact | None:
    return await (await facts_for_page(visit, WriteOptions())).get(visit.key)


async def _facts(visit: Visit) -> web.StreamResponse:
    """Return a page of a space's facts."""
    query: FactsPageQuery = visit.query()
    facts, after = await in_scope(visit, query), position_after(query.cursor or None)
    asked: dict[str, Any] = {"where": query.where(), "after": after, "limit": ROWS}
    if query.words.strip():
        found = await facts.search(query.words, everybody=True, **asked)
    else:
        found = await facts.get_all(everybody=True, **asked)
    cursor = cursor_after(found)
    return await visit.reply(
        "facts", tab="facts", query=query, facts=found.facts,
        spaces=await facts._spaces_of([fact.id for fact in found]),
        more=cursor and visit.path_with(cursor=cursor),
    )  # fmt: skip


async def _compatible(visit: Visit) -> list[Verdict]:
    """Return the verdicts ``compatible`` that a fact stores; ``Fact.verdicts`` leaves them out."""
    stored = (await visit.memory.read(visit.space, "fact", visit.key)).value or {}
    others = {one["fact_id"] for one in stored.get(JUDGED, ()) if one["relation"] == COMPATIBLE}
    facts = visit.opened().facts
    rulings = [await facts.verdict(visit.key, other) for other in sorted(others)]
    return [one for one in rulings if one is not None and one.relation == COMPATIBLE]


async def _topic(visit: Visit) -> Topic | None:
    return await topic_at(Session(visit.memory, WriteOptions()), visit.space, visit.key)


async def _fact(visit: Visit) -> web.StreamResponse:
    """Return the page of a fact: some of its sides, and its verdicts."""
    query: FactPageQuery = visit.query()
    held = await _held(visit)
    if held is None:
        return await page_of_deleted(visit)
    fact = held.as_conflict()
    verdicts = *fact.verdicts, *await _compatible(visit)
    pairs = [(one, map(parse_dot, (fact.dot, one.claim.dot))) for one in verdicts]
    if topic := await _topic(visit):
        fact, sides = topic.facts[0].as_conflict(), sides_of_topic(topic)
    else:
        sides = sides_of_fact(fact)
    return await visit.reply(
        "fact", tab="facts", fact=fact, query=query, topic=topic, **_page_of(visit, sides),
        observed=(topic or fact).observed, settlement=topic and settlement_of(topic),
        writer=last_writer_of_fact(fact),
        verdicts=[(one, Observed(filter(None, dots))) for one, dots in pairs],
        is_turn=is_turn(fact), turns=await turns_behind(visit, fact),
        metadata=without_kind(fact.metadata),
    )  # fmt: skip


def _page_of(visit: Visit, sides: list[ShownSide]) -> dict[str, Any]:
    """Return the values for the sides of one page, each with its number and its shown claims."""
    query: FactPageQuery = visit.query()
    rows = [(number, side, side.claims[:_CLAIMS]) for number, side in enumerate(sides, 1)]
    is_one = 0 < query.side <= len(sides)
    size, total = (ROWS, len(sides[query.side - 1].claims)) if is_one else (_SIDES, len(sides))
    first = query.first if query.first < total else 0
    if is_one:
        side = sides[query.side - 1]
        rows = [(query.side, side, side.claims[first : first + size])]
    else:
        rows = rows[first : first + size]
    more = first + size < total and visit.path_with(first=first + size, late=None, unsettled=None)
    return {"rows": rows, "sides": len(sides), "is_one_side": is_one, "more": more}


async def _change(visit: Visit) -> web.StreamResponse:
    """Settle a conflict, overrule a verdict or mark the fact, and redirect to the fact."""
    sent: Settle = await visit.form()
    said: dict[str, str] = {}
    if sent.mark or sent.other:
        async with visit.recorded("mark" if sent.mark else "overrule"):
            await sent.apply(visit, partial(_mark if sent.mark else _overrule, visit, sent))
    else:
        async with visit.recorded("settle") as outcome, turn_to_settle(visit):
            visit.require_write()
            try:
                await sent.apply(visit, partial(_settle, visit, sent))
            except Overtaken:
                outcome.result, said = OVERTAKEN, {"late": "true"}
            else:
                if await _is_still_open(visit, sent):
                    outcome.result, said = STILL_OPEN, {"unsettled": "true"}
    return redirect(path_to("facts", visit.space, visit.key, **said))


async def _is_still_open(visit: Visit, sent: Settle) -> bool:
    """Return whether claims that the form showed have outlasted it, and are still in conflict."""
    held = await _held(visit)
    if held is None or not (fact := held.as_conflict()).contested:
        return False
    shown, trust = Observed.parse(sent.observed).dots, sent.trust_of(visit)
    trusts = [one.trust for one in fact.claims if parse_dot(one.dot) in shown]
    trusts += [one.trust for one in fact.verdicts if parse_dot(one.claim.dot) in shown]
    return max(trusts, default=trust) > trust


async def _settle(visit: Visit, sent: Settle) -> None:
    """Store the written claim, or else the chosen one. Raises ``Overtaken``."""
    said = {name: value for name in ("text", "object") if (value := getattr(sent, name)).strip()}
    if not (sent.claim or said):
        raise InvalidValue(
            "no claim was chosen, and none written", hint="go back, and choose a claim or write one"
        )
    if "object" in said:
        said["object"] = from_text(said["object"])
    options, seen = sent.options(visit), Observed.parse(sent.observed)
    dot, topic = None if said else sent.claim, await _topic(visit)
    if await _is_overtaken(visit, topic, seen):
        raise Overtaken
    # A standing rule stays a rule, whichever text a person chooses for it.
    if topic is None or any(one.rules for one in topic.claimed):
        await (await facts_for_page(visit, options)).resolve(
            visit.key, dot=dot, expect=seen, **said
        )
    else:
        findings = Findings(Session(visit.memory, options), visit.space[-1])
        await findings.resolve(topic, dot, seen, cast("Said", said))


async def _is_overtaken(visit: Visit, topic: Topic | None, seen: Observed) -> bool:
    """Return whether the conflict that a form showed was settled, or has lost a claim."""
    if topic is not None:
        # Agents replace their own findings all the time, which must not hold up a settlement.
        settlement = settlement_of(topic)
        is_new = settlement is not None and parse_dot(settlement.dot) not in seen.dots
        return is_new or not topic.facts[0].as_conflict().contested
    if (held := await _held(visit)) is None:
        return False
    gone = seen.dots - held.as_conflict().observed.dots
    return held.context is not None and any(map(held.context.vector.covers, gone))


async def _mark(visit: Visit, sent: Settle) -> None:
    """Store the kind of the form, unless the fact's claims have changed since the page."""
    options, kind = sent.options(visit), "" if sent.mark == "none" else sent.mark
    await (await facts_for_page(visit, options)).update(visit.key, expect=sent.observed, kind=kind)


async def _overrule(visit: Visit, sent: Settle) -> None:
    """Store the verdict of the form, unless one of its claims has changed since the page."""
    options, seen = sent.options(visit), Observed.parse(sent.observed).dots
    facts = await facts_for_page(visit, options)
    pair = [await facts.get(name) for name in (visit.key, sent.other)]
    shown = [fact for fact in pair if fact is not None and parse_dot(fact.dot) in seen]
    if len(shown) < len(pair):
        raise ConditionFailed("one of the facts has changed", hint="go back, and reload")
    is_reversed = sent.relation == REPLACED_BY
    first, second = shown[::-1] if is_reversed else shown
    done = await facts.relate(first, REPLACES if is_reversed else sent.relation, second)
    if done.reason:
        raise ConditionFailed(done.reason, hint="go back, and give a higher trust")


ROUTES: Final = (
    page("/facts/{space}", "page_of_facts", "A space's facts", _facts, FactsPageQuery),
    page("/facts/{space}/{id}", "page_of_a_fact", "One fact", _fact, FactPageQuery),
    form(
        "/facts/{space}/{id}", "settle_on_page", "Settle or mark a fact, or overrule a verdict,",
        _change, Settle, FactPageQuery,
    ),
)  # fmt: skip
