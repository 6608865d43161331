"""Refuses the write of a LangGraph run whose thread was deleted, or that has missed an erasure.

Such a write begins with the step ``REQUIRE_RUN`` on the thread's leaves (see
``api.langgraph.leaves``), which stages nothing. It sees the staged state, so no write of the run
lands behind the marker of a deletion.
"""

from __future__ import annotations

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.own_records import GENERATION
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.transaction import Operation


def require_run(stage: TransactionStage, step: Operation) -> None:
    """Raise ``ConditionFailed`` unless the generation and the digest of erasures are the run's.

    These are the step's arguments; ``None`` asks for nothing. The error's ``outdated`` names the
    one that differs.
    """
    match step.datatype == REGISTER and step.arguments:
        case (int() | None as generation, int() | None as digest):
            if digest is not None and digest != stage.erasures_digest:
                raise _outdated("erasures")
            if generation is not None and _generation(stage, step) > generation:
                raise _outdated(GENERATION)
        case _:
            raise InvalidValue(
                f"{step.name} takes a register, a generation and a digest",
                hint="only LangGraph's saver needs this operation",
            )


def _generation(stage: TransactionStage, step: Operation) -> int:
    table = stage.overlay.state.find(step.space, REGISTER)
    slot = None if table is None else stage.overlay.slot(table, step.key)
    entries = SpaceReader(stage.physical_us).live(slot)
    held = [value.get(GENERATION) for _, value, _ in entries if type(value) is dict]
    return max([one for one in held if type(one) is int], default=0)


def _outdated(part: str) -> ConditionFailed:
    return ConditionFailed(
        "a thread was deleted, or a person erased, since this run has read it",
        hint="read the thread again",
        outdated=part,
    )
