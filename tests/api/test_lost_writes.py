"""A context is lowered to the cuts of lost writes, and keeps all the rest."""

from __future__ import annotations

import pytest

from crdtmem.api.lost_writes import lost_of, without_lost
from crdtmem.crdt.fold_index import KNOWN_FOLDS, LinkedFold
from crdtmem.crdt.version_vector import Context, is_folded
from crdtmem.errors import NotCovered

CUTS = dict.fromkeys(range(7_001, 7_021, 2), 4)


def test_without_lost_keeps_other_replicas_and_earlier_writes():
    context = Context({1: 9, 3: 5, 5: 2})
    assert without_lost(context, {1: 4, 5: 0, 7: 1}) == Context({1: 4, 3: 5})
    assert without_lost(context, {1: 9}) is context


@pytest.mark.parametrize("cut", [3, 7])
def test_without_lost_keeps_the_members_of_a_known_fold(cut):
    KNOWN_FOLDS.add(LinkedFold(7_777, 6, CUTS, None))
    context = Context.parse(str(Context({**CUTS, 7_777: 9})))
    assert is_folded(context)
    rest = without_lost(context, {7_777: cut})
    assert (rest.vector, is_folded(rest)) == ({**CUTS, 7_777: cut}, cut == 7)


@pytest.mark.parametrize("cut", [3, 7])
def test_without_lost_drops_an_unknown_fold_only_if_that_is_lost(cut):
    mark = dict([LinkedFold(7_779, 6, CUTS, None).mark])
    rest = without_lost(Context({**mark, 7_779: 9, 1: 1}), {7_779: cut})
    assert rest.vector == {**(mark if cut == 7 else {}), 7_779: cut, 1: 1}


@pytest.mark.parametrize("details", [{}, {"lost": 3}, {"lost": {"zz": 1}}, {"lost": {"01": None}}])
def test_lost_of_finds_no_cuts_in_a_missing_or_malformed_detail(details):
    assert lost_of(NotCovered("behind", **details)) == {}
