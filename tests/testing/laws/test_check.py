"""``check_laws`` passes sound rules and merge functions, and explains what is wrong with others."""

from __future__ import annotations

import asyncio
import itertools
import math
import operator
import threading
from collections import Counter
from dataclasses import dataclass
from functools import partial

import pytest
from hypothesis import strategies as st

from crdtmem import Fact, InvalidValue
from crdtmem.testing.laws import LawBroken, NothingChecked, check_laws

pytestmark = pytest.mark.property

NUMBERS = st.integers(0, 100)
LISTS = st.lists(st.integers(0, 5), max_size=3)
TEXTS = st.sampled_from(["tea", "ale", "coffee"])
CLAIMS = st.fixed_dictionaries({"object": NUMBERS, "confidence": st.sampled_from([0.5, 0.9])})

quickly = partial(check_laws, examples=40)


def on_values(decide):
    return lambda conflict: decide([sibling["value"] for sibling in conflict.siblings])


def highest_by(*names):
    return lambda conflict: max(conflict.siblings, key=operator.itemgetter(*names))["value"]


def failure_of(function, values, **options):
    with pytest.raises(LawBroken) as caught:
        check_laws(function, values, **options)
    return caught.value


def average(values):
    return sum(values) / len(values)


def union_in_place(values):
    values[0].extend(itertools.chain(*values[1:]))
    return sorted(set(values[0]))


SOUND_RULES = {
    "maximum": (on_values(max), NUMBERS),
    "maximum of floats": (on_values(max), st.sampled_from([0.0, -0.0, 1, 1.0, 2.5])),
    "union": (on_values(lambda lists: sorted(set(itertools.chain(*lists)))), LISTS),
    "newest": (highest_by("time_us"), NUMBERS),
    "oldest": (lambda c: min(c.siblings, key=lambda s: s["order"])["value"], NUMBERS),
    "highest trust": (highest_by("trust", "time_us"), NUMBERS),
    "tie by dot": (highest_by("trust", "dot"), NUMBERS),
    "what readers see": (lambda conflict: conflict.value, NUMBERS),
    "abstains": (on_values(lambda v: max(v) if max(v) - min(v) < 3 else None), st.integers(0, 4)),
}


@pytest.mark.parametrize("name", SOUND_RULES)
def test_check_passes_sound_rule(name):
    tested = quickly(*SOUND_RULES[name])
    laws = ["totality", "mutation", "determinism", "order", "repetition", "regrouping"]
    assert [law for law, count in tested.items() if count] == laws


BROKEN_RULES = {
    "first minus the rest": (on_values(lambda v: v[0] - sum(v[1:])), NUMBERS, [], "order"),
    "first": (on_values(lambda v: v[0]), NUMBERS, [], "order"),
    "sum": (on_values(sum), NUMBERS, [], "repetition"),
    "average": (on_values(average), NUMBERS, ["repetition"], "regrouping"),
    "concatenation": (on_values(lambda v: [*itertools.chain(*v)]), LISTS, [], "repetition"),
    "majority": (
        on_values(lambda v: max(v, key=lambda one: (v.count(one), one))),
        NUMBERS, ["repetition"], "regrouping",
    ),
    "tie of trust": (highest_by("trust"), NUMBERS, [], "order"),
    "tie of length": (on_values(partial(max, key=len)), TEXTS, [], "order"),
    "abstains by position": (on_values(lambda v: max(v) if v[0] else None), NUMBERS, [], "order"),
    "mutates": (on_values(union_in_place), LISTS, [], "mutation"),
    "returns a set": (on_values(set), NUMBERS, [], "totality"),
}  # fmt: skip


@pytest.mark.parametrize("name", BROKEN_RULES)
def test_check_names_law_of_broken_rule(name):
    rule, values, skip, law = BROKEN_RULES[name]
    failure = failure_of(rule, values, skip=skip)
    assert failure.law == law
    assert len(failure.values) == (3 if law == "regrouping" else 2)


def test_failure_shows_shrunk_siblings_both_answers_and_consequence():
    def mid(conflict):
        return on_values(average)(conflict)

    failure = failure_of(mid, st.sampled_from([0, 6]), skip=["repetition"])
    assert isinstance(failure, AssertionError)
    assert str(failure).splitlines() == [
        "mid breaks the law of regrouping: merging some siblings first must not change the answer.",
        "  a = 0  (eu, at 0.000000 s)",
        "  b = 0  (us, at 0.000001 s)",
        "  c = 6  (ap, at 0.000002 s)",
        "  a, b, c gives 2.0",
        "  a, b gives s = 0.0  (eu, at 0.000000 s)",
        "  s, c gives 3.0",
        "In production, a region settles the siblings that it has, and a later one meets only",
        "that answer. So the value depends on when the partitions healed.",
        'If you accept that, pass skip=["regrouping"].',
    ]


