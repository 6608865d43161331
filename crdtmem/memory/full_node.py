"""Decides which writes a node takes while it is at its limit of RAM: those that free memory.

A transaction is staged as usual, weighed (``growth``), and taken back if it grows the state. So its
effect counts, whichever operations and interface it uses.

Some ways to free memory begin with a small addition. These draw on the node's ``Reserve``:

* *Requests* about tasks. The home's answer moves a request to the shelf, and a task that ends
  follows it. So an answer returns most of a request's bytes, and an ended task the rest.
* *Records*: the cut of a stream, the position of a consumer, a policy, the mark of a deleted file,
  the ending of a deleted fact's turn, the traces of a deleted memory, and the guards that a removal
  leaves. Writes that free memory return their bytes.

Invariants: the state grows by no more than the reserve, the results that wait for the shelf, and a
worker's name and an error in each task. Additions that free nothing themselves get only a part of
the reserve, so that a flood of them cannot block the others. A refused transaction leaves at most
an empty table, and their number is bounded too. Nothing here runs while the node is not full.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from heapq import heappop, heappush
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import REMOVED, KeyPlace, SpaceKey, SpaceName
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import FACT, REGISTER, SET
from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.facts.turns import is_trace_key
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import NO_CLAIM, other_of
from crdtmem.crdt.file_keys import is_file_key
from crdtmem.crdt.own_records import RETRY_RECORD_PREFIX
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.shelved_entries import ShelvedEntry, kind_of_settled
from crdtmem.crdt.streams.fields import ATTRIBUTE, CUTS, GROUP, LEASES, OFFSETS, PROGRESS, STREAM
from crdtmem.crdt.streams.topic import GONE_FIELD
from crdtmem.crdt.table import Overlay
from crdtmem.crdt.table_index import ENDED, REQUEST_PREFIX
from crdtmem.memory.growth import Growth, growth_of, value_bytes
from crdtmem.replica.replica import Replica
from crdtmem.replica.staging.quotas import only_removes
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.tasks import (
    SPACE_LABEL,
    Record,
    Refusal,
    changed,
    is_open,
    latest_request,
    latest_task,
)
from crdtmem.replica.transaction import Operation, PutRun, Transaction
from crdtmem.runtime.admission import AdmissionControl, OpenRequest, Reserve

_RESULT_BYTES: Final = 64 * 1024
"""By how much the result of a task may exceed the size of that task."""

_REQUEST_BYTES: Final = 16 * 1024
"""The largest request about a task, without its result."""

_RETRY_RECORD_BYTES: Final = 2 * 1024
_POSITION_BYTES: Final = 64 * 1024
_RECORD_BYTES: Final = 8 * 1024
"""The most by which a record of a stream, and any other record, may grow at once."""

_SETTLED_BYTES: Final = 400
"""What stays in RAM of a request on the shelf, with its item in the reserve."""

_SETTLED_PER_TASK: Final = 5
"""An ended task frees at least as much as so many requests on the shelf take."""

_SPACE_BYTES: Final = 1024
"""The memory of an empty table."""

_ALL, _MOST, _HALF = 1.0, 0.75, 0.5
"""The parts of the reserve that are open to an addition, by how surely it frees memory."""

_OF_GROUPS: Final = (GROUP, PROGRESS, LEASES, ATTRIBUTE + OFFSETS)
_MEMBER_OPERATION: Final = 2
"""The index of the member's operation among the arguments of ``apply``."""


def admit_while_full(admission: AdmissionControl, replica: Replica, written: Transaction) -> None:
    """Have a finalized transaction weighed when it is staged; call it if ``admission.full``.

    Raises ``Overloaded`` at once for a transaction that can free nothing.
    """
    identity = written.operation_id
    is_repeated = identity is not None and replica.operations.find(identity) is not None
    if written.check_growth is None and not is_repeated:
        if written.steps and all(_only_adds(replica, step) for step in written.steps):
            admission.require_memory()
        # Staging makes the tables that it names, and a refusal does not remove them.
        reserve, spaces = admission.reserve, {step.space for step in written.steps}
        more_bytes = _SPACE_BYTES * sum(_is_unknown(replica, space) for space in spaces)
        if more_bytes and reserve.spaces_bytes + more_bytes > reserve.size_bytes:
            admission.require_memory()
        reserve.spaces_bytes += more_bytes
    written.check_growth = partial(_check_growth, admission)
    # The fastest path of staging cannot take a write back.
    written.is_short = False


