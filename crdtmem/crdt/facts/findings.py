"""Defines the metadata that makes a claim the finding of a team's agent.

It is replicated like any other metadata, and only a team's rule reads it. A mark names other
findings by random ids, not by dots, because an undo, a rescue or an import gives claims new dots.

Any client may write this metadata, so a part of the wrong type counts as absent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import Metadata, Stamp

TEAMS: Final = "teams"
"""The first label of each team's space; the second is the team's name."""

FINDER: Final = "$finder"
"""The metadata of a transaction with the name of its agent, if the author has another name."""

FINDING: Final = "$finding"
"""The metadata of a claim with its ``Mark``."""

TOOL: Final = "tool:"
"""The beginning of the ``source`` of a tool's result; the tool's name follows."""

SETTLED: Final = "settled"
"""The ``source`` of a settlement."""

SETTLES: Final = "$settles"
"""The metadata of an operation that resolves a conflict in a team's space."""

ID_BYTES: Final = 4

FINDINGS_PER_SIBLING: Final = 16
"""A topic holds so many times ``limits.siblings`` findings."""


class Mark(NamedTuple):
    """What a finding records beside its claim. Parts with their default are not stored."""

    id: bytes = b""
    run: str = ""
    """The digest of its conversation; empty for an agent's own statement outside any."""
    after: bytes = b""
    """The joined ids of findings that its node held when it was shared: see ``tally``."""
    half_life_ms: int = 0
    """The half-life for its topic, if the writer has chosen one."""
    full: bool = False
    """Whether findings that would count are only in the history, as those of a full topic are."""
    at_us: int = 0
    """Of a copy: the time of the original."""
    region: str = ""
    """Of a copy: the region of the original."""
    votes: bytes = b""
    """Of a rule's settlement: the joined ids of the findings that the rule got."""
    votes_since_us: int = 0
    """The time of the oldest among ``votes``."""
    over: bytes = b""
    """The joined ids of the claims that a settlement, a tool's result or a correction overrules."""
    plain: bool = False
    """Whether it was written as a plain fact."""

    def as_value(self) -> dict[str, Any]:
        """Return the mark as it is stored."""
        return {name: part for name, part in sorted(self._asdict().items()) if part}


UNMARKED: Final = Mark()
_TYPES: Final = {name: type(default) for name, default in Mark._field_defaults.items()}


def mark_in(metadata: Mapping[str, Any]) -> Mark:
    """Return the mark in a claim's metadata, or ``UNMARKED``."""
    if type(held := metadata.get(FINDING)) is not dict:
        return UNMARKED
    return Mark(**{name: part for name, part in held.items() if type(part) is _TYPES.get(name)})


def finder_in(metadata: Mapping[str, Any]) -> str:
    """Return the agent that a write names beside its author, or an empty text."""
    name = metadata.get(FINDER)
    return name if type(name) is str else ""


def with_finder(metadata: Metadata, name_of: Callable[[str, int], str], dot: int) -> Metadata:
    """Return metadata with its agent as ``name_of`` calls it; the same object if unchanged."""
    held = finder_in(metadata)
    name = held and name_of(held, dot)
    return metadata if name == held else {**metadata, FINDER: name}


def found_us(stamp: Stamp) -> int:
    """Return the time of an entry, or of the finding that it is a copy of."""
    held, own_us = stamp.metadata.get(FINDING), stamp.recorded_us
    at_us = held.get("at_us") if type(held) is dict else None
    return at_us if type(at_us) is int and 0 < at_us < own_us else own_us


def id_from(number: int) -> bytes:
    """Return an id with the lowest bits of a number."""
    return (number % (1 << 8 * ID_BYTES)).to_bytes(ID_BYTES)


def ids_in(joined: bytes) -> set[bytes]:
    """Return the single ids of ``Mark.after`` or ``Mark.votes``."""
    return {joined[at : at + ID_BYTES] for at in range(0, len(joined), ID_BYTES)}


def for_copy(metadata: Metadata, at_us: int, region: str) -> Metadata:
    """Return the metadata for a copy of an entry; a finding keeps its time and region by it."""
    if type(held := metadata.get(FINDING)) is not dict:
        return metadata
    return {**metadata, FINDING: dict(sorted({"at_us": at_us, "region": region, **held}.items()))}


def is_team_name(name: object) -> bool:
    """Return whether a team may have a name."""
    return isinstance(name, str) and bool(name.strip()) and "/" not in name


def is_team_space(space: SpaceName | None) -> bool:
    """Return whether a space has the name of a team's space."""
    return space is not None and space[:-1] == (TEAMS,) and is_team_name(space[-1])
