"""Reports the tasks, rights, erasures and history that depend on a region, and evicts a region."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, Final

from crdtmem.coordination.decisions import live_entries
from crdtmem.coordination.stranded import bounded_counter_places, rights_of
from crdtmem.coordination.task_homes import members_by_age
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import ConditionFailed
from crdtmem.membership.members import replica_text
from crdtmem.memory.only_copies import evict
from crdtmem.node.handlers.cluster import held_history, members_of
from crdtmem.node.peers.liveness import silent_regions
from crdtmem.replica.tasks import SPACE_LABEL, latest_task

if TYPE_CHECKING:
    from crdtmem.engine import Engine
    from crdtmem.node.parts import NodeParts

_PAGE: Final = 200


async def region_reports(node: NodeParts, name: str) -> list[dict[str, Any]]:
    """Return the report of the region ``name``, or without a name those of all silent regions.

    A region that has never had a member has no report. A report has:

    - ``members``, each with ``node``, ``replica`` and ``state``;
    - ``tasks``: the number of waiting and claimed tasks whose home is among them, and
      ``is_home_of_keyed_tasks``, whether new tasks with a key get such a home;
    - ``rights`` that they hold, in a number of ``budgets``;
    - ``stranded``: the rights of the region's former members, by replica id;
    - ``erasures``: how many they have not confirmed;
    - ``history_lost``: the period that only they hold, or ``None``.
    """
    await node.history.refresh()
    engine, rows = node.memory.engine, members_of(node)
    known = {record.region for record in engine.epoch.records.values()}
    regions = sorted(known & ({name} if name else silent_regions(rows).keys()))
    if not regions:
        return []
    tasks = await node.memory.slicer.run(_open_tasks_by_home(engine, node.runtime.date_us()))
    history, erased, reports = held_history(node, rows), engine.replica.erased, []
    for region in regions:
        members = _members_in(region, rows)
        rights = await node.memory.slicer.run(_rights_by_budget(engine, list(members)))
        reports.append({
            "region": region,
            "members": [
                {field: row[field] for field in ("node", "replica", "state")}
                for row in members.values()
            ],
            "tasks": sum(tasks[one] for one in members),
            "is_home_of_keyed_tasks": _oldest(engine) in members,
            "rights": sum(rights),
            "budgets": len(rights),
            "stranded": _stranded_in(region, engine),
            "erasures": sum(
                not all(erased.is_done(erasure, one) for one in members)
                for erasure in erased.erasures
            ),
            "history_lost": history.only_copy(*members),
        })  # fmt: skip
    return reports


async def evict_region(node: NodeParts, region: str, *, forced: bool) -> None:
    """Propose to evict all members of a region in one write, so that a refusal evicts none.

    Raises ``ConditionFailed`` if one of them is alive, if the other members are no majority, or
    unless ``forced`` if the region holds the only copy of something.
    """
    members = _members_in(region, members_of(node))
    if alive := [row["node"] for row in members.values() if row["state"] == "alive"]:
        raise ConditionFailed(
            f"the region {region} is not lost: {alive[0]} is alive",
            hint="remove running nodes with `crdtmem retire`, and lost ones with "
            "`crdtmem evict NODE`; a node that has just died counts as alive for some seconds",
        )
    await evict(node.memory, members, (), forced=forced)


def _members_in(region: str, rows: list[dict[str, Any]]) -> dict[int, dict[str, Any]]:
    return {
        int(one["replica"], 16): one for one in rows if one["member"] and one["region"] == region
    }


def _oldest(engine: Engine) -> int:
    return next(iter(members_by_age(engine.epoch)), 0)


def _is_served(space: SpaceName, engine: Engine) -> bool:
    """Return whether a space is this shard's; a split leaves the other's data here for a while."""
    return engine.replica.shard is None or engine.replica.shard.owns(space)


def _open_tasks_by_home(engine: Engine, now_us: int) -> Generator[None, None, Counter[int]]:
    """Count the waiting and claimed tasks by the member that decides about them."""
    members = {replica_text(one): one for one in engine.epoch.members}
    counts, oldest = Counter[int](), _oldest(engine)

    def count(space: SpaceName, state: str) -> Iterator[None]:
        index, after = engine.task_index, ""
        while keys := (yield from index.keys(engine.state, space, state, after, _PAGE, now_us)):
            for key in keys:
                entries = live_entries(engine.state, (space, key), engine.replica.erased, now_us)
                if task := latest_task([value for _, value, _ in entries]):
                    counts[members.get(task["home"], oldest)] += 1
            if len(keys) < _PAGE:
                return
            after = keys[-1]
            yield

    for space in list(engine.state.index.spaces(REGISTER, SPACE_LABEL)):
        if _is_served(space, engine):
            yield from count(space, "waiting")
            yield from count(space, "claimed")
        yield
    return counts


def _rights_by_budget(engine: Engine, holders: list[int]) -> Generator[None, None, list[int]]:
    """Return the rights that some members hold together, for each budget in which they hold any."""
    held = []
    for place in list(bounded_counter_places(engine.state)):
        rights = sum(max(rights_of(one, place, engine.state), 0) for one in holders)
        if rights and _is_served(place.space, engine):
            held.append(rights)
        yield
    return held


def _stranded_in(region: str, engine: Engine) -> dict[str, int]:
    rights, records = Counter[int](), engine.epoch.records
    for place, held in engine.reclaimer.index.find(engine.state).items():
        if _is_served(place.space, engine):
            rights.update(held)
    return {
        replica_text(holder): amount
        for holder, amount in sorted(rights.items())
        if holder in records and records[holder].region == region
    }
