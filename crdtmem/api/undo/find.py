"""Finds the keys that an author has written since a moment, also those that are deleted by now.

Where the history has no gap, the index of the log names them. Otherwise the change feed does. If a
part of the period came in a snapshot, the undo is refused, because another member can do all of it.
Where the history has expired, a search finds the author's live entries, and a warning says that the
rest is unknown.

Neither index nor feed knows the agents behind an API key. So an undo that names a team's space
visits every topic that has changed in the period.

A node that is catching up gets writes of the period while the undo runs. So an undo begins at the
context of ``caught_up``, and is complete only if ``has_late_writes`` is false at its end.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from crdtmem.api.backend import ChangeFeed, InternalBackend
from crdtmem.api.covered_spaces import IS_DIVIDED
from crdtmem.api.holders import members_hint
from crdtmem.api.policies import find_policy
from crdtmem.api.undo.scope import Scope
from crdtmem.api.undo.writes import AuthorWrites
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.policy import HIDDEN_SPACES, SYSTEM_SPACE, Policy, policy_key, policy_space
from crdtmem.crdt.policy_choices import value_of
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.units import DAY_US
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Forbidden, HistoryGap, InvalidValue, LimitExceeded
from crdtmem.replica.changes import Change, Part

Progress = Callable[[int, int | None], None]
"""Takes the number of keys that are done, and of all keys, ``None`` while they are counted."""

Key = tuple[SpaceName, str, int]
"""A space, a key, and the code of a datatype."""

MOST_KEYS: Final = 1_000_000
"""The most keys that one run undoes."""

NOTHING_UNDONE: Final = "nothing was undone: "
"""The beginning of a refusal's message."""

_SKEW_US: Final = 60_000_000
"""How far the clock of another region may be ahead of this one."""


@dataclass(slots=True)
class AuthorKeys:
    """The keys that an author wrote in the period to undo, in the order of writing.

    ``before`` is a context whose deltas are all older than the period. ``cut`` lists the spaces
    whose history has expired for a part of the period; ``()`` stands for all spaces.
    """

    keys: dict[Key, None] = field(default_factory=dict)
    before: Context = field(default_factory=Context)
    cut: dict[SpaceName, None] = field(default_factory=dict)


async def caught_up(
    memory: InternalBackend, author: str, since_us: int, scope: Scope
) -> AuthorWrites:
    """Return the writes to undo, once the node has what its peers hold. Raises ``NotCaughtUp``."""
    # The node waits before each search, also before this empty one.
    await memory.written_keys(scope.searched, author, since_us, await memory.joined(), 1)
    return AuthorWrites(author, since_us, await memory.joined())


async def has_late_writes(
    memory: InternalBackend, writes: AuthorWrites, scope: Scope, began_us: int
) -> bool:
    """Return whether writes of the author from before ``began_us`` may have arrived since.

    A new gap may hide such writes. Raises ``NotCaughtUp`` if the node lacks writes of its peers.
    """
    author, since_us, space = writes.author, writes.since_us, scope.searched
    keys, reached = await memory.written_keys(space, author, since_us, writes.until, 1)
    end = await memory.joined()
    after = writes.until if keys or reached is None or is_team_space(space) else reached
    if end <= after:
        return False
    try:
        async with await _changes(memory, scope, after) as feed:
            while not end <= feed.cursor:
                part = await feed.next()
                for one in part.changes if isinstance(part, Part) else ():
                    is_late = since_us <= one.time_us < began_us and scope.covers(one.space)
                    if is_late and await _is_by_author(memory, writes, one):
                        return True
    except HistoryGap:
        return True
    return False


async def _changes(memory: InternalBackend, scope: Scope, after: Context) -> ChangeFeed:
    groups = len(scope.spaces) > 1
    return await memory.changes(scope.searched, after=after, redacted=True, groups=groups)


async def _is_by_author(memory: InternalBackend, writes: AuthorWrites, change: Change) -> bool:
    if change.author == writes.author or not _is_of_topic(change, change.space):
        return change.author == writes.author
    entries = (await memory.read(change.space, FACT, change.key)).siblings
    return any(one.dot == change.dot and writes.is_writer_of(one) for one in entries)


def _is_of_topic(change: Change, space: SpaceName | None) -> bool:
    return change.datatype == "fact" and is_team_space(space)


async def find_keys(
    memory: InternalBackend, writes: AuthorWrites, scope: Scope, report: Progress
) -> AuthorKeys:
    """Return the keys that the author has written since the moment.

    Raises ``HistoryGap`` if changes of the period came to this node in a snapshot.
    """
    found, space = AuthorKeys(), scope.searched
    await _find_policies(memory, writes, scope, found)
    after: Context
    try:
        after = found.before = await memory.moment(at_us=max(0, writes.since_us - _SKEW_US))
    except HistoryGap as gap:
        # Before a node has joined, it has no moments: the feed then meets its first snapshot.
        is_newer = gap.details.get("cause") == "snapshot"
        after = Context() if is_newer else await _add_live_keys(memory, writes, scope, gap, found)
    refusals: list[HistoryGap] = []
    while not writes.until <= after:
        asked = space, writes.author, writes.since_us, after, MOST_KEYS
        keys, reached = await memory.written_keys(*asked)
        _add([key for key in keys if scope.covers(key[0])], writes, found.keys)
        report(len(found.keys), None)
        if reached is not None and writes.until <= reached and not is_team_space(space):
            break
        try:
            async with await _changes(memory, scope, after) as feed:
                while not writes.until <= feed.cursor:
                    part = await feed.next()
                    if isinstance(part, Part):
                        _add_keys_from_feed(part, writes, scope, found.keys)
                        report(len(found.keys), None)
                    after = feed.cursor
        except HistoryGap as gap:
            after = Context.of(gap.details["resume"])
            if gap.details.get("until_us", writes.since_us) < writes.since_us:
                found.before = found.before.merge(after)
            elif gap.details.get("cause") == "retention":
                await _add_live_keys(memory, writes, scope, gap, found)
            elif "until_us" in gap.details:
                # The refusal names the end of the last gap.
                refusals.append(gap)
            else:
                raise _refusal(gap, writes) from None
    if refusals:
        raise _refusal(max(refusals, key=lambda gap: gap.details["until_us"]), writes)
    return found


