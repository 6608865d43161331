"""Makes the findings that are imported into another team's space that team's.

A finding has its team as the scope ``agent``, and the id of a topic is computed from that scope.
Both change, so that the new team's findings on a topic meet the imported ones.
"""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.fact import CLAIM, scopes_in
from crdtmem.crdt.facts.fact_ids import fact_id, identity_parts
from crdtmem.crdt.facts.findings import is_team_space


class TeamMoves:
    """Renames the records of one import. An export has each fact's labels behind its claims."""

    def __init__(self) -> None:
        self._last = "", ""

    def renamed(self, record: dict[str, Any], space: SpaceName) -> dict[str, Any]:
        """Return a record as it is written to a space; the same object if it joins no new team."""
        origin = tuple(record["space"])
        if record["type"] != "fact" or origin == space:
            return record
        if not (is_team_space(origin) and is_team_space(space)):
            return record
        key, arguments = record["key"], record["arguments"]
        changes = arguments[0] if arguments and type(arguments[0]) is dict else {}
        claim = changes.get(CLAIM)
        if type(claim) is dict and claim.get("agent") == origin[-1]:
            moved = {**claim, "agent": space[-1]}
            arguments = [{**changes, CLAIM: moved}, *arguments[1:]]
            if self._last[0] != key or self._last[1] == key:
                self._last = key, _moved_id(key, claim, moved)
        key = self._last[1] if self._last[0] == key else key
        return {**record, "key": key, "arguments": arguments}


def _moved_id(key: str, claim: dict[str, Any], moved: dict[str, Any]) -> str:
    """Return the id of a topic or statement in the new team; any other id stays."""
    for parts in (("key", claim.get("subject")), identity_parts(claim)):
        if parts and fact_id(scopes_in(claim), *parts) == key:
            return fact_id(scopes_in(moved), *parts)
    return key
