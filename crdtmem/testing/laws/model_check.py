"""Checks the merges of an application's model, and reports the parts that did not merge.

The search merges each two edits of a value directly. Some of its cases then run in three regions.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import combinations
from textwrap import fill
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import freeze, pack, thaw
from crdtmem.crdt.edits.merging import merge_edits
from crdtmem.crdt.policy import Policy
from crdtmem.testing.laws.callers import letter
from crdtmem.testing.laws.failures import WIDTH, LawBroken, NothingChecked
from crdtmem.testing.laws.model import Model, Rejected
from crdtmem.testing.laws.model_edits import Editor
from crdtmem.testing.regions import Regions

_MOST_PARTS: Final = 10
"""So many parts that fell back are reported."""

_MOST_REPLAYED: Final = 20
_LONGEST_VALUE: Final = 500

type Case = list[Any]
"""A value, and then concurrent edits of it, the earliest first."""


class MergeExample(NamedTuple):
    """Concurrent edits of a value, the earliest first; what is read; and what is wrong."""

    base: Any
    edits: list[Any]
    read: Any
    complaint: str

    def __str__(self) -> str:
        named = {"base": self.base, **{letter(at): edit for at, edit in enumerate(self.edits)}}
        lines = [*named.items(), ("read", self.read)]
        return "\n".join(f"  {name:4} = {value!r:.{_LONGEST_VALUE}}" for name, value in lines)


@dataclass(frozen=True, slots=True)
class ModelReport:
    """What ``check_laws`` has seen of a model that passes. Print it for a summary."""

    name: str
    """The name of the model."""
    merges: int
    """How many pairs of different valid edits were merged."""
    conflicts: int
    """How many of these merges listed a conflict."""
    fallbacks: dict[str, MergeExample]
    """Up to ten parts, such as ``items.*.tags``, whose merge failed the schema and was not read."""
    rejected: MergeExample | None
    """A value that is read although the model's validators reject it; a conflict is listed."""

    def __str__(self) -> str:
        lines = [f"{self.name}: {self.conflicts:,} of {self.merges:,} merges list a conflict."]
        for place, example in self.fallbacks.items():
            lines += [
                f"{place or 'The whole value'} falls back to one side: {example.complaint}",
                str(example),
            ]
        if self.rejected is not None:
            lines.append(
                f"Until its conflict is settled, a value is rejected: {self.rejected.complaint}"
            )
            lines.append(str(self.rejected))
        return "\n".join(lines)


class _Finding(NamedTuple):
    """A fallback of a place, or a value that the model rejects there, listed or not."""

    kind: str
    place: str = ""


_FALLBACK: Final = "fallback"
_UNLISTED: Final = "unlisted"
_LISTED: Final = _Finding("listed")


