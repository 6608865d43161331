"""Tests the latencies between regions."""

from __future__ import annotations

from itertools import combinations

import pytest

from crdtmem.testing.world.geography import LOCAL_US
from simulations.region_latency import REGIONS, one_way_us


def test_fifty_regions_lie_on_the_globe() -> None:
    assert len(REGIONS) == 50
    assert len(set(REGIONS.values())) == 50
    for latitude, longitude in REGIONS.values():
        assert -90 <= latitude <= 90
        assert -180 <= longitude <= 180


def test_latency_is_symmetric_and_at_least_local() -> None:
    for here, there in combinations(REGIONS, 2):
        assert one_way_us(here, there) == one_way_us(there, here) > LOCAL_US
    assert one_way_us("eu-west", "eu-west") == LOCAL_US


def test_latency_never_exceeds_that_of_antipodes() -> None:
    # Half the equator at two thirds of the speed of light, with the detours.
    assert max(one_way_us(*pair) for pair in combinations(REGIONS, 2)) < 165_000


def test_direct_route_is_never_slower_than_a_detour() -> None:
    # Distances on a sphere keep the triangle inequality; equipment only helps it.
    names = list(REGIONS)[:16]
    for here, there in combinations(names, 2):
        for between in names:
            assert one_way_us(here, there) <= (
                one_way_us(here, between) + one_way_us(between, there)
            )


@pytest.mark.parametrize(
    ("here", "there", "published_ms"),
    [
        ("eu-central", "us-east", 45),
        ("us-east", "us-west", 33),
        ("eu-west", "ap-southeast", 90),
        ("eu-west", "eu-central", 12),
    ],
)
def test_latencies_match_published_ones(here: str, there: str, published_ms: int) -> None:
    assert one_way_us(here, there) == pytest.approx(published_ms * 1_000, rel=0.2)


def test_unknown_region_raises_error() -> None:
    with pytest.raises(KeyError):
        one_way_us("eu-west", "atlantis")
