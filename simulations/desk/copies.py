"""Reads the desk's space from a node and from PostgreSQL, in one form and without a bridge."""
# ruff: noqa: S608 - the names in these statements are constants

from __future__ import annotations

from typing import Any, Final

from crdtmem.api.transfer.export import to_json
from crdtmem.crdt.datatypes import DATATYPES
from simulations.desk.app import SPACE, Desk
from simulations.desk.database import SCHEMA, Database
from simulations.desk.event_checks import name_of
from simulations.desk.holdings import all_events

_EXPIRING_S: Final = 60
"""What expires within this time before or after a reading is left out on both sides."""

_IS_FAR_FROM_EXPIRY: Final = (
    f"abs(extract(epoch FROM expires_at) - %s) > {_EXPIRING_S} OR expires_at IS NULL"
)

_COPY: Final = f"""
SELECT concat_ws(' ', type, space, key), value FROM {SCHEMA}.crdtmem_values WHERE
{_IS_FAR_FROM_EXPIRY} UNION ALL SELECT 'fact ' || id, jsonb_build_array(user_id, text, author) FROM
{SCHEMA}.crdtmem_facts
    WHERE {_IS_FAR_FROM_EXPIRY}
UNION ALL SELECT 'event ' || coalesce(kind || ' ' || (value ->> 'claim'), dot),
    jsonb_build_array(kind, key, value, author)
    FROM {SCHEMA}.crdtmem_events WHERE stream = 'calls'
"""


def _is_far_from_expiry(expires_at_us: int | None, now_s: int) -> bool:
    return not expires_at_us or abs(expires_at_us / 1e6 - now_s) > _EXPIRING_S


async def database_contents(database: Database, now_s: int) -> dict[str, Any]:
    """Return the values, facts and events in the bridge's tables."""
    return dict(await database.query(_COPY, now_s, now_s))


async def node_contents(desk: Desk, now_s: int) -> dict[str, Any]:
    """Return a node's values, facts and events, in the form of ``database_contents``."""
    memory, found = desk.memory, dict[str, Any]()
    for space in [space for space in await memory.spaces() if space[0] == SPACE]:
        for datatype in sorted(DATATYPES.keys() - {"fact", "stream"}):
            keys: list[str] = []
            while keys := await memory.keys(space, datatype, after=keys[-1] if keys else ""):
                for key in keys:
                    reading = await memory.read(space, datatype, key)
                    latest = max(reading.siblings, key=lambda one: one.order, default=None)
                    if reading.exists and _is_far_from_expiry(
                        latest.expires_at_us if latest else None, now_s
                    ):
                        found[f"{datatype} {'/'.join(space)} {key}"] = to_json(reading.value)
    async for fact in desk.space.facts.every(everybody=True):
        if _is_far_from_expiry(fact.expires_at_us, now_s):
            found[f"fact {fact.id}"] = [fact.user, str(fact), fact.author]
    for event in await all_events(desk):
        shown = [event.kind, event.key, to_json(event.value), event.author]
        found[f"event {name_of(event)}"] = shown
    return found
