"""``Comparison``: the runs of a deployment's durabilities, as rows, sentences, text and JSON."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.crdt.text.counted import size_text
from crdtmem.testing.world.delays import Delays
from crdtmem.testing.world.grouping import MOST_NAMED, Figure, Group, region_groups, standing_out
from crdtmem.testing.world.summary import (
    Table,
    aligned,
    seconds_text,
    summary_tables,
    telling_figures,
)
from simulations.deployment.description import Deployment, listed
from simulations.deployment.month import LEAST_CALM_S
from simulations.deployment.run import Outcome
from simulations.deployment.timeouts import TIMEOUTS
from simulations.deployment.traffic import DIRECTIONS, KINDS, Count

_MOST_SITE_GROUPS: Final = 4


class WriteFigures(NamedTuple):
    """The calls of some places. Latencies are those of the calls that succeeded."""

    writes: int
    latency_median_s: float | None
    latency_p99_s: float | None
    timeouts: int
    month_timeouts: int | None


def write_figures(outcome: Outcome, places: Sequence[str]) -> WriteFigures:
    """Return the figures of all calls at these places together."""
    latencies = Delays(outcome.latencies[place] for place in places)
    keys = [(place, *TIMEOUTS) for place in places]
    timeouts = sum(outcome.counts[key] for key in keys)
    in_month = None if outcome.month is None else sum(outcome.month[key] for key in keys)
    median_s, p99_s = latencies.quantile_s(0.5), latencies.quantile_s(0.99)
    return WriteFigures(len(latencies) + timeouts, median_s, p99_s, timeouts, in_month)


def bytes_by_kind(
    counts: Counter[Count], places: Sequence[str], directions: Sequence[str] = DIRECTIONS
) -> dict[str, int]:
    """Return the bytes of one of these places, as their mean."""
    return {
        kind: sum(counts[place, way, kind] for place in places for way in directions) // len(places)
        for kind in KINDS
    }


def rough_text(count: int | None) -> str:
    """Return an extrapolated count with two significant digits."""
    return "-" if count is None else f"{round(count, 2 - len(str(count))):,}"


class Comparison:
    """``outcomes`` has a run for each durability. Figures over time are those of the first."""

    def __init__(self, deployment: Deployment, outcomes: Mapping[str, Outcome]) -> None:
        self.deployment, self.outcomes = deployment, outcomes
        self.first = next(iter(outcomes.values()))
        self._sites = deployment.each_site()
        figures = self._telling_figures()
        self.groups = [*region_groups([*deployment.regions], figures), *self._site_groups(figures)]
        """The rows of all tables."""

    @property
    def are_equal(self) -> bool:
        """Whether each run ended with the same state on all nodes."""
        return all(outcome.are_equal for outcome in self.outcomes.values())

    # ------------------------------------------------------------------ rows

    def _telling_figures(self) -> list[Figure]:
        figures, places = telling_figures(self.first.summary), self.deployment.places()
        for outcome in self.outcomes.values():
            calls = {place: write_figures(outcome, [place]) for place in places}
            sizes = {
                place: sum(bytes_by_kind(outcome.counts, [place]).values()) for place in places
            }
            figures += [
                Figure({place: one.latency_median_s for place, one in calls.items()}, 0.05),
                Figure({place: one.timeouts for place, one in calls.items()}, 5),
                Figure(sizes, 1),
            ]
        return figures

    def _site_groups(self, figures: Sequence[Figure]) -> list[Group]:
        """Return groups by table and region, or coarser ones; then the sites that stand out."""
        kinds = defaultdict[str, list[str]](list)
        for name, site in self._sites.items():
            kinds[site.kind].append(name)
        is_varied = len(kinds) > _MOST_SITE_GROUPS
        families = [[*self._sites]] if is_varied else [*kinds.values()]
        notable = [*standing_out(families, figures), *self.first.gateway_sites]
        named = [*dict.fromkeys(notable)][:MOST_NAMED]
        rest = {name: site for name, site in self._sites.items() if name not in named}
        is_by_region = len({(one.kind, one.region) for one in rest.values()}) <= _MOST_SITE_GROUPS
        members = defaultdict[str, list[str]](list)
        for name, site in rest.items():
            coarse = "site" if is_varied else site.kind
            members[f"{site.kind} in {site.region}" if is_by_region else coarse].append(name)
        groups = [
            Group(f"{len(names)} × {label}", tuple(names)) if names[1:] else self._alone(names[0])
            for label, names in members.items()
        ]
        return [*groups, *map(self._alone, sorted(named))]

    def _alone(self, site: str) -> Group:
        role = "gateway of" if site in self.first.gateway_sites else "in"
        return Group(f"{site}, {role} {self._sites[site].region}", (site,))

    # ------------------------------------------------------------------ sentences

    def notes(self) -> list[str]:
        """Return what a reader needs to know beside the tables."""
        notes = []
        if gateways := self.first.gateway_sites:
            notes.append(
                f"Sites that began as their region's gateway: {listed(gateways)}. A gateway "
                "carries all traffic with other regions. With short_lived = true, a site is one "
                "only if no other node is left."
            )
        shortened = [
            f"{one} for {seconds_text(one.played_s)} instead of {seconds_text(one.lasts)}"
            for one in self.deployment.outages
            if one.shortened_to is not None
        ]
        if shortened:
            notes.append(
                f"Outages are shortened in the run: {listed(shortened)}. Only a month's figures "
                "are for their full length."
            )
        if any(outcome.month is None for outcome in self.outcomes.values()):
            notes.append(
                f"A month's figures need {LEAST_CALM_S} s without an outage or a recovery: raise "
                "the duration."
            )
        return notes

    def failures(self) -> list[str]:
        """Return how many writes failed in each row."""
        refused = self.first.refused
        counts = {label: sum(refused.get(one, 0) for one in names) for label, names in self.groups}
        return [
            f"Writes that failed in {label}, since their node was down: {count:,}."
            for label, count in counts.items()
            if count
        ]

    # ------------------------------------------------------------------ text and JSON

    def summary_tables(self) -> list[Table]:
        """Return the tables of staleness, catch-ups and links."""
        return summary_tables(self.first.summary, self.groups)

    def _write_table(self, durability: str) -> Table:
        table = [[f"{durability}: writes", "calls", "median", "p99", "timed out", "in a month"]]
        for label, places in self.groups:
            one = write_figures(self.outcomes[durability], places)
            times = map(seconds_text, (one.latency_median_s, one.latency_p99_s))
            timeouts = f"{one.timeouts:,}", rough_text(one.month_timeouts)
            table.append([label, f"{one.writes:,}", *times, *timeouts])
        return table

    def _month_table(self, durability: str, month: Counter[Count]) -> Table:
        table = [[f"{durability}: a month, each", *DIRECTIONS, *KINDS]]
        for label, places in self.groups:
            ways = [sum(bytes_by_kind(month, places, [way]).values()) for way in DIRECTIONS]
            table.append([label, *map(size_text, [*ways, *bytes_by_kind(month, places).values()])])
        return table

    def __str__(self) -> str:
        tables = [*self.summary_tables(), *map(self._write_table, self.outcomes)]
        tables += [
            self._month_table(durability, outcome.month)
            for durability, outcome in self.outcomes.items()
            if outcome.month is not None
        ]
        sentences = [*self.notes(), *self.failures()]
        if self.are_equal:
            nodes = self.deployment.nodes()
            sentences.append(f"At the end, all {nodes} nodes have the same state.")
        parts = [self.first.summary.headline(), *map(aligned, tables), "\n".join(sentences)]
        return "\n\n".join(parts)

    def as_value(self) -> dict[str, Any]:
        """Return all figures as data for JSON, for each place and without groups."""
        gateways = self.first.gateway_sites
        return {
            **self.first.summary.as_value(),
            "refused_writes": self.first.refused,
            "equal": self.are_equal,
            "sites": {
                name: {"region": site.region, "gateway": name in gateways}
                for name, site in self._sites.items()
            },
            "durabilities": {
                durability: {place: _place_value(outcome, place) for place in outcome.latencies}
                for durability, outcome in self.outcomes.items()
            },
        }


def _place_value(outcome: Outcome, place: str) -> dict[str, Any]:
    def sizes(counts: Counter[Count]) -> dict[str, dict[str, int]]:
        return {way: bytes_by_kind(counts, [place], [way]) for way in DIRECTIONS}

    return {
        **write_figures(outcome, [place])._asdict(),
        "bytes": sizes(outcome.counts),
        "month_bytes": None if outcome.month is None else sizes(outcome.month),
    }
