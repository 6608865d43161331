"""A model of facts, as simple as possible, to compare the real implementation with.

The real verbs use a datatype, a table, a clock, a log and an index. The model uses one list of
everything that was ever written, as *words* in the order of writing. A word concerns one part of
one fact, and names the words that it replaces. Each region has joined some of the words, always
with those that they depend on. A word *holds* in a region if the region has joined it, has joined
no word that replaces it, and it has not expired.

Invariants: no word is ever changed or removed; what a region shows depends only on the words that
it has joined and on the time.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import Any, NamedTuple

Identity = tuple[str, str, str, int]
"""A user, or nobody (empty); ``key`` or ``text``; which; and the number among that text's facts."""


class Speaker(NamedTuple):
    """An author, with a level of trust."""

    name: str
    trust: int


class Refused(Exception):
    """The model's refusal of a verb, with the code of the expected error."""


@dataclass(frozen=True)
class Word:
    """One written part of a fact. ``value`` is ``None`` if it only ends other words."""

    number: int
    at_us: int
    region: str
    speaker: Speaker
    fact: Identity
    part: str
    value: Any = None
    ends: frozenset[int] = frozenset()
    expires_at_us: int | None = None


def statement(claim: Mapping[str, Any]) -> Any:
    """Return what a claim states, for comparison: its text without a final dot, and its start."""
    return claim["text"].rstrip("."), claim.get("valid_at_us")


def _source(word: Word) -> str | None:
    return word.value.get("source")


def _value(claim: Mapping[str, Any]) -> str:
    return claim["text"].lower().rstrip(".")


def _last(expiries: list[int | None]) -> int | None:
    return None if None in expiries else max(filter(None, expiries))


def _is_earlier(claim: Mapping[str, Any], word: Word) -> bool:
    """Return whether a claim begins before another; the tests' dates precede all writes."""
    if "valid_at_us" not in claim:
        return False
    if "valid_at_us" not in word.value:
        return _value(claim) != _value(word.value)
    return claim["valid_at_us"] < word.value["valid_at_us"]


def _jointly(shown: Word, claims: list[Word]) -> dict[str, Any]:
    """Return the source and the expiry of a fact: the last of its equal claims of one trust."""
    peers = [
        word
        for word in claims
        if statement(word.value) == statement(shown.value)
        if word.speaker.trust == shown.speaker.trust
    ]
    return {
        "source": next(filter(None, map(_source, peers[::-1])), None),
        "expires_at_us": _last([word.expires_at_us for word in peers]),
    }


def _has_text(word: Word, text: str) -> bool:
    return _value(word.value) == text


