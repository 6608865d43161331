"""Defines verdicts, which relate the claims of two facts, and the rule by which they are read.

A verdict is an entry in the field ``verdict:ID`` of a fact, where ID names the other fact. The
other fact has a *twin* entry with the opposite relation, so that each fact knows its verdicts. The
verdict ``compatible`` is the most frequent and has no effect, so it has no twin.

A verdict names both claims by a digest of their content, not by their dots: an import, an undo and
the rescue of lost writes give a claim a new dot. It *holds* while both facts show these claims, the
twin is there, and it hides no claim of higher trust. Of several verdicts on one pair, that with the
highest trust *rules*, then the latest.

A correction gives a statement another *wording*, and its claim lists the former ones by digest.
The verdicts on the latest judged wordings rule. If these are former wordings, only a replacement
holds: ``same``, ``conflicts`` and ``compatible`` were said of the words. An ``add`` over a key
begins another statement.

A replacement outlasts the newer fact: deleting "3 mg" does not make "10 mg" true again. The older
fact's entry is then an *ending*, and holds without its twin until it is removed. A replacement that
was stored before the newer fact began is *early*, and becomes no ending: the fact may have been
called off. So a deletion after that beginning first states the replacement again.

The verdict ``conflicts`` is stored as two equal siblings. So every index of places with siblings
finds it, also in a packed table.

Invariant: all functions are pure, so equal states give equal rulings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from functools import wraps
from hashlib import blake2b
from typing import Any, Final, NamedTuple, cast

from crdtmem.crdt.entries import Field, FieldSlots, Siblings
from crdtmem.errors import InvalidValue

VERDICTS: Final = "verdicts"
"""The part of a write that holds verdicts."""


JUDGED: Final = "judged"
"""The name under which the value of a fact lists its stored verdicts, also those that ended."""

FORMER: Final = "former"
"""The name under which stored verdicts list the former wordings of their fact, the latest first."""

UPCOMING: Final = "upcoming"
"""Marks the first stored verdict of a fact that has not begun, and so replaces no other yet."""

BEGINS: Final = "$begins"
"""The metadata of a replacement with the ``valid_at`` of a newer fact that was written ahead."""

EARLY: Final = "early"
"""Marks a stored verdict that was written before the time in its ``BEGINS``."""

WORDINGS: Final = "$wordings"
"""The metadata of a corrected claim with the digests of its former wordings, the latest first."""

CORRECTION: Final = "correction"
"""The judge of a replacement whose newer fact has been reworded since. A judge is asked again."""

UNTIL_UPGRADE: Final = "$until_upgrade"
"""The metadata of a write that repeats a verdict for nodes that know no former wordings.

An upgraded cluster skips the write, so that the verdict stays that of its author.
"""

FIELD_PREFIX: Final = "verdict:"

SAME: Final = "same"
REPLACES: Final = "replaces"
REPLACED_BY: Final = "replaced_by"
CONFLICTS: Final = "conflicts"
COMPATIBLE: Final = "compatible"

RELATIONS: Final = (SAME, REPLACES, CONFLICTS, COMPATIBLE)
"""The relations that a judge can state."""

MOST_VERDICTS: Final = 64
"""The most facts on which one fact stores verdicts."""

_LONGEST_CHAIN: Final = 64
"""The most facts that are visited along a chain of replacements."""

_NAME_LETTERS: Final = 200
_DIGEST_BYTES: Final = 8
_STORED: Final = frozenset({"relation", "own", "other", "judge", "version"})

Value = dict[str, Any]
"""A fact or a verdict as a plain dict."""

HIDDEN: Final[Value] = {}
"""Stands for a fact that exists outside the reader's scopes."""

NO_CLAIM: Final = ""
"""The digest of the other claim in an ending that was written without a newer fact."""


def digest_of(content: bytes) -> str:
    """Return the name by which a verdict refers to a claim with this content."""
    return blake2b(content, digest_size=_DIGEST_BYTES).hexdigest()


def wordings_in(metadata: Mapping[str, Any]) -> list[str]:
    """Return the former wordings in a claim's metadata, which any client may have written."""
    held = metadata.get(WORDINGS)
    return [one for one in held if type(one) is str] if type(held) is tuple else []


