"""The list of all conflicts, and the pages that settle those of values and files.

A form that settles a conflict sends the chosen value and the observed dots: sent twice, it writes
once, and it does not supersede later writes. See also ``overtaken``, and ``facts`` for facts.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from aiohttp import web
from pydantic import Field

from crdtmem.api.call_keys import CallKey
from crdtmem.api.conflicts import content_text, forked_thread, one_per_fork
from crdtmem.api.facts import Claim
from crdtmem.api.facts.claim_order import entries_of
from crdtmem.api.files.records import content_hash, described_file
from crdtmem.api.session import Session
from crdtmem.api.transfer.export import from_json, from_text, to_json
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.member import parse_field
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.facts.sides import sides_of
from crdtmem.crdt.facts.votes import vote_of_claim
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import InvalidValue
from crdtmem.node.http.backend import page_of_conflicts
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.overtaken import (
    OVERTAKEN,
    Overtaken,
    Writer,
    last_writer,
    turn_to_settle,
)
from crdtmem.node.http.pages.parts import claim_text, literal_text, path_to
from crdtmem.node.http.pages.sides import side_text
from crdtmem.node.http.pages.visit import OfSpaceQuery, Visit, form, page, redirect
from crdtmem.node.http.routes.values import cursor_of, position_of
from crdtmem.replica.read_results import Conflict, Reading
from crdtmem.replica.transaction import (
    Committed,
    Operation,
    Options,
    WriteOptions,
    with_added_subjects,
)
from crdtmem.teams.conflicts import support_text, topic_at

if TYPE_CHECKING:
    from crdtmem.api.files import Files

_LISTED: Final = 10
_FURTHER_READS, _PER_READ = 10, 200
"""Bound the reads that fill a list in which many conflicts have become one fork."""
_MOST_FORMS: Final = 50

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

    async def earlier(self, visit: Visit) -> Committed | None:
        """Return the outcome of an earlier submission of this form, if the node knows one."""
        key = CallKey(self.once.encode(), space=visit.space, is_routed=True)
        return await key.earlier(visit.memory.commit, self.options(visit))


class ConflictPageQuery(SettledQuery):
    """The datatype of the contested value under the key."""

    datatype: _Settled = Field("register", description="The datatype of the contested value.")
    member: str = Field("", description="With `late`: the path of a map's member, as JSON.")


class SettleValue(SettlingForm):
    """The form that settles a conflict."""

    chosen: str = Field("", description="The chosen value as JSON; `written` goes before it.")
    written: str = Field("", description="A new value instead, as JSON or text.")
    member: str = Field("[]", description="The path of a map's member, as JSON.")
    kind: Literal["register", "multi_value"] = Field(
        "register", description="The datatype of a map's member."
    )

    def value(self) -> Any:
        """Return the written value, or else the chosen one; raises ``InvalidValue``."""
        if self.is_written:
            return from_text(self.written)
        if not self.chosen:
            raise InvalidValue(
                "no value was chosen, and none written",
                hint="go back, and choose a value or write one",
            )
        return from_json(_parsed_json(self.chosen))

    @property
    def is_written(self) -> bool:
        """Whether the person has typed a value; a stray space is none."""
        return bool(self.written.strip())

    def operation(self, *, is_member: bool) -> tuple[str, tuple[Any, ...]]:
        """Return the operation that writes the value, and its arguments."""
        if not is_member:
            return "set", (self.value(),)
        path = _parsed_json(self.member)
        if self.kind == "register":
            return "set", (path, self.value())
        return "apply", (path, self.kind, "set", self.value())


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
        return _listed(conflict)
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
    text = content_text if conflict.file else literal_text
    sides = {text(one["value"]): one for one in conflict.siblings}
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


class _Choice(NamedTuple):
    """A conflict as a form shows it: its siblings, each with its text and its value as JSON."""

    siblings: list[dict[str, Any]]
    observed: Observed
    member: tuple[str, ...]
    kind: str


def _choice(siblings: Sequence[Mapping[str, Any]], shown: Any, field: Any = None) -> _Choice:
    member = None if field is None else parse_field(field)
    # In Python, 1 equals 1.0 and True.
    rows = [
        {
            "text": one.get("text") or literal_text(one["value"]),
            **one,
            "json": json.dumps(to_json(one["value"])),
            "is_shown": one["value"] == shown and type(one["value"]) is type(shown),
        }
        for one in siblings
    ]
    return _Choice(
        sorted(rows, key=lambda one: not one["is_shown"]),
        Observed(dot for one in siblings if (dot := parse_dot(one["dot"])) is not None),
        () if member is None else member.path,
        "register" if member is None else DATATYPES_BY_CODE[member.datatype].name,
    )


def _file_choice(conflict: Conflict) -> _Choice:
    """Return the conflict between contents of a file; each is chosen by its hash."""

    def text(content: str | bytes) -> str:
        if isinstance(content, str):
            return content
        return f"{len(content):,} bytes, {content_hash(content)[:6]}"

    siblings = [
        {**one, "value": content_hash(one["value"]), "text": text(one["value"])}
        for one in conflict.siblings
    ]
    return _choice(siblings, content_hash(conflict.value))


def _parsed_json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise InvalidValue(f"{text!r:.60} is not JSON", hint="reload the page") from error


async def _file_under_key(visit: Visit, options: WriteOptions) -> tuple[Files, str] | None:
    """Return the space's ``Files`` and the path of the file under the request's key, if any."""
    if "//" not in visit.key:
        return None
    files = visit.opened(options).files
    held = await files.reader.held(visit.key)
    return (files, held.record.path) if held and held.record.exists else None


async def _under_key(visit: Visit) -> list[Conflict]:
    """Return the first conflicts within the map or the document of the request."""
    space, key, datatype = visit.space, visit.key, visit.query().datatype
    # The position without a field comes before all conflicts of the key.
    begun = (space, DATATYPES[datatype].code, key, None)
    found, _ = await visit.items("conflicts", space, begun, _MOST_FORMS)
    return [one for one in found if (one.datatype, one.key) == (datatype, key)]


async def _conflicts(visit: Visit) -> web.StreamResponse:
    """Return the page with the conflicts under a key."""
    space, key, datatype = visit.space, visit.key, visit.query().datatype
    if (file := await _file_under_key(visit, WriteOptions())) is not None:
        conflict = await file[0].conflict(file[1])
        choices = [_file_choice(conflict)] if conflict else []
    elif datatype == "map":
        choices = [_choice(one.siblings, one.value, one.field) for one in await _under_key(visit)]
    elif datatype == "document":
        choices = [
            _choice(one.siblings, one.value)._replace(member=one.path)
            for one in await _under_key(visit)
        ]
    else:
        reading = await visit.memory.read(space, datatype, key)
        siblings = [sibling.as_value() for sibling in reading.siblings]
        choices = [_choice(siblings, reading.value)] if reading.contested else []
    return await visit.reply(
        "conflict", section="conflicts", space=space, name=key if file is None else file[1],
        choices=choices, is_file=file is not None, query=visit.query(),
        writer=await _last_writer(visit, is_file=file is not None),
    )  # fmt: skip


async def _last_writer(visit: Visit, *, is_file: bool) -> Writer | None:
    """Return who has last written the value of the page, unless it shows a whole collection."""
    query: ConflictPageQuery = visit.query()
    # Every change of a file writes its record.
    datatype = "register" if is_file else query.datatype
    if (datatype == "map" and not query.member) or (datatype == "document" and not query.late):
        return None
    return last_writer((await _read(visit, datatype, query.member)).siblings)


async def _read(visit: Visit, datatype: str, member: str) -> Reading:
    """Read the value under the key of the request, or a member of a map."""
    place = visit.space, datatype, visit.key
    if datatype == "map":
        return await visit.memory.read_member(*place, _parsed_json(member))
    return await visit.memory.read(*place)


async def _settle(visit: Visit) -> web.StreamResponse:
    """Write the value of the form, and redirect to the list of open conflicts."""
    sent: SettleValue = await visit.form()
    options, datatype = sent.options(visit), visit.query().datatype
    async with visit.recorded("settle") as outcome, turn_to_settle(visit):
        visit.require_write()
        try:
            if file := await _file_under_key(visit, replace(options, operation_id=None)):
                await _settle_file(visit, sent, *file)
            elif datatype == "document":
                await _settle_document(visit, sent, replace(options, operation_id=None))
            elif not await _settle_value(visit, sent, options):
                outcome.result = STILL_OPEN
                return redirect(visit.path_with(unsettled="true", late=None))
        except Overtaken:
            outcome.result, member = OVERTAKEN, sent.member if datatype == "map" else None
            return redirect(visit.path_with(late="true", member=member, unsettled=None))
    return redirect("/conflicts")


async def _settle_value(visit: Visit, sent: SettleValue, options: WriteOptions) -> bool:
    """Write the value of the form; return whether it has ended the conflict that was shown."""
    datatype: str = visit.query().datatype
    name, arguments = sent.operation(is_member=datatype == "map")
    dots, before = Observed.parse(sent.observed).dots, await _read(visit, datatype, sent.member)
    if any(map(before.context.vector.covers, dots - before.observed.dots)):
        if await sent.earlier(visit) is None:
            raise Overtaken
        return True
    shown = [entry for entry in before.entries if entry[0] in dots]
    # The new value is about the subjects of the chosen entry. A typed value may contain parts of
    # any shown entry, so it is about the subjects of all.
    chosen = [one for one in shown if not sent.is_written and thaw(one[1]) == arguments[-1]]
    persons = {*options.about, *persons_of(chosen or shown)}
    place = visit.space, DATATYPES[datatype].code, visit.key
    transaction = options.transaction(options.operation_id)
    transaction.add(with_added_subjects(Operation(*place, name, arguments, Options(dots)), persons))
    await visit.memory.commit(transaction, options)
    now = await _read(visit, datatype, sent.member)
    return not (now.contested and any(entry[0] in dots for entry in now.entries))


async def _settle_document(visit: Visit, sent: SettleValue, options: WriteOptions) -> None:
    """Drop the displaced values of the form. Raises ``Overtaken`` if their name has others now."""
    for one in await _under_key(visit):
        observed = _choice(one.siblings, one.value).observed
        if [*one.path] == _parsed_json(sent.member) and observed == Observed.parse(sent.observed):
            await visit.opened(options).document(visit.key).settle(one)
            return
    raise Overtaken


async def _settle_file(visit: Visit, sent: SettleValue, files: Files, path: str) -> None:
    """Write the written or chosen content. Raises ``Overtaken`` if the file has changed."""
    # Browsers send the line breaks of a form as CRLF.
    written = sent.written.replace("\r\n", "\n")
    wanted = content_hash(written) if sent.is_written else sent.value()
    conflict = await files.conflict(path)
    if conflict is None or _file_choice(conflict).observed != Observed.parse(sent.observed):
        # The write of a file has no operation id, so its record shows a form that was sent twice.
        record = (await _read(visit, "register", "")).siblings
        stored = [(one.author, described_file(visit.key, one.value)[1]) for one in record]
        if [(by, file and file.hash) for by, file in stored] == [
            (sent.options(visit).author, wanted)
        ]:
            return
        raise Overtaken
    offered = [one["value"] for one in conflict.siblings if content_hash(one["value"]) == wanted]
    contents = [written] if sent.is_written else offered
    if not contents:
        raise InvalidValue("this content is not among those of the file", hint="reload the page")
    await files.settle(conflict, contents[0])


ROUTES: Final = (
    page("/conflicts", "page_of_all_conflicts", "The open conflicts", _list, AllConflictsQuery),
    page(_PATH, "page_of_conflicts", "The conflicts under a key", _conflicts, ConflictPageQuery),
    form(
        _PATH, "settle_value_on_page", "Settle conflicting values", _settle, SettleValue,
        ConflictPageQuery,
    ),
)  # fmt: skip
