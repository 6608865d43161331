"""Keeps the findings of colleagues when a fact in a team's space is written, through any interface.

* A settlement overrules the claims that it has observed, and removes only its agent's settlements.
  It expires with the findings that it has chosen.
* A plain write is one more finding: it replaces only the plain claims of its own author. On a
  standing rule it replaces the rule, and no finding.
* Readers do not see overruled findings, so a condition ignores them, and the deletion of all other
  claims takes them along. A deletion with a mark removes only the claims that it has observed.

A marked finding says itself what it replaces (``teams.replacing``), but only the node's limit tells
whether a topic is full. Undos, imports and rescues repeat earlier writes, and are left as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any
from zlib import crc32

from crdtmem.crdt.datatypes.fact import (
    ALWAYS,
    CLAIM,
    KIND,
    KIND_FIELD,
    checked_claim,
    content_of,
    kind_in,
)
from crdtmem.crdt.entries import ORIGIN, UNDOES, Stamp, as_slot
from crdtmem.crdt.facts.findings import (
    FINDING,
    SETTLED,
    SETTLES,
    UNMARKED,
    Mark,
    finder_in,
    id_from,
    mark_in,
)
from crdtmem.crdt.facts.sides import chosen_half_life_ms
from crdtmem.crdt.facts.tally import followed_by, overruled_by, rules_among
from crdtmem.crdt.facts.votes import Vote, counted, dots_of, vote_of_claim
from crdtmem.crdt.succession import lifetime
from crdtmem.crdt.text.wording import spelling_of
from crdtmem.replica.staging.views import StagedView
from crdtmem.replica.transaction import Operation, Options, Transaction


def as_team_write(
    operation: Operation,
    transaction: Transaction,
    view: StagedView,
    require: Callable[[Operation], None],
    limit: int,
) -> Operation:
    """Return an operation as a topic of ``limit`` findings takes it; ``require`` checks it."""
    options = operation.options or Options()
    mark, claim = mark_in(options.metadata), _claim_of(operation)
    settles = SETTLES in options.metadata or (claim.get("source") == SETTLED and bool(mark.id))
    if ORIGIN in options.metadata or UNDOES in transaction.metadata or mark.at_us:
        return operation
    if not settles and options.observed and _makes_room(operation, transaction):
        return _sparing_colleagues(operation, transaction, view, limit)
    if mark is not UNMARKED and not settles:
        return operation
    metadata = {name: one for name, one in options.metadata.items() if name != SETTLES}
    options = replace(options, metadata=metadata)
    held = view.slot(CLAIM)
    stored = [*map(vote_of_claim, view.reader().live(as_slot([*held]) if held else None))]
    shown = dots_of(counted(stored))
    if options.observed is not None and shown <= options.observed:
        if options.conditional or operation.name == "delete":
            options = replace(options, observed=options.observed | dots_of(stored))
    operation = replace(operation, options=options)
    if not (claim and stored) or claim.get("user") is not None:
        return operation
    if options.conditional:
        require(operation)
    seen = [one for one in stored if options.observed is None or one.entry[0] in options.observed]
    writer = transaction.author, finder_in(transaction.metadata)
    if mark is UNMARKED and _is_rule(operation, view):
        if settles:
            return operation
        return _rewritten(operation, claim, rules_among(seen), UNMARKED)
    if settles:
        return _as_settlement(operation, stored, seen, writer, view)
    return _as_finding(operation, stored, writer, view)


def _makes_room(operation: Operation, transaction: Transaction) -> bool:
    """Return whether an operation belongs to a finding whose agent takes the topic for full."""
    # A finding is one write and one removal, so a long transaction is not searched.
    return any(
        mark_in(step.options.metadata).full
        for step in transaction.steps[:2]
        if type(step) is Operation and step.options and step.key == operation.key
    )


def _sparing_colleagues(
    operation: Operation, transaction: Transaction, view: StagedView, limit: int
) -> Operation:
    """Return an operation that removes no colleague's finding, unless the topic is nearly full."""
    options, held = operation.options or Options(), view.slot(CLAIM)
    if len(held) >= limit - limit // 4:
        return operation
    writer = transaction.author, finder_in(transaction.metadata)
    spared = {
        dot
        for dot, _, stamp in view.reader().live(as_slot([*held]) if held else None)
        # An undo's copy has the undo's author, and may be the writer's own finding.
        if (stamp.author, finder_in(stamp.metadata)) != writer and UNDOES not in stamp.metadata
    }
    observed = (options.observed or frozenset()) - spared
    return replace(operation, options=replace(options, observed=observed))


