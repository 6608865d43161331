"""Tells from published segments, and from the state, which memories the sweeper has to visit.

A visit concerns one id: its markers, and the memories that name it as their origin. It is due
whichever of the two arrives last, the deletion or the write that the deletion could not see.

``marked`` and ``search`` find the visits again that a full queue has dropped. So they have to yield
each id that ``targets_of`` or ``expiring_near`` names, if its visit has an effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.datatypes.codes import FACT, SET
from crdtmem.crdt.datatypes.fact import CLAIM, DECISION, user_of
from crdtmem.crdt.entries import EVIDENCE, RESCUED, UNDOES, as_siblings, is_moved
from crdtmem.crdt.facts.fact_ids import cited_facts
from crdtmem.crdt.facts.turns import (
    ASKED_FIELD,
    CUT_FIELD,
    LEARNED_FIELD,
    MARKER,
    ORIGINS,
    ORIGINS_FIELD,
    SPEAKERS,
    digests_in,
    is_marker_key,
    repeated_in,
    text_digest,
)
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import COMPATIBLE, other_of
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.table import State
from crdtmem.replica.facts.users import Place, UserSpaces, keys_in

Target = tuple[SpaceName, str]
"""A main space, and the id of a memory."""

_FIELDS: Final = frozenset({CLAIM, DECISION, ASKED_FIELD, ORIGINS_FIELD, CUT_FIELD})
_FACTS_PER_SLICE: Final = 200


def targets_of(segment: Segment, state: State, users: UserSpaces, own: int) -> list[Target]:
    """Return the visits that a published segment makes due; ``own`` is this replica's id."""
    keys = segment.key_column
    if segment.datatype == SET and segment.values is not None:
        return [(segment.space, key[len(MARKER) :]) for key in keys if is_marker_key(key)]
    if segment.datatype != FACT or is_moved(metadata := segment.stamp.metadata):
        return []
    space, is_own = main_space_of(segment.space), segment.stamp.replica == own
    if segment.values is None:
        # An undo leaves no marker. That of this replica has seen all that is here.
        is_undo = UNDOES in metadata and not is_own
        return [(space, key) for key in keys] if is_undo else []
    due, origins = list[str](), _cited_in(metadata)
    notes = state.find(space, SET)
    for key, field, value in zip(keys, segment.fields, segment.values, strict=True):
        if field not in _FIELDS:
            continue
        if field == CLAIM:
            is_marked = notes is not None and MARKER + key in notes.slots
            due += [key] if is_marked or (RESCUED in metadata and user_of(value)) else []
        elif field in (ASKED_FIELD, ORIGINS_FIELD):
            origins += _origins_in(field, value)
        elif not is_own and (field == CUT_FIELD or _is_deletion(value)):
            due.append(key)
    if origins:
        find = users.finder_of_writes(segment.space)
        due += [one for one in origins if one and CLAIM not in (find(one) or ())]
    return [(space, one) for one in due]


def _cited_in(metadata: Mapping[str, Any]) -> list[str]:
    """Return the memories that a write cites as its evidence."""
    if type(evidence := metadata.get(EVIDENCE)) is not tuple:
        return []
    return [*cited_facts([citation for citation in evidence if type(citation) is str])]


def _origins_in(field: Any, value: Any) -> list[str]:
    """Return the memories that one field of a memory names as its origins."""
    if field == ASKED_FIELD and type(value) is str:
        return [value]
    return [*value] if field == ORIGINS_FIELD and type(value) is dict else []


def changed_by(segment: Segment) -> set[str]:
    """Return the facts of which a segment changes a verdict, or replaces or removes a claim."""
    if segment.datatype != FACT or is_moved(segment.stamp.metadata):
        return set()
    pairs, rewrites = (
        zip(segment.key_column, segment.fields, strict=True),
        segment.superseded is not None,
    )
    return {key for key, field in pairs if (rewrites if field == CLAIM else other_of(field))}


def changed_origins(segment: Segment, users: UserSpaces) -> set[str]:
    """Return the facts that the answers in a segment of facts repeat, and that have changed.

    The facts of a repeated turn count as repeated too.
    """
    if segment.values is None or ORIGINS_FIELD not in segment.fields:
        return set()
    find, digests = users.finder_of_writes(segment.space), list[tuple[str, str]]()
    for field, value in zip(segment.fields, segment.values, strict=True):
        for name, one in repeated_in({ORIGINS: value}).items() if field == ORIGINS_FIELD else ():
            digests.append((name, one.text))
            for _, mark, _ in as_siblings((find(name) or {}).get(LEARNED_FIELD)):
                digests += digests_in(mark).items()
    return {name for name, digest in digests if _has_changed(find(name) or {}, digest)}


