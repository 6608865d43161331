"""Collects the entries that the preview of an erasure lists, and those derived from them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from crdtmem.api.wire.verb_reads import VerbReads
    from crdtmem.replica.subjects.mentions import Mention


async def entries_about(
    client: VerbReads, subject: str, words: Iterable[str], *, derived: bool = True
) -> list[Mention]:
    """Return the entries that are about a subject or contain any of ``words``, without repeats.

    With ``derived``, entries that name one of those as evidence are included.
    """
    found = await client.mentions(about=subject)
    for text in words:
        found += await client.mentions(text)
    if found and derived:
        found += await client.mentions(based_on=found)
    entries: dict[tuple[Any, ...], Mention] = {}
    for one in found:
        known = entries.setdefault((one.space, one.key, one.dot), one)
        if known is not one:
            matched = tuple(dict.fromkeys([*known.matched, *one.matched]))
            entries[one.space, one.key, one.dot] = replace(known, matched=matched)
    return list(entries.values())


async def derived_entries(
    citing: Callable[[frozenset[str]], Awaitable[list[Mention]]], sources: frozenset[str]
) -> list[Mention]:
    """Return the entries that name any of ``sources`` as evidence, transitively.

    ``citing`` returns the entries that name some sources directly.
    """
    from crdtmem.replica.subjects.mentions import sources_of

    found: dict[str, Mention] = {}
    while sources:
        new = {one.dot: one for one in await citing(sources) if one.dot not in found}
        found |= new
        sources = sources_of(new.values())
    return list(found.values())
