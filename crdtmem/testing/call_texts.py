"""Describes reads and writes in the words of the API, such as ``wrote trip['city'] = 'Rome'``."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import Frozen, thaw
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.space_names import space_text
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import CountRun, Operation, PutRun, Transaction
from crdtmem.testing.origins import short

_SHOWN_STEPS: Final = 3
_VERBS: Final = {
    "keys": "listed the keys of",
    "conflicts": "listed the conflicts of",
    "history": "read the history of",
    "_select": "selected from",
    "_count": "counted in",
    "changes": "opened the change feed of",
}


def _place_text(space: SpaceName, *path: object) -> str:
    names = "".join(f"[{short(name)}]" for name in path if name is not None)
    return (space_text(space) if space else "all spaces") + names


def read_text(method: str, space: SpaceName, key: str | None) -> str:
    """Describe a read by a method of the backend."""
    return f"{_VERBS.get(method, 'read')} {_place_text(space, key)}"


def result_text(result: Any) -> str:
    """Describe the result of a read, as the end of its sentence."""
    if isinstance(result, Reading):
        rivals = f" among {len(result.siblings)} concurrent values" if result.contested else ""
        return f" and got {short(result.value)}{rivals}"
    return f" and got {short(result)}"


def answer_text(request: Any, task: Any) -> str:
    """Describe the answer to a request about a task, as the end of its sentence."""
    answer = (request or {}).get("answer") or {}
    if "refused" in answer:
        return f", which was refused: {answer['refused']}"
    if task is None or "number" not in (grant := answer.get("next", answer)):
        return ""
    late = "" if grant["number"] == task["number"] else ", which had ended already"
    return (
        f" and got task {short(thaw(task['value']))}, in its claim number {grant['number']}{late}"
    )


def places_written(transaction: Transaction) -> Iterator[tuple[SpaceName, str]]:
    """Yield the space and key of each write."""
    for step in transaction.steps:
        for key in step.keys if isinstance(step, PutRun) else [step.key]:
            yield step.space, key


def write_text(transaction: Transaction) -> str:
    """Describe the first writes of a transaction."""
    deeds = [*islice(_deeds(transaction), _SHOWN_STEPS + 1)]
    if len(deeds) <= 1:
        return "".join(deeds) or "committed an empty transaction"
    more = ", and more" if len(deeds) > _SHOWN_STEPS else ""
    return f"in one transaction {', '.join(deeds[:_SHOWN_STEPS])}{more}"


def settlement_text(transaction: Transaction, contested: Reading | None) -> str:
    """Describe the write of ``Space.settle``, which keeps a chosen value by deleting its rivals."""
    step = transaction.steps[0]
    if not isinstance(step, Operation) or contested is None:
        return write_text(transaction)
    place, _, name, arguments = _member_of(step)
    removed = (step.options and step.options.observed) or ()
    values = [value for dot, value, _ in contested.entries if dot not in removed]
    kept = arguments[0] if name == "set" else next(iter(values), None)
    sides = short([thaw(value) for _, value, _ in contested.entries])
    return f"settled {place} = {_value_text(kept)}, out of {sides}"


def _member_of(step: Operation) -> tuple[str, str, str, tuple[Any, ...]]:
    """Return the place, datatype, name and arguments of an operation, also on a map's member."""
    if step.name == "apply" and len(step.arguments) > 2:
        path, datatype, name, *arguments = step.arguments
        names = [path] if isinstance(path, str) else path
        return _place_text(step.space, step.key, *names), datatype, name, tuple(arguments)
    datatype = DATATYPES_BY_CODE[step.datatype].name
    if datatype == "map" and step.arguments and isinstance(step.arguments[0], list | tuple):
        path, *arguments = step.arguments
        return _place_text(step.space, step.key, *path), datatype, step.name, tuple(arguments)
    return _place_text(step.space, step.key), datatype, step.name, step.arguments


def _deeds(transaction: Transaction) -> Iterator[str]:
    for step in transaction.steps:
        if isinstance(step, PutRun):
            for key, value in zip(step.keys, step.values, strict=True):
                place = _place_text(step.space, key)
                if isinstance(step, CountRun):
                    yield f"incremented {place} by {short(value)}"
                else:
                    yield f"wrote {place} = {_value_text(value)}"
        else:
            yield _deed(step)


def _deed(step: Operation) -> str:
    place, datatype, name, arguments = _member_of(step)
    value = _value_text(next(iter(arguments), None))
    match name:
        case "set":
            return f"wrote {place} = {value}"
        case "delete" | "enable" | "disable":
            return f"{name}d {place}"
        case "clear":
            return f"cleared {place}"
        case "increment" | "decrement":
            return f"{name}ed {place} by {value}"
        case "add" | "append" | "publish":
            return f"{name}ed {value} to {place}"
        case "remove" | "discard":
            return f"removed {value} from {place}"
    return f"called {name}({value if arguments else ''}) on the {datatype} {place}"


def _value_text(value: Any) -> str:
    return short(thaw(value.value if isinstance(value, Frozen) else value))
