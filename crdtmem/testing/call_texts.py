"""Describes reads and writes in the words of the API, such as ``wrote trip['city'] = 'Rome'``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.codec import Frozen, thaw
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.entries import SUBJECTS
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_space
from crdtmem.crdt.policy_choices import CHOICES, NAMED
from crdtmem.crdt.space_names import space_text
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import CountRun, Operation, PutRun, Transaction
from crdtmem.testing.origins import short
from crdtmem.testing.value_texts import value_text

_SHOWN_STEPS: Final = 3
_RESULT_CHARACTERS: Final = 120
_REMOVALS: Final = ("delete", "clear", "remove", "discard", "pop")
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


def _path_of(member: object) -> Sequence[object]:
    return member if isinstance(member, list | tuple) else [member]


def read_text(method: str, space: SpaceName, key: str | None, given: Sequence[Any] = ()) -> str:
    """Describe a read by a method of the backend, which was ``given`` these arguments."""
    if method == "get_many" and given[1:]:
        return f"read the keys {value_text(given[1])} of {_place_text(space)}"
    if method == "read_member" and given[3:]:
        datatype, member = given[1], given[3]
        if datatype not in (MapType.code, MapType.name):
            return f"looked for {value_text(member)} in {_place_text(space, key)}"
        return f"read {_place_text(space, key, *_path_of(member))}"
    return f"{_VERBS.get(method, 'read')} {_place_text(space, key)}"


def result_text(result: Any) -> str:
    """Describe the result of a read, as the end of its sentence."""
    if isinstance(result, Reading):
        rivals = f" among {len(result.siblings)} concurrent values" if result.contested else ""
        return f" and got {short(result.value)}{rivals}"
    return returned_text(result)


def returned_text(result: object) -> str:
    """Describe the result of a method, as the end of its sentence."""
    return f" and got {value_text(result, _RESULT_CHARACTERS)}"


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


def places_written(transaction: Transaction) -> Iterator[SpaceKey]:
    """Yield the space and key of each write."""
    for step in transaction.writes:
        for key in step.keys if isinstance(step, PutRun) else [step.key]:
            yield step.space, key


def persons_of(transaction: Transaction) -> Iterator[str]:
    """Yield the persons about whom a transaction writes."""
    options = (step.options for step in transaction.steps if isinstance(step, Operation))
    for metadata in (transaction.metadata, *(one.metadata for one in options if one is not None)):
        persons = metadata.get(SUBJECTS, ())
        yield from [persons] if isinstance(persons, str) else persons
    yield from filter(None, (_claim_of(step).get("user") for step in transaction.steps))


def removes(transaction: Transaction) -> bool:
    """Return whether a transaction removes a key or a member."""
    return any(isinstance(one, Operation) and one.name in _REMOVALS for one in transaction.steps)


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
        return _place_text(step.space, step.key, *_path_of(path)), datatype, name, tuple(arguments)
    datatype = DATATYPES_BY_CODE[step.datatype].name
    if datatype == "map" and step.arguments and isinstance(step.arguments[0], str | list | tuple):
        path, *arguments = step.arguments
        return (
            _place_text(step.space, step.key, *_path_of(path)),
            datatype,
            step.name,
            (*arguments,),
        )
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
        elif not (step.name == "prolong" and step.options and step.options.whole_key):
            # Such a renewal comes with a write, and is not the application's.
            yield _deed(step)


def _deed(step: Operation) -> str:
    space = policy_space(step.key) if step.space == SYSTEM_SPACE else None
    if space and isinstance(request := next(iter(step.arguments), None), Mapping):
        settings = request.get(NAMED, request.get(CHOICES, request))
        if not settings:
            return f"withdrew the policy of {space_text(space)}"
        return f"set the policy of {space_text(space)} to {short(settings)}"
    place, datatype, name, arguments = _member_of(step)
    if claim := _claim_of(step):
        whose = f" for user {short(claim['user'])}" if claim.get("user") else ""
        return f"stored the fact {short(claim.get('text'))}{whose} in {_place_text(step.space)}"
    if step.datatype == FactType.code and name == "write":
        return f"changed the fact {place}"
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


def _claim_of(step: Operation | PutRun) -> Mapping[str, Any]:
    """Return the text, user and further fields of the fact that a step stores, if it stores one."""
    match step:
        case Operation(datatype=FactType.code, arguments=[{"claim": Mapping() as claim}]):
            return claim
    return {}


def _value_text(value: Any) -> str:
    return short(thaw(value.value if isinstance(value, Frozen) else value))
