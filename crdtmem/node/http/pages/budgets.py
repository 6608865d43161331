"""The page of budgets, and the form that takes stranded units back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.crdt.batch import SpaceName
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.values import ListQuery
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page, redirect
from crdtmem.replica.read_results import Reading

_BUDGET: Final = "bounded_counter"
_PATH: Final = "/budgets/{space}/reclaim"


class AllBudgetsQuery(QueryModel):
    """The page of budgets to show."""

    after: str = Field("", description="The cursor of the previous page.")


class BudgetQuery(QueryModel):
    """One budget of a space."""

    key: str = Field(min_length=1, description="The key of the budget.")


class ReclaimForm(QueryModel):
    """What became of the stranded units."""

    spent: int = Field(ge=0, lt=1 << 63, description="How many the lost nodes had spent.")


def _row(space: SpaceName, key: str, reading: Reading, regions: Mapping[str, str]) -> Any:
    """Return a budget with the units of each region; a holder of no known region has its id."""
    known = {one.dot.partition(":")[0]: one.region for one in reading.siblings} | dict(regions)
    value, units = reading.value, Counter[str]()
    for replica, rights in value["rights"].items():
        units[known.get(replica) or replica] += rights
    stranded = sum(value.get("stranded", {}).values())
    return {**value, "space": space, "key": key, "regions": units, "stranded": stranded}


async def _regions(visit: Visit) -> dict[str, str]:
    return {one["replica"]: one["region"] for one in await visit.if_allowed("members") or ()}


async def _all(visit: Visit) -> web.StreamResponse:
    """Return a page of the budgets of all spaces."""
    after, regions = visit.query().after or None, await _regions(visit)
    found = await visit.memory.select((), datatype=_BUDGET, after=after, limit=ROWS)
    return await visit.reply(
        "budgets", section="budgets", query=None,
        budgets=[_row(one.space, one.key, one.reading, regions) for one in found.items],
        more=found.after and visit.path_with(after=found.after),
    )  # fmt: skip


async def _of_space(visit: Visit) -> web.StreamResponse:
    """Return a page of the budgets of one space."""
    query: ListQuery = visit.query()
    memory, space, regions = visit.memory, visit.space, await _regions(visit)
    keys = await memory.keys(space, _BUDGET, prefix=query.prefix, after=query.after, limit=ROWS + 1)
    rows = [_row(space, key, await memory.read(space, _BUDGET, key), regions) for key in keys]
    more = len(keys) > ROWS and visit.path_with(after=keys[ROWS - 1])
    return await visit.reply("budgets", tab="budgets", query=query, budgets=rows[:ROWS], more=more)


async def _ask_to_reclaim(visit: Visit) -> web.StreamResponse:
    """Return the question what became of the stranded units of a budget."""
    visit.exchange.require("reclaim", ())
    key = visit.query().key
    budget = _row(visit.space, key, await visit.memory.read(visit.space, _BUDGET, key), {})
    return await visit.reply("reclaim", tab="budgets", budget=budget)


async def _reclaim(visit: Visit) -> web.StreamResponse:
    """Take the stranded units back; the verb writes the audit log."""
    sent: ReclaimForm = await visit.form()
    visit.exchange.release_admission()
    await visit.call("reclaim", sent.spent, visit.space, visit.query().key, None, 5_000)
    return redirect(path_to("budgets", visit.space))


ROUTES: Final = (
    page("/budgets", "page_of_all_budgets", "The budgets of all spaces", _all, AllBudgetsQuery),
    page("/budgets/{space}", "page_of_budgets", "A space's budgets", _of_space, ListQuery),
    page(_PATH, "page_of_reclaim", "A budget's stranded units", _ask_to_reclaim, BudgetQuery),
    form(_PATH, "reclaim_on_page", "Take stranded units back", _reclaim, ReclaimForm, BudgetQuery),
)