def _as_settlement(
    operation: Operation,
    stored: Sequence[Vote],
    seen: Sequence[Vote],
    writer: tuple[str, str],
    view: StagedView,
) -> Operation:
    claim, mark = _claim_of(operation), mark_in((operation.options or Options()).metadata)
    said, covered = content_of(claim), [*seen, *overruled_by(seen, stored)]
    own = [one for one in covered if one.is_settlement and _writer_of(one) == writer]
    over = {
        one.id
        for one in covered
        if one.trust <= view.trust
        and (_writer_of(one) != writer if one.is_settlement else content_of(one.entry[1]) != said)
    }
    mark = mark._replace(id=mark.id or _new_id(view), over=b"".join(sorted(over)))
    if not mark.votes:  # A rule has set its expiry by the votes that it got.
        operation = _expiring_with(operation, claim, stored)
    return _rewritten(operation, {**claim, "source": SETTLED}, own, mark)


def _expiring_with(
    operation: Operation, claim: dict[str, Any], stored: Sequence[Vote]
) -> Operation:
    """Return a settlement that does not outlast its side.

    A text of no side may draw on all of them, so without an expiry it gets that of the last.
    """
    options, said = operation.options or Options(), content_of(claim)
    spelled = spelling_of(claim["text"]) if "object" not in claim else None
    side = [one for one in stored if one.ballot[0] == spelled or content_of(one.entry[1]) == said]
    if not side and options.expires_at_us is not None:
        return operation
    ends_us = [one.entry[2].expires_at_us for one in side or stored]
    end_us = min(options.expires_at_us, max(ends_us, key=lifetime, default=None), key=lifetime)
    return replace(operation, options=replace(options, expires_at_us=end_us))


def _as_finding(
    operation: Operation, stored: Sequence[Vote], writer: tuple[str, str], view: StagedView
) -> Operation:
    claim = _claim_of(operation)
    if claim.get("source") == SETTLED:
        # An update has copied it from the claim that readers saw.
        claim = {name: one for name, one in claim.items() if name != "source"}
    own = [
        one
        for one in stored
        if _writer_of(one) == writer and not one.is_settlement
        if one.mark is UNMARKED or one.mark.plain
    ]
    if all(one.mark is UNMARKED for one in stored):
        # Without a mark, the fact can still become a standing rule.
        return _rewritten(operation, claim, own, UNMARKED)
    trusted = [one for one in stored if one.trust >= view.trust]
    mark = Mark(_new_id(view), half_life_ms=chosen_half_life_ms(trusted), plain=True)
    stamp = Stamp(0, 0, view.now_us, view.author, "", view.trust, None, {FINDING: mark.as_value()})
    gone = dots_of(own)
    staying = [one for one in stored if one.entry[0] not in gone]
    after = followed_by(vote_of_claim((0, {}, stamp)), staying)
    return _rewritten(operation, claim, own, mark._replace(after=after))


def _rewritten(
    operation: Operation, claim: dict[str, Any], replaced: Iterable[Vote], mark: Mark
) -> Operation:
    options = operation.options or Options()
    metadata = options.metadata
    if mark is not UNMARKED:
        metadata = {**metadata, FINDING: mark.as_value()}
    options = replace(options, observed=dots_of(replaced), conditional=False, metadata=metadata)
    changes = {**operation.arguments[0], CLAIM: claim}
    return replace(operation, arguments=(changes, *operation.arguments[1:]), options=options)


def _claim_of(operation: Operation) -> dict[str, Any]:
    """Return the checked claim that an operation writes, or an empty one."""
    changes = operation.arguments[0] if operation.name == "write" and operation.arguments else None
    return checked_claim(changes[CLAIM]) if type(changes) is dict and CLAIM in changes else {}


def _is_rule(operation: Operation, view: StagedView) -> bool:
    """Return whether a fact has the kind ``always``, or gets it by this write."""
    labels = operation.arguments[0].get("metadata")
    kinds = view.slot(KIND_FIELD)
    has_kind = bool(kinds) and kind_in({KIND_FIELD: as_slot([*kinds])}) == ALWAYS
    return has_kind or (type(labels) is dict and labels.get(KIND) == ALWAYS)


def _new_id(view: StagedView) -> bytes:
    return id_from(crc32(str(view.next_dot()).encode()))


def _writer_of(vote: Vote) -> tuple[str, str]:
    return vote.entry[2].author, finder_in(vote.entry[2].metadata)
