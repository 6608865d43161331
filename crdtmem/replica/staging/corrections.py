"""Gives a fact's new claim the former wordings of its statement: see ``crdt.facts.verdicts``.

A correction names the claim that it corrects, and inherits that claim's wordings. A claim with the
words of one that is held inherits these too, so that a repetition ends no verdict.
"""

from __future__ import annotations

from typing import Final

from crdtmem.crdt.datatypes.base import WriteView
from crdtmem.crdt.datatypes.fact import CLAIM, checked_claim, claim_digest, former_wordings
from crdtmem.crdt.facts.verdicts import WORDINGS, other_of, wordings_in
from crdtmem.replica.staging.user_facts import claim_of
from crdtmem.replica.transaction import Operation, Options

_LATEST_WORDINGS: Final = 4
"""The former wordings that a claim lists without a verdict on them, for one that is on its way."""


def all_wordings(operation: Operation, view: WriteView) -> tuple[str, ...]:
    """Return the former wordings of an operation's claim; none unless a held claim has any."""
    held = [entry for entry in view.slot(CLAIM) if WORDINGS in entry[2].metadata]
    if not held or (claim := claim_of(operation)) is None:
        return ()
    corrected = wordings_in((operation.options or Options()).metadata)
    inherited = former_wordings(held, {*corrected, claim_digest(checked_claim(claim))})
    judged = {one[1]["own"] for field, slot in view.fields() if other_of(field) for one in slot}
    former = dict.fromkeys([*corrected, *inherited])
    return tuple([one for at, one in enumerate(former) if at < _LATEST_WORDINGS or one in judged])
