"""Tells the data of a person who has returned from the data that an erasure was meant to remove.

A shard may learn of an erasure late. What it has stored since is *new*, unless it was made from old
data: a fact that cites old entries, a reply to an old message, a later state of an old task, a
label or verdict on an old fact, or a summary. Only new data shows that the person has returned.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Set
from typing import Any, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT, REGISTER
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import EVIDENCE, Entry, Field, as_siblings, dot_text, written_us
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.moves import first_dot
from crdtmem.crdt.facts.turns import ANSWER, ASSISTANT_TURN, USER_TURN
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.streams.fields import EVENT
from crdtmem.crdt.streams.summary import is_summary
from crdtmem.crdt.table import State
from crdtmem.replica.subjects.erased import Found
from crdtmem.replica.tasks import SPACE_LABEL, latest_request, latest_task

TaskId = tuple[SpaceName, str, str]
"""The space and key of a task, and what tells it from other tasks that have had this key."""


class SubjectEvent(NamedTuple):
    """An event about the person. Only the event of an answer keeps its value here."""

    dot: int
    at_us: int
    kind: str
    value: Any


class _Placed(NamedTuple):
    space: SpaceName
    datatype: int
    key: str
    field: Field | None
    entry: Entry


def time_of_entry(entry: Entry) -> int:
    """Return when an entry was first written, if it was imported or rescued since."""
    return written_us(entry[2].metadata, entry[2].recorded_us)


def task_id(space: SpaceName, key: str, value: Any) -> TaskId | None:
    """Return the id of the task that a register holds; ``None`` if it holds none."""
    task = latest_task([value]) if space[-1:] == (SPACE_LABEL,) else None
    return None if task is None else (space, key, str(task.get("added", "")))


def new_dots(
    state: State,
    found: Iterable[Found],
    events: Iterable[SubjectEvent],
    old_tasks: Set[TaskId],
    erased_us: int,
) -> Generator[None, None, set[int]]:
    """Return the dots of the new data among a person's entries and events, in slices.

    ``found`` are the person's entries in the partial ``state``. ``old_tasks`` existed at the time
    ``erased_us`` of the erasure.
    """
    entries: list[_Placed] = []
    for some in sliced(found):
        for space, datatype, key, chosen in some:
            table = state.table(space, datatype)
            for field, dots in chosen.items():
                held = [one for one in as_siblings(table.slot(key, field)) if one[0] in dots]
                entries += [_Placed(space, datatype, key, field, one) for one in held]
        yield
    events = list(events)
    later = [one for one in entries if time_of_entry(one.entry) > erased_us]
    old = [one for one in entries if time_of_entry(one.entry) <= erased_us]
    old_names = {dot_text(first_dot(one.entry)) for one in old}
    old_names |= {dot_text(one.dot) for one in events if one.at_us <= erased_us}
    claims = yield from _new_claims(entries, later, old_names)
    facts = {one.key for one in claims}
    new = {one.entry[0] for one in claims}
    new |= _new_beside_claims(later, old, facts, old_tasks)
    for event in events:
        is_answer = event.kind == ANSWER and type(event.value) is dict and "turn" in event.value
        if event.at_us > erased_us and (not is_answer or str(event.value["turn"]) in facts):
            new.add(event.dot)
    return new


def _new_claims(
    entries: list[_Placed], later: list[_Placed], old_names: set[str]
) -> Generator[None, None, list[_Placed]]:
    """Return the later claims that stem from no old entry, directly or through other claims."""

    def claims_in(some: list[_Placed]) -> list[_Placed]:
        return [one for one in some if one.datatype == FACT and one.field == CLAIM]

    every, claims = claims_in(entries), claims_in(later)
    turns = [one.entry for one in every if one.entry[1].get("source") == USER_TURN]
    # A conversation with a new message has new replies. In one with only old messages, none is new.
    answered = {turn[1].get("session") for turn in turns if dot_text(first_dot(turn)) in old_names}
    later_dots = _dots(claims)
    answered -= {turn[1].get("session") for turn in turns if turn[0] in later_dots}
    kept = [
        one
        for one in claims
        if one.entry[1].get("source") != ASSISTANT_TURN
        or one.entry[1].get("session") not in answered
    ]
    while True:
        dots, keys = _dots(kept), {one.key for one in kept}
        names = old_names | {citation(one.key) for one in every if one.key not in keys}
        names |= {dot_text(first_dot(one.entry)) for one in every if one.entry[0] not in dots}
        left = [one for one in kept if not _stems_from(one, names)]
        if len(left) == len(kept):
            return kept
        kept = left
        yield


def _stems_from(claim: _Placed, names: Set[str]) -> bool:
    """Return whether a claim has evidence, and all of it is among some names."""
    evidence = claim.entry[2].metadata.get(EVIDENCE, ())
    return bool(evidence) and all(map(names.__contains__, evidence))


def _dots(entries: Iterable[_Placed]) -> set[int]:
    return {one.entry[0] for one in entries}


def _new_beside_claims(
    later: list[_Placed], old: list[_Placed], facts: Set[str], old_tasks: Set[TaskId]
) -> set[int]:
    """Return the dots of the new entries that are no claims; ``facts`` have a new claim."""
    old_keys = {one[:3] for one in old}
    tasks = [task_id(one.space, one.key, one.entry[1]) for one in later if one.datatype == REGISTER]
    new_tasks = {task[:2] for task in tasks if task is not None and task not in old_tasks}

    def is_new(one: _Placed) -> bool:
        value = one.entry[1]
        if one.datatype == FACT:
            other = other_of(one.field)
            return one.field != CLAIM and one.key in facts and (not other or other in facts)
        if one.datatype == DOCUMENT or is_prolongation(one.entry):
            # Later updates build on the old ones, and a prolongation has no content of its own.
            return one[:3] not in old_keys
        if one.datatype == REGISTER and one.space[-1] == SPACE_LABEL:
            if (request := latest_request([value])) is not None:
                return (one.space, request["task"]) in new_tasks
            return task_id(one.space, one.key, value) not in old_tasks
        return not is_summary(value) and (one.datatype, one.field) != (StreamType.code, EVENT)

    return _dots(filter(is_new, later))
