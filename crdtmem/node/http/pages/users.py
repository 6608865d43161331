"""The page of one user: facts, conversations and conflicts in all spaces that the visitor may read.

The index of persons names the spaces by their newest entries about the user, and each space is
asked for a page of this user's facts. So the page reads neither other users nor older turns.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final, NamedTuple

from aiohttp import web
from pydantic import Field

from crdtmem.api.facts import Fact
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import NO_TURNS
from crdtmem.crdt.own_records import THREADS
from crdtmem.node.http.pages.conversations import SEARCHED, latest_turns
from crdtmem.node.http.pages.parts import claim_text, literal_text, path_to
from crdtmem.node.http.pages.slow_reads import Unfinished
from crdtmem.node.http.pages.threads import thread_of
from crdtmem.node.http.pages.visit import OfSpaceQuery, Visit, page
from crdtmem.replica.subjects.mentions import Mention
from crdtmem.replica.tasks import SPACE_LABEL
from crdtmem.replica.transaction import WriteOptions

_SPACES: Final = 5
_LISTED: Final = 10
_VALUES: Final = 100
"""The latest values about the user among which the page looks for conflicts."""


class UserQuery(OfSpaceQuery):
    """The user to show."""

    name: str = Field(min_length=1, description="The user.")
    space: str = Field("", description="A space to show first, as in paths.")


class _Conflict(NamedTuple):
    """A conflict with the texts of its sides, and the path of the page that settles it."""

    space: SpaceName
    name: str
    sides: list[str]
    path: str


class _InSpace(NamedTuple):
    """The latest facts of a user in a space, and the latest turn of each recent conversation."""

    space: SpaceName
    facts: list[Fact]
    turns: list[Fact]
    conflicts: list[_Conflict]
    has_more_facts: bool
    has_more_turns: bool
    has_more_conflicts: bool


class _User(NamedTuple):
    """What the page shows. ``threads`` has the newest entry of each thread of LangGraph."""

    is_known: bool
    spaces: list[_InSpace]
    other_spaces: list[SpaceName]
    threads: list[Mention]
    conflicts: list[_Conflict]
    has_more_values: bool


async def _entries(visit: Visit, name: str) -> list[Mention]:
    """Return the latest entries about a person in each table, without events."""
    found, _ = await visit.items("mentions", None, name, "", "", 0, (), False, _VALUES + 1)
    return found


async def _in_space(visit: Visit, name: str, space: SpaceName) -> _InSpace:
    facts = Session(visit.memory, WriteOptions()).space(space)._facts().of(user=name)
    known, latest, contested = await asyncio.gather(
        facts.get_all(where=NO_TURNS, limit=_LISTED),
        facts.get_all(limit=SEARCHED),
        facts.conflicts_page(limit=_LISTED),
    )
    conflicts = [
        _Conflict(space, "fact", [*map(claim_text, one.claims)], path_to("facts", space, one.id))
        for one in contested
    ]
    turns = latest_turns(latest)
    return _InSpace(
        space, known.facts, turns[:_LISTED], conflicts, known.after is not None,
        latest.after is not None or len(turns) > _LISTED, contested.after is not None,
    )  # fmt: skip


async def _conflict_at(visit: Visit, entry: Mention) -> _Conflict | None:
    place = space, datatype, key = entry.space, entry.datatype, entry.key
    member = entry.field if datatype == "map" else ()
    reading = await (
        visit.memory.read_member(*place, member) if member else visit.memory.read(*place)
    )
    # A document's siblings are binary updates, among which the console cannot choose.
    if not reading.contested or datatype == "document":
        return None
    sides = [literal_text(one.value) for one in reading.siblings]
    path = path_to("conflicts", space, key, datatype=datatype)
    return _Conflict(space, ", ".join((f"{datatype} {key}", *member)), sides, path)


async def _user(visit: Visit, name: str, first: SpaceName | None) -> _User:
    entries = sorted(await _entries(visit, name), key=lambda one: -one.time_us)
    spaces = dict.fromkeys([first] if first else ())
    threads: dict[SpaceName, Mention] = {}
    values: dict[object, Mention] = {}
    for one in entries:
        if one.datatype == "fact":
            spaces[one.space] = None
        elif thread_of(one.space) is not None:
            if one.space[1] == THREADS:
                threads.setdefault(one.space[:3], one)
        elif one.datatype in ("register", "multi_value", "map") and one.space[-1] != SPACE_LABEL:
            values.setdefault((one.space, one.datatype, one.key, str(one.field)), one)
    shown = await asyncio.gather(*[_in_space(visit, name, one) for one in [*spaces][:_SPACES]])
    found = await asyncio.gather(
        *[_conflict_at(visit, one) for one in [*values.values()][:_VALUES]]
    )
    return _User(
        bool(entries) or any(one.facts or one.turns for one in shown), shown, [*spaces][_SPACES:],
        [*threads.values()], [*[c for one in shown for c in one.conflicts], *filter(None, found)],
        len(values) > _VALUES,
    )  # fmt: skip


async def _page(visit: Visit) -> web.StreamResponse:
    """Return the page of a user."""
    query: UserQuery = visit.query()
    asked = query.name, query.labels()
    # The first search after a start builds the index of persons.
    user = await visit.slow_read(("user", *asked), partial(_user, visit, *asked))
    if isinstance(user, Unfinished):
        doing, back = "Searching for the user", path_to("persons")
        return await visit.reply_unfinished(user, "User", doing, back, section="persons")
    grant = visit.exchange.grant
    return await visit.reply(
        "user", section="persons", name=query.name, user=user, listed=_LISTED, most_values=_VALUES,
        is_shard=visit.is_partial, is_limited=grant is not None and bool(grant.spaces),
    )  # fmt: skip


ROUTES: Final = (
    page(
        "/users", "page_of_a_user", "The facts, conversations and conflicts of a user", _page,
        UserQuery,
    ),
)  # fmt: skip
