"""The time-outs in the part of an outage that a run leaves out."""

from __future__ import annotations

from collections import Counter

import pytest

from simulations.deployment.description import Deployment
from simulations.deployment.timeouts import CALLS, TIMEOUTS, timeouts_per_s


@pytest.mark.parametrize(
    ("cut", "struck"),
    [
        ("shop", {"shop-1", "shop-2", "shop-3", "shop-4"}),
        ("shop-1", {"shop-1"}),
        ("eu", {"shop-1", "shop-3"}),
    ],
)
def test_site_without_a_call_times_out_like_those_that_are_struck_alike(cut, struck):
    deployment = Deployment.model_validate(
        {
            "duration": 60,
            "regions": {"eu": {}, "us": {}},
            "sites": {"shop": {"count": 4, "region": ["eu", "us"], "turns_per_hour": 1_800}},
            "outages": [{"cut": cut, "at": 0, "lasts": 60}],
        }
    )
    counts = Counter({("shop-1", *CALLS): 3, ("shop-1", *TIMEOUTS): 3})
    rates = timeouts_per_s(deployment, deployment.outages[0], counts)
    assert {key[0]: rate for key, rate in rates.items() if rate} == dict.fromkeys(struck, 1)
