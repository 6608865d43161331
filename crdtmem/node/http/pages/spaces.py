"""The list of spaces, and the page that sums up one space."""

from __future__ import annotations

from functools import partial
from itertools import groupby, takewhile
from typing import Final, NamedTuple
from urllib.parse import unquote

from aiohttp import web
from pydantic import Field

from crdtmem.api.policies import find_policy
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import LAST_CHARACTER
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.parts import path_to, space_in_url
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.values import VALUE_DATATYPES, listed_files
from crdtmem.node.http.pages.visit import Visit, page
from crdtmem.node.http.routing import space_of
from crdtmem.replica.tasks import SPACE_LABEL

_LISTED: Final = 60
_PER_READ: Final = 500
_MOST_UNGROUPED: Final = 20
"""If more spaces than this begin with the same label, as adapters write them, one link stands for
all of them."""

_MOST_LABELS: Final = 8


class SpacesPageQuery(QueryModel):
    """The page of spaces to show."""

    after: str = Field("", description="The last space of the previous page, as in paths.")
    below: str = Field("", description="Only spaces that begin with this one, as in paths.")
    name: str = Field("", description="The beginning of the rest of their names, such as team/no.")


class ListedSpaces(NamedTuple):
    """Spaces, each with whether it stands for many below it, and the path of the next page."""

    rows: dict[SpaceName, bool]
    more: str


async def listed_spaces(visit: Visit, query: SpacesPageQuery, limit: int) -> ListedSpaces:
    """Return a page of the spaces that a query selects."""
    *typed, begin = [unquote(label.strip()) for label in query.name.split("/")]
    below = (*(space_of(query.below) if query.below else ()), *filter(None, typed))
    first, depth = (*below, begin)[: len(below) + bool(begin)], len(below) + 1
    rows: dict[SpaceName, bool] = {}
    if len(first) > _MOST_LABELS:
        return ListedSpaces(rows, "")
    if query.name.strip() and first and not query.after:
        rows = dict.fromkeys(map(tuple, await visit.call("spaces", (first,))), False)

    def fits(space: SpaceName) -> bool:
        return space[: len(below)] == below and space[len(below)].startswith(begin)

    after, is_end = space_of(query.after) if query.after else first or None, False
    while len(rows) <= limit and not is_end:
        spaces = [*takewhile(fits, map(tuple, await visit.call("spaces", after, _PER_READ)))]
        groups = [list(group) for _, group in groupby(spaces, lambda one: one[:depth])]
        is_end = len(spaces) < _PER_READ
        if not is_end and len(groups) > 1:
            # The last group may continue in the next list, so read it again from its start.
            del groups[-1]
        for group in groups:
            is_many = len(group) > _MOST_UNGROUPED
            rows |= {group[0][:depth]: True} if is_many else dict.fromkeys(group, False)
            after = _end_of(group[0][:depth] if is_many else group[-1], is_many=is_many)
    shown = dict([*rows.items()][:limit])
    if len(rows) <= limit:
        return ListedSpaces(shown, "")
    last = next(reversed(shown))
    end = space_in_url(_end_of(last, is_many=shown[last]))
    return ListedSpaces(shown, path_to("spaces", below=query.below, name=query.name, after=end))


def _end_of(space: SpaceName, *, is_many: bool) -> SpaceName:
    """Return the name after which a list continues behind a row."""
    return (*space, LAST_CHARACTER) if is_many else space


async def spaces_page(visit: Visit) -> web.StreamResponse:
    """Return a page of spaces."""
    query: SpacesPageQuery = visit.query()
    return await visit.reply(
        "spaces", section="spaces", query=query, spaces=await listed_spaces(visit, query, _LISTED),
        below=space_of(query.below) if query.below else (),
    )  # fmt: skip


async def _queue_of(visit: Visit) -> tuple[SpaceName, dict[str, int]]:
    """Return the space whose tasks a summary counts, and their counts."""
    space = visit.space
    # Lists show the queue of a space as a space of its own.
    is_queue = len(space) > 1 and space[-1] == SPACE_LABEL
    for name in (space[:-1], space) if is_queue else (space,):
        rows, _ = await visit.call("queues", name)
        if rows:
            return tuple(rows[0][0]), rows[0][1]
    return space, {}


async def _space(visit: Visit) -> web.StreamResponse:
    """Return what a space holds, with its policy and quotas."""
    space, memory = visit.space, visit.memory
    counts: dict[str, int] = await visit.call("contents", space)
    counted = await visit.slow_read(("summary", space), partial(_queue_of, visit))
    queue, tasks = (space, {}) if isinstance(counted, Unfinished) else counted
    policy, own = await find_policy(memory, space)
    files, rest = await listed_files(visit, "", "", limit=None)
    return await visit.reply(
        "space", tab="spaces", counts=counts, usage=await memory.usage(space),
        values=sum(counts.get(name, 0) for name in VALUE_DATATYPES),
        files=len(files), has_all_files=not rest, queue=queue, tasks=tasks,
        unfinished=counted if isinstance(counted, Unfinished) else None,
        policy=policy.as_shown(), has_own_policy=own.exists,
        notes=await visit.language_notes(space),
        spaces=await listed_spaces(visit, SpacesPageQuery(below=space_in_url(space)), _LISTED // 5),
    )  # fmt: skip


ROUTES: Final = (
    page("/spaces", "page_of_all_spaces", "The spaces", spaces_page, SpacesPageQuery),
    page("/spaces/{space}", "page_of_a_space", "What a space holds", _space),
)
