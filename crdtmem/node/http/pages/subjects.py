"""The pages of persons: the entries about a subject, their erasure, and its progress."""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, Final

from aiohttp import web
from pydantic import Field

from crdtmem.api.subject_entries import entries_about
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.node.http.models.requests import QueryModel
from crdtmem.node.http.pages.visit import ROWS, Visit, form, page, redirect
from crdtmem.replica.subjects.mentions import Mention

_ERASURES: Final = 5
_PATH: Final = "/persons/erase"


class PersonsQuery(QueryModel):
    """The search form of the page of persons."""

    name: str = Field("", description="A person whose data is held.")
    words: str = Field("", description="A text in keys, fields, values and authors.")
    first: int = Field(0, ge=0, le=1 << 31, description="The number of entries to skip.")
    first_erasure: int = Field(0, ge=0, le=1 << 31, description="The number of erasures to skip.")


class PreviewQuery(PersonsQuery):
    """The erasure to preview: all about the person, and all entries with the words."""

    name: str = Field(min_length=1, description="The person to erase.")
    derived: bool = Field(False, description="Also the facts that were derived from the entries.")


class EraseForm(QueryModel):
    """The confirmed erasure."""

    name: str = Field(min_length=1, description="The person to erase.")
    words: str = Field("", description="As in the preview.")
    derived: bool = Field(False, description="As in the preview.")
    previewed: str = Field(description="The digest of the preview.")
    repeated: str = Field(description="The name once more, as the operator has typed it.")
    reason: str = Field(min_length=1, description="Why the data is erased.")
    requested_by: str = Field("", description="Who has asked for it.")


def _entries(visit: Visit, found: Sequence[Mention] | None, first: int) -> dict[str, Any]:
    end = first + ROWS
    return {
        "section": "persons",
        "total": None if found is None else len(found),
        "entries": (found or [])[first:end],
        "more": len(found or ()) > end and visit.path_with(first=end),
    }


async def _persons(visit: Visit) -> web.StreamResponse:
    """Return what is held of a person, and the latest erasures."""
    query: PersonsQuery = visit.query()
    found = None
    if query.name:
        words = filter(None, [query.words])
        found = await entries_about(visit.memory, query.name, words, derived=False)
    elif query.words:
        found = await visit.memory.mentions(query.words)
    erasures, end = await visit.if_allowed("erasures"), query.first_erasure + _ERASURES
    return await visit.reply(
        "persons", query=query, **_entries(visit, found, query.first),
        erasures=erasures and erasures[query.first_erasure : end],
        more_erasures=len(erasures or ()) > end and visit.path_with(first_erasure=end),
        is_shard=await visit.if_allowed("shards", 0) is not None,
    )  # fmt: skip


async def _erased_by(visit: Visit, asked: PreviewQuery | EraseForm) -> tuple[list[Mention], str]:
    """Return the entries that an erasure removes, and a digest of those not about the person.

    Entries about the person are erased whenever they were written. The others were found by words
    or evidence, so only those that the operator has seen may be erased.
    """
    visit.exchange.require("erase", ())
    await visit.require_whole_memory("crdtmem erase")
    words = filter(None, [asked.words])
    found = await entries_about(visit.memory, asked.name, words, derived=asked.derived)
    # The entries that need a look come first.
    found.sort(key=lambda one: asked.name in one.about)
    others = sorted(one.dot for one in found if asked.name not in one.about)
    return found, sha256(" ".join(others).encode()).hexdigest()[:32]


async def _preview(visit: Visit) -> web.StreamResponse:
    """Return the entries that an erasure would remove, and the form that confirms it."""
    query: PreviewQuery = visit.query()
    found, digest = await _erased_by(visit, query)
    return await visit.reply(
        "erase", query=query, previewed=digest, **_entries(visit, found, query.first),
        others=sum(query.name not in one.about for one in found),
    )  # fmt: skip


def _names_person(text: str, sent: EraseForm) -> bool:
    names = filter(None, (sent.name.strip(), sent.words.strip()))
    return any(re.search(rf"(?<!\w){re.escape(name)}(?!\w)", text, re.IGNORECASE) for name in names)


async def _erase(visit: Visit) -> web.StreamResponse:
    """Erase what the preview showed; the verb writes the audit log."""
    sent: EraseForm = await visit.form()
    found, digest = await _erased_by(visit, sent)
    if sent.repeated != sent.name:
        raise InvalidValue("the typed name is not that of the preview", hint="go back, and type it")
    if not sent.reason.strip() or _names_person(sent.reason, sent):
        raise InvalidValue(
            "the reason is kept for good, so it has to be given, and must not name the person",
            hint="go back, and write one such as “asked by mail”",
        )
    if digest != sent.previewed:
        raise ConditionFailed(
            "the words now find other entries than in the preview", hint="go back, and reload"
        )
    await visit.memory.erase(
        sent.name, reason=sent.reason, requested_by=sent.requested_by, derived=sent.derived,
        places=[one for one in found if sent.name not in one.about],
    )  # fmt: skip
    return redirect("/persons#erasures")


ROUTES: Final = (
    page(
        "/persons", "page_of_persons", "What is held of a person, and erasures", _persons,
        PersonsQuery,
    ),
    page(_PATH, "page_of_erasure", "What an erasure would remove", _preview, PreviewQuery),
    form(_PATH, "erase_on_page", "Erase the data of a person", _erase, EraseForm),
)  # fmt: skip
