"""Facts: what agents remember, as competing claims with tags and metadata beside them.

A fact has one place for its *claims*. A claim is atomic: text, subject, predicate, object, validity
and source belong to one author's statement and are never mixed. A claim supersedes the claims that
its author observed, as far as it is about them: see ``crdt.succession``. Each tag, each metadata
name and the last decision has its own place and merges separately, and so do the verdicts on each
other fact (see ``crdt.facts.verdicts``).

Only the claims that are current at the reader's time compete. If they differ in content, those with
the highest trust count. The resolver that the space's policy names for the predicate, else the
space's resolver, picks among their values: the object, or the text if there is none. The default
resolver passes over claims whose time is over. All claims are listed while they differ.

Trust orders facts in every space: no write or delete removes claims or labels of higher trust.
Labels (tags and metadata) do not expire before the claim, and without a claim the fact is absent.
A delete leaves them in place, unseen, because a concurrent claim may keep the fact alive, and the
fact must then be whole. They are collected once the removal of the last claim is stable, or removed
when the fact is added anew. Only a claim's content is compared, not its origin (source,
instruction, time of the first claim).

A fact's user is a subject of every entry that is written to the fact, so an erasure finds them all.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final

from crdtmem.crdt.batch import Segment
from crdtmem.crdt.codec import SCALARS, check_label, freeze, pack, thaw
from crdtmem.crdt.datatypes.base import Call, ClaimView, NestedType, Reader, WriteView
from crdtmem.crdt.entries import (
    CONFIDENCE,
    EVIDENCE,
    SEQUENCE_BITS,
    SUBJECTS,
    Entry,
    Field,
    FieldSlots,
    SlotEntries,
    as_siblings,
    dot_text,
    unpack_dot,
)
from crdtmem.crdt.facts.fact_ids import is_id_of_statement, is_same_statement, normalised
from crdtmem.crdt.facts.moves import first_dot, first_position, is_of_move, without_pending
from crdtmem.crdt.facts.turns import CUT, MESSAGE, SPEAKERS
from crdtmem.crdt.facts.verdicts import (
    BEGINS,
    COMPATIBLE,
    CONFLICTS,
    EARLY,
    FIELD_PREFIX,
    FORMER,
    JUDGED,
    MOST_VERDICTS,
    NO_CLAIM,
    REPLACED_BY,
    REPLACES,
    UPCOMING,
    VERDICTS,
    checked_verdict,
    digest_of,
    other_of,
    wordings_in,
)
from crdtmem.crdt.resolvers.base import recency
from crdtmem.crdt.resolvers.support import best_supported_claim
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.succession import (
    REVISION,
    current_claims,
    heirs,
    is_earlier,
    is_outdated,
    is_upcoming,
    least_personal,
    lifetime,
    of_other_times,
    overtaken,
    staying_equals,
    without_outdated,
)
from crdtmem.crdt.text.spelling import held_form
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName

CLAIM: Final = "claim"
"""The field that holds the claims."""

DECISION: Final = "decision"
"""The field that holds how the last write of the fact was decided."""

KIND: Final = "_kind"
"""The metadata name that holds a fact's mark: see ``api.facts.kinds``."""

ALWAYS: Final = "always"
"""The kind of a fact for every prompt: the user's identity, health and safety, or how to answer."""

WISH: Final = "wish"
"""The kind of a preference or instruction for some topic."""

SAME_FACT: Final = "same_fact"
"""The name of the default policy in decisions."""

SCOPES: Final = ("user", "agent", "session", "run")
"""The scopes of a fact: its owners. They are part of its identity and never change."""

_TAG, _METADATA = "tag:", "metadata:"
MESSAGE_FIELD: Final = _METADATA + MESSAGE
KIND_FIELD: Final = _METADATA + KIND
"""The field that holds the mark."""

_TEXTS: Final = frozenset({"text", "subject", "predicate", "source", *SCOPES})
_TIMES: Final = frozenset({"valid_at_us", "invalid_at_us", "created_at_us"})
_SCALAR_NAMES: Final = _TEXTS | _TIMES
_ORIGIN: Final = frozenset({"source", "instruction", "created_at_us"})
CONTENT: Final = ("text", "subject", "predicate", "object", "valid_at_us", "invalid_at_us", *SCOPES)
"""The names by whose values two claims are compared."""

CLAIM_NAMES: Final = frozenset(CONTENT) | _ORIGIN
"""The names that a claim may hold. The value of a fact shows them as its claim has them."""

_NAMED: Final = frozenset({"subject", "predicate", *SCOPES})
"""The names whose values are looked up in any Unicode form: see ``FactType.in_held_forms``."""