def _refusal(gap: HistoryGap, writes: AuthorWrites) -> HistoryGap:
    """Return the error of an undo whose period has a gap, with the members that have none in it."""
    said = f"{NOTHING_UNDONE}this node does not know all that {writes.author!r:.80} wrote"
    if "members" not in gap.details:
        hint = "undo at a node that was there all the time"
        return HistoryGap(f"{said}: {gap.message}", hint=hint, **gap.details)
    members = [
        {**member, "holds": member["gap_until_us"] < max(1, writes.since_us)}
        for member in gap.details["members"]
    ]
    holders = [member for member in members if member["holds"]]
    end_us = gap.details["until_us"]
    # Rounded up to the next second.
    later = as_text(end_us - end_us % 1_000_000 + 1_000_000)
    return HistoryGap(
        f"{said}, since changes before {later} came to it in a snapshot",
        hint=members_hint(holders, f"undo only what was written since {later}"),
        **{**gap.details, "members": members},
    )


async def _find_policies(
    memory: InternalBackend, writes: AuthorWrites, scope: Scope, found: AuthorKeys
) -> None:
    """Find the policies that the author has set, and the spaces whose history has expired.

    No feed shows writes of policies, and a feed of all spaces does not report that a policy's
    ``history_days`` has removed changes of the period.
    """
    space, names = scope.named, []
    if space is not None:
        held = await memory._held_spaces(sorted(filter(scope.is_below, scope.spaces)))
        # Each shard with groups has a copy of the space's policy, which its owner's undo restores.
        owned = [space] * scope.covers(space) + held
        names = [*map(policy_key, owned)]
        if scope.searched is None:
            for name in owned:
                policy, _ = await find_policy(memory, name)
                if _has_expired(memory, policy, writes):
                    found.cut[space] = None
    else:
        # Only keys for all spaces may list them, and others could not set them again.
        with suppress(Forbidden):
            names = [key for key in await memory.keys(SYSTEM_SPACE, REGISTER) if policy_space(key)]
    for key in names:
        reading = await memory.read(SYSTEM_SPACE, REGISTER, key)
        if any(writes.author == one.author for one in reading.siblings):
            found.keys[SYSTEM_SPACE, key, REGISTER] = None
        governed = policy_space(key)
        if space is None and governed and governed not in HIDDEN_SPACES and reading.exists:
            if _has_expired(memory, Policy.from_stored(value_of(reading.entries)), writes):
                found.cut[governed] = None


def _has_expired(memory: InternalBackend, policy: Policy, writes: AuthorWrites) -> bool:
    days = policy.history_days
    return bool(days and writes.since_us < memory.now_us() - days * DAY_US)


def _add_keys_from_feed(
    part: Part, writes: AuthorWrites, scope: Scope, found: dict[Key, None]
) -> None:
    keys = [
        (change.space, change.key, DATATYPES[change.datatype].code)
        for change in part.changes
        if change.author == writes.author or _is_of_topic(change, scope.named)
        if change.time_us >= writes.since_us and scope.covers(change.space)
    ]
    _add(keys, writes, found)


def _add(keys: list[Key], writes: AuthorWrites, found: dict[Key, None]) -> None:
    found.update(dict.fromkeys(keys))
    if len(found) > MOST_KEYS:
        raise LimitExceeded(
            f"{writes.author!r:.80} has written over {MOST_KEYS} keys since then",
            hint="undo one space at a time, or first what was written last",
        )


async def _add_live_keys(
    memory: InternalBackend,
    writes: AuthorWrites,
    scope: Scope,
    gap: HistoryGap,
    found: AuthorKeys,
) -> Context:
    """Add the keys of the author's live entries to ``found``, where the history has expired.

    Also records the space in ``found.cut``. Returns the context at which the history resumes.
    """
    search = partial(memory.mentions, author=writes.author, since=writes.since_us)
    space = scope.named
    try:
        written = await search(space=scope.searched)
    except InvalidValue as error:
        if IS_DIVIDED not in error.details:
            raise
        written = await search()
    for one in [one for one in written if scope.covers(one.space)]:
        found.keys[one.space, one.key, DATATYPES[one.datatype].code] = None
    if space and is_team_space(space):
        _add([(space, key, FACT) for key in await memory.keys(space, FACT)], writes, found.keys)
    found.cut[space or ()] = None
    return Context.of(gap.details["resume"])
