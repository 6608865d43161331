"""The conflicts of values and files that an MCP client may see and settle."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from crdtmem.api.choices import Choice, conflicts_to_settle, select_conflict, settle_by_choice
from crdtmem.api.space import Space
from crdtmem.api.transfer.export import to_json
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import UnknownName
from crdtmem.replica.read_results import Conflict


@dataclass(frozen=True, slots=True)
class ValueConflicts:
    """The conflicts in some spaces that are only about ``user``; without a user, about nobody."""

    spaces: Sequence[Space[Any]]
    user: str | None
    everybody: bool

    async def _reachable(self) -> list[Conflict]:
        conflicts = [item for space in self.spaces for item in await conflicts_to_settle(space)]
        if self.everybody and self.user is None:
            return conflicts
        wanted = set() if self.user is None else {self.user}
        return [conflict for conflict in conflicts if _persons(conflict) == wanted]

    async def listed(self, most: int, letters: int) -> tuple[list[dict[str, Any]], bool]:
        """Return the conflicts that fit into some letters, and whether there are more.

        A conflict that is too long is shown by its contested parts alone.
        """
        conflicts, shown = await self._reachable(), []
        for conflict in conflicts[:most]:
            for is_whole in (True, False):
                form = _shown(conflict, is_whole=is_whole)
                if (size := len(json.dumps(to_json(form), ensure_ascii=False))) <= letters:
                    shown.append(form)
                    letters -= size
                    break
        return shown, len(shown) < len(conflicts)

    async def settle(self, key: str, dots: list[str], choice: Choice) -> None:
        """Settle the conflict that has these siblings."""
        conflicts = await self._reachable()
        if not any(key in (conflict.key, conflict.file) for conflict in conflicts):
            raise UnknownName(f"{key!r:.80} has no conflict", hint="call conflicts again")
        conflict = select_conflict(conflicts, key, dots=dots)
        # Of two spaces, one is a group of the other, and so has a longer name.
        (space,) = [space for space in self.spaces if len(space.name) == len(conflict.space)]
        await settle_by_choice(space, conflict, choice)


def _persons(conflict: Conflict) -> set[str]:
    metadata = [sibling.get("metadata", {}) for sibling in conflict.siblings]
    return {person for named in metadata for person in named.get(SUBJECTS, ())}


def _shown(conflict: Conflict, *, is_whole: bool) -> dict[str, Any]:
    """Return what a model needs to know of a conflict."""
    names = ("dot", "author", "region", "parts", *["value"] * is_whole)
    siblings = [
        {name: sibling[name] for name in names} | {"at": as_text(sibling["time_us"])}
        for sibling in conflict.siblings
    ]
    member = {"member": [*conflict.path]} if conflict.path else {}
    value = {"value": conflict.value} if is_whole else {"cut": "only the contested parts are shown"}
    if conflict.complaint:
        value["complaint"] = conflict.complaint
    return {"key": conflict.file or conflict.key, **member, **value, "siblings": siblings}
