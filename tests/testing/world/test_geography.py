"""The links of edge sites."""

from __future__ import annotations

import pytest

from crdtmem.testing.world.event_heap import EventHeap
from crdtmem.testing.world.geography import Geography
from crdtmem.testing.world.network import Link


@pytest.mark.parametrize(
    ("here", "there", "latency_ms", "mbit_per_s"),
    [
        ("shop", "eu", 10, 8),
        ("shop", "kiosk", 30, 8),
        ("us", "shop", 60, 4),
        ("kiosk", "eu", 20, 0),
        ("shop", "ship", 360, 1),
        ("eu", "us", 50, 4),
    ],
)
def test_site_reaches_everything_through_its_region(here, there, latency_ms, mbit_per_s):
    geography = Geography(
        ["eu", "us"],
        {("eu", "us"): 50, "shop": 10, "kiosk": 20, "ship": 300},
        {"eu": 4, "shop": 8, "ship": 1},
        sites={"shop": "eu", "kiosk": "eu", "ship": "us"},
    )
    link = Link(heap := EventHeap(1), "link", 0)
    geography.limit(link, heap, here, there)
    assert geography.latency_us(here, there) == latency_ms * 1_000
    assert link.bytes_per_s == mbit_per_s * 125_000
