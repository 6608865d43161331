"""Shortens version vectors without loss: one entry stands for the cuts of many former members.

A vector keeps an entry for every replica that ever wrote, which soon outgrows an HTTP header. The
cut of a former member never changes, so a member lists such cuts in a *fold*: a record in the
system space that extends an earlier fold, and is never changed or removed. In a folded vector, one
*mark* replaces all entries that equal the cuts of a fold. ``unfold(fold(vector)) == vector`` for
every vector, since a fold is used only if the vector includes all of it, and entries beyond a cut
stay.

A mark is the dot of the record, moved to an id and a sequence that no replica has:

* A folded token has the form of any other, so every client can pass it on.
* Each fold includes the earlier ones of its writer. So a client that merges tokens by the highest
  sequence of each id gets the exact union, without knowing any fold.
* The writer had joined all cuts. So a replica that lacks the record can wait for its dot instead.
* A fold lists only replicas of its writer's shard, and its mark has that shard too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, parse_dot
from crdtmem.crdt.placement import shard_of_replica
from crdtmem.crdt.version_vector import Context, ContextTemplate, VersionVector
from crdtmem.errors import NotCovered

FIRST_CUTS: Final = 8
"""A cluster with fewer former members has no fold."""

_ID_BIT: Final = 1 << 63
_TAG_SHIFT: Final = 48
_TAG: Final = 0xF01D
"""The highest bits of a mark's sequence."""


class Fold(NamedTuple):
    """A record with the cuts that it adds to the fold whose dot is ``base``; 0 stands for none."""

    dot: int
    base: int
    cuts: VersionVector

    @property
    def writer(self) -> int:
        """The replica that wrote the record."""
        return self.dot >> SEQUENCE_BITS

    def as_value(self) -> tuple[int, ...]:
        """Return the value of the record: the dot of its base, then its cuts."""
        return (self.base >> SEQUENCE_BITS, self.base & SEQUENCE_MASK, *self.cuts.flat())

    @classmethod
    def from_value(cls, dot: int, value: Any) -> Fold | None:
        """Return the fold of a record, or ``None`` if that is malformed."""
        try:
            writer, sequence, *cuts = value
            return cls(dot, writer << SEQUENCE_BITS | sequence, VersionVector.from_flat(cuts))
        except (TypeError, ValueError):
            return None


def marks_in(vector: Mapping[int, int]) -> dict[int, int]:
    """Return the id of each mark in a vector, with the dot of its fold."""
    if not vector or max(vector.values()) >> _TAG_SHIFT < _TAG:
        return {}
    return {
        name: (name ^ _ID_BIT) << SEQUENCE_BITS | last ^ _TAG << _TAG_SHIFT
        for name, last in vector.items()
        if last >> _TAG_SHIFT == _TAG
    }


def awaited(vector: Mapping[int, int]) -> Mapping[int, int]:
    """Return a vector without marks; a replica that has joined it has joined ``vector``."""
    if not (marks := marks_in(vector)):
        return vector
    plain = VersionVector({name: last for name, last in vector.items() if name not in marks})
    for dot in marks.values():
        plain.join({dot >> SEQUENCE_BITS: dot & SEQUENCE_MASK})
    return plain


def awaited_context(context: Context) -> Context:
    """Return ``awaited`` of a context."""
    vector = awaited(context.vector)
    return context if vector is context.vector else Context(vector)


