"""The tree of spaces, and the page that sums up one space."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby, takewhile
from typing import Final, NamedTuple
from urllib.parse import unquote

from aiohttp import web
from pydantic import Field

from crdtmem.api.policies import find_policy
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.schemas.texts import schema_summary
from crdtmem.crdt.space_names import LAST_CHARACTER
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.parts import path_to, space_in_url
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.teams import TeamQuery, shown_team
from crdtmem.node.http.pages.values import VALUE_DATATYPES, listed_files
from crdtmem.node.http.pages.visit import Visit, page
from crdtmem.node.http.routing import space_of
from crdtmem.replica.tasks import SPACE_LABEL

_LISTED: Final = 60
_PER_READ: Final = 500
_MOST_COUNTED_FACTS: Final = 1_000
"""Of more facts the keys are counted; a deleted fact keeps its key until all members have heard."""

_MOST_UNGROUPED: Final = 20
"""If more spaces than this begin with the same label, as adapters write them, one link stands for
all of them."""

_MOST_UNFOLDED: Final = 4
"""A branch with more spaces below it than this is folded."""

_MOST_LABELS: Final = 8


class SpacesPageQuery(QueryModel):
    """The page of spaces to show."""

    after: str = Field("", description="The last space of the previous page, as in paths.")
    below: str = Field("", description="Only spaces that begin with this one, as in paths.")
    name: str = Field("", description="The beginning of the rest of their names, such as team/no.")


class Branch(NamedTuple):
    """A name in the tree of spaces. Labels that lead to one branch alone are joined with it."""

    labels: SpaceName
    depth: int
    """How many of the labels the branches above have shown."""
    branches: Sequence[Branch] = ()
    below: int | None = None
    """The number of spaces below it; ``None`` if they are too many to be listed."""

    @property
    def is_folded(self) -> bool:
        """Whether the spaces below it are shown only on request."""
        return self.depth == 0 and (self.below or 0) > _MOST_UNFOLDED


def _branch(spaces: Sequence[SpaceName], depth: int = 0) -> Branch:
    """Return the tree of sorted spaces that share at least ``depth`` + 1 labels."""
    shared = takewhile(lambda pair: pair[0] == pair[1], zip(spaces[0], spaces[-1], strict=False))
    labels = tuple([label for label, _ in shared])
    below = [space for space in spaces if space != labels]
    groups = groupby(below, lambda space: space[len(labels)])
    branches = [_branch(list(group), len(labels)) for _, group in groups]
    return Branch(labels, depth, branches, len(below))


class ListedSpaces(NamedTuple):
    """The branches of a page of spaces, and the path of the next page."""

    rows: list[Branch]
    more: str


async def listed_spaces(visit: Visit, query: SpacesPageQuery, limit: int) -> ListedSpaces:
    """Return a page of at most ``limit`` branches of the spaces that a query selects."""
    *typed, begin = [unquote(label.strip()) for label in query.name.split("/")]
    below = (*(space_of(query.below) if query.below else ()), *filter(None, typed))
    first, depth = (*below, begin)[: len(below) + bool(begin)], len(below) + 1
    # By their first labels: the spaces of a branch, or more than ``_MOST_UNGROUPED`` of them.
    rows: dict[SpaceName, list[SpaceName]] = {}
    if len(first) > _MOST_LABELS:
        return ListedSpaces([], "")
    if query.name.strip() and first and not query.after:
        rows = {tuple(one): [tuple(one)] for one in await visit.call("spaces", (first,))}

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
            rows.setdefault(group[0][:depth], []).extend(group)
            after = _end_of(group, depth)
    shown = [*rows.items()][:limit]
    tree = [Branch(name, 0) if _is_many(group) else _branch(group) for name, group in shown]
    if len(rows) <= limit:
        return ListedSpaces(tree, "")
    end = space_in_url(_end_of(shown[-1][1], depth))
    return ListedSpaces(tree, path_to("spaces", below=query.below, name=query.name, after=end))


def _is_many(group: Sequence[SpaceName]) -> bool:
    return len(group) > _MOST_UNGROUPED


def _end_of(group: Sequence[SpaceName], depth: int) -> SpaceName:
    """Return the name after which a list continues behind the spaces of a branch."""
    return (*group[0][:depth], LAST_CHARACTER) if _is_many(group) else group[-1]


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
    if 0 < counts["fact"] <= _MOST_COUNTED_FACTS:
        counts["fact"] = await visit.opened().facts.count(everybody=True)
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
        schema=policy.schema and schema_summary(policy.schema),
        notes=await visit.language_notes(space), team=await shown_team(visit),
        spaces=await listed_spaces(visit, SpacesPageQuery(below=space_in_url(space)), _LISTED // 5),
    )  # fmt: skip


ROUTES: Final = (
    page("/spaces", "page_of_all_spaces", "The spaces", spaces_page, SpacesPageQuery),
    page("/spaces/{space}", "page_of_a_space", "What a space holds", _space, TeamQuery),
)