def twin_of(verdict: Value) -> Value:
    """Return a stored verdict as the other fact sees it."""
    relation = verdict["relation"]
    opposite = {REPLACES: REPLACED_BY, REPLACED_BY: REPLACES}.get(relation, relation)
    return {**verdict, "relation": opposite, "own": verdict["other"], "other": verdict["own"]}


def allowed(relation: str, trust: int, own_trust: int, other_trust: int) -> str:
    """Return the relation that a verdict of some trust can put between two claims.

    A verdict hides no claim of higher trust: such a replacement is a conflict, and two such claims
    that are called the same both stay.
    """
    if relation == SAME:
        return SAME if trust >= min(own_trust, other_trust) else COMPATIBLE
    hidden = {REPLACES: other_trust, REPLACED_BY: own_trust}.get(relation, trust)
    return relation if trust >= hidden else CONFLICTS


def other_of(field: Field | None) -> str:
    """Return the id of the other fact that a field has verdicts on; empty for any other field."""
    is_verdict = type(field) is str and field.startswith(FIELD_PREFIX)
    return str(field).removeprefix(FIELD_PREFIX) if is_verdict else ""


def may_conflict(place: FieldSlots) -> bool:
    """Return whether the fields of a fact may hold the verdict ``conflicts``."""
    return any(type(slot) is Siblings and other_of(field) for field, slot in place.items())


def checked_verdict(verdict: Any) -> dict[str, str]:
    """Return a verdict in the form in which it is stored; raises ``InvalidValue``."""
    is_valid = (
        type(verdict) is dict
        and verdict.keys() == _STORED
        and all(type(text) is str and len(text) <= _NAME_LETTERS for text in verdict.values())
        and verdict["relation"] in (*RELATIONS, REPLACED_BY)
    )
    if not is_valid:
        raise InvalidValue(
            f"expected a valid verdict, got {verdict!r:.120}",
            hint=f"use facts.relate; judge and version are texts of up to {_NAME_LETTERS} letters",
        )
    return dict(sorted(verdict.items()))


def has_effects(fact: Mapping[str, Any]) -> bool:
    """Return whether the value of a fact has a stored verdict other than ``compatible``."""
    return any(stored["relation"] != COMPATIBLE for stored in fact.get(JUDGED, ()))


def began(fact: Mapping[str, Any]) -> int:
    """Return since when a fact holds, or else when it was first stated."""
    return int(fact.get("valid_at_us") or fact.get("created_at_us") or fact["recorded_at_us"])


class Replacement(NamedTuple):
    """A replacement that outlasts the rewording of a fact."""

    newer: str
    older: str
    judge: str
    version: str
    is_gone: bool
    """Whether the newer fact is gone."""
    holds: bool
    """Whether its stored verdict holds for the new words, so that it need not be stated again."""


_UNKNOWN: Final = object()


def remembered[Rule: Callable[..., Any]](rule: Rule) -> Rule:
    """Keep the result of ``rule(rulings, …)`` until a fact that it has read is forgotten.

    The rule must be pure, and its callers must not change the result. A tuple of texts is the
    cheapest result to keep, because garbage collections soon stop visiting it.
    """
    # Unlike a function, a text keeps the names of results away from the garbage collector.
    label = f"{rule.__module__}.{rule.__qualname__}"

    @wraps(rule)
    def kept(rulings: Rulings, *arguments: Hashable) -> Any:
        name, outer = (label, *arguments), rulings._running
        if outer is not None:
            rulings._dependants[name][outer] = None
            rulings.links += 1
        if (result := rulings._results.get(name, _UNKNOWN)) is _UNKNOWN:
            rulings._running = len(rulings._names)
            rulings._names.append(name)
            try:
                result = rulings._results[name] = rule(rulings, *arguments)
            finally:
                rulings._running = outer
            rulings.computed += 1
        return result

    return cast("Rule", kept)