class Folds:
    """The folds that one node knows. It unfolds all, and folds by the largest of each shard."""

    def __init__(self) -> None:
        self.is_shared: Callable[[int], bool] = lambda _: True
        """Whether all members hold the fold with this dot, so that any of them can unfold it."""
        self.is_enabled = True
        """Whether all members read marks."""
        self._by_dot: dict[int, Fold] = {}
        # By dot: the number of cuts in a fold and its bases.
        self._sizes = {0: 0}
        self._unshared: list[int] = []
        # By shard: the largest shared fold after its bases. ``_cuts`` has the cuts of all of these.
        self._chains: dict[int, list[Fold]] = {}
        self._cuts = VersionVector()
        self._template: ContextTemplate | None = None

    def __contains__(self, dot: int) -> bool:
        return dot in self._by_dot

    def __iter__(self) -> Iterator[Fold]:
        return iter(self._by_dot.values())

    def add(self, folds: Iterable[Fold]) -> None:
        """Note folds, each after its base; a fold whose base is unknown is ignored."""
        self._unshared += self._register(folds)

    def add_sent(self, rows: Iterable[tuple[str, Any]]) -> None:
        """Note the answer to the verb ``folds``, whose folds are in use at their shard."""
        sent = [Fold.from_value(parse_dot(dot) or 0, value) for dot, value in rows]
        if added := self._register(filter(None, sent)):
            self._use(added)

    def _register(self, folds: Iterable[Fold]) -> list[int]:
        added = []
        for fold in folds:
            if fold.base in self._sizes and fold.dot not in self._sizes:
                self._by_dot[fold.dot] = fold
                self._sizes[fold.dot] = self._sizes[fold.base] + len(fold.cuts)
                added.append(fold.dot)
        return added

    def base_for(self, writer: int) -> int:
        """Return the dot of the fold that a writer extends: its own largest, else its shard's."""
        ranks = [
            (fold.writer == writer, self._sizes[dot], dot)
            for dot, fold in self._by_dot.items()
            if shard_of_replica(fold.writer) == shard_of_replica(writer)
        ]
        return max(ranks)[2] if ranks else 0

    def cuts_of(self, dot: int) -> VersionVector:
        """Return the cuts of a known fold and its bases."""
        cuts = VersionVector()
        for fold in self._with_bases(dot):
            cuts.update(fold.cuts)
        return cuts

    def _with_bases(self, dot: int) -> Iterator[Fold]:
        while dot:
            yield (fold := self._by_dot[dot])
            dot = fold.base

    def chain(self, dot: int) -> list[Fold]:
        """Return a fold after its bases, or nothing if it is unknown."""
        return [*self._with_bases(dot)][::-1] if dot in self else []

    def chains_in_use(self) -> Mapping[int, list[Fold]]:
        """Return, by shard, the largest fold that all members hold, after its bases."""
        if self._unshared and (shared := {*filter(self.is_shared, self._unshared)}):
            self._unshared = [dot for dot in self._unshared if dot not in shared]
            self._use(shared)
        return self._chains if self.is_enabled else {}

    def _use(self, dots: Iterable[int]) -> None:
        """Fold by the largest of these folds and of those in use, in each shard."""
        candidates = [*dots, *[chain[-1].dot for chain in self._chains.values()]]
        candidates.sort(key=lambda dot: (self._sizes[dot], dot))
        largest = {shard_of_replica(dot >> SEQUENCE_BITS): dot for dot in candidates}
        self._chains = {shard: self.chain(dot) for shard, dot in largest.items()}
        self._cuts, self._template = VersionVector(), None
        for dot in largest.values():
            self._cuts.update(self.cuts_of(dot))

    # ------------------------------------------------------------------ vectors

    def fold(self, vector: Mapping[int, int]) -> VersionVector:
        """Return a vector in which marks replace the largest folds that it includes."""
        chains = self.chains_in_use().values()
        if not chains:
            return self.unfold_known(vector)
        template, used = self._template, [chain[-1] for chain in chains]
        if {*marks_in(vector).values()} == {fold.dot for fold in used}:
            # Folded already, and perhaps merged with an older token.
            cut_of = self._cuts.get
            return VersionVector({one: n for one, n in vector.items() if n > cut_of(one, 0)})
        if template and template.fixed == len(self._cuts) and template.fits(vector):
            # The usual case: the context of the published state.
            short = VersionVector({name: vector[name] for name in template.changing})
        else:
            short = self.unfold_known(vector)
            used = [fold for chain in chains if (fold := _remove_included(short, chain))]
        for fold in used:
            short.join({fold.writer ^ _ID_BIT: fold.dot & SEQUENCE_MASK | _TAG << _TAG_SHIFT})
        return short

    def unfold_known(self, vector: Mapping[int, int]) -> VersionVector:
        """Return a vector with the cuts of each known fold instead of its mark."""
        whole = VersionVector(vector)
        for name, dot in marks_in(vector).items():
            if dot in self:
                del whole[name]
                rest, whole = whole, self.cuts_of(dot)
                whole.join(rest)
        return whole

    def unfold(self, vector: Mapping[int, int], joined: Mapping[int, int]) -> VersionVector:
        """Return a vector without marks, for the replica that has ``joined``.

        Raises ``NotCovered`` for an unknown fold, unless the replica holds no write of its shard.
        """
        whole = self.unfold_known(vector)
        for name in marks_in(whole):
            if not joined or shard_of_replica(name) in map(shard_of_replica, joined):
                raise NotCovered(
                    "this token names a list of former members that this node does not have",
                    hint="use a token of this cluster; if it is one, retry at another node",
                )
            del whole[name]
        return whole

    def context_of(self, joined: Mapping[int, int]) -> Context:
        """Return ``Context(joined)``, without encoding the cuts of former members each time."""
        if not (self._by_dot and self.chains_in_use()):
            return Context(joined)
        if self._template is None or not self._template.fits(joined):
            self._template = ContextTemplate(joined, self._cuts)
        return self._template.context_of(joined)


def _remove_included(vector: VersionVector, chain: Iterable[Fold]) -> Fold | None:
    """Remove the cuts of the first folds, as far as a vector includes them; return the last one."""
    included = None
    for fold in chain:
        if not vector.dominates(fold.cuts):
            break
        included = fold
        for name, cut in fold.cuts.items():
            if vector[name] == cut:
                del vector[name]
    return included


def past_former_writers(
    cursor: VersionVector, heads: Mapping[int, int], chains: Mapping[int, list[Fold]]
) -> VersionVector:
    """Return a stream's cursor that covers the same events, and that ``fold`` can shorten.

    A cursor names the last event of a writer, which mostly lies before its cut. ``heads`` must
    cover all events of the stream, and be read later than ``chains``: then it tells which former
    members have no further event.
    """
    moved = cursor.copy()
    for shard in sorted(chains.keys() & map(shard_of_replica, cursor)):
        for fold in chains[shard]:
            if any(cursor.get(name, 0) < heads.get(name, 0) for name in fold.cuts):
                break
            moved.join(fold.cuts)
    return moved
