"""The lasting latencies and bandwidths between regions, which no healing changes."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from crdtmem.errors import InvalidValue, UnknownName
from crdtmem.testing.world.event_heap import EventHeap
from crdtmem.testing.world.network import Link

LOCAL_US: Final = 500
"""The one-way latency between two machines of one region."""

USUAL_MS: Final = 40
"""The one-way latency between two regions, unless another is known."""

Figures = float | Mapping[str | tuple[str, str], float] | None
"""One figure for all links, or figures for some regions and some pairs of regions."""

_BYTES_PER_MBIT: Final = 125_000
_LEAST_MBIT_PER_S: Final = 0.001


class Geography:
    """Shapes the links of one simulated network.

    The latency of a pair is its own figure, or else the higher figure of its two regions, or else
    ``usual_us(a, b)``. A region's bandwidth is shared by all its links to other regions, and that
    of a pair by all links between their machines; each direction has the whole figure. A link
    queues at the narrowest of these, and passes the wider ones without waiting.

    ``sites`` has the region of each edge site. A site's figures are those of the link to its
    region, through which it reaches everything else: latencies add up along the way.
    """

    def __init__(
        self,
        regions: Collection[str],
        latency_ms: Figures = None,
        mbit_per_s: Figures = None,
        usual_us: Callable[[str, str], int] = lambda _a, _b: USUAL_MS * 1_000,
        sites: Mapping[str, str] | None = None,
    ) -> None:
        self._sites = sites or {}
        regions = [*regions, *self._sites]
        self._latency_ms = _table("latency_ms", latency_ms, regions, least=0)
        self._mbit_per_s = _table("mbit_per_s", mbit_per_s, regions, least=_LEAST_MBIT_PER_S)
        self._usual_us = usual_us
        self._wires: dict[tuple[str, str], Link] = {}

    def latency_us(self, here: str, there: str) -> int:
        """Return the one-way latency between machines of two regions."""
        if here == there:
            return LOCAL_US
        table, sites = self._latency_ms, self._sites
        if here in sites or there in sites:
            own_us = round(1_000 * sum(table.get(one, 0) for one in (here, there) if one in sites))
            a, b = sites.get(here, here), sites.get(there, there)
            return own_us + (self.latency_us(a, b) if a != b else 0)
        of_regions = max([table[one] for one in (here, there) if one in table], default=None)
        found = (table.get((here, there)), of_regions, table.get(None))
        known_ms = next((one for one in found if one is not None), None)
        return self._usual_us(here, there) if known_ms is None else round(known_ms * 1_000)

    def limit(self, link: Link, heap: EventHeap, here: str, there: str) -> None:
        """Give a new link between machines of two regions its bandwidth."""
        table, sites = self._mbit_per_s, self._sites
        a, b = sites.get(here, here), sites.get(there, there)
        wires: dict[tuple[str, str], float | None] = {}
        if a != b:
            of_pair = table.get((a, b), table.get(None))
            wires = {(a, b): of_pair, (a, ""): table.get(a), ("", b): table.get(b)}
        if here in sites:
            wires[here, ""] = table.get(here)
        if there in sites:
            wires["", there] = table.get(there)
        limited = [(mbit, wire) for wire, mbit in wires.items() if mbit is not None]
        if limited and here != there:
            mbit_per_s, wire = min(limited)
            if wire not in self._wires:
                self._wires[wire] = Link(heap, "wire", 0)
            link.bytes_per_s, link.shared = round(mbit_per_s * _BYTES_PER_MBIT), self._wires[wire]
            link.has_congestion = True


def _table(
    name: str, given: Figures, regions: Collection[str], *, least: float
) -> dict[object, float]:
    """Return checked figures by region and by pair, in both orders; ``None`` stands for all."""
    entries: Mapping[Any, object] = {None: given}
    if given is None or isinstance(given, Mapping):
        entries = dict(given or {})
    table: dict[object, float] = {}
    for key, value in entries.items():
        named = key if isinstance(key, tuple) else () if key is None else (key,)
        if unknown := [one for one in named if one not in regions]:
            raise UnknownName(
                f"{name} names the region {unknown[0]!r:.40}", hint=f"use {', '.join(regions)}"
            )
        if isinstance(key, tuple) and (len(key) != 2 or key[0] == key[1]):
            raise InvalidValue(f"{name} has no link {key!r:.80}", hint="name two regions")
        if table.get(key, value) != value:
            raise InvalidValue(f"{name} has two figures for {key!r:.80}", hint="name a pair once")
        if not (isinstance(value, int | float) and math.isfinite(value) and value >= least):
            raise InvalidValue(
                f"{name} cannot be {value!r:.40}", hint=f"pass a number of at least {least}"
            )
        table[key] = table[key[::-1] if isinstance(key, tuple) else key] = value
    return table