@dataclass
class Model:
    """All words, and which of them each region has joined."""

    regions: tuple[str, ...]
    now_us: int = 0
    words: list[Word] = field(default_factory=list)
    heard: dict[str, set[int]] = field(init=False)

    def __post_init__(self) -> None:
        self.heard = {region: set() for region in self.regions}

    def hear(self, region: str, other: str) -> None:
        """Let a region join everything that another one has joined."""
        self.heard[region] |= self.heard[other]

    # ------------------------------------------------------------------ what holds

    def holding(self, region: str, fact: Identity, part: str) -> list[Word]:
        """Return the words that hold for one part of a fact, in the order of writing."""
        heard = [word for word in self.words if word.number in self.heard[region]]
        ended = {number for word in heard for number in word.ends}
        return [
            word
            for word in heard
            if (word.fact, word.part) == (fact, part)
            and word.value is not None
            and word.number not in ended
            and (word.expires_at_us is None or word.expires_at_us > self.now_us)
        ]

    def claims(self, region: str, fact: Identity) -> list[Word]:
        """Return the claims of a fact that hold in a region."""
        return self.holding(region, fact, "claim")

    def shown(self, region: str, fact: Identity) -> Word | None:
        """Return the claim that a reader sees: the last of the most trusted, unless outdated."""
        claims = self.claims(region, fact)
        trust = max([word.speaker.trust for word in claims], default=0)
        claims = [word for word in claims if word.speaker.trust == trust]
        since_us = max([word.value.get("valid_at_us", 0) for word in claims], default=0)
        present = [word for word in claims if word.value.get("valid_at_us", since_us) == since_us]
        return present[-1] if present else None

    def labels(self, region: str, fact: Identity) -> dict[str, Any]:
        """Return the labels of a fact: of several values the most trusted, then the last."""
        found: dict[str, Any] = {}
        heard = self.heard[region]
        parts = {word.part for word in self.words if word.fact == fact and word.number in heard}
        for part in sorted(parts - {"claim"}):
            ordered = (lambda w: w.number) if part == "decision" else _trust_then_time
            if words := self.holding(region, fact, part):
                found[part] = max(words, key=ordered).value
        return found

    def facts(self, region: str) -> list[Identity]:
        """Return the facts that a region shows, the last written first."""
        shown = [self.shown(region, fact) for fact in {word.fact for word in self.words}]
        words = sorted((word for word in shown if word is not None), key=lambda word: -word.number)
        return [word.fact for word in words]

    def view(self, region: str, fact: Identity) -> dict[str, Any] | None:
        """Return a fact as a reader sees it; ``None`` if it has no claim."""
        shown = self.shown(region, fact)
        if shown is None:
            return None
        claims, labels = self.claims(region, fact), self.labels(region, fact)
        same = [word for word in claims if statement(word.value) == statement(shown.value)]
        return {
            **{name: said for name, said in shown.value.items() if name != "evidence"},
            "user": fact[0] or None,
            "author": shown.speaker.name,
            "trust": shown.speaker.trust,
            "region": shown.region,
            "recorded_at_us": shown.at_us,
            **_jointly(shown, claims),
            "authors": sorted({word.speaker.name for word in same}),
            "contested": len(same) < len(claims),
            "claims": sorted(word.at_us for word in claims),
            "tags": [part[4:] for part in labels if part.startswith("tag:")],
            "metadata": {p[9:]: labels[p] for p in labels if p.startswith("metadata:")},
            "decision": labels.get("decision"),
        }

    def fact_for(self, region: str, user: str, text: str) -> Identity:
        """Return the fact that shows a text, or else a free one; they are tried four at a time."""
        for first in count(0, 4):
            facts = [(user, "text", text, number) for number in range(first, first + 4)]
            shown = {fact: self.shown(region, fact) for fact in facts}
            found = [fact for fact, word in shown.items() if word and _has_text(word, text)]
            if found := found or [fact for fact in facts if shown[fact] is None]:
                return found[0]
        raise AssertionError

    # ------------------------------------------------------------------ the verbs

    def add(
        self,
        region: str,
        speaker: Speaker,
        fact: Identity,
        claim: dict[str, Any],
        labels: Mapping[str, Any],
        expires_at_us: int | None,
    ) -> str:
        """Add a fact; return the expected outcome."""
        say = _Saying(self, region, speaker, fact)
        held, shown = self.claims(region, fact), self.shown(region, fact)
        if shown is None:
            # A new fact has nothing of an old one that went by the same name.
            for part in self.labels(region, fact):
                say.end(part, self.holding(region, fact, part))
            say.claim({**claim, "created_at_us": self.now_us}, (), expires_at_us)
            say.label(labels)
            return "add"
        # A statement about an earlier time leaves the later claims, or is not stored at all.
        later = [word for word in held if _is_earlier(claim, word)]
        if any("valid_at_us" in w.value and w.speaker.trust >= speaker.trust for w in later):
            return "noop"
        if fact[1] == "text":
            # Without a key, no other statement is replaced.
            held = [word for word in held if _has_text(word, fact[2])]
        # What is left out counts as said, but for how sure one is: who says less of the same
        # takes nothing away.
        known = [w for w in held if statement({**w.value, **claim}) == statement(w.value)]
        if "valid_at_us" not in claim:
            last_us = max([word.value.get("valid_at_us", 0) for word in held], default=0)
            known = [word for word in known if word.value.get("valid_at_us", last_us) == last_us]
        if known:
            own = [word for word in known if word.speaker.name == speaker.name]
            said = max(own or known, key=_trust_then_time)
            given, claim = claim, {**_as_said_by(speaker, said), **claim}
        same = [word for word in held if statement(word.value) == statement(claim)]
        if known and "source" not in given:
            claim.pop("source", None)
        action = "noop" if known else "update"
        claim = {**claim, "created_at_us": shown.value["created_at_us"]}
        seen = [word for word in same or held if not _is_earlier(claim, word)]
        if say.repeats(claim, seen, expires_at_us, labels):
            return "noop"
        say.claim(claim, seen, expires_at_us)
        say.label({**labels, "decision": action})
        return action

    def retract(self, region: str, speaker: Speaker, fact: Identity) -> str:
        """Retract a fact: write that it no longer holds."""
        if not self.claims(region, fact):
            return "noop"
        self.delete(region, speaker, fact)
        _Saying(self, region, speaker, fact).label({"decision": "delete"})
        return "update" if self.claims(region, fact) else "delete"

    def delete(
        self,
        region: str,
        speaker: Speaker,
        fact: Identity,
        expect: frozenset[int] | None = None,
    ) -> None:
        """Delete the claims that the author has enough trust for; the labels stay, unseen."""
        claims = self._expected(region, fact, expect)
        gone = [word for word in claims if word.speaker.trust <= speaker.trust]
        if not gone:
            raise Refused("condition_failed")
        say = _Saying(self, region, speaker, fact)
        say.end("claim", gone)
        if len(gone) == len(claims):
            say.label({"decision": None})

    def update(
        self,
        region: str,
        speaker: Speaker,
        fact: Identity,
        changes: Mapping[str, Any],
        labels: Mapping[str, Any],
        expires_at_us: int | None = None,
        expect: frozenset[int] | None = None,
    ) -> None:
        """Change fields of the shown claim. ``expect``: only if exactly these words hold."""
        claims, shown = self._expected(region, fact, expect), self.shown(region, fact)
        assert shown is not None
        say = _Saying(self, region, speaker, fact, revises=True)
        if changes or expires_at_us is not None:
            joint = _jointly(shown, claims)
            until_us = joint["expires_at_us"] if expires_at_us is None else expires_at_us
            claim = {**_as_said_by(speaker, shown), "source": joint["source"], **changes}
            if say.repeats(claim, claims, until_us, labels):
                return
            say.claim(claim, claims, until_us, ends_fact=expires_at_us is not None)
        elif say.labels_stand(labels):
            return
        say.label(labels)

    def resolve(
        self,
        region: str,
        speaker: Speaker,
        fact: Identity,
        chosen: Word | None,
        changes: Mapping[str, Any],
    ) -> None:
        """Replace all claims by one of them, or by a new one."""
        claims = self._expected(region, fact, None)
        base = chosen or self.shown(region, fact)
        assert base is not None
        say = _Saying(self, region, speaker, fact, revises=True)
        evidence = tuple(word.number for word in claims)
        joint = _jointly(base, [base] if chosen else claims)
        claim = {**_as_said_by(speaker, base), "source": joint["source"], **changes}
        claim["evidence"] = evidence
        if not say.repeats(claim, claims, joint["expires_at_us"], {}):
            say.claim(claim, claims, joint["expires_at_us"])

    def delete_source(self, region: str, speaker: Speaker, user: str, source: str) -> None:
        """Delete one source's claims of a user's facts."""
        for fact in [one for one in self.facts(region) if one[0] == user]:
            claims = self.claims(region, fact)
            own = [word for word in claims if _source(word) == source]
            if gone := [word for word in own if word.speaker.trust <= speaker.trust]:
                if gone == claims:
                    self.delete(region, speaker, fact)
                else:
                    _Saying(self, region, speaker, fact).end("claim", gone)

    def _expected(self, region: str, fact: Identity, expect: frozenset[int] | None) -> list[Word]:
        claims = self.claims(region, fact)
        if not claims:
            raise Refused("unknown_name")
        if expect is not None and expect != {word.number for word in claims}:
            raise Refused("condition_failed")
        return claims