def _only_adds(replica: Replica, step: PutRun | Operation) -> bool:
    """Return whether a step is known to add, so that a flood of such is refused without staging."""
    if isinstance(step, Operation):
        return step.datatype == STREAM and step.name == "publish"
    if step.space[-1] == SPACE_LABEL:
        return False
    table = replica.state.find(step.space, step.datatype)
    return table is None or (table.packed is None and table.slots.keys().isdisjoint(step.keys))


def _is_unknown(replica: Replica, space: SpaceName) -> bool:
    """Return whether neither a space nor its users have a table."""
    has_table = any(replica.state.find(space, code) is not None for code in DATATYPES_BY_CODE)
    return not (has_table or replica.facts.users.of(space))


def _check_growth(admission: AdmissionControl, stage: TransactionStage, whole: Transaction) -> None:
    """Raise ``Overloaded`` unless a staged transaction frees memory, or the reserve covers it."""
    if not admission.full:
        return
    reserve, removals = admission.reserve, _places_of_removals(whole.steps)
    if not reserve.records_bytes and _writes_no_entry(stage):
        return
    requests: dict[SpaceKey, OpenRequest] = {}
    data_bytes = records_bytes = requests_bytes = 0
    part = _HALF
    for growth in growth_of(stage):
        if _is_request(growth):
            request = _admitted_request(reserve, stage, growth, requests_bytes)
            if request is None:
                raise admission.lack_of_memory()
            requests_bytes += request.size_bytes
            requests[growth.table.space, growth.key] = request
        elif growth.size_bytes > 0 and _is_record(growth, removals):
            records_bytes += growth.size_bytes
            part = _ALL if _helps_to_free(growth) else part
        else:
            data_bytes += growth.size_bytes
    spent_bytes = reserve.records_bytes + records_bytes + data_bytes
    is_covered = spent_bytes <= (_ALL if data_bytes < 0 else part) * reserve.size_bytes
    if records_bytes + data_bytes > 0 and (data_bytes > 0 or not is_covered):
        raise admission.lack_of_memory()
    reserve.records_bytes = max(0, spent_bytes)
    for place, request in requests.items():
        reserve.note_request(place, request)


def _writes_no_entry(stage: TransactionStage) -> bool:
    stage.flush()
    return all(segment.values is None for segment in stage.segments)


# ------------------------------------------------------------------ records


def _places_of_removals(steps: Iterable[PutRun | Operation]) -> set[KeyPlace]:
    """Return the keys of policies, and those to which a transaction applies only removals."""
    removals: set[KeyPlace] = set()
    others: set[KeyPlace] = set()
    for step in steps:
        space = main_space_of(step.space)
        if isinstance(step, PutRun):
            others.update([(space, step.datatype, key) for key in step.keys])
            continue
        named = step.arguments[_MEMBER_OPERATION:] if step.name == "apply" else ()
        inner = replace(step, name=str(named[0])) if named else step
        (removals if only_removes([inner]) else others).add((space, step.datatype, step.key))
    return removals - others


def _is_record(growth: Growth, removals: set[KeyPlace]) -> bool:
    """Return whether an addition is one of the small records that go with freeing memory."""
    table, field, value = growth.table, growth.field, growth.value
    if table.datatype == STREAM:
        is_known = _is_cut(growth) or str(field).startswith(_OF_GROUPS)
        return is_known and growth.size_bytes <= _POSITION_BYTES
    if growth.size_bytes > _RECORD_BYTES:
        return False
    if (main_space_of(table.space), table.datatype, growth.key) in removals:
        return True
    if table.datatype == SET:
        return is_trace_key(growth.key)
    if type(value) is not dict:
        return False
    if table.datatype == FACT:
        return bool(other_of(field)) and value.get("other") == NO_CLAIM
    return not growth.is_new and value.get("exists") is False and is_file_key(growth.key)


def _is_cut(growth: Growth) -> bool:
    return growth.table.datatype == STREAM and growth.field in (*CUTS, GONE_FIELD)


def _helps_to_free(growth: Growth) -> bool:
    """Return whether a record changes an existing one, or is a cut, an ending or a policy."""
    table = growth.table
    is_special = table.datatype == FACT or table.space == SYSTEM_SPACE
    return not growth.is_new or is_special or _is_cut(growth)


# ------------------------------------------------------------------ requests about tasks