class ModelCheck:
    """One check of a model. It keeps the smallest example of each finding."""

    def __init__(self, model: Model, values: Sequence[Any], seed: int) -> None:
        self._model, self._editor = model, Editor(model, values, seed)
        self._examples: dict[_Finding, MergeExample] = {}

    def run(self, examples: int) -> ModelReport:
        """Return the report; raises ``LawBroken`` or ``NothingChecked``."""
        drawn = [self._editor.case() for _ in range(examples)]
        cases = [case for case in drawn if len(case) > 2]
        pairs = {
            repr([base, edits]): [base, *edits]
            for base, *others in cases
            for edits in combinations(others, 2)
        }
        conflicts = sum(map(self._merge, pairs.values()))
        self._raise_unlisted()
        self._require_edits(cases)
        for case, reads, is_listed in _in_regions(self._model, cases[:_MOST_REPLAYED]):
            if len({pack(freeze(read)) for read in reads}) > 1:
                raise self._unordered(case, reads)
            self._judge(case, reads[0], is_listed=is_listed)
        findings = sorted(finding for finding in self._examples if finding.kind == _FALLBACK)
        fallbacks = {finding.place: self._shrunk(finding) for finding in findings[:_MOST_PARTS]}
        rejected = self._shrunk(_LISTED) if _LISTED in self._examples else None
        self._raise_unlisted()
        return ModelReport(self._model.name, len(pairs), conflicts, fallbacks, rejected)

    def _merge(self, case: Case) -> bool:
        """Merge two edits, note the findings, and return whether a conflict is listed."""
        base, earlier, later = map(freeze, case)
        merged = merge_edits(base, earlier, later, (self._model.stored,))
        read = thaw(merged.value)
        self._judge(case, read, is_listed=bool(merged.contests))
        for contest in merged.contests:
            if contest.complaint:
                finding = _Finding(_FALLBACK, self._model.place(contest.path))
                self._note(finding, _example(case, read, contest.complaint))
        return bool(merged.contests)

    def _judge(self, case: Case, read: Any, *, is_listed: bool) -> None:
        """Note a finding if the model rejects what is read."""
        if not self._model.stored.accepts(read):
            example = _example(case, read, self._model.stored.complaint(read))
            statement = f"a merge must satisfy the schema, but {example.complaint}"
            raise self._broken("validity", statement, example, "This is a bug of crdtmem.")
        try:
            self._model.accepted(read)
        except Rejected as error:
            finding = _LISTED if is_listed else _Finding(_UNLISTED, self._model.blamed(read, error))
            self._note(finding, _example(case, read, str(error)))

    def _note(self, finding: _Finding, example: MergeExample) -> None:
        self._examples[finding] = min(self._examples.get(finding, example), example, key=_size)

    def _shrunk(self, finding: _Finding) -> MergeExample:
        """Return an example of a finding from which no simpler one follows."""
        while True:
            example = self._examples[finding]
            for base, *edits in self._editor.simpler([example.base, *example.edits]):
                for pair in combinations(edits, 2):
                    self._merge([base, *pair])
                if example is not self._examples[finding]:
                    break
            else:
                return example

    def _raise_unlisted(self) -> None:
        if unlisted := [finding for finding in self._examples if finding.kind == _UNLISTED]:
            place, example = unlisted[0].place, self._shrunk(unlisted[0])
            raise self._broken(
                "validity",
                "it must accept a merge that lists no conflict",
                example,
                f"It rejects what is read: {example.complaint:.200}",
                "In production, replicas do not run a model's own validators, so the application "
                "fails on a value that nobody wrote.",
                f'Declare {place or "the whole value"} atomic, as Annotated[T, Merge("atomic")], '
                "or move the fields that belong together into one atomic part.",
            )

    def _unordered(self, case: Case, reads: Sequence[Any]) -> LawBroken:
        other = next(read for read in reads if pack(freeze(read)) != pack(freeze(reads[0])))
        return self._broken(
            "order",
            "what is read must not depend on the order of delivery",
            _example(case, reads[0], ""),
            f"Another region reads {other!r:.{_LONGEST_VALUE}}. This is a bug of crdtmem.",
        )

    def _broken(self, law: str, statement: str, example: MergeExample, *notes: str) -> LawBroken:
        heading = f"{self._model.name} breaks the law of {law}: {statement}."
        failure = LawBroken("\n".join([heading, str(example), *[fill(n, WIDTH) for n in notes]]))
        failure.law, failure.values = law, (example.base, *example.edits)
        return failure

    def _require_edits(self, cases: Sequence[Case]) -> None:
        """Raise ``NothingChecked`` unless every part that can change has been edited."""
        name, refused = self._model.name, self._editor.refused
        if not cases:
            reason = "".join(
                f" It rejected drawn values: {text:.200}." for text in [*refused.values()][:1]
            )
            raise NothingChecked(
                f"no merge of {name} was checked, because no value had two different valid edits."
                f"{reason} Pass a list or a strategy of valid values, or raise examples."
            )
        edited = {
            place
            for before, *edits in (map(self._model.by_place, case) for case in cases)
            for after in edits
            for place in before | after
            if before.get(place) != after.get(place)
        }
        if missed := sorted(refused.keys() - edited):
            raise NothingChecked(
                f"no merge of {', '.join(missed[:_MOST_PARTS])} in {name} was checked, because it "
                f"rejected every drawn edit there: {refused[missed[0]]:.200}. Pass a list or a "
                "strategy of valid values that differ there, or raise examples."
            )


def _example(case: Case, read: Any, complaint: str) -> MergeExample:
    return MergeExample(case[0], case[1:], read, complaint)


def _size(example: MergeExample) -> tuple[int, str]:
    return len(pack(freeze(case := [example.base, *example.edits]))), repr(case)


def _in_regions(model: Model, cases: Sequence[Case]) -> list[tuple[Case, list[Any], bool]]:
    """Return each case with what every region reads, and whether all list a conflict."""

    def replay() -> Iterator[tuple[Case, list[Any], bool]]:
        with Regions() as regions:
            spaces = [regions.sync(name).space("laws") for name in regions]
            spaces[0].set_policy(Policy(schema=model.schema))
            spaces[0].put_many({str(key): case[0] for key, case in enumerate(cases)})
            regions.converge()
            for name in regions:
                regions.cut(name)
            # Each region has its own edit first, so all get the edits in different orders.
            for at, space in enumerate(spaces, 1):
                own = {str(key): case[at] for key, case in enumerate(cases) if case[at:]}
                space.put_many(own)
                regions.advance(ms=10)
            regions.heal()
            regions.converge()
            listed = [{conflict.key for conflict in space.conflicts()} for space in spaces]
            for key, case in enumerate(cases):
                reads = [space.get(str(key)) for space in spaces]
                yield case[: len(spaces) + 1], reads, all(str(key) in keys for keys in listed)

    # The calling thread may be running an event loop, or regions of its own.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(lambda: [*replay()]).result()
