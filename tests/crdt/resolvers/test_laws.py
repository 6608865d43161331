"""The laws that every resolver obeys, run over the table of resolvers."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.codec import freeze, pack
from crdtmem.crdt.entries import CONFIDENCE, Stamp, pack_dot
from crdtmem.crdt.resolvers import RESOLVERS, Resolver, find_resolver
from crdtmem.testing.laws import LawBroken, check_laws
from tests.support.depth import examples
from tests.support.strategies import VALUES

STAMPS = st.sampled_from(
    [{}, *({"metadata": {CONFIDENCE: one}} for one in (0.5, 1, float("nan"), "much", True))]
)

EXEMPT = {
    # It lists the siblings, so its answer is no value of the key.
    "keep_all": ["identity", "repetition", "regrouping"],
    # These count votes, and an answer is one vote.
    "majority": ["regrouping"],
    # Here each anonymous write is a voter too, and the number of writes breaks a tie of weights.
    "support": ["repetition", "regrouping"],
    # These merge dicts by name, but treat them otherwise beside a value of another type.
    "union": ["regrouping"],
    "merge": ["regrouping"],
}
"""The laws that resolvers break by design. A read resolves all siblings at once."""


@pytest.mark.property
@pytest.mark.parametrize("resolver", RESOLVERS.values(), ids=lambda r: f"{r.name}-{r.version}")
def test_resolver_obeys_laws_for_any_siblings(resolver: Resolver) -> None:
    skip = EXEMPT.get(resolver.name, [])
    tested = check_laws(
        resolver.resolve, VALUES, kind="resolver", stamps=STAMPS, skip=skip, examples=examples(120)
    )
    assert {"order", "mutation", "totality"} <= tested.keys()


@pytest.mark.deep
@pytest.mark.parametrize(("name", "law"), [(name, law) for name in EXEMPT for law in EXEMPT[name]])
def test_resolver_breaks_each_law_that_it_is_exempt_from(name: str, law: str) -> None:
    values = st.sampled_from([{"a": 1}, {"b": 1}, 0])
    others = [other for other in EXEMPT[name] if other != law]
    with pytest.raises(LawBroken) as caught:
        check_laws(RESOLVERS[name, 1].resolve, values, kind="resolver", skip=others, examples=1_000)
    assert caught.value.law == law


@pytest.mark.property
def test_union_can_be_regrouped_if_all_values_are_lists() -> None:
    resolve, lists = RESOLVERS["union", 1].resolve, st.lists(VALUES, max_size=2)
    assert check_laws(resolve, lists, kind="resolver", examples=examples(120))["regrouping"]


@pytest.mark.parametrize("version", [1, 2])
@settings(max_examples=examples(40))
@given(value=VALUES)
def test_keep_all_lists_single_sibling(version: int, value: Any) -> None:
    frozen = freeze(value)
    answer = RESOLVERS["keep_all", version].resolve(((pack_dot(1, 1), frozen, Stamp(1, 1, 1)),))
    assert pack(answer) == pack((frozen,))


def test_table_has_every_resolver() -> None:
    assert {name for name, _ in RESOLVERS} == {
        "edits",
        "latest",
        "keep_all",
        "maximum",
        "minimum",
        "union",
        "most_trusted",
        "most_confident",
        "majority",
        "support",
        "manual",
        "merge",
    }
    for (name, version), resolver in RESOLVERS.items():
        assert find_resolver(name, version) is resolver
        assert resolver.description


def test_unknown_resolver_or_version_is_not_found() -> None:
    assert find_resolver("newest", 1) is None
    assert find_resolver("latest", 3) is None
