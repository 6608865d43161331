"""A client of two simulated regions, whose node is lost with writes that only it holds."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from crdtmem import Shared
from crdtmem.testing import Regions


class Outage:
    """``shared`` uses Europe's node first, and America's after its loss."""

    def __init__(self, regions: Regions) -> None:
        self.regions = regions
        self.urls = regions.url("eu"), regions.url("us")
        self.shared = Shared(*self.urls)

    @contextmanager
    def unreplicated(self) -> Iterator[None]:
        """Keep a block's writes in Europe, whose node then crashes."""
        self.regions.converge()
        self.regions.cut("eu")
        yield
        self.regions.crash("eu")
        self.regions.advance(ms=100)

    def end(self) -> None:
        """Bring the node back, with its writes."""
        self.regions.heal()
        self.regions.restart("eu")
        self.regions.converge()


@contextmanager
def two_regions() -> Iterator[Outage]:
    """Yield an outage that has not begun."""
    with Regions("eu", "us") as regions:
        outage = Outage(regions)
        with outage.shared:
            yield outage