def test_failure_has_error_of_rule_as_cause():
    failure = failure_of(on_values(lambda v: 1 // min(v)), NUMBERS)
    assert (failure.law, failure.values) == ("totality", (0, 0))
    assert isinstance(failure.__cause__, ZeroDivisionError)


@pytest.mark.parametrize("period", [1, 2, 3])
def test_check_blames_determinism_if_rule_remembers_calls(period):
    calls = itertools.count()
    assert failure_of(lambda _: next(calls) // period, NUMBERS).law == "determinism"


def test_check_fails_if_counterexample_does_not_recur():
    calls = itertools.count()
    rule = on_values(lambda values: -1 if next(calls) == 0 else max(values))
    assert failure_of(rule, NUMBERS).law == "determinism"


@pytest.mark.parametrize(
    ("decide", "values", "law"), [(sum, NUMBERS, "repetition"), (union_in_place, LISTS, "mutation")]
)
def test_check_passes_if_broken_law_is_skipped(decide, values, law):
    assert law not in quickly(on_values(decide), values, skip=[law])


def test_check_compares_answers_with_given_function():
    tenths = st.sampled_from([0.1, 0.2, 0.3])
    assert failure_of(operator.add, tenths, skip=["repetition"]).law == "order"
    assert quickly(operator.add, tenths, skip=["repetition"], equal=math.isclose)["order"]


def test_check_takes_nan_as_equal_to_itself():
    rule = on_values(lambda values: math.nan if any(map(math.isnan, values)) else max(values))
    assert quickly(rule, st.sampled_from([math.nan, 1.0, 2.0]))["order"]


def test_restamp_fails_only_rule_that_reads_stamps():
    assert failure_of(highest_by("time_us"), NUMBERS, restamp=True).law == "regrouping"
    assert quickly(on_values(max), NUMBERS, restamp=True)["regrouping"]


def test_check_passes_key_and_drawn_stamps():
    seen = set()

    def rule(conflict):
        seen.update((conflict.key, s["author"], s["metadata"]["n"]) for s in conflict.siblings)
        return on_values(max)(conflict)

    quickly(rule, NUMBERS, key="seats", stamps=st.just({"author": "eve", "metadata": {"n": 1}}))
    assert seen == {("seats", "eve", 1)}


def test_check_draws_same_examples_for_same_seed():
    def drawn(seed):
        seen = []
        quickly(on_values(lambda values: seen.append(values) or max(values)), NUMBERS, seed=seed)
        return seen

    assert drawn(0) == drawn(0) != drawn(1)


def test_check_awaits_rule_on_one_loop_within_running_loop():
    loops, threads = set(), set()

    async def rule(conflict):
        loops.add(asyncio.get_running_loop())
        threads.add(threading.current_thread())
        await asyncio.sleep(0)
        return conflict.siblings[0]["value"]

    async def check():
        return failure_of(rule, NUMBERS)

    assert asyncio.run(check()).law == "order"
    assert [loop.is_closed() for loop in loops] == [True]
    assert [thread.is_alive() for thread in threads] == [False]


@pytest.mark.parametrize(
    ("function", "values", "reason"),
    [
        (lambda _: None, NUMBERS, "returned None for all"),
        (on_values(max), st.just(1), "no example had two different values"),
        (on_values(max), NUMBERS.filter(lambda _: False), "no example had two different values"),
        (operator.or_, st.just(1), "no example had two different values"),
        (on_values(lambda v: None if v[2:] else max(v)), NUMBERS, "repetition and regrouping"),
    ],
)
def test_check_fails_if_law_was_not_tested(function, values, reason):
    with pytest.raises(NothingChecked, match=reason):
        quickly(function, values)


# ------------------------------------------------------------------ merge functions


@dataclass
class Span:
    low: int
    high: int


@pytest.mark.parametrize(
    ("merge", "values", "options"),
    [
        (operator.or_, st.sets(NUMBERS, max_size=2), {}),
        (operator.or_, st.builds(Counter, TEXTS), {}),
        (max, NUMBERS, {"kind": "merge"}),
        (
            lambda one, other: Span(min(one.low, other.low), max(one.high, other.high)),
            st.builds(Span, NUMBERS, NUMBERS),
            {},
        ),
        (operator.add, LISTS, {"skip": ["order", "repetition"]}),
    ],
)
def test_check_passes_sound_merge_function(merge, values, options):
    assert quickly(merge, values, **options)["regrouping"]


@pytest.mark.parametrize(
    ("merge", "values", "skip", "law"),
    [
        (operator.sub, NUMBERS, [], "order"),
        (operator.add, NUMBERS, [], "repetition"),
        (lambda one, other: (one + other) / 2, NUMBERS, ["order", "repetition"], "regrouping"),
        (operator.ior, st.sets(NUMBERS), [], "mutation"),
    ],
)
def test_check_names_law_of_broken_merge_function(merge, values, skip, law):
    assert failure_of(merge, values, skip=skip).law == law


# ------------------------------------------------------------------ rules for facts


def most_confident(fact: Fact):
    return {"dot": max(fact.claims, key=lambda claim: (claim.confidence, claim.order)).dot}


def greatest(fact: Fact):
    return {"object": max(claim.object for claim in fact.claims)}


@pytest.mark.parametrize("rule", [most_confident, greatest])
def test_check_passes_sound_rule_for_facts(rule):
    assert quickly(rule, CLAIMS)["regrouping"]


@pytest.mark.parametrize(
    ("rule", "law"),
    [
        (lambda fact: {"dot": fact.claims[0].dot}, "order"),
        (lambda fact: {"text": " or ".join(sorted(map(str, fact.claims)))}, "repetition"),
        (lambda fact: fact.text, "totality"),
        (lambda fact: {}, "totality"),
        (lambda fact: {"dot": "1:1"}, "totality"),
        (lambda fact: {"txt": fact.text}, "totality"),
    ],
)
def test_check_names_law_of_broken_rule_for_facts(rule, law):
    assert failure_of(rule, TEXTS, kind="fact_rule").law == law


# ------------------------------------------------------------------ resolvers


def marking(entries):
    entries[0][2].metadata["seen"] = True
    return max(value for _, value, _ in entries)


@pytest.mark.parametrize(
    ("resolve", "values", "law"),
    [
        (lambda entries: max(entries, key=lambda e: e[2].physical_us)[1], NUMBERS, "order"),
        (lambda entries: max(e[1] for e in entries), st.sampled_from([1, 1.0]), "order"),
        (lambda entries: 1 + max(e[1] for e in entries), NUMBERS, "identity"),
        (lambda entries: {"b": 1, "a": 1}, NUMBERS, "totality"),
        (marking, NUMBERS, "mutation"),
    ],
)
def test_check_names_law_of_broken_resolver(resolve, values, law):
    assert failure_of(resolve, values, kind="resolver").law == law


# ------------------------------------------------------------------ arguments


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"function": "maximum"}, "only a function"),
        ({"function": max}, "are unknown"),
        ({"function": lambda: 1}, "cannot be of the kind"),
        ({"kind": "merge"}, "cannot be of the kind"),
        ({"kind": "fold"}, "no kind"),
        ({"values": [1, 2]}, "values must be a strategy"),
        ({"values": st.nothing()}, "draws nothing"),
        ({"values": st.sets(NUMBERS)}, "cannot be a sibling"),
        ({"values": NUMBERS, "kind": "fact_rule"}, "cannot be a sibling"),
        ({"values": st.just({}), "kind": "fact_rule"}, "states nothing"),
        ({"values": st.builds(object), "function": operator.or_}, "not equal to its copy"),
        ({"stamps": {"trust": 1}}, "stamps must be a strategy"),
        ({"stamps": st.just({"time": 1})}, "no stamp"),
        ({"function": operator.or_, "restamp": True}, "takes no stamps"),
        ({"skip": "order"}, "skip cannot be"),
        ({"skip": ["totality"]}, "skip cannot be"),
        ({"skip": ["order", "repetition", "regrouping"]}, "no law of merging"),
        ({"key": 1}, "key must be text"),
        ({"equal": 0.1}, "equal must be a function"),
        ({"examples": 0}, "examples must be"),
        ({"seed": None}, "seed must be"),
    ],
)
def test_check_refuses_bad_argument_with_hint(given, words):
    with pytest.raises(InvalidValue, match=words) as caught:
        check_laws(**{"function": on_values(max), "values": NUMBERS, **given})
    assert caught.value.hint


def test_counterexample_of_order_has_no_bystanders():
    with pytest.raises(LawBroken, match="a, b gives") as caught:
        check_laws(lambda a, b: {**a, **b}, st.dictionaries(st.text(), NUMBERS))
    assert "  c = " not in str(caught.value)
