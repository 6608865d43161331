"""The list of all conflicts, and the pages that settle those of values and files.

A form that settles a conflict sends a choice and the observed dots: sent twice, it writes once,
and it does not supersede later writes. ``contested`` lays out the parts, ``typed_answers`` parses
what is typed, and ``api.choices`` writes. See also ``overtaken``, and ``facts`` for facts.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from operator import itemgetter, not_
from typing import Any, Final, Literal, NamedTuple

from aiohttp import web
from pydantic import ConfigDict, Field

from crdtmem.api.call_keys import CallKey
from crdtmem.api.choices import Choice, settle_by_choice
from crdtmem.api.conflicts import forked_thread, one_per_fork
from crdtmem.api.facts import Claim
from crdtmem.api.facts.claim_order import entries_of
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.member import check_path
from crdtmem.crdt.edits import PartPath, is_same
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.facts.sides import sides_of
from crdtmem.crdt.facts.votes import vote_of_claim
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import ConditionFailed, CrdtmemError, Forbidden, InvalidValue, LimitExceeded
from crdtmem.node.http.backend import page_of_conflicts
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.contested import ShownPart, holders_of, shown_parts, summaries, text_of
from crdtmem.node.http.pages.overtaken import (
    OVERTAKEN,
    Writer,
    last_writer,
    turn_to_settle,
)
from crdtmem.node.http.pages.parts import claim_text, literal_text, path_to
from crdtmem.node.http.pages.sides import side_text
from crdtmem.node.http.pages.typed_answers import require_json_like, typed_answer
from crdtmem.node.http.pages.visit import OfSpaceQuery, Visit, form, page, redirect
from crdtmem.node.http.routes.values import cursor_of, position_of
from crdtmem.replica.read_results import Conflict
from crdtmem.replica.transaction import (
    WriteOptions,
)
from crdtmem.teams.conflicts import support_text, topic_at

_LISTED: Final = 10
_FURTHER_READS, _PER_READ = 10, 200
"""Bound the reads that fill a list in which many conflicts have become one fork."""
_MOST_FORMS: Final = 50
_MERGED_LETTERS: Final = 200_000
"""A page shows so much of its merged values together."""

STILL_OPEN: Final = "still open"
"""The result in the audit log of a settlement whose trust was too low."""

_PATH: Final = "/conflicts/{space}/{key}"
_Settled = Literal["register", "multi_value", "map", "document"]


class AllConflictsQuery(OfSpaceQuery):
    """A page of the conflicts of one space, or of all."""

    after: str = Field("", description="The position at the end of the previous page.")


class SettledQuery(QueryModel):
    """The page to which a form that settles has led back."""

    unsettled: bool = Field(False, description="Say that the form has left the conflict open.")
    late: bool = Field(False, description="Say that another write has come before the form.")


class AuthoredForm(QueryModel):
    """The fields of a form that writes with an author and a trust."""

    author: str = Field("", description="The author of the change.")
    trust: int = Field(0, ge=-(1 << 31), lt=1 << 31, description="The trust in the author.")

    def trust_of(self, visit: Visit) -> int:
        """Return the trust that counts."""
        return visit.capped(self.trust)

    def options(self, visit: Visit) -> WriteOptions:
        """Return the options of the form's writes."""
        author = self.author or visit.exchange.author
        return WriteOptions(author, self.trust_of(visit), about=visit.exchange.about())


class SettlingForm(AuthoredForm):
    """The fields of all forms that settle a conflict."""

    observed: str = Field(description="The observed token of the page.")
    once: str = Field(
        min_length=1,
        max_length=64,
        description="A random id of the form: sent twice, it counts once.",
    )

    def options(self, visit: Visit) -> WriteOptions:
        """Return the options of the write that settles."""
        return replace(super().options(visit), operation_id=self.once.encode())

    async def apply(self, visit: Visit, work: Callable[[], Awaitable[str | None]]) -> str:
        """Run ``work`` unless the form was sent before; return the result for the audit log.

        ``work`` returns the reason why it has left the conflict open. The form may then come again.
        """

        async def repeat() -> None:
            """Change nothing."""

        key = CallKey(self.once.encode(), space=visit.space, is_routed=True)
        commit, options = visit.memory.commit, self.options(visit)
        return await key.once(lambda step: step(commit, options), work, repeat, not_) or "done"


