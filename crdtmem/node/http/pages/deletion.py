"""The page that deletes a fact or message, with a preview of all that goes with it.

``learning.forgetting`` makes the plan, as for a user who asks to forget. The form sends a token for
each loss that its preview showed, and the plan is made again before it is carried out.

Invariant: a plan with a loss that the preview did not show deletes nothing.
"""

from __future__ import annotations

from functools import partial
from hashlib import sha256
from typing import Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.linked import highest_trust
from crdtmem.api.facts.user_facts import with_other_place
from crdtmem.crdt.facts.verdicts import REPLACES
from crdtmem.learning.forgetting import Forgotten, carry_out, plan_forgetting
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.conflicts import AuthoredForm
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page, redirect
from crdtmem.replica.transaction import WriteOptions

_PATH: Final = "/facts/{space}/{id}/delete"
_TOKEN_LETTERS: Final = 16


class DeletionQuery(QueryModel):
    """The deletion to preview."""

    trust: int = Field(0, ge=-(1 << 31), lt=1 << 31, description="The trust of the deletion.")
    text_only: bool = Field(
        False, description="Delete a message without the facts learned from it."
    )
    changed: bool = Field(False, description="Say that the last preview was out of date.")


class DeletionForm(AuthoredForm):
    """The confirmed deletion."""

    text_only: bool = Field(False, description="As in the preview.")
    previewed: str = Field(description="The tokens of the preview.")


def _losses(plan: Forgotten) -> set[str]:
    """Return a token for each memory and sentence that a plan takes, with its present claims."""
    named = [f"gone {one.id} {one.observed}" for one in plan.gone]
    # A memory of higher trust stays, but loses its other claims.
    named += [f"stays {one.id} {one.observed}" for one in plan.trusted]
    for cut in plan.cuts:
        named += [f"cut {cut.answer.id} {cut.answer.observed} {one}" for one in cut.sentences]
    return {sha256(one.encode()).hexdigest()[:_TOKEN_LETTERS] for one in named}


async def _of_owner(visit: Visit, fact: Fact, options: WriteOptions) -> Facts:
    """Return the facts of a memory's user, so that no link leads to those of another one."""
    facts = visit.opened(options)._facts()
    return await with_other_place(facts.of(user=fact.user) if fact.user else facts)


async def _plan(visit: Visit, options: WriteOptions, *, text_only: bool) -> Forgotten | None:
    """Return the plan for the memory in the path; ``None`` if that is gone."""
    if (fact := await visit.opened().facts.get(visit.key)) is None:
        return None
    return await plan_forgetting(await _of_owner(visit, fact, options), fact, text_only=text_only)


async def _preview(visit: Visit) -> web.StreamResponse:
    """Return what a deletion would take and leave, and the form that confirms it."""
    query: DeletionQuery = visit.query()
    visit.require_write()
    back, trust = path_to("facts", visit.space, visit.key), visit.capped(query.trust)
    options = WriteOptions(visit.exchange.author, trust)
    # The search for mentions may have to build an index first.
    asked = "deletion", visit.space, visit.key, trust, query.text_only
    plan = await visit.slow_read(asked, partial(_plan, visit, options, text_only=query.text_only))
    if isinstance(plan, Unfinished):
        doing = "Searching for linked memories"
        return await visit.reply_unfinished(plan, "Preview of a deletion", doing, back)
    if plan is None:
        return redirect(back)
    gone = {one.id for one in plan.gone}
    replaced = {
        one.fact_id: one
        for fact in plan.gone
        for one in fact.verdicts
        if one.relation == REPLACES and one.fact_id not in gone
    }
    return await visit.reply(
        "delete", tab="facts", query=query, trust=trust, plan=plan, replaced=replaced.values(),
        needed=max(map(highest_trust, plan.trusted), default=trust), most=ROWS,
        previewed=" ".join(sorted(_losses(plan))),
    )  # fmt: skip


async def _delete(visit: Visit) -> web.StreamResponse:
    """Delete what the preview showed; if more or nothing would go, lead to a new preview."""
    sent: DeletionForm = await visit.form()
    path, options = path_to("facts", visit.space, visit.key), sent.options(visit)
    async with visit.recorded("delete") as outcome:
        visit.require_write()
        plan = await _plan(visit, options, text_only=sent.text_only)
        if plan is None:
            outcome.result = "already gone"
        elif not plan.gone or not _losses(plan) <= {*sent.previewed.split()}:
            outcome.result = "preview changed"
            only = "true" if sent.text_only else ""
            again = path_to("delete", trust=sent.trust, text_only=only, changed="true")
            return redirect(path + again)
        else:
            with visit.exchange.reporting_partial_writes():
                await carry_out(await _of_owner(visit, plan.named, options), plan)
    return redirect(path)


ROUTES: Final = (
    page(
        _PATH, "page_of_deletion", "What the deletion of a fact would take", _preview, DeletionQuery
    ),
    form(_PATH, "delete_on_page", "Delete a fact and its linked memories", _delete, DeletionForm),
)