_PARTS: Final = frozenset({CLAIM, "tags", "metadata", VERDICTS, DECISION})
_LABEL_BYTES: Final = 512
_TIME_RANGE: Final = range(-(1 << 62), 1 << 62)


class FactType(NestedType):
    """A fact: competing claims, and labels beside them."""

    name = "fact"
    code = 13
    conflicting = True
    collectible = True
    trust_ordered = True
    operations: ClassVar[Mapping[str, str]] = {"write": "write", "delete": "delete"}

    def touches(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Entry, ...]:
        """Return the claims: an observation of a fact refers to its claims, not to its labels."""
        return view.slot(CLAIM)

    def contests(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> Iterator[tuple[str, tuple[Entry, ...]]]:
        """Yield the place of the claims, if the operation adds one."""
        if operation == "write" and arguments and type(arguments[0]) is dict:
            if CLAIM in arguments[0]:
                yield view.key, view.slot(CLAIM)

    def in_held_forms(
        self, view: WriteView, operation: str, arguments: tuple[Any, ...]
    ) -> tuple[Any, ...]:
        """Return the changes with scopes, subject, predicate and labels in their existing forms."""
        if operation != "write" or not arguments or type(arguments[0]) is not dict:
            return arguments
        if not view.field_count or not _has_other_forms(arguments[0]):
            return arguments
        changes = dict(arguments[0])
        if type(claim := changes.get(CLAIM)) is dict:
            held = [entry[1] for entry in view.slot(CLAIM)]
            changes[CLAIM] = {
                name: _in_held_form(value, [other.get(name) for other in held])
                if name in _NAMED
                else value
                for name, value in claim.items()
            }
        for part, prefix in (("tags", _TAG), ("metadata", _METADATA)):
            if type(labels := changes.get(part)) is dict:
                changes[part] = {
                    _held_label(view, prefix, name): value for name, value in labels.items()
                }
        return (changes, *arguments[1:])

    # ------------------------------------------------------------------ writing

    def write(self, view: ClaimView, changes: Any) -> int | None:
        """Write some parts of a fact; returns the dot of the claim, if one was written.

        ``changes`` may hold ``claim`` (a dict), ``tags`` (name: whether the fact has the tag),
        ``metadata`` (name: value, ``None`` to remove it), ``verdicts`` (id of the other fact:
        verdict or ``None``) and ``decision``. Raises ``InvalidValue`` before anything is staged,
        ``UnknownName`` for labels without a claim, and ``LimitExceeded`` for too many verdicts. A
        mark with too little trust is left out beside a claim, and else raises ``ConditionFailed``.
        """
        if type(changes) is not dict or not changes or not changes.keys() <= _PARTS:
            raise InvalidValue(
                "a fact is written by parts", hint=f"give some of {', '.join(sorted(_PARTS))}"
            )
        claim = checked_claim(changes[CLAIM]) if CLAIM in changes else None
        labels = _labels_of(changes)
        users = _users_of(view.slot(CLAIM)) if claim is None else user_of(claim)
        if DECISION in changes:
            labels.append((DECISION, freeze(changes[DECISION])))
        if VERDICTS in changes:
            _make_room_for_verdicts(view, dict(labels))
        elif claim is not None and not view.field_count:
            claimed = view.put(claim, (), CLAIM, about=users)
            for field, value in labels:
                if value is not None:
                    view.put(value, (), field, lasting=True, about=users)
            return claimed
        is_claimed = bool(_claims(view))
        if claim is None and not is_claimed:
            raise UnknownName(f"there is no fact {view.key!r}", hint="claim something first")
        if claim is not None and not is_claimed:
            # Labels of an earlier fact under this key are invisible, and other replicas may have
            # collected them: a new fact begins without them, whatever their trust. The earlier
            # fact keeps them if it is restored.
            _remove_beside_claims(view, _dots, keeps_labels=view.restores)
        if KIND in changes.get("metadata", ()) and not _may_mark(view):
            if claim is None:
                raise ConditionFailed(
                    f"the fact {view.key!r} has a claim or a kind of higher trust",
                    hint="change its kind as an author with at least that trust",
                )
            labels = [label for label in labels if label[0] != KIND_FIELD]
        dot = None if claim is None else self._claim(view, claim, changes)
        if claim is not None and is_claimed:
            if CUT in changes.get("metadata", ()):
                labels += _renewed_endings(view, claim)
            _remove_ended_verdicts(view)
        for field, value in labels:
            held = view.supersede_all(view.slot(field))
            if value is None:
                view.remove(held, field)
            else:
                view.put(value, held, field, lasting=True, about=users)
                if other_of(field) and value["relation"] == CONFLICTS:
                    view.put(value, (), field, lasting=True, about=users)
        return dot

    def restate(self, field: Any, value: Any) -> Call:
        """Return the write of a claim or a label."""
        return "write", part_of(field, value)

    def changes_nothing(
        self,
        view: WriteView,
        operation: str,
        arguments: tuple[Any, ...],
        trust: int,
        is_alike: Callable[[Entry], bool],
    ) -> bool:
        """Return whether a write only repeats its author's claims and labels, or is outdated.

        The decision is not stored if nothing else changes.
        """
        changes = arguments[0] if operation == "write" and len(arguments) == 1 else None
        if (
            type(changes) is not dict
            or not changes.keys() <= _PARTS
            or changes.keys() <= {DECISION}
            or VERDICTS in changes
        ):
            return False
        if not (claims := _claims(view)):
            return False
        claim = checked_claim(changes[CLAIM]) if CLAIM in changes else None
        labels = _labels_of(changes)
        if claim is not None and not _is_revision(view, claim, changes):
            trusted = [(e[1], e[2].recorded_us) for e in claims if e[2].trust >= trust]
            if any(is_outdated(claim, *later, view.now_us) for later in trusted):
                return True
        if not all(_is_held(view.slot(field), value, trust) for field, value in labels):
            return False
        if claim is None:
            return True
        said = _undated(claim)
        own = [entry[0] for entry in claims if is_alike(entry) and _undated(entry[1]) == said]
        displaced = set(_dots(claims)).intersection(self._displaced(view, claim, changes))
        return bool(own) and displaced <= {own[0]}

    def _claim(self, view: ClaimView, claim: dict[str, Any], changes: Mapping[str, Any]) -> int:
        """Stage a claim over those that it is about, and its copies for their other sources."""
        displaced, live = self._displaced(view, claim, changes), _claims(view)
        source, revises = claim.get("source"), _is_revision(view, claim, changes)
        if not revises and (persons := view.subjects):
            earlier = least_personal(_equal_to(claim, live), persons.union(user_of(claim)))
            displaced = tuple([dot for dot in displaced if earlier is None or dot != earlier[0]])
        replaced = [] if view.restores else [entry for entry in live if entry[0] in displaced]
        staying = _equal_to(claim, [entry for entry in live if entry[0] not in displaced])
        outlasted: list[Entry] = []
        for other, entries in heirs(claim, replaced, staying, revises=revises).items():
            # An author does not vouch for the sources of a less trusted one.
            if other == source or all(entry[2].trust < view.trust for entry in entries):
                outlasted += [] if revises else entries
                continue
            former = [entry for entry in staying if other is None and "source" not in entry[1]]
            view.put_outlasting(
                [] if revises else [*entries, *former],
                checked_claim({**claim, "source": other}),
                view.supersede(former),
                CLAIM,
                {*user_of(claim), *persons_of(entries)},
            )
        return view.put_outlasting(outlasted, claim, displaced, CLAIM, user_of(claim))

    def _displaced(
        self, view: WriteView, claim: dict[str, Any], changes: Mapping[str, Any]
    ) -> tuple[int, ...]:
        """Return the dots of the claims that a claim supersedes."""
        held, live, revises = view.slot(CLAIM), _claims(view), _is_revision(view, claim, changes)
        staying = staying_equals(claim, view.author, _equal_to(claim, live), revises=revises)
        if not revises:
            staying += [
                entry for entry in live if is_earlier(claim, entry[1], entry[2].recorded_us)
            ]
        if _is_add_without_key(view, claim, changes.get(DECISION)):
            staying += [entry for entry in held if not is_same_statement(claim, entry[1])]
        ended: tuple[int, ...] = ()
        if not _is_verbatim(view, claim):
            staying += of_other_times(claim, live, view.now_us, revises=revises)
            # They would return if this write replaced the claim that has overtaken them.
            ended = view.supersede_all(overtaken(live, view.now_us))
        kept = {*_dots(staying), *ended}
        return view.supersede([entry for entry in held if entry[0] not in kept]) + ended

    def delete(self, view: WriteView, decision: Any = None) -> None:
        """Remove the observed claims, and the verdicts if no claim is left.

        ``decision`` is the reason; it is collected with the labels, and stays in the history.
        """
        held = view.slot(CLAIM)
        gone = view.supersede(held)
        claims = _claims(view)
        if claims and not view.supersede_all(claims):
            raise ConditionFailed(
                f"the fact {view.key!r} has a claim of higher trust",
                hint="delete it as an author with at least that trust",
            )
        view.remove(gone, CLAIM)
        persons: frozenset[str] = frozenset()
        if not _claims(view):
            _remove_beside_claims(view, view.supersede_all, keeps_labels=True)
            # An erasure found these labels by the claims. Now it finds them by the decision.
            persons = _persons_unmarked_in_labels(view, held)
        if gone and (decision is not None or persons):
            record = {"action": "delete"} if decision is None else decision
            superseded = view.supersede_all(view.slot(DECISION))
            about = {*persons, *_users_of(held)}
            view.put(freeze(record), superseded, DECISION, lasting=True, about=about)

    def leaves_behind(self, segment: Segment) -> bool:
        """Return whether a segment holds labels, or removes claims and so may leave only labels."""
        if is_of_move(segment.stamp):
            # A move leaves each fact as it was, and would fill the collector's queue with all.
            return False
        return segment.values is None or any(field != CLAIM for field in segment.fields)

    def collect(self, view: WriteView, stable: Callable[[int], bool]) -> None:
        """Remove the stable labels of a fact without claims.

        The collector calls this only once the removal of the claims is stable too.
        """
        if view.slot(CLAIM):
            return
        for field, entries in list(view.fields()):
            if all(stable(entry[0]) for entry in entries):
                # Garbage collection writes without trust, and these labels are invisible.
                view.remove(_dots(entries), field)

    # ------------------------------------------------------------------ reading

    def exists(self, place: FieldSlots | None, reader: Reader) -> bool:
        """Return whether the fact has a live claim."""
        return place is not None and bool(reader.live(without_pending(place).get(CLAIM)))

    def conflicts(self, place: FieldSlots | None, reader: Reader) -> Iterator[SlotEntries]:
        """Yield the claims if their contents differ."""
        entries = reader.live(None if place is None else without_pending(place).get(CLAIM))
        if len(entries) > 1 and _differ(entries := _competing(entries, reader)):
            yield CLAIM, tuple(sorted(entries, key=first_dot))

    def resolved(self, entries: tuple[Entry, ...], reader: Reader) -> Any:
        """Return the claim that a reader sees among competing claims."""
        return shown_claim(entries, reader)[0]

    def value(self, place: FieldSlots | None, reader: Reader) -> dict[str, Any] | None:
        """Return the fact as a dict, ``None`` if it has no live claim.

        Besides the claim's own names it holds ``author``, ``region``, ``recorded_at_us``,
        ``trust``, ``confidence``, ``evidence``, ``about`` and ``expires_at_us`` of the claim that
        is shown, ``authors`` of all equal claims, ``tags``, ``metadata``, ``decision``,
        ``contested``, ``claims`` if there are several, also equal ones, and ``judged`` if it has
        verdicts. Source and expiry are those of ``jointly``.
        """
        place = without_pending(place)
        entries = reader.live(None if place is None else place.get(CLAIM))
        if place is None or not entries:
            return None
        claim, entry = shown_claim(entries, reader, place)
        shown, is_dispute = with_provenance(claim, entry), True
        competing = _competing(entries, reader) if len(entries) > 1 else entries
        if len(entries) > 1 and (team := reader.team) is not None:
            entries, is_dispute = competing, team.is_contested(entries)
        if len(entries) == 1:
            author = entry[2].author
            shown["authors"], shown["contested"] = [author] if author else [], False
        else:
            agreeing = _equal_to(entry[1], entries)
            shown.pop("expires_at_us", None)
            shown |= {name: one for name, one in jointly(entry, agreeing).items() if one}
            shown["authors"] = sorted({e[2].author for e in agreeing if e[2].author})
            shown["contested"] = is_dispute and _differ(competing)
            shown["claims"] = [with_provenance(e[1], e) for e in sorted(entries, key=first_dot)]
        shown["tags"], shown["metadata"] = [], {}
        if len(place) > 1:
            _add_labels(shown, place, reader)
        if JUDGED in shown and is_upcoming(entry, reader.now_us):
            shown[JUDGED][0][UPCOMING] = True
        return shown


def _add_labels(shown: dict[str, Any], place: FieldSlots, reader: Reader) -> None:
    """Add tags, metadata, decision and verdicts to the value of a fact."""
    is_judged = False
    for field in sorted([one for one in place if type(one) is str and one != CLAIM]):
        if not (entries := reader.live(place[field])):
            continue
        if field.startswith(_METADATA):
            shown["metadata"][field.removeprefix(_METADATA)] = _shown_metadata(entries)
        elif field.startswith(_TAG):
            shown["tags"].append(field.removeprefix(_TAG))
        elif field == DECISION:
            shown[DECISION] = thaw(max(entries, key=recency)[1])
        elif field.startswith(FIELD_PREFIX):
            is_judged = True
    if is_judged:
        shown[JUDGED] = _stored_verdicts(place, reader)
        claims = [one for one in reader.live(place[CLAIM]) if wordings_in(one[2].metadata)]
        if claims and (former := former_wordings(claims, {claim_digest(shown)})):
            shown[JUDGED] = [{**one, FORMER: [*former]} for one in shown[JUDGED]]


def _is_add_without_key(view: WriteView, claim: Mapping[str, Any], decision: Any) -> bool:
    """Return whether a write to a claimed fact comes from ``add`` without a key.

    Such a claim supersedes no other statement. ``Facts.add`` writes to another id if it reads one,
    but a transaction or an import may have read too early. An add has a decision of the default
    policy, or has not read the fact: then it observes nothing, and does not know when the fact was
    created.
    """
    held = view.slot(CLAIM)
    if not held or view.restores:
        return False
    is_decided = type(decision) is dict and str(decision.get("policy")).startswith(f"{SAME_FACT}@")
    created = [entry[1].get("created_at_us") for entry in held]
    if not is_decided and (view.observed is not None or claim.get("created_at_us") in created):
        return False
    return is_id_of_statement(view.key, claim, scopes_in(claim))


def _is_revision(view: WriteView, claim: Mapping[str, Any], changes: Mapping[str, Any]) -> bool:
    """Return whether a write is a revision: see ``crdt.succession``.

    A statement has the decision of a policy if it has read the fact, and else observes nothing.
    """
    revises = changes[DECISION] == REVISION if DECISION in changes else view.observed is not None
    return revises or _is_verbatim(view, claim)


def _is_verbatim(view: WriteView, claim: Mapping[str, Any]) -> bool:
    """Return whether a claim's dates have no say in what it replaces: it is restored, or a turn."""
    return view.restores or claim.get("source") in SPEAKERS


def _equal_to(claim: Mapping[str, Any], entries: Iterable[Entry]) -> list[Entry]:
    said = content_of(claim)
    return [entry for entry in entries if content_of(entry[1]) == said]


def jointly(shown: Entry, claims: Sequence[Entry]) -> dict[str, Any]:
    """Return the last source and the last expiry of the equal claims with a shown one's trust."""
    peers = [entry for entry in _equal_to(shown[1], claims) if entry[2].trust == shown[2].trust]
    named = [entry for entry in sorted(peers, key=recency) if "source" in entry[1]]
    return {
        "source": shown[1].get("source") or (named[-1][1]["source"] if named else None),
        "expires_at_us": max([entry[2].expires_at_us for entry in peers], key=lifetime),
    }


def scopes_in(claim: Mapping[str, Any]) -> dict[str, str]:
    """Return the user, agent, session and run that a claim names."""
    return {name: claim[name] for name in SCOPES if claim.get(name) is not None}


def claim_digest(claim: Mapping[str, Any]) -> str:
    """Return the name by which verdicts refer to a claim.

    Like the id of a fact it ignores case and spacing. It also ignores the end of the validity,
    which is often set once a claim was replaced.
    """
    text = claim.get("text")
    plain = {
        **claim,
        "text": normalised(text) if type(text) is str else None,
        "invalid_at_us": None,
    }
    return digest_of(content_of(plain))


def _stored_verdicts(place: FieldSlots, reader: Reader) -> list[dict[str, Any]]:
    """Return the verdicts in the fields of a fact, each with its other fact and its origin."""
    found: dict[tuple[str, int, int], dict[str, Any]] = {}
    for other in _names_of(FIELD_PREFIX, place):
        for entry in sorted(reader.live(place[FIELD_PREFIX + other]), key=first_position):
            order, dot = first_position(entry)
            stamp = entry[2]
            # The two siblings of a conflict have one order.
            found[other, order, dot >> SEQUENCE_BITS] = {
                **entry[1], "fact_id": other, "author": stamp.author, "region": stamp.region,
                "trust": stamp.trust, "recorded_at_us": stamp.recorded_us, "order": order,
                "dot": str(unpack_dot(dot)),
            }  # fmt: skip
            if type(begin_us := stamp.metadata.get(BEGINS)) is int and begin_us > stamp.recorded_us:
                found[other, order, dot >> SEQUENCE_BITS][EARLY] = True
    return list(found.values())


def former_wordings(claims: Iterable[Entry], digests: Collection[str]) -> list[str]:
    """Return the digests of the former wordings of those claims that have some digests."""
    named = [entry for entry in claims if claim_digest(entry[1]) in digests]
    return [*dict.fromkeys([one for entry in named for one in wordings_in(entry[2].metadata)])]


def _verdict_fields(view: WriteView) -> dict[Field, tuple[Entry, ...]]:
    return {field: entries for field, entries in view.fields() if other_of(field)}


def _renewed_endings(view: WriteView, rest: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the endings of an answer for what a cut leaves, which must name no former wording."""
    return [
        (str(field), {**entry[1], "own": claim_digest(rest)})
        for field, entries in _verdict_fields(view).items()
        for entry in entries[-1:]
        if entry[1]["other"] == NO_CLAIM and entry[2].trust <= view.trust
    ]


def _remove_ended_verdicts(view: WriteView) -> None:
    """Remove the verdicts on claims that the fact no longer has, so that none can return.

    A replacement of a former wording stays, and so do the verdicts that may overrule it.
    """
    claims = view.slot(CLAIM) if (judged := _verdict_fields(view)) else ()
    digests = {claim_digest(entry[1]) for entry in claims}
    wordings = digests.union(former_wordings(claims, digests))
    for field, entries in judged.items():
        has_replacement = any(entry[1]["relation"] in (REPLACES, REPLACED_BY) for entry in entries)
        named = wordings if has_replacement else digests
        view.remove(view.supersede_all([e for e in entries if e[1]["own"] not in named]), field)


def _make_room_for_verdicts(view: WriteView, labels: Mapping[str, Any]) -> None:
    """Remove verdicts of lower trust if a write would add verdicts on too many facts.

    The least trusted go first; among these ``compatible``, which has no effect, then the oldest.
    Raises ``LimitExceeded``, and stages nothing, if there are not enough of them.
    """
    held = _verdict_fields(view)
    written = {field for field, value in labels.items() if other_of(field) and value is not None}
    staying = [field for field in held if field not in labels]
    excess = len(staying) + len(written) - MOST_VERDICTS
    if excess <= 0 or written <= held.keys():
        return
    ranks = {field: max(map(_rank_of_verdict, held[field])) for field in staying}
    lower = sorted([one for one in staying if ranks[one][0] < view.trust], key=ranks.__getitem__)
    if len(lower) < excess:
        raise LimitExceeded(
            f"the fact {view.key!r} has verdicts on {MOST_VERDICTS} other facts",
            hint="delete some of those facts, or relate them with a higher trust",
        )
    for field in lower[:excess]:
        view.remove(_dots(held[field]), field)


def _rank_of_verdict(entry: Entry) -> tuple[int, bool, tuple[int, int]]:
    return entry[2].trust, entry[1]["relation"] != COMPATIBLE, first_position(entry)


def is_pinned(place: FieldSlots) -> bool:
    """Return whether a fact has the tag ``pinned``: recall does not let it fade."""
    return bool(as_siblings(place.get(_TAG + "pinned")))


def kind_in(place: FieldSlots) -> Any:
    """Return the metadata ``KIND`` of a fact, also if it has expired; ``None`` if it has none."""
    entries = as_siblings(place.get(_METADATA + KIND))
    return _shown_metadata(entries) if entries else None


def content_of(claim: Mapping[str, Any]) -> bytes:
    """Return a claim's content, without its origin, as bytes that can be compared.

    Case and inner spacing count, as in a code or a name; outer spacing and a final dot do not.
    """
    content = [claim.get(name) for name in CONTENT]
    if content[0] is not None:
        text = unicodedata.normalize("NFC", content[0]).strip()
        content[0] = text.rstrip(".!? ") or text
    return pack(content)


def _has_other_forms(changes: Mapping[str, Any]) -> bool:
    """Return whether a change contains names that may have several Unicode forms."""
    claim = changes.get(CLAIM)
    texts = [claim.get(name) for name in _NAMED] if type(claim) is dict else []
    for part in ("tags", "metadata"):
        if type(labels := changes.get(part)) is dict:
            texts += labels
    return any(type(text) is str and not text.isascii() for text in texts)


def _held_label(view: WriteView, prefix: str, name: Any) -> Any:
    """Return the name of a label in the Unicode form that the fact holds."""
    if type(name) is not str:
        return name
    return held_form(name, lambda form: bool(view.slot(prefix + form)))


def _in_held_form(value: Any, held: list[Any]) -> Any:
    """Return a name in the Unicode form that one of the claims holds."""
    return held_form(value, held.__contains__) if type(value) is str else value


def repeats(claim: Mapping[str, Any], held: Mapping[str, Any]) -> bool:
    """Return whether a claim adds nothing to another; names that it omits count as equal."""
    named = {name: held.get(name) for name in CONTENT}
    said = {name: claim[name] for name in CONTENT if claim.get(name) is not None}
    return content_of({**named, **said}) == content_of(held)


def shown_claim(
    entries: tuple[Entry, ...], reader: Reader, place: FieldSlots | None = None
) -> tuple[dict[str, Any], Entry]:
    """Return the (frozen) claim that a reader sees, and the entry that it comes from.

    The resolver chooses among the values of the most trusted claims. If its result is the value of
    none of them, such as a list of all values or ``None`` for an open question, the latest claim is
    returned with that value, or without one.
    """
    if len(entries) == 1:
        return entries[0][1], entries[0]
    if reader.team is not None and (leader := reader.team.leader(entries, place)):
        return leader[1], leader
    entries = _competing(entries, reader)
    highest = max(entry[2].trust for entry in entries)
    competing = tuple([entry for entry in entries if entry[2].trust == highest])
    newest = max(competing, key=recency)
    if not _differ(competing):
        return newest[1], newest
    if reader.weighs_claims(newest[1].get("predicate")):
        chosen = best_supported_claim(competing)
        return chosen[1], chosen
    if reader.follows_validity(newest[1].get("predicate")):
        competing = without_outdated(competing)
    values = tuple([(dot, _value_of(claim), stamp) for dot, claim, stamp in competing])
    resolved = reader.resolve(values, newest[1].get("predicate"))
    packed = pack(resolved)
    fitting = [entry for entry in competing if pack(_value_of(entry[1])) == packed]
    if fitting:
        chosen = max(fitting, key=recency)
        return chosen[1], chosen
    name = "object" if "object" in newest[1] else "text"
    claim = {key: value for key, value in newest[1].items() if key not in ("object", "text")}
    if resolved is not None:
        claim[name] = resolved
    return claim, newest


def _competing(claims: tuple[Entry, ...], reader: Reader) -> tuple[Entry, ...]:
    """Return the claims among which a reader chooses. A team's vote takes no account of dates."""
    if reader.team is not None:
        return reader.team.counted(claims)
    return current_claims(claims, reader.now_us)


def _value_of(claim: Mapping[str, Any]) -> Any:
    """Return the value of a claim that resolvers compare."""
    return claim["object"] if "object" in claim else claim.get("text")


def _differ(entries: tuple[Entry, ...]) -> bool:
    if len(entries) < 2:
        return False
    first = content_of(entries[0][1])
    return any(content_of(entry[1]) != first for entry in entries[1:])


def with_provenance(claim: Mapping[str, Any], entry: Entry) -> dict[str, Any]:
    """Return a copy of a claim with the author, origin, time and certainty of its entry."""
    stamp, dot = entry[2], first_dot(entry)
    said = {
        **claim,
        "author": stamp.author,
        "region": stamp.region,
        "recorded_at_us": stamp.recorded_us,
        "trust": stamp.trust,
        "dot": dot_text(dot),
    }
    # A resolver may have put a list in place of the text.
    if claim is not entry[1] or not claim.keys() <= _SCALAR_NAMES:
        said = thaw(said)
    if metadata := stamp.metadata:
        for name, short in (
            ("confidence", CONFIDENCE),
            ("evidence", EVIDENCE),
            ("about", SUBJECTS),
        ):
            if short in metadata:
                said[name] = thaw(metadata[short])
    if stamp.expires_at_us is not None:
        said["expires_at_us"] = stamp.expires_at_us
    return said


def _names_of(prefix: str, place: FieldSlots) -> list[str]:
    """Return the names of the labels with a prefix, sorted."""
    fields = [field for field in place if type(field) is str and field.startswith(prefix)]
    return sorted(field[len(prefix) :] for field in fields)


def part_of(field: str, value: Any) -> dict[str, Any]:
    """Return the changes for ``FactType.write`` that write the value of a field."""
    kind, _, name = field.partition(":")
    if not name:
        return {field: value}
    return {{"tag": "tags", "verdict": VERDICTS}.get(kind, kind): {name: value}}


def tags_of(place: FieldSlots, reader: Reader) -> list[str]:
    """Return a fact's tags, sorted."""
    return [name for name in _names_of(_TAG, place) if reader.live(place[_TAG + name])]


def metadata_of(place: FieldSlots, name: str, reader: Reader) -> Any:
    """Return the value of a metadata name, ``None`` if it has none.

    Of concurrent values the most trusted is shown, then the latest.
    """
    held = held_form(name, lambda form: _METADATA + form in place)
    entries = reader.live(place.get(_METADATA + held))
    return _shown_metadata(entries) if entries else None


def _shown_metadata(entries: tuple[Entry, ...]) -> Any:
    if len(entries) == 1:
        return thaw(entries[0][1])
    return thaw(max(entries, key=lambda entry: (entry[2].trust, recency(entry)))[1])


# ------------------------------------------------------------------ checking


def _claims(view: WriteView) -> list[Entry]:
    """Return the claims that a reader would see now, staged changes included."""
    expiries = [(entry, entry[2].expires_at_us) for entry in view.slot(CLAIM)]
    return [entry for entry, expiry in expiries if expiry is None or expiry > view.now_us]


def user_of(claim: Any) -> tuple[str, ...]:
    """Return the user of a claim, checked or not, in a tuple that is empty without a user."""
    user = claim.get("user") if type(claim) is dict else None
    return (user,) if type(user) is str else ()


def _users_of(claims: Iterable[Entry]) -> tuple[str, ...]:
    return tuple({user for entry in claims for user in user_of(entry[1])})


def _may_mark(view: WriteView) -> bool:
    """Return whether a write has the trust of a fact's claims and mark, or restores a mark."""
    held = *_claims(view), *view.slot(KIND_FIELD)
    return view.restores or all(entry[2].trust <= view.trust for entry in held)


def is_label(field: object) -> bool:
    """Return whether a field of a fact holds a tag or a metadata name."""
    return type(field) is str and field.startswith((_TAG, _METADATA))


def _remove_beside_claims(
    view: WriteView, taken: Callable[[Iterable[Entry]], tuple[int, ...]], *, keeps_labels: bool
) -> None:
    """Remove the fields beside the claims, as far as ``taken`` returns their dots."""
    for field, entries in list(view.fields()):
        if field != CLAIM and not (keeps_labels and is_label(field)):
            view.remove(taken(entries), field)


def _persons_unmarked_in_labels(view: WriteView, claims: Iterable[Entry]) -> frozenset[str]:
    """Return the persons of some claims with which none of the labels is marked, if it has any."""
    labels = [entry for field, entries in view.fields() if is_label(field) for entry in entries]
    return persons_of(claims) - persons_of(labels) if labels else frozenset()


def _dots(entries: Iterable[Entry]) -> tuple[int, ...]:
    return tuple([entry[0] for entry in entries])


def _undated(claim: Mapping[str, Any]) -> bytes:
    """Return a claim as bytes that can be compared, without the time of the first claim."""
    return pack({name: claim[name] for name in sorted(claim) if name != "created_at_us"})


def _is_held(held: tuple[Entry, ...], value: Any, trust: int) -> bool:
    """Return whether a label has a value, with at least this trust; ``None`` means no label."""
    if value is None or len(held) != 1:
        return value is None and not held
    return held[0][2].trust >= trust and pack(held[0][1]) == pack(value)


def _labels_of(changes: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the fields and frozen values of labels and verdicts; raises ``InvalidValue``."""
    return [
        *_labels(_TAG, changes.get("tags", {}), lambda wanted: True if wanted else None),
        *_labels(_METADATA, changes.get("metadata", {}), freeze),
        *_labels(FIELD_PREFIX, changes.get(VERDICTS, {}), checked_verdict),
    ]


def _labels(prefix: str, labels: Any, make: Callable[[Any], Any]) -> Iterator[tuple[str, Any]]:
    """Yield the fields and frozen values of one kind of labels; raises ``InvalidValue``."""
    if type(labels) is not dict:
        raise InvalidValue(
            f"{prefix.rstrip(':')}s of a fact must be a dict, not a {type(labels).__name__}",
            hint="pass names and values",
        )
    for name, value in labels.items():
        check_label(name, prefix.rstrip(":"), _LABEL_BYTES)
        yield prefix + name, None if value is None else make(value)


def checked_claim(claim: Any) -> dict[str, Any]:
    """Return a frozen claim without the names whose value is ``None``; raises ``InvalidValue``."""
    if type(claim) is not dict or not claim.keys() <= CLAIM_NAMES:
        unknown = (
            sorted(map(str, set(claim) - CLAIM_NAMES)) if type(claim) is dict else [repr(claim)]
        )
        raise InvalidValue(
            f"a claim does not hold {', '.join(unknown):.80}",
            hint=f"it holds some of {', '.join(sorted(CLAIM_NAMES))}; else use metadata",
        )
    frozen: dict[str, Any] = freeze(
        {name: value for name, value in claim.items() if value is not None}
    )
    for name, value in frozen.items():
        if name in _TEXTS:
            is_valid = type(value) is str and bool(value)
        elif name in _TIMES:
            is_valid = type(value) is int and value in _TIME_RANGE
        else:
            is_valid = name == "object" or (
                type(value) is tuple and len(value) == 2 and set(map(type, value)) == {str}
            )
        if not is_valid:
            what = value if type(value) in SCALARS else type(value).__name__
            raise InvalidValue(
                f"expected a valid value for a fact's {name}, got {what!r:.60}",
                hint=_HINTS[name],
            )
    if "text" not in frozen and "object" not in frozen:
        raise InvalidValue(
            "a fact without text and object says nothing", hint="give it a text, or an object"
        )
    return frozen


_HINTS: Final = {
    **dict.fromkeys(_TEXTS, "pass non-empty text"),
    **dict.fromkeys(_TIMES, "pass a whole number of microseconds since 1970"),
    "instruction": "pass the name and the version of an instruction",
    "object": "pass a storable value",
}
