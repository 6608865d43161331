"""Mutations of the merge of concurrent edits. See ``vocabulary``."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.edits import alternatives, merging, writing
from tests.simulations.planted.vocabulary import Patches


def latest_edit_hides_the_others(patches: Patches) -> None:
    """Of concurrent edits of a value, the latest is read as a whole."""
    patches.replace(merging, "_are_comparable", lambda live: False)


def removed_parts_return(patches: Patches) -> None:
    """A merge keeps the items and lines that only one of the versions has removed."""

    def part(held: Any, _lacking: Any, write: int, **options: Any) -> Any:
        return original(held, (), write, **options)

    original = patches.replace(merging, "_part", part)


def merges_repeat_an_item(patches: Patches) -> None:
    """A merged list has its last item twice."""

    def assembled(rows: Any, *given: Any, is_text: bool) -> Any:
        last = [] if is_text else [row._replace(key=(row.key[0], -1)) for row in rows[-1:]]
        return original([*rows, *last], *given, is_text=is_text)

    original = patches.replace(merging, "_assembled", assembled)


def puts_leave_no_stubs(patches: Patches) -> None:
    """A put of any part ends the clashes of all others."""
    patches.replace(writing, "_outliving", lambda rewrite, listed: [])


def clean_merges_are_listed(patches: Patches) -> None:
    """Siblings are a conflict even if all their edits merge."""
    original = patches.replace(
        alternatives, "read_merge", lambda entries: (original(entries)[0], True)
    )


def windows_lose_unlisted(patches: Patches) -> None:
    """Of two shifted lists the latest is read, and the other is not listed."""

    def chosen(leading: Any, others: Any) -> Any:
        merged = original(leading, others)
        return merged._replace(contests=()) if type(leading.value) is tuple else merged

    original = patches.replace(merging, "chosen", chosen)
