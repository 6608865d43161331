"""Defines the results of ``Facts.recall``: hits, each a fact with its score."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any, Final, cast, overload

from crdtmem.api.facts.fact import Fact, listing
from crdtmem.api.facts.shared_fact import own_fact
from crdtmem.common.html_tables import Row, Tabular, table
from crdtmem.common.thawed import thawed
from crdtmem.crdt.entries import dot_text
from crdtmem.crdt.version_vector import Context

if TYPE_CHECKING:
    from crdtmem.api.facts.search_query import RecallHit, RecallPage

MILLION: Final = 1_000_000


class _Unread(Tabular):
    """Fills the slots ``fact`` and ``parts`` at their first use, from a hit and its context."""

    __slots__ = ("_stored",)
    _stored: tuple[RecallHit, Context | None]

    if not TYPE_CHECKING:  # A type checker would accept every misspelled attribute.

        def __getattr__(self, name: str) -> Any:
            if name not in ("fact", "parts"):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            hit, context = self._stored
            if name == "fact":
                value = own_fact(hit.id, hit.fact, context)
            else:
                value = {part: share / MILLION for part, share in hit.parts.items() if share}
            object.__setattr__(self, name, value)
            return value


@dataclass(frozen=True, slots=True, repr=False)
class Recollection(_Unread):
    """One hit of ``Facts.recall``: a fact that answers the question, with its score.

    A hit is not weak if it has two fifths of a short question's words (about two of a long one's),
    if its similarity exceeds the model's floor, or by a mix of both. The floor is about three
    standard deviations above the similarity of unrelated texts, or four for ``multilingual``
    outside English. A process calibrates a custom model or service by embedding 36 fixed sentences.

    A hit is not weak either if its neighbour in a session matches, or if it ranks above a hit that
    is not weak.

    The parts ``recency``, ``trust`` and ``confidence`` count only if given a weight. For ranking, a
    reply is a fact of a session or run whose author is ``assistant``, ``ai``, ``model`` or ``bot``.
    If a fact and its replacement both match, the replacement gets the higher score plus half of the
    lower, but that sum never passes the best hit.
    """

    fact: Fact
    """The fact."""
    score: float
    """How well it answers; higher is better."""
    parts: dict[str, float]
    """The shares that add up to the score, by name, such as ``lexical`` and ``semantic``."""
    dot: str
    """Names the claim that matched; in a contested fact it may differ from the shown one."""
    instead_of: str = ""
    """The id of an earlier fact among the hits that this one seems to replace, or empty.

    Without a verdict it is a guess from words: a hint, which keeps no fact out of a prompt.
    """
    turns: tuple[Fact, ...] = ()
    """The turns that the fact was learned from, if they match too: together they are one hit."""

    @property
    def weak(self) -> bool:
        """Whether too little relates it to the question: its score is then not above 0."""
        return self.score <= 0

    def __repr__(self) -> str:
        return f"<Recollection {self.describe()}>"

    def _rows(self) -> Iterator[Row]:
        shown, *others = self.fact._rows()
        yield {"score": f"{self.score:z.3f}{', weak' if self.weak else ''}", **shown}
        yield from others

    def describe(self) -> str:
        """Return one line of text: the score and the fact."""
        line = f"{self.score:z.3f} {self.fact.describe()}"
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
            "turns": [turn.as_value() for turn in self.turns],
        }


def unfolded(hits: Iterable[Recollection]) -> list[Recollection]:
    """Return the hits with each turn as a hit of its own, after its fact."""
    single = []
    for hit in hits:
        single.append(replace(hit, turns=()) if hit.turns else hit)
        single += [Recollection(turn, hit.score, hit.parts, turn.dot) for turn in hit.turns]
    return single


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
    degraded: str = ""
    """Why answers may be missing: a model that fails, or an index that is behind; else empty."""
    filtered: tuple[str, ...] = ()
    """The ids of the facts that replace or contradict a hit, and that the filter excludes."""
    trusted: tuple[str, ...] = ()
    """The ids of the answers that keep their place against hits of lower trust, also in prompts."""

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

    def _repr_html_(self) -> str | None:
        return table(self.hits, self.degraded)

    def as_value(self) -> dict[str, Any]:
        """Return the answers as a plain dict."""
        return {
            "hits": [hit.as_value() for hit in self.hits],
            "context": None if self.context is None else str(self.context),
            "behind": self.behind,
            "model": self.model,
            "degraded": self.degraded,
            "filtered": list(self.filtered),
            "trusted": list(self.trusted),
        }


_THAWED: Final = thawed(Recollection)


def recalled_from(page: RecallPage, turns: Iterable[tuple[Fact, ...]] = ()) -> Recalled:
    """Return the result of a page. Each hit makes its fact when that is first used.

    ``turns`` are those of the first hits.
    """
    pairs = zip(page.hits, chain(turns, repeat(())), strict=False)
    hits = [_unread(hit, page.context, own) for hit, own in pairs]
    trusted = tuple([hit.id for hit in page.hits if hit.is_trusted_answer])
    degraded = page.degraded or note_on_backlog(page.behind)
    return Recalled(hits, page.context, page.behind, page.model, degraded, page.filtered, trusted)


def merged_context(answers: Sequence[Recalled]) -> Context | None:
    """Return the context that some searches cover together; ``None`` if an index was behind."""
    contexts = [one.context for one in answers if one.context is not None]
    return reduce(Context.merge, contexts) if len(contexts) == len(answers) > 0 else None


def _unread(hit: RecallHit, context: Context | None, turns: tuple[Fact, ...]) -> Recollection:
    value = hit.fact
    dot = dot_text(hit.dot) if "claims" in value else value.get("dot", "")
    made = _THAWED(None, hit.score / MILLION, None, dot, hit.instead_of, turns)
    del made.fact, made.parts
    made._stored, made.__class__ = (hit, context), Recollection
    return cast("Recollection", made)


def note_on_backlog(behind: int) -> str:
    """Return ``Recalled.degraded`` for an index that lacks some facts."""
    return f"{behind} changed facts are not in the index yet: ask again" if behind else ""
