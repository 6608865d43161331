"""Results of recall, and the text for a prompt that is built from them.

Facts are added in the order of their scores until the budget of tokens is used up, one line each
with author and date. If the best answer is larger than the budget, it is cut. Any other answer that
does not fit is skipped and counted, and shorter ones may follow. The text never exceeds the budget,
as the caller counts tokens. It names the context that it was made from.

A fact that a better answer replaces is left out. If it is itself the better answer, the question
asks for the past: then it stands in brackets behind the fact that holds now. Of facts that a
verdict calls the same, the most trusted stands for all. Facts that conflict by a verdict share a
line; if that does not fit, the first one is marked as contested.

Events of a stream may follow the facts, the oldest first. They get at most half of the budget, and
the older ones are left out, as are those that an undo event among them takes back.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, Final, cast, overload

from crdtmem.api.facts.fact import Claim, Fact, listing, one_line, until
from crdtmem.api.taken_back import without_undone
from crdtmem.crdt.codec import plain
from crdtmem.crdt.streams.event import Event
from crdtmem.crdt.timestamps import as_text
from crdtmem.crdt.verdicts import CONFLICTS, SAME
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue

_LETTERS_PER_TOKEN: Final = 4
_RELEVANCE: Final = ("lexical", "semantic", "neighbours", "verdict")
"""The parts of a score that relate a text to the question."""
_QUOTED_LETTERS: Final = 300
_MOST_QUOTED: Final = 3
"""The most rivals, and the most replaced facts, in the line of a fact."""
_ONE_STATEMENT_LETTERS: Final = 300
"""A longer text says more than the thing that was replaced, so it stays, marked as outdated."""


@dataclass(frozen=True, slots=True, repr=False)
class Recollection:
    """One hit of ``Facts.recall``: a fact that answers the question, with its score."""

    fact: Fact
    """The fact."""
    score: float
    """How well it answers; higher is better."""
    parts: dict[str, float]
    """The shares that add up to the score, by name, such as ``lexical`` and ``semantic``."""
    dot: str
    """Names the claim that matched; in a contested fact it may differ from the shown one."""
    instead_of: str = ""
    """The id of an earlier fact among the hits that this one replaces, or empty."""

    @property
    def weak(self) -> bool:
        """Whether neither words, meaning, neighbours nor a verdict relate it to the question."""
        # Rounded, because the sum of decimal fractions may miss 0.
        return round(sum(self.parts.get(name, 0) for name in _RELEVANCE), 6) <= 0

    def __repr__(self) -> str:
        return f"<Recollection {self.describe()}>"

    def describe(self) -> str:
        """Return one line of text: the score and the fact."""
        line = f"{self.score:.3f} {self.fact.describe()}"
        return f"{line}, weak" if self.weak else line

    def as_value(self) -> dict[str, Any]:
        """Return the hit as a plain dict."""
        return {
            "score": self.score,
            "weak": self.weak,
            "parts": self.parts,
            "dot": self.dot,
            "fact": self.fact.as_value(),
            "instead_of": self.instead_of,
        }


@dataclass(frozen=True, slots=True, repr=False)
class Recalled:
    """The result of ``Facts.recall``; it can be iterated over and indexed like a list of hits."""

    hits: list[Recollection]
    """The answers, the best first."""
    context: Context | None
    """What the index covered; ``None`` while it is behind.

    Equal contexts, questions and models give equal answers at every node.
    """
    behind: int
    """The number of facts that the index still lacks, and so could not find."""
    model: str
    """The name of the embedding model."""

    def __iter__(self) -> Iterator[Recollection]:
        """Iterate over the hits."""
        return iter(self.hits)

    def __len__(self) -> int:
        return len(self.hits)

    @overload
    def __getitem__(self, at: int) -> Recollection: ...

    @overload
    def __getitem__(self, at: slice) -> list[Recollection]: ...

    def __getitem__(self, at: int | slice) -> Recollection | list[Recollection]:
        return self.hits[at]

    def __repr__(self) -> str:
        return listing("Recalled", [hit.describe() for hit in self.hits])

    def as_value(self) -> dict[str, Any]:
        """Return the answers as a plain dict."""
        return {
            "hits": [hit.as_value() for hit in self.hits],
            "context": None if self.context is None else str(self.context),
            "behind": self.behind,
            "model": self.model,
        }


@dataclass(frozen=True, slots=True)
class Assembled:
    """The result of ``Facts.assemble``: a text for a prompt. ``str()`` of it is that text."""

    text: str
    """One line per fact and event, each with its authors and date."""
    tokens: int
    """The size of the text, as ``count_tokens`` counts it."""
    facts: list[Fact]
    """The facts in the text, in their order."""
    context: Context | None
    """The context that the facts were recalled from: see ``Recalled.context``."""
    skipped: int = 0
    """The number of answers that did not fit into the budget."""
    cut: bool = False
    """Whether the best answer was shortened to fit."""
    events: list[Event] = field(default_factory=list)
    """The events in the text, the oldest first."""

    def __str__(self) -> str:
        return self.text

    def as_value(self) -> dict[str, Any]:
        """Return the text, its facts, events if there are any, and its context as a plain dict."""
        events = {"events": [event.as_value() for event in self.events]} if self.events else {}
        return {
            "text": self.text,
            "tokens": self.tokens,
            "facts": [fact.as_value() for fact in self.facts],
            "context": None if self.context is None else str(self.context),
            "skipped": self.skipped,
            "cut": self.cut,
            **events,
        }


def about_tokens(text: str) -> int:
    """Return the approximate number of tokens in a text: one for every four letters."""
    return -(-len(text) // _LETTERS_PER_TOKEN)


def assembled(
    recalled: Recalled,
    budget_tokens: int,
    count: Callable[[str], int],
    events: Sequence[Event] = (),
) -> Assembled:
    """Return the best answers that fit the budget, and the last events that fit half of it.

    Raises ``InvalidValue`` for a budget below 1, and if ``count`` returns no number.
    """
    budget_tokens = plain(budget_tokens)
    if type(budget_tokens) is not int or budget_tokens <= 0:
        raise InvalidValue(f"a budget of {budget_tokens!r:.20} tokens", hint="pass a number")
    count = _checked(count)
    lines: list[str] = []
    facts: list[Fact] = []
    events = without_undone(events)
    recent = _recent_event_lines(events, budget_tokens // 2, count)
    tokens, cut = count("\n".join(recent)) if recent else 0, False

    def size_with(*above: str) -> int:
        # The whole text is counted, since a tokenizer may join the ends of two lines.
        return count("\n".join((*above, *recent)))

    hits, former = _resolve_superseded_hits(recalled.hits)
    admitted, quoted = {hit.fact.id for hit in recalled.hits}, set[str]()
    for hit in hits:
        fact = hit.fact
        if fact.id in quoted:
            continue
        # A rival that the question's filter excludes is no hit, and must not be quoted either.
        rivals = dict([one for one in fact.rivals.items() if one[0] in admitted][:_MOST_QUOTED])
        said, before = one_line(str(fact)), former.get(fact.id, ())
        line = f"- {said} ({_notes(fact, rivals.values(), before)})"
        if (size := size_with(*lines, line)) > budget_tokens and rivals:
            rivals, line = {}, f"- {said} ({_notes(fact, (), before)})"
            size = size_with(*lines, line)
        if size > budget_tokens and hit is hits[0]:
            line = _cut(said, f" ({_notes(fact, (), before)})", budget_tokens, size_with)
            size, cut = size_with(line), bool(line)
        if line and size <= budget_tokens:
            lines.append(line)
            facts.append(fact)
            tokens = size
            quoted.update(
                [name for name, one in rivals.items() if len(str(one)) <= _QUOTED_LETTERS]
            )
    skipped = len({hit.fact.id for hit in hits} - quoted - {fact.id for fact in facts})
    text = "\n".join((*lines, *recent))
    shown = list(events[len(events) - len(recent) :])
    return Assembled(text, tokens, facts, recalled.context, skipped, cut, shown)


def _resolve_superseded_hits(
    hits: Sequence[Recollection],
) -> tuple[list[Recollection], dict[str, list[Fact]]]:
    """Replace each hit by the hit that supersedes it, if that is among the hits too.

    Returns the remaining hits, and the superseded facts by the id of the hit that remains of them.
    These are only facts that ranked above that hit, which then takes over their rank.
    """
    places = {hit.fact.id: at for at, hit in enumerate(hits)}
    replacing = _replacements({hit.fact.id: hit for hit in hits})
    former: dict[str, list[Fact]] = {}
    kept: dict[str, Recollection] = {}
    for at, first in enumerate(hits):
        hit, passed = first, {first.fact.id}
        while (newer := replacing.get(hit.fact.id)) is not None and newer.fact.id not in passed:
            hit = newer
            passed.add(hit.fact.id)
        later = hit.fact.id
        if newer is not None:
            # Facts that replace each other in a circle all stay.
            hit, later = first, replacing[first.fact.id].fact.id
        if places[later] > at and len(former.setdefault(later, [])) < _MOST_QUOTED:
            former[later].append(first.fact)
        kept.setdefault(hit.fact.id, hit)
    return _most_trusted_first(kept), former


def _replacements(hits: dict[str, Recollection]) -> dict[str, Recollection]:
    """Return the hit that supersedes each hit: by a verdict, or else by the guess of recall."""
    replacing = {hit.instead_of: hit for hit in reversed(hits.values()) if hit.instead_of in hits}
    for name, hit in hits.items():
        equals = [one.fact_id for one in hit.fact.verdicts if one.relation == SAME]
        facts = [hits[one].fact for one in (name, *equals) if one in hits]
        newer = [one for fact in facts if fact.trust >= hit.fact.trust for one in fact.replaced_by]
        if hit.fact.verdicts and len(str(hit.fact)) > _ONE_STATEMENT_LETTERS:
            replacing.pop(name, None)
        elif found := [hits[one] for one in newer if one in hits and one != name]:
            replacing.setdefault(name, found[0])
    return replacing


def _most_trusted_first(hits: dict[str, Recollection]) -> list[Recollection]:
    """Give the rank of each hit to the most trusted among it, its equals and its rivals.

    Of hits that are the same, only the first stays.
    """
    kept: dict[str, Recollection] = {}
    repeated: set[str] = set()
    for hit in hits.values():
        if hit.fact.id in repeated:
            continue
        related = [one.fact_id for one in hit.fact.verdicts if one.relation in (SAME, CONFLICTS)]
        group = [hit, *[hits[name] for name in related if name in hits and name not in repeated]]
        for one in (max(group, key=lambda one: one.fact.trust), hit):
            if one.fact.id not in repeated:
                kept.setdefault(one.fact.id, one)
                repeated.update([v.fact_id for v in one.fact.verdicts if v.relation == SAME])
    return list(kept.values())


def _notes(fact: Fact, rivals: Collection[Claim], before: Sequence[Fact]) -> str:
    """Return the brackets behind a fact: its origin and state, its rivals, and what it replaced."""
    notes = [_provenance_text(fact)]
    if len(rivals) < len(fact.rivals) and not fact.contested:
        notes[0] += ", contested"
    if fact.replaced_by:
        notes[0] += ", outdated"
    for claim in rivals:
        said = str(claim)
        said = said if len(said) <= _QUOTED_LETTERS else f"{said[:_QUOTED_LETTERS]}…"
        notes.append(f"contradicted by: {said}, {_origin_text(claim, (claim.author,))}")
    notes += [f"before: {one}, {_provenance_text(one)}" for one in before]
    return one_line("; ".join(notes))


def _origin_text(claim: Claim, authors: Sequence[str]) -> str:
    """Return the authors and the dates of a claim."""
    when = as_text(claim.valid_at_us or claim.created_at_us or claim.recorded_at_us)[:10]
    return ", ".join((*filter(None, authors), when + until(claim)))


def _provenance_text(fact: Fact) -> str:
    """Return a line with a fact's authors, its dates, and ``contested`` if its claims differ."""
    contested = ", contested" if fact.contested else ""
    return one_line(_origin_text(fact, fact.authors) + contested)


