"""The resolver that shows the leading side of a disagreement: see ``crdt.facts.sides``.

That module is imported by the first conflict, since its patterns take some time to compile.
"""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.entries import Entry


def best_supported(entries: tuple[Entry, ...]) -> Any:
    """Return the newest value of the leading side."""
    if len(entries) == 1:
        return entries[0][1]
    from crdtmem.crdt.facts.sides import sides_of
    from crdtmem.crdt.facts.votes import vote_of_value

    return sides_of(map(vote_of_value, entries))[0].votes[0].entry[1]


def best_supported_claim(claims: tuple[Entry, ...]) -> Entry:
    """Return the newest claim of the leading side; the words of its subject do not count."""
    from crdtmem.crdt.facts.sides import sides_of
    from crdtmem.crdt.facts.votes import vote_of_claim

    return sides_of(map(vote_of_claim, claims))[0].votes[0].entry