class Rulings:
    """Reads the verdicts that hold between facts, for one reader.

    ``find`` returns the value of a fact, ``None`` if it is absent, or ``HIDDEN``.
    ``digest`` returns the digest of the claim that a value shows. Each fact is read once, until
    ``forget`` names it.
    """

    __slots__ = (
        "_dependants",
        "_digest",
        "_facts",
        "_find",
        "_names",
        "_results",
        "_running",
        "computed",
        "links",
    )

    def __init__(self, find: Callable[[str], Value | None], digest: Callable[[Value], str]) -> None:
        self._find = find
        self._digest = digest
        self._facts: dict[str, Value | None] = {}
        self._results: dict[Hashable, Any] = {}
        # The results that have read each fact or result, and the result that is being computed.
        # They are indexes into ``_names``, since no garbage collection visits a dict of numbers.
        self._dependants = defaultdict[Hashable, dict[int, None]](dict)
        self._running: int | None = None
        self._names: list[Hashable] = []
        self.computed = 0
        """The number of facts that were read and of results that were computed."""
        self.links = 0
        """The number of times that a result has read a fact or another result."""

    def fact(self, key: str) -> Value | None:
        """Return the value of a fact as it is stored."""
        if self._running is not None:
            self._dependants[key][self._running] = None
            self.links += 1
        if key not in self._facts:
            self._facts[key] = self._find(key)
            self.computed += 1
        return self._facts[key] or None

    def forget(self, keys: Collection[str]) -> None:
        """Drop some facts that have changed, and all results that depend on them."""
        for key in sorted(self._facts.keys() & keys):
            del self._facts[key]
            ended: list[Hashable] = [key]
            for name in ended:
                self._results.pop(name, None)
                ended += map(self._names.__getitem__, self._dependants.pop(name, ()))

    @remembered
    def _digest_of(self, key: str) -> str:
        return self._digest(self.fact(key) or {})

    @remembered
    def _wordings(self, key: str) -> Sequence[str]:
        """Return the digest of a fact's claim, and then those of its former wordings."""
        stored = (self.fact(key) or {}).get(JUDGED) or [{}]
        return self._digest_of(key), *stored[0].get(FORMER, ())

    def _ruling(self, key: str, other_key: str) -> Value | None:
        """Return the stored verdict that rules on the latest judged wordings of two facts."""
        own, other = self.fact(key), self.fact(other_key)
        if own is None or other is None or key == other_key or own.get("user") != other.get("user"):
            return None
        mine, theirs = self._wordings(key), self._wordings(other_key)
        here = _stored(own, other_key, mine, theirs)
        there = [*map(twin_of, _stored(other, key, theirs, mine))]
        trusts = own["trust"], other["trust"]
        twinned = {*map(_stated, here)} & {*map(_stated, there)}
        holding = [
            one
            for one in (*here, *there)
            if (one["relation"] == COMPATIBLE or _stated(one) in twinned)
            and allowed(one["relation"], one["trust"], *trusts) == one["relation"]
        ]

        def rank(one: Value) -> tuple[object, ...]:
            return -mine.index(one["own"]) - theirs.index(one["other"]), *_rank(one)

        return max(holding, key=rank, default=None)

    @remembered
    def between(self, key: str, other_key: str) -> Value | None:
        """Return the verdict that rules on two facts, as the first one sees it, or ``None``."""
        if (ruling := self._ruling(key, other_key)) is None:
            return None
        is_corrected = {
            REPLACES: ruling["own"] != self._digest_of(key),
            REPLACED_BY: ruling["other"] != self._digest_of(other_key),
        }
        if ruling["relation"] not in is_corrected and any(is_corrected.values()):
            return None
        if is_corrected.get(ruling["relation"]):
            ruling = {**ruling, "judge": CORRECTION, "version": ""}
        other = self.fact(other_key) or {}
        return {
            **{name: ruling[name] for name in _SHOWN},
            "fact_id": other_key,
            "claim": {name: item for name, item in other.items() if name not in _OF_FACT},
        }

    @remembered
    def _own_endings(self, key: str) -> Sequence[Value]:
        """Return the replacements that a fact stores, and whose newer facts are gone."""
        own, endings = self.fact(key) or {}, []
        stored = own.get(JUDGED, ())
        for other_key in sorted({one["fact_id"] for one in stored if _is_replacement(one)}):
            if other_key == key or self.between(key, other_key) or self._ruling(key, other_key):
                continue
            mine = self._wordings(key)
            on_pair = [one for one in stored if one["fact_id"] == other_key and one["own"] in mine]
            last = max(on_pair, key=lambda one: (-mine.index(one["own"]), _rank(one)), default=None)
            has_begun = any(_is_replacement(one) and EARLY not in one for one in on_pair)
            if last and has_begun and _is_replacement(last) and last["trust"] >= own["trust"]:
                endings += [_as_ending(last)] if self._has_lost_other(last) else []
        return tuple(endings)

    def _has_lost_other(self, verdict: Value) -> bool:
        """Return whether a verdict lacks its twin by a deletion or expiry, and not by an edit."""
        key = verdict["fact_id"]
        if (other := self.fact(key)) is None:
            return self._facts[key] is not HIDDEN
        is_added_anew: bool = other.get("created_at_us", 0) > verdict["recorded_at_us"]
        return is_added_anew or self._digest_of(key) == verdict["other"]

    def equals(self, key: str) -> list[str]:
        """Return the facts with which a fact is replaced: the same, and of at least its trust."""
        trust = (self.fact(key) or {}).get("trust", 0)
        return [one for one in self.others(key, SAME) if (self.fact(one) or {})["trust"] >= trust]

    @remembered
    def endings(self, key: str) -> Sequence[Value]:
        """Return the endings of a fact, or else those of the first of its ``equals`` with any."""
        found = map(self._own_endings, (key, *self.equals(key)))
        return next(filter(None, found), ())

    def _replacing(self, key: str) -> list[Value]:
        return [*self._rulings(key, REPLACED_BY), *self._own_endings(key)]

    def _is_copy(self, key: str, other_key: str) -> bool:
        """Return whether two facts have the same words, and one of them is of a conversation."""
        own, other = self.fact(key) or {}, self.fact(other_key) or {}
        is_told = "session" in own or "session" in other or "evidence" in own
        return key != other_key and is_told and own.get("text", key) == other.get("text")

    def outlasting(self, key: str, trust: int, *, corrects: bool) -> list[Replacement]:
        """Return the replacements that stay if an author of some trust rewords a fact.

        Changing 5 mg to 4 mg does not make 10 mg true again. A correction also leaves the fact
        outdated, and ends ``same``, so that its repetitions need replacements of their own. It
        replaces the copies of its former words that other messages have told.
        """
        kept = []
        for one in self._rulings(key, REPLACES):
            holds = corrects and one["claim"]["trust"] <= min(trust, one["trust"])
            kept.append(Replacement(key, one["fact_id"], CORRECTION, "", False, holds))
        for older in (key, *self.others(key, SAME)) if corrects else ():
            if (own := self._replacing(older)) and older != key:
                continue
            shared = [one for equal in self.equals(older) for one in self._replacing(equal)]
            if not (own or shared) and self._is_copy(older, key):
                kept.append(Replacement(key, older, CORRECTION, "", False, False))
            for one in own or shared:
                said = one["judge"], one["version"], "gone" in one
                holds = bool(own) and trust <= one["trust"]
                kept.append(Replacement(one["fact_id"], older, *said, holds))
        return kept

    def early(self, key: str, trust: int) -> list[Replacement]:
        """Return the early replacements by a fact that an author of some trust can state again."""
        older = {one["fact_id"] for one in (self.fact(key) or {}).get(JUDGED, ()) if EARLY in one}
        return [
            Replacement(key, one["fact_id"], one["judge"], one["version"], False, False)
            for one in self._rulings(key, REPLACES)
            if one["fact_id"] in older and one["claim"]["trust"] <= trust
        ]

    def lapsed(self, key: str) -> list[str]:
        """Return the facts on which a fact's verdicts have lapsed, once it has no room for more.

        Until then they stay, since the undo of a change of the other fact revives them.
        """
        others = {one["fact_id"] for one in (self.fact(key) or {}).get(JUDGED, ())}
        if len(others) < MOST_VERDICTS:
            return []
        others -= {one["fact_id"] for one in self.endings(key)}
        return [other for other in sorted(others) if not self.between(key, other)]

    def is_replaced(self, key: str) -> bool:
        """Return whether a fact is replaced, also by a fact that is gone."""
        return bool(self.others(key, REPLACED_BY) or self.endings(key))

    def _rulings(self, key: str, *relations: str) -> list[Value]:
        """Return the rulings on a fact with some twinned relations; no other fact is read."""
        stored = (self.fact(key) or {}).get(JUDGED, ())
        others = sorted({one["fact_id"] for one in stored if one["relation"] in relations})
        rulings = [one for other in others if (one := self.between(key, other))]
        # Readers that take only the first few must get the trusted ones.
        rulings.sort(key=lambda one: -one["claim"]["trust"])
        return [one for one in rulings if one["relation"] in relations and not self._waits(one)]

    def _waits(self, ruling: Value) -> bool:
        """Return whether a ruling is the replacement by a fact that has not begun."""
        other = self.fact(ruling["fact_id"]) or {}
        return _is_replacement(ruling) and UPCOMING in other[JUDGED][0]

    @remembered
    def others(self, key: str, relation: str) -> Sequence[str]:
        """Return the ids of the facts to which a fact has a relation other than ``compatible``."""
        return tuple([one["fact_id"] for one in self._rulings(key, relation)])

    @remembered
    def chain(self, key: str, relation: str, most: int = _LONGEST_CHAIN) -> Sequence[str]:
        """Return the facts that a relation leads to from a fact, step by step, nearest first."""
        visited, seen = [key], {key}
        for one in visited:
            if len(visited) >= most:
                break
            for other in self.others(one, relation):
                if other not in seen:
                    seen.add(other)
                    visited.append(other)
        return tuple(visited[1:])

    @remembered
    def holding(self, key: str) -> Sequence[str]:
        """Return the facts at the ends of the chains of replacements that begin at a fact."""
        return tuple([one for one in self.chain(key, REPLACED_BY) if not self.is_replaced(one)])

    def contradicting(self, key: str) -> list[str]:
        """Return the ids of the facts that conflict with a fact, and are not replaced."""
        return [one for one in self.others(key, CONFLICTS) if not self.is_replaced(one)]

    def rivals(self, key: str) -> list[str]:
        """Return the other facts of a fact's open conflicts: one rests while a side is replaced."""
        return [] if self.is_replaced(key) else self.contradicting(key)

    def heads_conflict(self, key: str) -> bool:
        """Return whether lists of conflicts show this fact, with its rivals.

        The later fact of a pair stands for their conflict, unless a still later one has both as
        rivals. So three facts that all contradict each other are one conflict.
        """
        rivals = self.rivals(key)
        later = [one for one in rivals if self._age(one) > self._age(key)]
        shown_later = {rival for one in later for rival in self.rivals(one)}
        return any(one not in later and one not in shown_later for one in rivals)

    def _age(self, key: str) -> tuple[int, str]:
        return began(self.fact(key) or {}), key

    def shown(self, key: str, fact: Value) -> Value:
        """Return the value of a fact with its rulings in place of its stored verdicts."""
        if JUDGED not in fact:
            return fact
        self._facts[key] = fact
        shown = {name: item for name, item in fact.items() if name != JUDGED}
        rivals = self.rivals(key)
        verdicts = [
            one
            for one in self._rulings(key, SAME, REPLACES, REPLACED_BY, CONFLICTS)
            if one["relation"] != CONFLICTS or one["fact_id"] in rivals
        ]
        verdicts += self.endings(key)
        if verdicts:
            shown[VERDICTS] = verdicts
        if rivals and self.heads_conflict(key):
            shown["heads_conflict"] = True
        return shown


