"""Runs a tool for a user who may have memories in two places: see ``api.facts.both_places``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from crdtmem.api.facts import Facts
from crdtmem.api.facts.both_places import holding, holding_both, interleaved
from crdtmem.errors import UnknownName
from crdtmem.integrations.mcp.tools import ToolContext, ToolSpec, prompt_tool
from crdtmem.learning.twins import cut_answers, with_twins


async def run_in_places(spec: ToolSpec, callers: Sequence[ToolContext], given: Any) -> Any:
    """Return a tool's result. A new memory goes to one place, all else to each that it concerns."""
    first, *others = callers
    if not others or "task" in spec.name.split("_"):
        return await spec.run(first, given)
    if spec.name == "prompt":
        return await prompt_tool(first, given, *others)
    if spec.name == "forget":
        return await _forget(spec, callers, given)
    if holders := await _changed_places(spec, [one.facts for one in callers], given):
        outcomes = [await spec.run(one, given) for one in callers if one.facts in holders]
        return next((one for one in outcomes if one["action"] != "noop"), outcomes[0])
    results, unknown = [], []
    for caller in callers:
        try:
            results.append(await spec.run(caller, given))
        except UnknownName as error:
            unknown.append(error)
        if results and not (spec.reads or spec.destroys):
            break
    if not results:
        raise unknown[0]
    return _merged(spec, results, given)


async def _changed_places(spec: ToolSpec, places: Sequence[Facts], given: Any) -> Sequence[Facts]:
    """Return the places with the memories that a tool changes by id; none for other tools."""
    if spec.name == "relate":
        return await holding_both(places, given.id, given.other)
    return await holding(places, named) if (named := getattr(given, "replaces", None)) else ()


async def _forget(spec: ToolSpec, callers: Sequence[ToolContext], given: Any) -> Any:
    by_place, results = {one.facts._space: one for one in callers}, list[Any]()
    for place, name in await with_twins([one.facts for one in callers], given.id):
        facts = by_place[place].facts
        fact = await facts.get(name)
        if results and fact is None:
            continue  # It has gone with an earlier twin.
        results.append(await spec.run(by_place[place], given.model_copy(update={"id": name})))
        if fact is not None and await facts.get(name) is None:
            for other in [one for one in callers if one.facts is not facts]:
                await cut_answers(other.facts, [fact])
    return results[0]


def _merged(spec: ToolSpec, results: list[dict[str, Any]], given: Any) -> dict[str, Any]:
    """Return the lists of all results as one each, and the first value of every other field."""
    merged = {name: value for one in results[::-1] for name, value in one.items()}
    for name in [name for name, value in merged.items() if isinstance(value, list)]:
        merged[name] = interleaved([one.get(name, []) for one in results])
    if spec.name == "events":
        merged["events"] = sorted(merged["events"], key=lambda one: one["at"])[-given.count :]
    elif spec.name == "recall" and len(merged["memories"]) > given.count:
        merged |= {"memories": merged["memories"][: given.count], "more": True}
    return merged