class ConflictPageQuery(SettledQuery):
    """The datatype of the contested value under the key."""

    datatype: _Settled = Field("register", description="The datatype of the contested value.")
    member: str = Field("", description="With `late`: the path of a map's member, as JSON.")


class SettleValue(SettlingForm):
    """The form that settles a conflict.

    For the contested part N, `part-N` names the dot of a side, and `typed-N` is a value instead.
    """

    model_config = ConfigDict(extra="allow")

    chosen: str = Field("", description="The dot of the side that decides all other parts.")
    written: str = Field("", description="A whole value instead, as JSON or text.")
    member: str = Field("[]", description="The path of a map's member, as JSON.")

    @property
    def is_typed(self) -> bool:
        """Whether the person has typed anything; a stray space does not count."""
        typed = [text for name, text in self._of_parts.items() if name.startswith("typed-")]
        return any(map(str.strip, (self.written, *typed)))

    @property
    def _of_parts(self) -> dict[str, str]:
        return self.model_extra or {}

    def choice(self, conflict: Conflict) -> Choice:
        """Return what the form decides in a conflict; raises ``InvalidValue``."""
        wholes = [sibling["value"] for sibling in conflict.siblings]
        if self.written.strip():
            value = typed_answer(self.written, wholes, is_text=conflict.file is not None)
            choice = Choice(whole=value)
        else:
            choice = Choice(self.chosen or None, dict(self._decided_parts(conflict)))
        if self.is_typed:
            require_json_like(choice.answer(conflict), wholes)
        return choice

    def _decided_parts(self, conflict: Conflict) -> Iterator[tuple[PartPath, Any]]:
        fields, dots = dict(self._of_parts), [sibling["dot"] for sibling in conflict.siblings]
        for number, (path, values) in enumerate(conflict.parts.items()):
            typed, dot = fields.pop(f"typed-{number}", ""), fields.get(f"part-{number}")
            if dot in dots:
                del fields[f"part-{number}"]
            if typed.strip():
                is_line = str in map(type, holders_of(conflict.value, path))
                yield path, typed_answer(typed, values, is_text=is_line)
            elif dot in dots:
                yield path, values[dots.index(dot)]
        if fields:
            raise InvalidValue(
                f"the field {min(fields)!r:.60} does not name a part or a side",
                hint="reload the page",
            )


# ------------------------------------------------------------------ the list


class ListedConflict(NamedTuple):
    """A conflict with the path of the page that settles it, and its claims by their texts."""

    space: SpaceName
    name: str
    path: str
    sides: Mapping[str, Mapping[str, Any]]
    is_fork: bool = False


async def listed_conflicts(
    visit: Visit, space: SpaceName | None, after: Any, limit: int
) -> tuple[list[ListedConflict] | None, Any]:
    """Return a page of conflicts, and the position of the next page or ``None``."""
    found, position = await page_of_conflicts(visit.memory, space, after, limit)
    forks = set[tuple[str, str]]()
    listed = [await _with_sides(visit, one) for one in one_per_fork(found, forks)]
    for _ in range(_FURTHER_READS):
        if not (forks and position):
            break
        found, end = await page_of_conflicts(visit.memory, space, position, _PER_READ)
        for one in found:
            listed += [await _with_sides(visit, new) for new in one_per_fork([one], forks)]
            if len(listed) > limit:
                return listed[:limit], position
            position = one.space, DATATYPES[one.datatype].code, one.key, one.field
        position = end
    return listed, position


async def _with_sides(visit: Visit, conflict: Conflict) -> ListedConflict:
    """Return a conflict for the list; a team's topic has the sides of its prompts."""
    session = Session(visit.memory, WriteOptions())
    topic = conflict.datatype == "fact" and await topic_at(session, conflict.space, conflict.key)
    if not topic:
        return await asyncio.to_thread(_listed, conflict)
    sides = {}
    for at, (first, *_) in enumerate(topic.findings):
        text = side_text(topic, first)
        support = support_text(topic, at)
        sides[text] = {"support": support, "time_us": first.recorded_at_us, "trust": first.trust}
    path = path_to("facts", conflict.space, conflict.key)
    return ListedConflict(conflict.space, topic.name or "finding", path, sides)