def _is_request(growth: Growth) -> bool:
    """Return whether a write is a request to a task's home, or makes its retry count once."""
    table, key = growth.table, growth.key
    if table.datatype != REGISTER or table.space[-1] != SPACE_LABEL or growth.value is REMOVED:
        return False
    if key.startswith(REQUEST_PREFIX) and (request := latest_request([growth.value])) is not None:
        return "answer" not in request and (is_open(request) or growth.size_bytes > 0)
    is_small = 0 < growth.size_bytes <= _RETRY_RECORD_BYTES
    return key.startswith(RETRY_RECORD_PREFIX) and is_small


def _admitted_request(
    reserve: Reserve, stage: TransactionStage, growth: Growth, beside_bytes: int
) -> OpenRequest | None:
    """Return what a request takes of the reserve, or ``None`` if it has to be refused."""
    size_bytes = max(growth.size_bytes, value_bytes(growth.value))
    request = latest_request([growth.value])
    terms = _Terms(_MOST) if request is None else _terms_of(request, growth.table.space, stage)
    if terms is None or size_bytes > _REQUEST_BYTES + terms.result_bytes:
        return None
    room_bytes = terms.part * reserve.size_bytes - size_bytes - beside_bytes
    if _requests_bytes(reserve) > room_bytes:
        _return_answered(reserve, stage.overlay, stage.physical_us)
    if _requests_bytes(reserve) > room_bytes:
        return None
    # The task keeps the worker's name and the error, after the request has gone to the shelf.
    kept_bytes = 0 if request is None else value_bytes(request["worker"] + request["error"])
    return OpenRequest(size_bytes, 1 + kept_bytes // _SETTLED_BYTES, terms.ends)


class _Terms(NamedTuple):
    """The part of the reserve for a request, the room for its result, and the task that it ends."""

    part: float
    result_bytes: int = 0
    ends: str = ""


def _terms_of(request: Record, space: SpaceName, stage: TransactionStage) -> _Terms | None:
    """Judge a request by what it would make of its task; ``None`` if that leaves the shelf."""
    if request["do"] == "claim":
        return _Terms(_MOST)
    task = _task_at(stage.overlay, (space, request["task"]))
    result_bytes = 0
    if request["do"] == "done":
        result_bytes = min(value_bytes(request["result"]), value_bytes(task) + _RESULT_BYTES)
    outcome = changed(task, request, stage.physical_us)
    if task is None or isinstance(outcome, Refusal):
        return _Terms(_HALF, result_bytes)
    if outcome is None or (_has_ended(outcome) and not _has_ended(task)):
        return _Terms(_ALL, result_bytes, request["task"])
    return None if _has_ended(task) and not _has_ended(outcome) else _Terms(_HALF, result_bytes)


def _requests_bytes(reserve: Reserve) -> int:
    return reserve.requests_bytes + _SETTLED_BYTES * len(reserve.settled_until_us)


def _return_answered(reserve: Reserve, overlay: Overlay, now_us: int) -> None:
    """Give the reserve back what answered and expired requests, and ended tasks, have freed."""
    settled, ended = reserve.settled_until_us, set[SpaceKey]()
    for place, request in list(reserve.requests.items()):
        if not _is_settled(overlay, place):
            continue
        reserve.note_request(place, None)
        if (slot := _slot_at(overlay, place)) is not None:
            for _ in range(request.lasting_items):
                heappush(settled, _expiry_us(slot))
        if request.ends and _is_settled(overlay, (place[0], request.ends)):
            ended.add((place[0], request.ends))
    while settled and settled[0] <= now_us:
        heappop(settled)
    for _ in range(min(_SETTLED_PER_TASK * len(ended), len(settled))):
        heappop(settled)


def _is_settled(overlay: Overlay, place: SpaceKey) -> bool:
    """Return whether a task or a request is gone, on the shelf, or due for the shelf."""
    slot = _slot_at(overlay, place)
    return slot is None or isinstance(slot, ShelvedEntry) or bool(kind_of_settled(*place, slot))


def _expiry_us(slot: Any) -> int:
    if isinstance(slot, ShelvedEntry):
        return slot.block.expiries[slot.at]
    return int(slot[2].expires_at_us or 0)


def _slot_at(overlay: Overlay, place: SpaceKey) -> Any:
    return overlay.slot(overlay.state.table(place[0], REGISTER), place[1])


def _task_at(overlay: Overlay, place: SpaceKey) -> Record | None:
    return latest_task([entry[1] for entry in as_siblings(_slot_at(overlay, place))])


def _has_ended(task: Record) -> bool:
    return task["state"] in ENDED
