"""Lists the resolvers.

A new resolver is a function in a module of this package, and one line here. If its meaning changes,
the line stays and a second one with the next version is added: spaces whose policy names the old
version keep reading as before. A policy may name a new one only in an upgraded cluster: see
``crdt.features``.
"""

from __future__ import annotations

from typing import Any, Final

from crdtmem.crdt.entries import Entry
from crdtmem.crdt.resolvers.base import Resolve, Resolver
from crdtmem.crdt.resolvers.combine import edits, keep_all, merge, union
from crdtmem.crdt.resolvers.order import order_key
from crdtmem.crdt.resolvers.pick_one import (
    latest,
    majority,
    manual,
    maximum,
    minimum,
    most_confident,
    most_trusted,
)
from crdtmem.crdt.resolvers.support import best_supported
from crdtmem.errors import UnknownName

__all__ = [
    "EDITS",
    "MERGE",
    "RESOLVERS",
    "SUPPORT",
    "Resolve",
    "Resolver",
    "find_resolver",
    "order_key",
    "require_resolver",
]

EDITS: Final = "edits"
"""The resolver for which a node marks the parts that a write changes: see ``crdt.edits``."""

MERGE: Final = "merge"
"""The resolver for which a node records the changes of names: see ``crdt.name_changes``."""

SUPPORT: Final = "support"
"""The resolver that orders claims as a team does: see ``crdt.facts.sides``."""

_ORDER: Final = "in the order None, bool, number, text, bytes, list, dict"
_THEN_LATEST: Final = "; the latest wins a tie"

_TABLE: Final = (
    Resolver(EDITS, 1, edits, "all edits of a dict, list or text; else the latest value"),
    Resolver("latest", 1, latest, "the value written last, by its writer's clock"),
    Resolver("keep_all", 1, keep_all, "all values as a list, also if there is only one"),
    Resolver("maximum", 1, maximum, f"the greatest value, {_ORDER}"),
    Resolver("minimum", 1, minimum, f"the least value, {_ORDER}"),
    Resolver("union", 1, union, "what all values hold together: items of lists, names of dicts"),
    Resolver("most_trusted", 1, most_trusted, f"the value of the highest trust{_THEN_LATEST}"),
    Resolver("most_confident", 1, most_confident, f"that of the highest confidence{_THEN_LATEST}"),
    Resolver("majority", 1, majority, f"the value that most authors gave{_THEN_LATEST}"),
    Resolver(
        SUPPORT,
        1,
        best_supported,
        "the value with the best support by trust, authors, words and age",
    ),
    Resolver(MERGE, 1, merge, "each name of a dict as it was changed last"),
    Resolver("manual", 1, manual, "nothing until an author decides, unless all values are equal"),
)


def _by_trust(resolver: Resolver) -> Resolver:
    """Return version 2 of a resolver, for spaces whose policy orders trust."""

    def resolve(entries: tuple[Entry, ...]) -> Any:
        highest = max(entry[2].trust for entry in entries)
        return resolver.resolve(tuple([entry for entry in entries if entry[2].trust == highest]))

    description = f"{resolver.description}, among those of the highest trust"
    return Resolver(resolver.name, 2, resolve, description)


RESOLVERS: Final[dict[tuple[str, int], Resolver]] = {
    (resolver.name, resolver.version): resolver for resolver in (*_TABLE, *map(_by_trust, _TABLE))
}
"""Every resolver that this program knows, by name and version."""


def find_resolver(name: str, version: int) -> Resolver | None:
    """Return the resolver, or ``None`` if this program lacks it: then show all siblings."""
    return RESOLVERS.get((name, version))


def require_resolver(name: str, version: int) -> Resolver:
    """Return the resolver for a policy that is being written; raises ``UnknownName``."""
    resolver = find_resolver(name, version)
    if resolver is None:
        known = ", ".join(f"{name} (version {version})" for name, version in RESOLVERS)
        raise UnknownName(
            f"this node knows no resolver {name!r:.80} of version {version}",
            hint=f"it knows {known}; write a later one through a node that has it",
        )
    return resolver