def _recent_event_lines(
    events: Sequence[Event], budget_tokens: int, count: Callable[[str], int]
) -> list[str]:
    """Return the lines of the last events that fit the budget, the oldest first."""
    lines: list[str] = []
    for event in reversed(events):
        value = event.value
        said = (
            value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
        )
        origin = ", ".join(filter(None, (event.kind, event.author, as_text(event.at_us)[:10])))
        line = f"- {one_line(said)} ({one_line(origin)})"
        if count("\n".join((line, *lines))) > budget_tokens:
            break
        lines.insert(0, line)
    return lines


def _checked(count: Callable[[str], int]) -> Callable[[str], int]:
    """Return ``count``, but raise ``InvalidValue`` where it returns the tokens themselves."""

    def tokens(text: str) -> int:
        size: Any = count(text)
        if not isinstance(size, Real):
            raise InvalidValue(
                f"count_tokens returned a {type(size).__name__}, not a number",
                hint="return the length: lambda text: len(encoding.encode(text))",
            )
        return cast("int", size)

    return tokens


def _cut(text: str, origin: str, budget_tokens: int, count: Callable[[str], int]) -> str:
    """Return the longest beginning of a text that fits as a line; empty text if none does."""
    fits, too_long = 0, len(text)
    while too_long - fits > 1:
        middle = (fits + too_long) // 2
        if count(f"- {text[:middle]}…{origin}") <= budget_tokens:
            fits = middle
        else:
            too_long = middle
    return f"- {text[:fits]}…{origin}" if fits else ""
