"""The siblings of a check have the form, and its findings the effect, that real regions show."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st

from crdtmem.testing import Regions
from crdtmem.testing.laws import LawBroken, check_laws

NAMES = ("eu", "us", "ap")


def settled(rule, values, *, early):
    """Return the value after three concurrent writes; with ``early``, two are settled first."""

    async def play(regions):
        for name in NAMES:
            regions.cut(name)
        for name, value in zip(NAMES, values, strict=True):
            await regions[name].space("s").put("key", value)
            await regions.advance(ms=100)
        space = regions["eu"].space("s")
        if early:
            regions.heal()
            regions.cut("ap")
            await regions.advance(ms=10_000)
            assert await space.settle(rule, follow=False) == 1
        regions.heal()
        await regions.converge()
        assert await space.settle(rule, follow=False) == 1
        return await space.get("key")

    with Regions(*NAMES) as regions:
        return regions.run(play(regions))


def mean(conflict):
    return sum(sibling["value"] for sibling in conflict.siblings) / len(conflict.siblings)


def newest(conflict):
    return max(conflict.siblings, key=lambda sibling: sibling["time_us"])["value"]


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "restamp"), [(mean, False), (newest, True)])
def test_counterexample_of_regrouping_recurs_in_regions(rule, restamp):
    with pytest.raises(LawBroken) as caught:
        check_laws(rule, st.integers(0, 9), skip=["repetition"], restamp=restamp)
    values = caught.value.values
    assert settled(rule, values, early=True) != settled(rule, values, early=False)


@pytest.mark.property
def test_rule_gets_conflict_in_form_that_settle_passes():
    forms = []

    def rule(conflict):
        sibling = conflict.siblings[0]
        types = {name: type(sibling[name]) for name in sibling.keys() - {"metadata"}}
        forms.append((type(conflict), conflict.datatype, conflict.key, conflict.path, types))
        return newest(conflict)

    assert settled(rule, [1, 1, 1], early=False) == 1
    (real,) = forms
    check_laws(rule, st.integers(0, 9), examples=20)
    assert all(form == real for form in forms)
