"""The statement that settles a conflict keeps the persons of the claims that it may quote."""

from __future__ import annotations

import pytest

from crdtmem.testing import Regions


@pytest.mark.slow
@pytest.mark.parametrize("key", ["chair", None], ids=["claims", "rivals"])
@pytest.mark.parametrize("erased", ["ada", "bob"])
@pytest.mark.parametrize("answer", ["new", "typed", "dot", "about"])
def test_erasure_takes_the_settlement_that_may_quote_the_person(key, erased, answer):
    with Regions("eu", "us") as regions:
        eu, us = (regions.sync(name).space("club").facts.of(agent="clerk") for name in ("eu", "us"))
        regions.cut("eu", "us")
        first = eu.add("Ada chairs.", key=key, about=["ada"])
        second = us.add("Bob chairs.", key=key, about=["bob"])
        regions.heal()
        regions.converge()
        if key is None:
            eu.relate(second.id, "conflicts", first.id)
        claims = {one.about[0]: one for one in eu.get(first.id).as_conflict().claims}
        own, (other,) = claims.pop(erased), claims.values()
        said = {
            "new": {"text": "Ada and Bob chair."},
            "typed": {"text": own.text},
            "dot": {"dot": other.dot},
            "about": {"text": "Chen chairs.", "about": ["chen"]},
        }
        settled = eu.resolve(first.id, **said[answer])
        regions.sync("eu").erase(erased, reason="request")
        assert (eu.get(settled.id) is None) == (answer in ("new", "typed"))
