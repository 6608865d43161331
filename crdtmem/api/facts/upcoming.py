"""Finds the upcoming claims that a call means, and refuses a call that leaves this open."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from crdtmem.api.facts.claim_input import CheckedStatement, Said
from crdtmem.api.facts.fact import Claim, Fact, began_us, is_ahead, later_claims
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.succession import has_same_value
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import Operation


def is_for_later(fact: Fact, write: Operation, now_us: int, *, corrects: bool) -> bool:
    """Return whether a write has an upcoming claim that leaves the shown one in its place."""
    claim = write.arguments[0].get("claim", {}) if write.name == "write" else {}
    return (
        claim.get("valid_at_us", 0) > max(now_us, began_us(fact))
        and claim.get("source") not in SPEAKERS
        and not (corrects and has_same_value(claim, fact.as_value()))
    )


def check_labels(fact: Fact, metadata: Mapping[str, Any]) -> None:
    """Raise ``InvalidValue`` if the metadata of an upcoming claim would overwrite the present."""
    if names := [name for name, one in metadata.items() if fact.metadata.get(name, one) != one]:
        raise InvalidValue(
            f"a value that begins later cannot change the metadata {names[0]!r:.60}, "
            "which belongs to the whole fact",
            hint="put it into the object, use another name, or change it now by update",
        )


def redated_claims(fact: Fact, said: Said, now_us: int) -> list[Claim]:
    """Return the upcoming claims that an update gives another date, apart from the shown one."""
    later = [one for one in later_claims(fact) if is_ahead(one, now_us)]
    if "valid_at" not in said or not later:
        return []
    stated = CheckedStatement(said, fact.scopes).claim
    named = [o for o in (fact, *later) if has_same_value(o.as_value() | stated, o.as_value())]
    if len({one.valid_at_us for one in named}) > 1:
        raise InvalidValue(
            "the fact has values for several times, and valid_at could be meant for more than one",
            hint="pass the object or text that gets the date; "
            "or call a value off, by set with None and its valid_at, and set it again",
        )
    return [one for one in named if one is not fact]


def calling_off(fact: Fact, begin_us: int) -> frozenset[int]:
    """Return the dots of the claims that begin at a time; raises ``InvalidValue`` without any."""
    if dots := frozenset([one.order[1] for one in fact._all_claims if one.valid_at_us == begin_us]):
        return dots
    raise InvalidValue(
        "a fact cannot be retracted for a time in the future, unless a value of it begins then",
        hint="pass the valid_at of that value, or give the fact an end: update(id, invalid_at=…)",
    )
