"""Estimates how often calls time out in the part of an outage that a run leaves out.

A site makes only a few calls in a shortened outage, so their number is mostly chance. The share of
them that time out is not, and the file says how many calls there are on average.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from simulations.deployment.description import Deployment, Outage
from simulations.deployment.traffic import Count

CALLS: Final = ("calls", "")
TIMEOUTS: Final = ("timeouts", "")
"""With a place before them, the ``Count`` of its answered calls, and of those that timed out."""


def timeouts_per_s(
    deployment: Deployment, outage: Outage, counts: Counter[Count]
) -> dict[Count, float]:
    """Return each place's rate of time-outs, from the ``counts`` of some time in an outage.

    A site without any call gets the share of the equal sites that the outage strikes alike.
    """
    named = {*outage.cut, *outage.off, *outage.down}
    names_regions = not named.isdisjoint(deployment.regions)
    alike = {name: (name, "") for name in deployment.regions}
    for name, site in deployment.each_site().items():
        alike[name] = name if name in named else site.kind, site.region * names_regions
    calls, timeouts = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    for place, family in alike.items():
        calls[family] += counts[place, *CALLS]
        timeouts[family] += counts[place, *TIMEOUTS]
    rates: dict[Count, float] = {}
    for place, table in deployment.places().items():
        if own_calls := counts[place, *CALLS]:
            share = counts[place, *TIMEOUTS] / own_calls
        else:
            share = timeouts[alike[place]] / max(1, calls[alike[place]])
        plain, turns, findings = deployment.rates(table)
        rates[place, *TIMEOUTS] = share * (plain + 2 * turns + findings)
    return rates