def _listed(conflict: Conflict) -> ListedConflict:
    space, key, datatype = conflict.space, conflict.key, conflict.datatype
    if thread := forked_thread(conflict):
        sides = {f"continued in {one['region']}": one for one in conflict.siblings}
        path = path_to("threads", space[:1], thread[1])
        return ListedConflict(space[:1], f"fork of thread {thread[1]}", path, sides, is_fork=True)
    if datatype == "fact":
        held = {_claim_text(one["value"]): one for one in conflict.siblings}
        ordered = sides_of(map(vote_of_claim, entries_of(conflict.siblings)))
        texts = [_claim_text(thaw(vote.entry[1])) for side in ordered for vote in side.votes]
        sides = {text: held[text] for text in texts}
        first = conflict.siblings[0]["value"]
        user = first.get("user") if isinstance(first, dict) else None
        name = f"fact of user {user}" if user else "fact"
        return ListedConflict(space, name, path_to("facts", space, key), sides)
    sides = dict(zip(summaries(conflict), conflict.siblings, strict=True))
    name = f"file {conflict.file}" if conflict.file else f"{datatype} {key}"
    path = path_to("conflicts", space, key, datatype=datatype)
    return ListedConflict(space, ", ".join((name, *conflict.path)), path, sides)


def _claim_text(value: Any) -> str:
    return (claim_text(Claim.of(value)) if isinstance(value, dict) else "") or literal_text(value)


async def _list(visit: Visit) -> web.StreamResponse:
    """Return a page of the open conflicts, each with its claims side by side."""
    query: AllConflictsQuery = visit.query()
    space = query.labels()
    begun = position_of(query.after or None, tuple)
    conflicts, position = await listed_conflicts(visit, space, begun, _LISTED)
    after = position and cursor_of(position)
    return await visit.reply(
        "conflicts", section="conflicts", space=space, conflicts=conflicts,
        more=after and visit.path_with(after=after),
    )  # fmt: skip


# ------------------------------------------------------------------ one key


class _Contest(NamedTuple):
    """A conflict as its form shows it. ``sides`` are its siblings, each with its number."""

    path: tuple[str, ...]
    member: str
    observed: str
    sides: list[tuple[int, dict[str, Any]]]
    leader: str
    """The dot of the side that readers see; empty if a resolver has made another value."""
    parts: list[ShownPart]
    count_of_parts: int
    merged: str | None
    """The value as it is read; ``None`` if a side shows all of it."""
    complaint: str | None


def _contest(conflict: Conflict) -> _Contest:
    leading = [one for one in conflict.siblings if is_same(one["value"], conflict.value)]
    leader = max(leading, key=itemgetter("order"))["dot"] if leading else ""
    parts, is_file = shown_parts(conflict), conflict.file is not None
    is_whole = bool(leading) and [part.path for part in parts] == [()]
    is_short = is_whole and not any(line.gap for side in parts[0].sides for line in side or ())
    return _Contest(
        conflict.path,
        _member_of(conflict),
        _observed(conflict),
        sorted(enumerate(conflict.siblings), key=lambda side: side[1]["dot"] != leader),
        leader,
        parts,
        len(conflict.parts),
        None if is_short else text_of(conflict.value, is_literal=is_file),
        conflict.complaint,
    )


def _member_of(conflict: Conflict) -> str:
    return json.dumps([*conflict.path], ensure_ascii=False)


def _observed(conflict: Conflict) -> str:
    return str(Observed(filter(None, [parse_dot(side["dot"]) for side in conflict.siblings])))


def _parsed_json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise InvalidValue(f"{text!r:.60} is not JSON", hint="reload the page") from error


async def _under_key(visit: Visit) -> tuple[str | None, list[Conflict]]:
    """Return the path of the file under the request's key, if any, and the key's conflicts."""
    space, key, datatype = visit.space, visit.key, visit.query().datatype
    files = visit.opened().files
    if "//" in key and (held := await files.reader.held(key)) and held.record.exists:
        return held.record.path, [*filter(None, [await files.conflict(held.record.path)])]
    # The position without a field comes before all conflicts of a key with fields.
    is_nested = DATATYPES[datatype].nested
    begun = (space, DATATYPES[datatype].code, key if is_nested else _key_before(key), None)
    listed, _ = await visit.items("conflicts", space, begun, _MOST_FORMS if is_nested else 1)
    return None, [one for one in listed if (one.datatype, one.key) == (datatype, key)]


