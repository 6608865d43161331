"""Finds the results of tools in a run of the OpenAI Agents SDK, which turns failures into text."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final

_FAILURES: Final = ("An error occurred while ", "Tool execution was not approved")


def parsed(arguments: str) -> dict[str, Any]:
    """Return the arguments of a tool's call; empty if the model has written no JSON object."""
    try:
        given = json.loads(arguments)
    except ValueError:
        return {}
    return given if isinstance(given, dict) else {}


def is_failure(tool: str, result: object) -> bool:
    """Return whether a result is the SDK's text for an error, a time-out or a refusal."""
    return isinstance(result, str) and result.startswith((*_FAILURES, f"Tool '{tool}' timed out"))


def last_results(items: list[Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield name, arguments and result of each tool whose result ends a model's input."""
    items = [one for one in items if isinstance(one, dict)]
    calls = {one["call_id"]: one for one in items if one.get("type") == "function_call"}
    ending = [*takewhile(lambda one: one.get("type") == "function_call_output", reversed(items))]
    for result in reversed(ending):
        if call := calls.get(result["call_id"]):
            yield call["name"], call["arguments"], result["output"]
