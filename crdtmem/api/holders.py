"""Builds the hints that say which members still hold a part of the history that this node lacks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.shards.tenants import backend_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.text.counted import counted
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import Forbidden, HistoryGap

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend

_MEMBERS_SHOWN: Final = 3


def members_hint(holders: Sequence[Mapping[str, Any]], otherwise: str) -> str:
    """Return an error hint that suggests up to three members which hold the missing history.

    ``holders`` are items of ``details["members"]`` of a ``HistoryGap``. ``otherwise`` is
    alternative advice, which ends the hint.
    """
    if not holders:
        return f"no member holds this history: {otherwise}"
    names = [f"{one['region']}/{one['node'] or one['replica']}" for one in holders[:_MEMBERS_SHOWN]]
    return f"repeat this at a member that holds the history: {', '.join(names)}; or {otherwise}"


async def _members_with_history(
    backend: InternalBackend, space: SpaceName, missing: Sequence[Sequence[int]]
) -> list[dict[str, Any]] | None:
    """Return the members that hold the ``missing`` ranges of deltas, which this node lacks.

    The protocol has no request for this. So a change feed is opened inside the gap, and the members
    are taken from its ``HistoryGap``. Returns ``None`` if the gap is not due to a snapshot, or the
    API key may not open the feed.
    """
    vector = dict((await (await backend_of(backend, space)).joined()).vector)
    vector |= {replica: last - 1 for replica, _, last in sorted(map(tuple, missing))}
    after = Context(VersionVector({replica: last for replica, last in vector.items() if last}))
    try:
        await (await backend.changes(space, after=after, redacted=True, groups=False)).close()
    except Forbidden:
        return None
    except HistoryGap as gap:
        if "members" in gap.details:
            return [member for member in gap.details["members"] if not member["gap_until_us"]]
    return None


async def missing_versions_note(
    backend: InternalBackend, space: SpaceName, missing: Sequence[Sequence[int]]
) -> str:
    """Return the note to show beside an incomplete list of versions; empty for a complete one."""
    if not missing:
        return ""
    count = sum(last - first + 1 for _, first, last in missing)
    said = f"not held one by one: {counted(count, 'change')}, of any key"
    holders = await _members_with_history(backend, space, missing)
    if holders is None:
        return said
    return f"{said} ({members_hint(holders, 'take the list as incomplete')})"