def _key_before(key: str) -> str:
    """Return a text that sorts just before a key."""
    last = ord(key[-1])
    # Surrogates are no valid text.
    return key[:-1] + (chr(0xD7FF if last == 0xE000 else last - 1) + "\U0010ffff" if last else "")


async def _conflicts(
    visit: Visit, refusal: CrdtmemError | None = None, refused: SettleValue | None = None
) -> web.Response:
    """Return the page with the conflicts under a key, and with the input of a refused form."""
    file, conflicts = await _under_key(visit)
    contests = await asyncio.to_thread(lambda: [*map(_contest, conflicts)])
    return await visit.reply(
        "conflict", section="conflicts", space=visit.space, name=file or visit.key,
        contests=contests, is_file=file is not None, query=visit.query(),
        room=_MERGED_LETTERS // max(len(contests), 1), refusal=refusal,
        refused={} if refused is None else refused.model_dump(),
        writer=await _last_writer(visit, is_file=file is not None),
    )  # fmt: skip


async def _last_writer(visit: Visit, *, is_file: bool) -> Writer | None:
    """Return who has last written the value of the page, unless it shows a whole collection."""
    query: ConflictPageQuery = visit.query()
    # Every change of a file writes its record.
    datatype = "register" if is_file else query.datatype
    if (datatype == "map" and not query.member) or (datatype == "document" and not query.late):
        return None
    place = visit.space, datatype, visit.key
    if datatype == "map":
        reading = await visit.memory.read_member(*place, _parsed_json(query.member))
    else:
        reading = await visit.memory.read(*place)
    return last_writer(reading.siblings)


async def _settle(visit: Visit) -> web.StreamResponse:
    """Write the answer of the form, and redirect to the list of open conflicts."""
    sent: SettleValue = await visit.form()
    try:
        async with visit.recorded("settle") as outcome, turn_to_settle(visit):
            visit.require_write()
            outcome.result = await sent.apply(visit, partial(_write_answer, visit, sent))
    except (InvalidValue, LimitExceeded) as refusal:
        if not sent.is_typed:
            raise
        answer = await _conflicts(visit, refusal, sent)
        answer.set_status(400 if isinstance(refusal, InvalidValue) else 413)
        return answer
    if outcome.result == STILL_OPEN:
        return redirect(visit.path_with(unsettled="true", late=None))
    if outcome.result == OVERTAKEN:
        member = sent.member if visit.query().datatype == "map" else None
        return redirect(visit.path_with(late="true", member=member, unsettled=None))
    return redirect("/conflicts")


async def _write_answer(visit: Visit, sent: SettleValue) -> str | None:
    """Settle the conflict that the form has shown, or return the reason why that was not done."""
    member = _parsed_json(sent.member)
    if visit.query().datatype == "map":
        member = [*check_path(member)]
    shown = member, str(Observed.parse(sent.observed))
    _, conflicts = await _under_key(visit)
    conflict = next((one for one in conflicts if ([*one.path], _observed(one)) == shown), None)
    if conflict is None:
        return OVERTAKEN
    space = visit.opened(replace(sent.options(visit), operation_id=None))
    try:
        if conflict.datatype == "document":
            await space.document(visit.key).settle(conflict)
        else:
            await settle_by_choice(space, conflict, sent.choice(conflict))
    except ConditionFailed:
        return OVERTAKEN
    except Forbidden as error:
        if "trust" not in error.details:
            raise
        return STILL_OPEN
    return None


ROUTES: Final = (
    page("/conflicts", "page_of_all_conflicts", "The open conflicts", _list, AllConflictsQuery),
    page(_PATH, "page_of_conflicts", "The conflicts under a key", _conflicts, ConflictPageQuery),
    form(
        _PATH, "settle_value_on_page", "Settle conflicting values", _settle, SettleValue,
        ConflictPageQuery,
    ),
)  # fmt: skip
