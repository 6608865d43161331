"""Reads all that a learner needs before its model's call, and after it: one request each.

A node runs ``read_briefing`` and ``read_review`` for its clients, so an extractor is shown the same
facts there as beside an embedded memory. An embedded memory runs them itself, and so does the
client of a node that lacks the verbs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain, zip_longest
from typing import Final

from crdtmem.api.facts import Fact, Facts
from crdtmem.api.facts.briefing import Briefing, BriefingRequest, Known, Review, ReviewRequest
from crdtmem.api.facts.fact import distinct
from crdtmem.api.facts.holds import about_to_go
from crdtmem.api.facts.linked import existing, of_user
from crdtmem.api.facts.long_messages import first_part_of
from crdtmem.api.facts.replies import turns_in
from crdtmem.api.session import Session
from crdtmem.api.shards.tenants import backend_of
from crdtmem.api.tasks.tasks import Tasks
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, LEARNED, LEARNING, USER_TURN
from crdtmem.crdt.slices import sliced
from crdtmem.learning.backlog import claimed_tasks, user_of, user_of_owner
from crdtmem.learning.extractor import LATER_CHARACTERS, TURNS_BEFORE
from crdtmem.learning.known_facts import CLOSE_FACTS, SEARCHED_FACTS, FactSearch

_SEARCHED_CHARACTERS: Final = 4_000
_MESSAGES_PER_TURN: Final = 3
"""The number of messages that are read for each later turn: the turn, and replies before it."""


async def briefing_of(session: Session, space: SpaceName, wanted: BriefingRequest) -> Briefing:
    """Read a briefing at the space's node, or else in this process."""
    sent = await session._backend._send_briefing(space, wanted)
    return sent or await read_briefing(session, space, wanted)


async def review_of(session: Session, space: SpaceName, wanted: ReviewRequest) -> Review:
    """Read a review at the space's node, or else in this process."""
    sent = await session._backend._send_review(space, wanted)
    return sent or await read_review(session, space, wanted)


async def erasures_in(facts: Facts) -> int:
    """Return the ``erasures_digest`` of the shard that holds some facts."""
    return await (await backend_of(facts._backend, facts._space)).erasures_digest()


async def read_briefing(session: Session, space: SpaceName, wanted: BriefingRequest) -> Briefing:
    """Return a turn that is yet to be learned, with the turns around it and the known facts."""
    whole = session.space(space)._facts()
    facts, erasures = whole.of(**wanted.owner), await erasures_in(whole)
    if wanted.claim and not await _is_alone(session.space(*space, LEARNING).tasks, wanted):
        return Briefing(erasures, is_alone=False)
    turn = await facts._without_verdicts(wanted.turn_id)
    if turn is None or turn.source != USER_TURN or LEARNED in turn.metadata:
        return Briefing(erasures)
    search = FactSearch(facts, turn.user, turn.context)
    known = await search.known(turn)
    before, said = await _around(whole, turn, wanted.later_ids)
    first = first_part_of(turn)
    if first and first not in [one.id for one in before]:
        before[:0] = filter(None, [await facts._without_verdicts(first)])
    if len(said) > 1 and not known.is_complete:
        more = await search.nearest(" ".join(map(str, of_user(said[1:])))[:_SEARCHED_CHARACTERS])
        both = filter(None, chain(*zip_longest(known.facts, more)))
        known = known._replace(facts=distinct(both))
    return Briefing(erasures, *await without_holds(facts, said, before, known))


async def without_holds(
    facts: Facts, said: Sequence[Fact], before: Sequence[Fact], known: Known
) -> tuple[Sequence[Fact], Sequence[Fact], Known]:
    """Hide the memories on hold from an extractor, which could state them again as new facts.

    The user's turns in ``said`` stay: their facts cite them, and go with them.
    """
    if not (going := await about_to_go(facts)):
        return said, before, known
    left = [one if one.source == USER_TURN else going.as_left(one) for one in said]
    known = known._replace(facts=going.left_of(known.facts))
    return [*filter(None, left)], going.left_of(before), known