_SHOWN: Final = ("relation", "judge", "version", "author", "region", "trust", "recorded_at_us")
_OF_FACT: Final = frozenset(
    {JUDGED, "authors", "contested", "claims", "tags", "metadata", "decision"}
)


def _rank(verdict: Value) -> tuple[int, int, str]:
    return verdict["trust"], verdict["order"], verdict["dot"]


def _is_replacement(verdict: Value) -> bool:
    return bool(verdict["relation"] == REPLACED_BY)


def _as_ending(verdict: Value) -> Value:
    """Return a stored verdict as readers see it. Its origin stands in for the missing claim."""
    claim = {name: verdict[name] for name in ("recorded_at_us", "trust", "dot")}
    return {**{name: verdict[name] for name in (*_SHOWN, "fact_id")}, "claim": claim, "gone": True}


def _stored(fact: Value, other_key: str, own: Sequence[str], other: Sequence[str]) -> list[Value]:
    """Return a fact's stored verdicts on another one that name some wordings of both."""
    return [
        one
        for one in fact.get(JUDGED, ())
        if one["fact_id"] == other_key and one["own"] in own and one["other"] in other
    ]


def _stated(verdict: Value) -> tuple[str, ...]:
    """Return what a verdict and its twin have in common."""
    return (
        verdict["relation"],
        verdict["judge"],
        verdict["version"],
        verdict["own"],
        verdict["other"],
    )
