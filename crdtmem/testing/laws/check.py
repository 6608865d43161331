"""Defines ``check_laws``: it checks its arguments, and searches for a counterexample."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from itertools import combinations
from typing import Any, Final, TypeAliasType, get_origin

from hypothesis import strategies as st
from hypothesis.errors import Flaky, NoSuchExample, Unsatisfiable

from crdtmem.errors import InvalidValue
from crdtmem.testing.laws.awaiting import Awaiter
from crdtmem.testing.laws.callers import CALLERS, Caller
from crdtmem.testing.laws.failures import OPTIONAL, Kind, Law, LawBroken, NothingChecked
from crdtmem.testing.laws.model import Model
from crdtmem.testing.laws.model_check import ModelCheck, ModelReport
from crdtmem.testing.laws.search import sample, smallest
from crdtmem.testing.laws.siblings import Sibling, conflicts
from crdtmem.testing.laws.trial import Trial

_LAWS: Final[tuple[Law, ...]] = (
    "totality", "mutation", "determinism", "identity", "order", "repetition", "regrouping"
)  # fmt: skip
"""Of several laws that one example breaks, the first is reported."""

_MOST_KEPT: Final = 3


def check_laws(
    function: Any,
    values: st.SearchStrategy[Any] | list[Any] | None = None,
    *,
    kind: Kind | None = None,
    skip: Collection[str] = (),
    key: str = "key",
    stamps: st.SearchStrategy[dict[str, Any]] | None = None,
    restamp: bool = False,
    equal: Callable[[Any, Any], bool] | None = None,
    examples: int = 200,
    seed: int = 0,
) -> Any:
    """Check a function on permuted, regrouped and repeated siblings, or the merges of a model.

    Raises ``LawBroken`` with a shrunk counterexample, or ``NothingChecked`` if no example has put a
    law to the test. Otherwise returns the number of examples that have tested each law.

    | ``kind`` | the function, which may be a coroutine function | ``values`` draws |
    |---|---|---|
    | ``"rule"`` | a rule for ``Space.settle`` | values that can be stored |
    | ``"fact_rule"`` | a rule for ``Facts.settle`` | texts, or dicts as in ``Said`` |
    | ``"merge"`` | a function that merges two values | any values that can be copied |
    | ``"resolver"`` | a function of a tuple of entries | values that can be stored |

    Without ``kind``, a function of two parameters is a merge function, one whose parameter is
    annotated as ``Fact`` a rule for facts, and any other a rule for values.

    | law | the function |
    |---|---|
    | ``order`` | gives one answer for all orders of the siblings |
    | ``repetition`` | gives the same answer if a sibling comes twice |
    | ``regrouping`` | gives the same answer if some siblings are first replaced by their answer |
    | ``mutation`` | does not change the values that it gets |
    | ``identity`` | returns a single sibling unchanged, if it is a resolver |
    | ``determinism`` | gives the same answer when it is called again |
    | ``totality`` | raises no error, and its answer can be stored |

    ``skip`` names those of the first five laws that the function need not obey. A rule may abstain
    with ``None``, but then it must do so for every order.

    ``key`` is the key of the conflict, or the id of the fact. Siblings differ in author, region,
    trust and time. To choose these, let ``stamps`` draw dicts with some of ``author``, ``region``,
    ``trust`` and ``metadata``. Only the siblings of a resolver may have equal times.

    When siblings are regrouped, the check lets their answer keep the stamp of any of them. A real
    settlement has the time, author and trust of its settler instead, so it may beat a late sibling
    that would have beaten its sources. ``restamp=True`` checks for that too. Only rules that decide
    by values pass then.

    ``equal``, such as ``math.isclose``, compares answers in place of ``==`` or a resolver's bytes.

    The check draws up to ``examples`` conflicts, without a deadline or an example database. The
    same ``seed``, program and version of Hypothesis give the same examples.

    In place of the function, pass a model or a JSON Schema, as for ``Policy(schema=…)``. The check
    then merges edits of ``examples`` values, and returns a ``ModelReport``. It raises ``LawBroken``
    if the model's own validators reject a merge that lists no conflict, and ``NothingChecked`` if
    they reject every drawn edit of a part. ``values``, a list or a strategy, replaces the values
    that are drawn from the model's fields. Of the other options, only ``seed`` applies.
    """
    if kind is None and (isinstance(function, type | dict | TypeAliasType) or get_origin(function)):
        has_options = bool(skip or key != "key" or restamp or (stamps, equal) != (None, None))
        return _check_model(function, values, examples, seed, has_options=has_options)
    return _check_function(
        function, values, kind, skip, key, stamps, restamp, equal, examples, seed
    )


def _check_function(
    function: Callable[..., Any],
    values: object,
    kind: Kind | None,
    skip: Collection[str],
    key: str,
    stamps: st.SearchStrategy[dict[str, Any]] | None,
    restamp: bool,
    equal: Callable[[Any, Any], bool] | None,
    examples: int,
    seed: int,
) -> dict[str, int]:
    kind = _checked_kind(function, kind)
    strategy = _checked_values(values)
    _check_options(stamps, equal, examples, seed)
    _check_conflict(kind, key, has_stamps=stamps is not None or restamp)
    laws = _laws_of(kind, skip)
    with closing(Awaiter()) as awaiter:
        caller = CALLERS[kind](
            function=function, awaiter=awaiter, key=key, equal=equal, may_mutate="mutation" in skip
        )
        search = _Search(caller, laws, restamp=restamp)
        drawn = conflicts(strategy, stamps, caller.accepted, is_crowded=kind == "resolver")
        failure = search.run(drawn, examples, seed)
    if failure is not None:
        # The frames of the search tell the user nothing. An error of the function is the cause.
        raise failure.with_traceback(None)
    return search.tested


def _check_model(
    model: object, values: Any, examples: int, seed: int, *, has_options: bool
) -> ModelReport:
    if has_options:
        raise InvalidValue(
            "a model takes no skip, key, stamps, restamp or equal", hint="leave them out"
        )
    _check_options(None, None, examples, seed)
    if not isinstance(values, list | None):
        values = sample(_checked_values(values), examples=examples, seed=seed)
    if values == []:
        raise InvalidValue(
            "values is empty, so the check draws nothing",
            hint="pass some valid values, or leave it out",
        )
    return ModelCheck(Model(model), values or [], seed).run(examples)


class _Search:
    """Runs trials until one fails, and counts what the others have tested."""

    def __init__(self, caller: Caller, laws: Sequence[Law], *, restamp: bool) -> None:
        self._caller, self._laws, self._restamp = caller, laws, restamp
        self._failure: LawBroken | None = None
        self._conflicts = 0
        self.tested: dict[str, int] = dict.fromkeys(laws, 0)

    def run(
        self, drawn: st.SearchStrategy[list[Sibling]], examples: int, seed: int
    ) -> AssertionError | None:
        """Return the failure of the check, if it has one."""
        try:
            self._drop_bystanders(smallest(drawn, self._fails, examples=examples, seed=seed))
        except NoSuchExample, Unsatisfiable:
            return self._untested()
        except Flaky:
            # A function with a memory need not fail again when its counterexample is replayed.
            if self._failure is None:
                raise
        return self._failure

    def _drop_bystanders(self, siblings: list[Sibling]) -> None:
        """Shrink further: without a sibling, Hypothesis draws other ranks for the rest."""
        for size in range(2, min(len(siblings), _MOST_KEPT + 1)):
            if any(map(self._fails, map(list, combinations(siblings, size)))):
                return

    def _fails(self, siblings: list[Sibling]) -> bool:
        try:
            tested = Trial(self._caller, siblings, restamp=self._restamp).run(self._laws)
        except LawBroken as failure:
            # Hypothesis replays the smallest example last.
            self._failure = failure
            return True
        self._conflicts += self._caller.differ(siblings)
        for law in tested:
            self.tested[law] += 1
        return False

    def _untested(self) -> NothingChecked | None:
        name, missed = self._caller.name, [law for law, count in self.tested.items() if not count]
        if not missed:
            return None
        if not self._conflicts:
            return NothingChecked(
                f"no law of {name} was checked, because no example had two different values. "
                "Pass a strategy that draws several, or raise examples."
            )
        if not any(self.tested.values()):
            return NothingChecked(
                f"no law of {name} was checked, because it returned None for all "
                f"{self._conflicts} conflicts. Pass values, stamps and a key that it settles."
            )
        return NothingChecked(
            f"no example had the answers of {name} that are needed to check "
            f"{' and '.join(missed)}. Pass values of which it settles three or more, raise "
            f"examples, or pass skip={missed}."
        )


def _checked_kind(function: object, kind: object) -> Kind:
    """Return the kind of a function, which must be able to take the arguments of that kind."""
    kinds = ", ".join(map(repr, CALLERS))
    if not callable(function):
        raise InvalidValue(
            f"only a function or a model has laws, not {function!r:.60}",
            hint="pass a model, or a rule or merge function and then a strategy",
        )
    if kind is not None and not (isinstance(kind, str) and kind in CALLERS):
        raise InvalidValue(f"there is no kind {kind!r:.60}", hint=f"pass one of {kinds}")
    try:
        signature = inspect.signature(function, annotation_format=Format.STRING)
    except ValueError as error:
        if kind is None:
            raise InvalidValue(
                f"the parameters of {function!r:.60} are unknown",
                hint=f"pass kind=, one of {kinds}",
            ) from error
        return CALLERS[kind].kind
    kind = kind or _guessed_kind(signature)
    arguments = ["two", "values"] if kind == "merge" else ["siblings"]
    try:
        signature.bind(*arguments)
    except TypeError as error:
        raise InvalidValue(
            f"a function with the parameters {signature} cannot be of the kind {kind!r}",
            hint="a merge function takes two values, and any other one argument; "
            "bind further ones with functools.partial",
        ) from error
    return CALLERS[kind].kind


def _guessed_kind(signature: inspect.Signature) -> Kind:
    required = [
        one
        for one in signature.parameters.values()
        if one.default is one.empty and one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)
    ]
    if len(required) == 2:
        return "merge"
    is_of_facts = required and str(required[0].annotation).rpartition(".")[2] == "Fact"
    return "fact_rule" if is_of_facts else "rule"


def _checked_values(values: object) -> st.SearchStrategy[Any]:
    if not isinstance(values, st.SearchStrategy):
        raise InvalidValue(
            f"values must be a strategy of Hypothesis, not {values!r:.60}",
            hint="pass one such as st.integers(0, 100) or st.sampled_from([…])",
        )
    _refuse_empty(values)
    return values


def _refuse_empty(strategy: st.SearchStrategy[Any] | None) -> None:
    if strategy is not None and strategy.is_empty:
        raise InvalidValue(
            "a strategy is empty, and draws nothing", hint="pass one that draws several values"
        )


def _check_options(stamps: object, equal: object, examples: object, seed: object) -> None:
    if not isinstance(stamps, st.SearchStrategy | None):
        raise InvalidValue(
            f"stamps must be a strategy of Hypothesis, not {stamps!r:.60}",
            hint='pass one such as st.fixed_dictionaries({"trust": st.integers(0, 3)})',
        )
    _refuse_empty(stamps)
    if equal is not None and not callable(equal):
        raise InvalidValue(
            f"equal must be a function, not {equal!r:.60}", hint="pass one that takes two answers"
        )
    if type(examples) is not int or examples < 1:
        raise InvalidValue(
            f"examples must be a whole number above 0, not {examples!r:.60}",
            hint="pass the number of conflicts to draw",
        )
    if type(seed) is not int:
        raise InvalidValue(f"a seed must be a whole number, not {seed!r:.60}", hint="pass an int")


def _check_conflict(kind: Kind, key: object, *, has_stamps: bool) -> None:
    if not isinstance(key, str):
        raise InvalidValue(f"a key must be text, not {key!r:.60}", hint="pass the conflict's key")
    if kind == "merge" and has_stamps:
        raise InvalidValue("a merge function takes no stamps", hint="leave out stamps and restamp")


def _laws_of(kind: Kind, skip: object) -> list[Law]:
    """Return the laws to check."""
    skipped = list(skip) if isinstance(skip, Collection) and not isinstance(skip, str) else [None]
    if not all(law in OPTIONAL for law in skipped):
        raise InvalidValue(f"skip cannot be {skip!r:.80}", hint=f"list some of {OPTIONAL}")
    if {"order", "repetition", "regrouping"} <= set(skipped):
        raise InvalidValue(
            "without order, repetition and regrouping, no law of merging is left to check",
            hint="skip at most two of them",
        )
    return [
        law for law in _LAWS if law not in skipped and (law != "identity" or kind == "resolver")
    ]