async def read_review(session: Session, space: SpaceName, wanted: ReviewRequest) -> Review:
    """Return the facts that are close to some new ones, and some turns and facts as they are."""
    facts = session.space(space)._facts().of(**wanted.owner)
    search, near = FactSearch(facts, wanted.user, wanted.at_least), list[Fact]()
    for texts in sliced(wanted.texts, SEARCHED_FACTS):
        near += chain(*await _each(facts, partial(search.nearest, count=CLOSE_FACTS), texts))
    present = dict(zip(wanted.ids, await as_they_are(facts, wanted.ids), strict=True))
    shown, lacks_shown = {*wanted.shown}, False
    if going := await about_to_go(facts):
        answers = [one for one in present.values() if one and one.source == ASSISTANT_TURN]
        present |= {one.id: going.as_left(one) for one in answers}
        lacks_shown = any(name in going for name in shown)
    lacks_shown = lacks_shown or await existing(facts, shown) != shown
    return Review(await erasures_in(facts), going.left_of(distinct(near)), present, lacks_shown)


async def as_they_are(facts: Facts, ids: Sequence[str]) -> list[Fact | None]:
    """Read some turns and facts of a scope, without their verdicts."""
    return await _each(facts, facts._without_verdicts, ids)


async def _each[T](
    facts: Facts, read: Callable[[str], Awaitable[T]], items: Sequence[str]
) -> list[T]:
    """Read at once if that saves round trips; a task costs more than a read in this process."""
    if facts._backend._local_prompts is None:
        return await asyncio.gather(*map(read, items))
    return [await read(one) for one in items]


async def _is_alone(queue: Tasks[object], wanted: BriefingRequest) -> bool:
    if await queue.list("waiting", limit=1):
        return False
    user, claimed = user_of_owner(wanted.owner), await claimed_tasks(queue)
    return [str(one) for one in claimed if user_of(one) == user] == [wanted.claim]


async def _around(
    facts: Facts, turn: Fact, later_ids: Sequence[str]
) -> tuple[list[Fact], list[Fact]]:
    """Return the turns before a turn, and that turn with the later messages of its call."""
    earlier = partial(turns_before, facts)
    if later_ids and (last := await facts.of(**turn.scopes)._without_verdicts(later_ids[-1])):
        limit = TURNS_BEFORE + _MESSAGES_PER_TURN * len(later_ids)
        page = [*await earlier(last, limit), last]
        if turn.id in (ids := [one.id for one in page]):
            at = ids.index(turn.id)
            before = page[:at] if at >= TURNS_BEFORE or len(page) <= limit else await earlier(turn)
            return before[-TURNS_BEFORE:], _learned_together(turn, page[at + 1 :], later_ids)
    return await earlier(turn), [turn]


async def turns_before(facts: Facts, turn: Fact, limit: int = TURNS_BEFORE) -> list[Fact]:
    """Return the turns that precede a turn in its conversation, the oldest first."""
    facts, where = facts.of(**turn.scopes), turns_in(turn.scopes)
    page = await facts.get_all(where=where, after=await facts._cursor_after(turn), limit=limit)
    return page.facts[::-1]


def _learned_together(turn: Fact, following: Sequence[Fact], ids: Sequence[str]) -> list[Fact]:
    """Return a turn with the following messages, up to the last turn that can share its commit."""
    room, end, expected = LATER_CHARACTERS, 0, iter(ids)
    for at, one in enumerate(following, 1):
        room -= len(str(one))
        if one.source == USER_TURN:
            is_alike = (one.trust, one.about, one.scopes) == (turn.trust, turn.about, turn.scopes)
            # A later part of a message needs the first part, which only a call of its own gets.
            is_alike &= not first_part_of(one)
            if room < 0 or not is_alike or one.id != next(expected, "") or LEARNED in one.metadata:
                break
            end = at
    return [turn, *following[:end]]