class _Saying:
    """One author's write to a fact, in one region."""

    def __init__(
        self, model: Model, region: str, speaker: Speaker, fact: Identity, *, revises: bool = False
    ) -> None:
        self._revises = revises
        self._model = model
        self._region = region
        self._speaker = speaker
        self._fact = fact

    def _say(self, part: str, value: Any, ends: Iterable[Word], until_us: int | None) -> None:
        model, number = self._model, len(self._model.words)
        ended = frozenset(word.number for word in ends)
        who = (self._region, self._speaker, self._fact)
        model.words.append(Word(number, model.now_us, *who, part, value, ended, until_us))
        model.heard[self._region].add(number)

    def end(self, part: str, ends: Iterable[Word]) -> None:
        """End words without a new value."""
        self._say(part, None, ends, None)

    def claim(
        self, claim: Any, seen: Iterable[Word], until_us: int | None, *, ends_fact: bool = False
    ) -> None:
        """Write a claim that replaces the observed ones, as far as the author's trust allows.

        Equal claims of other authors and sources stay; with ``ends_fact`` only if they expire in
        time. Each other source of a replaced value that the claim continues gets a copy.
        """
        longer = [
            word
            for word in (seen if ends_fact else ())
            if word.speaker.trust <= self._speaker.trust
            and (word.expires_at_us is None or word.expires_at_us > until_us)
        ]
        ended, own = self._ended(claim, seen), claim.get("source")
        staying = [word for word in self._equal(claim) if word not in ended]
        values = [_value(w.value) for w in (*staying, *ended[::-1]) if _source(w) == own]
        if not self._revises or _value(claim) in values:
            values = [_value(claim)]
        continued = [word for word in ended[::-1] if _value(word.value) in values[:1]]
        outlasted = []
        for source in dict.fromkeys(map(_source, continued)):
            words = [word for word in continued if _source(word) == source]
            if source != own and source in map(_source, staying):
                continue
            if source == own or all(word.speaker.trust < self._speaker.trust for word in words):
                outlasted += words
            else:
                self._say("claim", {**claim, "source": source}, (), self._until(until_us, words))
        self._say("claim", claim, ended + longer, self._until(until_us, outlasted))

    def _until(self, until_us: int | None, outlasted: list[Word]) -> int | None:
        return _last([until_us, *[word.expires_at_us for word in outlasted if not self._revises]])

    def _equal(self, claim: Any) -> list[Word]:
        claims = self._model.claims(self._region, self._fact)
        return [word for word in claims if statement(word.value) == statement(claim)]

    def _ended(self, claim: Any, seen: Iterable[Word]) -> list[Word]:
        speaker, equal, own = self._speaker, self._equal(claim), claim.get("source")
        staying = [word for word in equal if word.speaker.name != speaker.name]
        if not self._revises or own in map(_source, equal):
            ranked = sorted(equal, key=lambda w: (w.speaker.trust, w.expires_at_us or inf))
            staying += {_source(word): word for word in ranked if _source(word) != own}.values()
        return [w for w in seen if w.speaker.trust <= speaker.trust and w not in staying]

    def repeats(
        self, claim: Any, seen: Iterable[Word], until_us: int | None, labels: Mapping[str, Any]
    ) -> bool:
        """Return whether the speaker's own claim says all of this, so that nothing is written."""
        own = [
            word
            for word in self._model.claims(self._region, self._fact)
            if word.speaker.name == self._speaker.name
            and word.speaker.trust >= self._speaker.trust
            and word.expires_at_us is None
            and _undated(word.value) == _undated(claim)
        ]
        if until_us is not None or not own or not self.labels_stand(labels):
            return False
        return {word.number for word in self._ended(claim, seen)} <= {own[0].number}

    def labels_stand(self, labels: Mapping[str, Any]) -> bool:
        """Return whether each label has this value, with at least the speaker's trust."""
        for part, value in labels.items():
            held = self._model.holding(self._region, self._fact, part)
            if value is None or len(held) != 1:
                if value is not None or held:
                    return False
            elif held[0].value != value or held[0].speaker.trust < self._speaker.trust:
                return False
        return True

    def label(self, labels: Mapping[str, Any]) -> None:
        """Set labels, or remove them with ``None``, as far as the author's trust allows."""
        for part, value in labels.items():
            held = self._model.holding(self._region, self._fact, part)
            ends = [word for word in held if word.speaker.trust <= self._speaker.trust]
            self._say(part, value, ends, None)


def _as_said_by(speaker: Speaker, word: Word) -> dict[str, Any]:
    """Return a claim as another author would repeat it, without the first author's confidence."""
    own = word.speaker.name == speaker.name
    return dict(word.value) if own else {**word.value, "confidence": None}


def _undated(claim: Mapping[str, Any]) -> dict[str, Any]:
    return {n: v for n, v in claim.items() if n != "created_at_us" and v not in (None, ())}


def _trust_then_time(word: Word) -> tuple[int, int]:
    return word.speaker.trust, word.number
