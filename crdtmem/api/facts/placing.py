"""Finds the id under which a statement without a key is added: see ``crdt.facts.fact_ids``.

That is the id of the fact that makes this statement, or else a free one; never that of a fact with
another statement. The search depends only on the stored facts, so regions that hold the same facts
choose the same id. A statement whose own id is free, or holds it, takes one read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from crdtmem.crdt.facts.fact_ids import (
    SUCCESSOR,
    comparable,
    fact_id,
    is_same_statement,
    successors,
)

if TYPE_CHECKING:
    from crdtmem.replica.read_results import Reading

_GROUPS: Final = 16
"""The most ids that are tried for one statement, each with its three successors."""


def shows_statement(reading: Reading, claim: Mapping[str, Any]) -> bool:
    """Return whether a fact shows the statement of a claim.

    One of its other claims is not enough: if that were confirmed, it would hide the shown one. All
    claims are enough, since a resolver may show a list of them.
    """
    return reading.exists and (
        is_same_statement(claim, reading.value)
        or all(is_same_statement(claim, one) for one in reading.value.get("claims", [{}]))
    )


async def place_statement(
    claim: Mapping[str, Any],
    own_id: str,
    reading: Reading,
    read: Callable[[str], Awaitable[Reading]],
    planned: Callable[[str], Mapping[str, Any] | None],
    draw_number: Callable[[], int],
) -> tuple[str, Reading]:
    """Return the id for a claim whose statement has ``own_id``, and the reading of that id.

    ``reading`` is that of ``own_id``. ``planned`` returns the claim that the caller will write to
    an id, and that cannot be read yet. If 64 ids hold other statements, the id is drawn, so a
    repetition then adds another fact.
    """

    def is_free(identity: str, reading: Reading) -> bool:
        return not reading.exists and planned(identity) is None

    def holds(identity: str, reading: Reading) -> bool:
        if (written := planned(identity)) is not None:
            return is_same_statement(claim, written)
        return shows_statement(reading, claim)

    first = own_id
    for group in range(_GROUPS):
        reading = await read(first) if group else reading
        is_untouched = is_free(first, reading) and SUCCESSOR not in reading.also
        if is_untouched or holds(first, reading):
            return first, reading
        found = [(first, reading), *[(one, await read(one)) for one in successors(first)]]
        free = [one for one in found if is_free(*one)]
        if fitting := [one for one in found if holds(*one)] or free:
            return fitting[0]
        # Many texts may share a subject and a predicate, so each continues with ids of its own.
        first = fact_id({}, own_id, group, comparable(claim, "text"), comparable(claim, "object"))
    drawn = fact_id({}, own_id, _GROUPS, str(draw_number()))
    return drawn, await read(drawn)
