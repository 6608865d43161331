"""Finds what still names the tenants of other shards in a log, for the pass that drops them.

Policies, API keys, audit records and the markers of imports lie in crdtmem's own spaces, which stay
on every shard. ``node.shards.foreign_names`` replaces those of other shards in the state. A member
of another region would still fetch their earlier versions with the history, so the pass redacts
them. Only superseded entries are chosen: the state never changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.policy import (
    API_KEY_PREFIX,
    AUDIT_SPACE,
    ERASURES_SPACE,
    HIDDEN_SPACES,
    IMPORTS_SPACE,
    SYSTEM_SPACE,
    policy_space,
)
from crdtmem.replica.subjects.erased import ErasedSubjects

NAMING_SPACES: Final = frozenset({SYSTEM_SPACE, AUDIT_SPACE, IMPORTS_SPACE})


def superseded_names(erased: ErasedSubjects, segment: Segment) -> Iterator[int]:
    """Yield the dots to redact because of a segment of one of ``NAMING_SPACES``."""
    if not any(erased.is_written_before(drop, segment.first) for drop in erased.drops):
        return
    for dot, key, _, _, superseded in segment.deltas():
        if segment.space != SYSTEM_SPACE or key.startswith(API_KEY_PREFIX):
            yield from superseded
        elif (space := policy_space(key)) and is_dropped(erased, space):
            yield from superseded
            if segment.values is None:
                yield dot  # The key of the removal names the space too.


def is_dropped(erased: ErasedSubjects, prefix: SpaceName) -> bool:
    """Return whether all spaces below a prefix are on other shards.

    The prefix may also be the name under which an erasure notes where a space's history begins.
    """
    if prefix[: len(ERASURES_SPACE)] == ERASURES_SPACE:
        prefix = prefix[len(ERASURES_SPACE) :]
    kept = [drop.keeps for drop in erased.drops if drop.keeps and prefix not in HIDDEN_SPACES]
    return any(number not in placement.owners_below(prefix) for placement, number in kept)