def _has_changed(place: Place, digest: str) -> bool:
    """Return whether a fact has a verdict that matters, or another text than that of a digest."""
    texts = [str(claim.get("text")) for _, claim, _ in as_siblings(place.get(CLAIM))]
    return bool(_judged_beside(place)) or any(text_digest(one) != digest for one in texts)


def _judged_beside(place: Place) -> list[str]:
    """Return the other facts of a fact's verdicts, unless these are compatible."""
    return [
        other
        for field, slot in place.items()
        if (other := other_of(field))
        and any(one[1].get("relation") != COMPATIBLE for one in as_siblings(slot))
    ]


def expiring_near(space: SpaceName, changed: set[str], users: UserSpaces) -> list[Target]:
    """Return the facts with an expiry among some changed ones, and among those that these judge."""
    find = users.finder_of_writes(space)
    near = changed | {other for key in changed for other in _judged_beside(find(key) or {})}
    return [(main_space_of(space), o) for o in sorted(near) if _is_expiring_fact(find(o) or {})]


def _is_expiring_fact(place: Place) -> bool:
    """Return whether a claim has an expiry, is no turn, and may be told or repeated by one."""
    return any(
        stamp.expires_at_us is not None
        and claim.get("source") not in SPEAKERS
        and (user_of(claim) or EVIDENCE in stamp.metadata)
        for _, claim, stamp in as_siblings(place.get(CLAIM))
    )


def marked(state: State, space: SpaceName = ()) -> Iterator[list[Target]]:
    """Yield the memories that have a marker, in slices that may be empty; unpacks no table.

    Without a space, all spaces are searched.
    """
    searched = state.in_space.get(space, {}) if space else state.tables
    for tables in sliced(list(searched.values())):
        for table in [one for one in tables if one.datatype == SET]:
            for keys in sliced(keys_in(table)):
                yield [(table.space, key[len(MARKER) :]) for key in keys if is_marker_key(key)]
        yield []


def unsettled(key: str, places: Mapping[str, Place]) -> list[str]:
    """Return the absent origins of a stored memory, and its own id if it is rescued or cut."""
    place, origins = places.get(key, {}), list[str]()
    for field, slot in place.items():
        for _, value, stamp in as_siblings(slot):
            origins += _cited_in(stamp.metadata) + _origins_in(field, value)
    absent = [origin for origin in origins if origin and CLAIM not in places.get(origin, ())]
    return [key, *absent] if is_rescued(place) or CUT_FIELD in place else absent


def expiring(key: str, places: Mapping[str, Place]) -> list[str]:
    """Return the id of a stored memory if it is a fact with an expiry."""
    return [key] if _is_expiring_fact(places.get(key, {})) else []


def search(
    space: SpaceName,
    state: State,
    users: UserSpaces,
    choose: Callable[[str, Mapping[str, Place]], list[str]],
) -> Iterator[list[Target]]:
    """Yield the ids that ``choose`` returns for the facts of a main space and its users' spaces.

    ``choose`` is ``unsettled`` or ``expiring``. A packed table stays packed: a copy is decoded.
    """
    for holder in [space, *users.of(space)]:
        table = state.find(holder, FACT)
        places = {} if table is None else table.view().slots
        for keys in sliced([*places], _FACTS_PER_SLICE):
            chosen = {memory_id for key in keys for memory_id in choose(key, places)}
            yield [(space, memory_id) for memory_id in sorted(chosen)]


def is_rescued(place: Place) -> bool:
    """Return whether a rescue has written all claims of a memory."""
    claims = as_siblings(place.get(CLAIM))
    return bool(claims) and all(RESCUED in stamp.metadata for _, _, stamp in claims)


def is_revenant(place: Place) -> bool:
    """Return whether a turn is stored by a write that had not seen its deletion.

    A claim that follows a deletion removes the deletion's record, so a record beside a claim shows
    that both were concurrent. A rescue writes a claim later, but its author had not seen more.
    """
    claims = as_siblings(place.get(CLAIM))
    if not claims or any(claim.get("source") not in SPEAKERS for _, claim, _ in claims):
        return False
    if any(UNDOES in stamp.metadata for _, _, stamp in claims):
        return False
    return is_rescued(place) or any(
        _is_deletion(one[1]) for one in as_siblings(place.get(DECISION))
    )


def _is_deletion(record: Any) -> bool:
    return type(record) is dict and record.get("action") == "delete"
