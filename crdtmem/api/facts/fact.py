"""Defines ``Fact``, ``Claim`` and ``Verdict``: what callers get when they read a fact."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, replace
from functools import cache, partial
from typing import Any, Final, Self

from crdtmem.api.facts.kinds import stored_kind
from crdtmem.common.html_tables import Row, Tabular
from crdtmem.common.thawed import thawed
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.facts.verdicts import CONFLICTS, REPLACED_BY
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context, Observed

_LINES_SHOWN: Final = 20


def one_line(text: str) -> str:
    """Return a text without line breaks, so that a fact cannot look like several."""
    return " ".join(text.splitlines())


def listing(name: str, lines: Sequence[str]) -> str:
    """Return the representation of a list of facts, a line each, for notebooks and logs."""
    shown = [f"<{name}: {len(lines)}", *lines[:_LINES_SHOWN]]
    if len(lines) > _LINES_SHOWN:
        shown.append(f"and {len(lines) - _LINES_SHOWN} more")
    return "\n  ".join(shown) + ">"


def began_us(claim: Claim) -> int:
    """Return the time since which a claim holds, or else that at which it was stated."""
    return claim.valid_at_us or claim.created_at_us or claim.recorded_at_us


def by_beginning(claim: Claim) -> tuple[int, tuple[int, int]]:
    """Return a key that sorts claims by ``began_us``, and then by their time of writing."""
    return began_us(claim), claim.order


def has_ended(claim: Claim, now_us: int) -> bool:
    """Return whether the validity of a claim has ended before a time."""
    return claim.invalid_at_us is not None and claim.invalid_at_us < now_us


def is_ahead(claim: Claim, now_us: int = 0) -> bool:
    """Return whether a claim has not begun by a time; by default, when it was written."""
    return (claim.valid_at_us or 0) > max(now_us, claim.recorded_at_us)


def later_claims(fact: Fact) -> list[Claim]:
    """Return the claims that replace the shown one in their time, also if that is over."""
    later = [one for one in fact.claims if is_ahead(one, fact.valid_at_us or fact.recorded_at_us)]
    return sorted([one for one in later if one.trust >= fact.trust], key=by_beginning)


def period(claim: Claim) -> str:
    """Return ``until``, after the beginning of a claim that was written ahead of it."""
    return (f", from {as_text(began_us(claim))[:10]}" if is_ahead(claim) else "") + until(claim)


def until(claim: Claim, offset_us: int = 0) -> str:
    """Return the end of a claim's validity, to be added to a text; empty if it has none."""
    end_us = claim.invalid_at_us
    return "" if end_us is None else f", until {as_text(end_us + offset_us)[:10]}"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Claim(Tabular):
    """One author's statement of a fact. ``str(claim)`` is its text, or its three parts.

    The fields that an author states are those of ``Said``. Times are microseconds since 1970.
    """

    text: str | None = None
    subject: str | None = None
    predicate: str | None = None
    object: Any = None
    valid_at_us: int | None = None
    """Since when the claim is true."""
    invalid_at_us: int | None = None
    """Until when it is true."""
    user: str | None = None
    agent: str | None = None
    session: str | None = None
    run: str | None = None
    source: str | None = None
    instruction: tuple[str, str] | None = None
    """Name and version of the instruction that its author followed."""
    created_at_us: int | None = None
    """When the fact was first stated."""
    author: str = ""
    """The author of the session that wrote the claim."""
    region: str = ""
    """The region in which it was written."""
    recorded_at_us: int = 0
    """When this version was written, by the writer's clock."""
    trust: int = 0
    """The trust of the session that wrote it."""
    confidence: float | None = None
    evidence: tuple[str, ...] = ()
    about: tuple[str, ...] = ()
    """The persons whose data it is."""
    expires_at_us: int | None = None
    """When it expires; ``None`` without ``ttl_ms``. A fact shows the last of its equal claims."""
    dot: str = ""
    """The name of the write, by which ``Facts.resolve`` chooses this claim."""

    @property
    def scopes(self) -> dict[str, str]:
        """The user, agent, session and run that the claim belongs to."""
        named = {name: getattr(self, name) for name in ("user", "agent", "session", "run")}
        return {name: value for name, value in named.items() if value is not None}

    @property
    def order(self) -> tuple[int, int]:
        """A key that sorts claims by their time of writing.

        Claims of one transaction are in the order in which they were written. The key is no cursor
        for ``get_all``, which would skip facts.
        """
        return self.recorded_at_us, parse_dot(self.dot) or 0

    def __str__(self) -> str:
        text: object = self.text
        if type(text) is str:
            return text
        if text is not None:
            # A resolver such as ``keep_all`` puts a list in place of a contested text.
            return " / ".join(map(str, text)) if isinstance(text, list | tuple) else str(text)
        parts = (self.subject, self.predicate, self.object)
        return " ".join([str(part) for part in parts if part is not None])

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.describe()}>"

    def describe(self) -> str:
        """Return one line with the statement, its author and its time."""
        return one_line(f"{self} ({self.author or self.region or 'nobody'}, {self._times()})")

    def _rows(self) -> Iterator[Row]:
        yield self._row()

    def _row(self) -> Row:
        origin = {"author": self.author, "region": self.region, "time": self._times()}
        return {"fact": str(self), "user": self.user or "", **origin}

    def _times(self) -> str:
        """Return when the claim was written, and when it holds."""
        return as_text(self.recorded_at_us)[:16] + period(self)

    def as_value(self) -> dict[str, Any]:
        """Return the claim as a plain dict, without empty fields."""
        named = {item.name: getattr(self, item.name) for item in fields(self)}
        return {
            name: _plain(value)
            for name, value in named.items()
            # An object may be empty text; in all other fields that means "not given".
            if value not in (None, (), "") or (name == "object" and value is not None)
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Self:
        """Return the claim of a plain dict; unknown names are ignored."""
        kind: type = cls
        made: Self = _maker(kind)(value)
        return made


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """How a fact relates to another one, as ``Facts.relate`` or a judge has stated it.

    A verdict stores hashes of the claims, not their text; ``select`` and bridges show these under
    ``judged``. It is exported, imported, joined, moved and erased with its facts. A read sees it
    only if the read's scope includes both facts, or if it is a replacement by a fact that is gone.

    Undoing the author of the verdict or of either claim ends it, and restores any verdict that it
    overruled. Undoing the change or deletion that ended a verdict restores it, unless the verdict's
    trust exceeds the deletion's. At the limit of 64, the least trusted verdict is displaced first,
    then ``compatible`` ones, then the oldest.

    A ``compatible`` verdict counts towards the limit of its first fact only. A verdict that an undo
    restores has the undo's author.
    """

    relation: str
    """``"same"``, ``"replaces"``, ``"replaced_by"``, ``"conflicts"`` or ``"compatible"``."""
    fact_id: str
    """The id of the other fact."""
    claim: Claim
    """The claim of the other fact."""
    judge: str = ""
    """The name of the model or function that judged; empty if the author did."""
    version: str = ""
    """The version of that judge."""
    author: str = ""
    """The author of the session that wrote the verdict."""
    region: str = ""
    """The region in which it was written."""
    trust: int = 0
    """The trust of that session: a verdict of higher trust overrules this one."""
    recorded_at_us: int = 0
    """When it was written."""
    gone: bool = False
    """Whether the replacing fact was deleted or has expired; ``claim`` then has no statement."""

    def describe(self) -> str:
        """Return one line with the relation, the other claim and the judge."""
        by = self.judge or self.author or self.region
        other = "a fact that is gone" if self.gone else self.claim.describe()
        return f"{self.relation.replace('_', ' ')}: {other}, judged by {by}"

    def as_value(self) -> dict[str, Any]:
        """Return the verdict as a plain dict."""
        named = {item.name: getattr(self, item.name) for item in fields(self)}
        if not self.gone:
            del named["gone"]
        return {**named, "claim": self.claim.as_value()}

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Self:
        """Return the verdict of a plain dict; unknown names are ignored."""
        known = {name: item for name, item in value.items() if name in cls.__dataclass_fields__}
        known["claim"] = Claim.of(value["claim"])
        return cls(**known)


def _plain(value: Any) -> Any:
    if type(value) is tuple:
        return [item.as_value() if isinstance(item, Claim | Verdict) else item for item in value]
    return value


@cache
def _maker(kind: type) -> Callable[[Mapping[str, Any]], Any]:
    """Return ``Claim.of`` for a class, by the quickest way that suits the class."""
    own = fields(kind)
    is_plain = all("__slots__" in vars(one) for one in kind.__mro__ if is_dataclass(one))
    if not is_plain or hasattr(kind, "__post_init__"):
        return partial(_constructed, kind)
    names, unfrozen = frozenset([one.name for one in own]), thawed(kind)
    required = [one.name for one in own if one.default is one.default_factory is MISSING]

    def make(value: Mapping[str, Any]) -> Any:
        if not names.issuperset(value):
            value = {name: item for name, item in value.items() if name in names}
        for name in required:
            if name not in value:
                raise TypeError(f"a {kind.__name__} needs the field {name!r}")
        made = unfrozen(**value)
        for name, item in value.items():
            # An object may be any value, and so may be a list.
            if type(item) is list and name != "object":
                setattr(made, name, _frozen(name, item) if item else ())
        made.__class__ = kind
        return made

    return make


def _constructed(kind: type[Claim], value: Mapping[str, Any]) -> Claim:
    """Return ``Claim.of`` for a program's subclass that needs its constructor."""
    known = [(name, item) for name, item in value.items() if name in kind.__dataclass_fields__]
    return kind(**{name: _frozen(name, one) if type(one) is list else one for name, one in known})


def _frozen(name: str, value: list[Any]) -> Any:
    if name == "claims":
        return tuple([Claim.of(claim) for claim in value])
    if name == "verdicts":
        return tuple([Verdict.of(verdict) for verdict in value])
    return value if name == "object" else tuple(value)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Fact(Claim):
    """A fact: the claim that the space's policy picks, with labels and all competing claims."""

    id: str
    """The name of the fact within its space, the same in every region."""
    authors: tuple[str, ...] = ()
    """All authors who have stated the shown claim."""
    contested: bool = False
    """Whether another claim differs from the shown one."""
    claims: tuple[Claim, ...] = ()
    """All claims if there are several, also equal ones of other authors or sources; else empty."""
    tags: tuple[str, ...] = ()
    metadata: dict[str, Any] = field(default_factory=dict)
    decision: dict[str, Any] | None = None
    """How the last write was decided, with ``action`` and ``policy``; ``None`` for a plain add."""
    drifted: bool | None = None
    """Reads leave it ``None``: ``Facts.drift`` finds the facts of outdated instructions."""
    context: Context | None = None
    """What the replica had received when ``get`` or ``recall`` read the fact; else ``None``."""
    verdicts: tuple[Verdict, ...] = ()
    """The verdicts that relate it to other facts, without those that say ``compatible``."""
    heads_conflict: bool = False
    """Whether ``Facts.conflicts`` lists this fact for a conflict with its ``rivals``."""

    @property
    def kind(self) -> str:
        """The mark that gives the fact room in prompts: ``"always"``, ``"wish"`` or empty."""
        return stored_kind(self.metadata) or ""

    @property
    def rivals(self) -> dict[str, Claim]:
        """The claims of the other facts that conflict with this one, by the ids of those facts."""
        return self._related(CONFLICTS) if self.verdicts else {}

    @property
    def replaced_by(self) -> dict[str, Claim]:
        """The claims of the facts that replace this one, by id; empty claims if they are gone."""
        return self._related(REPLACED_BY) if self.verdicts else {}

    @property
    def _all_claims(self) -> tuple[Claim, ...]:
        return self.claims or (self,)

    def _related(self, relation: str) -> dict[str, Claim]:
        return {one.fact_id: one.claim for one in self.verdicts if one.relation == relation}

    def as_conflict(self) -> Fact:
        """Return the fact as ``Facts.conflicts`` does: contested, with its rivals among ``claims``.

        A fact without rivals is returned unchanged.
        """
        if not (rivals := self.rivals):
            return self
        claims = {claim.dot: claim for claim in (*claims_of(self), *rivals.values())}
        return replace(self, contested=True, claims=tuple(claims.values()))

    @property
    def observed(self) -> Observed:
        """A token for these claims: as ``expect`` it makes a write fail if they have changed."""
        dots = [parse_dot(claim.dot) for claim in self._all_claims]
        return Observed([dot for dot in dots if dot is not None])

    def as_value(self) -> dict[str, Any]:
        """Return the fact as a plain dict without empty fields, with tokens as text."""
        value = Claim.as_value(self)
        value["contested"] = self.contested
        value["observed"] = str(self.observed)
        if self.context is not None:
            value["context"] = str(self.context)
        if self.kind:
            value["kind"] = self.kind
        if not self.metadata:
            del value["metadata"]
        if not self.heads_conflict:
            del value["heads_conflict"]
        return value

    def describe(self) -> str:
        """Return one line: the statement, its authors and time, and if contested or outdated."""
        line = f"{self} ({', '.join(self.authors) or self.region or 'nobody'}"
        line += f", {self._times()})"
        if self.replaced_by:
            line += ", outdated"
        return one_line(f"{line}, contested" if self.contested or self.rivals else line)

    def _rows(self) -> Iterator[Row]:
        """Yield a row for the shown claim, and one for each claim that competes with it."""
        whole = self.as_conflict()
        states = {"outdated": self.replaced_by, "contested": whole.contested}
        state = ", ".join(name for name, holds in states.items() if holds)
        authors = ", ".join(self.authors) or self.author
        yield {**self._row(), "author": authors, "state": state, "id": self.id}
        for claim in whole.claims if whole.contested else ():
            if claim.dot != self.dot:
                yield {**claim._row(), "state": "other claim"}


def distinct(facts: Iterable[Fact]) -> list[Fact]:
    """Return one fact for each id: the last that was given, in the place of the first."""
    return [*{fact.id: fact for fact in facts}.values()]


def claims_of(fact: Fact) -> tuple[Claim, ...]:
    """Return all claims of a fact, each a plain ``Claim``."""
    return fact.claims or (Claim.of(fact.as_value()),)
