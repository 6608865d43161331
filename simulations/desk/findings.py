"""Says which errors and alarms an accident explains. Every other one fails a run."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Final

from simulations.desk.ledger import Accident, Step, granted_s

Findings = Iterator[str]
"""What a check finds wrong, in words."""

_CANCELLED: Final = "CancelledError"
"""The error of a handler that has lost its task, and of the call that it was making."""

_HOME_IS_LATE: Final = "has not answered yet"
"""In the ``unreachable`` of a request about a task that is kept for its home."""

_LOST: Final = frozenset({"unreachable", _CANCELLED})
_JOINING: Final = frozenset({"not_caught_up", "not_covered", "overloaded", "durability_timeout"})
"""A node that joins turns clients away, and their writes may time out while they wait."""

EXPLAINED: Final[Mapping[str, frozenset[str]]] = {
    # A call that has waited for the node may have too little time left to wait for its peers.
    "kill": _LOST | {"not_covered", "durability_timeout"},
    "suspend": _LOST | {"not_covered", "durability_timeout"},
    "narrow": frozenset({"not_covered", "durability_timeout", _CANCELLED}),
    "replace": _LOST | _JOINING,
    "restore": _LOST | _JOINING | {"closed"},
    "split": _LOST | _JOINING | {"wrong_shard"},
}
"""For each kind of accident, the errors that it excuses in steps that needed its node."""

ALARMS: Final[Mapping[str, frozenset[str]]] = {
    "open": frozenset({"not_admitted"}),
    "kill": frozenset({"member_dead"}),
    "suspend": frozenset({"member_dead"}),
    "narrow": frozenset(),
    "replace": frozenset({"member_dead", "not_admitted"}),
    "restore": frozenset({"member_dead", "not_admitted"}),
    "split": frozenset({"not_admitted"}),
    "kill_shard": frozenset(),
}
"""By accident, the critical alarms that nodes may log while it lasts.

``open`` is the first start: on a busy machine a node may wait many seconds for the founder.
"""

_REPLICATED_S: Final = 20
"""After this time the other nodes have a write, also if some process has stalled meanwhile."""

REFUSALS: Final[Mapping[str, frozenset[str]]] = {
    "spend": frozenset({"insufficient_rights"}),
    "break rule": frozenset({"invalid_value"}),
    "undo": frozenset({"history_gap"}),
    "handle": frozenset({"NoAnswer"}),
    "commit offsets": frozenset({"CommitFailedError"}),
    **dict.fromkeys(("cancel", "remove", "clear", "fail", "bill"), frozenset({"condition_failed"})),
}
"""For each step, the errors that are a correct answer at any time; checks judge how often."""


def finding_for(wrong: Iterable[object], what: str) -> Findings:
    """Yield one finding with examples for all items that are wrong in the same way, if any."""
    if listed := sorted(map(str, wrong)):
        yield f"{what}: {len(listed)}, such as {', '.join(listed[:3])}"


def accidents_during(step: Step, accidents: Iterable[Accident], after_s: int = 0) -> list[Accident]:
    """Return the accidents that hit a node while a step needed it, or ``after_s`` later."""
    # Any delay since the claim may have ended a handler's lease.
    began_s = granted_s(step.details["task"]) if step.name == "handle" else step.began_s
    return [
        accident
        for accident in accidents
        if accident.region in step.regions
        and accident.began_s <= step.ended_s + after_s
        and began_s <= accident.ended_s
    ]


def may_be_lost(step: Step, accidents: Iterable[Accident]) -> bool:
    """Return whether what a step has read, or a home decided for it, may have gone with a disk."""
    return any(one.loses_disk for one in accidents_during(step, accidents, _REPLICATED_S))


def is_explained_alarm(line: str, accidents: Iterable[Accident]) -> bool:
    """Return whether a log line is an alarm that an accident under way at that time explains."""
    record = json.loads(line) if line.startswith("{") else {}
    if "alarm" not in record:
        return False
    name, _, member = record["alarm"].partition(":")
    at_s = datetime.fromisoformat(record["time"]).timestamp()
    return any(
        name in ALARMS[accident.kind]
        and (member or record["node"]).startswith(f"{accident.region}/")
        and accident.began_s <= at_s <= accident.ended_s
        for accident in accidents
    )


def explanation(step: Step, accidents: Iterable[Accident]) -> str:
    """Return the accident that explains a step's error, or ``refusal``; empty if nothing does."""
    if step.error in REFUSALS.get(step.name, ()):
        return "refusal"
    if step.name == "page" and "shard 1: " in step.message:
        # A page about all spaces passes over no shard. The dead shard is in no region of the desk.
        during = accidents_during(replace(step, regions=frozenset({""})), accidents)
        return next((one.kind for one in during), "")
    is_ticket = step.name == "handle" and step.details["task"].kind == "ticket"
    if step.error == _CANCELLED and not is_ticket:
        # Follow-ups are cancelled on purpose, and a handler's calls are judged with the handler.
        return "cancellation"
    kinds = [accident.kind for accident in accidents_during(step, accidents)]
    if step.name == "leave" and step.error == "not_covered":
        # It follows the call that failed, by a client that has seen writes which went with a disk.
        earlier = replace(step, began_s=step.began_s - _REPLICATED_S)
        kinds += [one.kind for one in accidents_during(earlier, accidents) if one.loses_disk]
    if "narrow" in kinds and _HOME_IS_LATE in step.message:
        # The request waits behind the backlog, as an acknowledgement of durability does.
        return "narrow"
    return next((kind for kind in kinds if step.error in EXPLAINED.get(kind, ())), "")
