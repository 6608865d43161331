"""The TOML file of a deployment: regions, sites, links, workload and outages, in seconds."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator

from crdtmem.api.moments import parse_duration
from crdtmem.common.text_files import text_of
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.errors import CrdtmemError
from crdtmem.replica.transaction import WriteOptions
from simulations.errors import BadPlan

MOST_BYTES: Final = 1 << 20
MOST_SECONDS: Final = 30 * 86_400
MOST_STORED_BYTES: Final = 8 << 30
"""Every simulated node keeps all writes in this process, each with about a kilobyte beside it."""

MOST_OUTAGES: Final = 10_000
"""The most outages in a run, with all their repetitions."""

HOUR_S: Final = 3_600

_BYTES_BESIDE_A_WRITE: Final = 1_000
_MOST_SUGGESTED: Final = 20


def _seconds(given: Any) -> Any:
    if not isinstance(given, str):
        return given
    try:
        return parse_duration(given) / 1_000
    except CrdtmemError as error:
        raise ValueError(f'{error.message}; write seconds, or a text such as "2h 30m"') from None


def _names(given: Any) -> Any:
    return [given] if isinstance(given, str) else given


Seconds = Annotated[float, BeforeValidator(_seconds), Field(ge=0, le=MOST_SECONDS)]
LatencyMs = Annotated[float, Field(ge=0, le=5_000)]
MbitPerS = Annotated[float, Field(ge=0.001, le=1e6)]
Rate = Annotated[float, Field(ge=0, le=10_000)]
HourlyRate = Annotated[float, Field(ge=0, le=1_000_000)]
TextBytes = Annotated[int, Field(ge=20, le=16_000)]
Names = Annotated[list[str], BeforeValidator(_names), Field(max_length=DEFAULT_LIMITS.members)]
Durability = Literal["local", "region", "majority", "all"]


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, frozen=True, allow_inf_nan=False)


class _Rates(_Table):
    """What a region or a site writes. A missing rate is that of the workload."""

    writes_per_s: Rate | None = None
    turns_per_hour: HourlyRate | None = None
    findings_per_hour: HourlyRate | None = None


class Region(_Rates):
    """``latency_ms`` and ``mbit_per_s`` are those of its connection to all other regions."""

    nodes: Annotated[int, Field(ge=1, le=DEFAULT_LIMITS.members)] = 1
    latency_ms: LatencyMs | None = None
    mbit_per_s: MbitPerS | None = None


class Sites(_Rates):
    """``count`` equal edge sites, dealt out to regions in turn. Each has one node and one link."""

    region: Annotated[Names, Field(min_length=1)]
    count: Annotated[int, Field(ge=1, le=DEFAULT_LIMITS.members)] = 1
    latency_ms: LatencyMs = 15
    mbit_per_s: MbitPerS | None = None
    short_lived: bool = True


class Rates(NamedTuple):
    """The mean rates of one region or site."""

    writes_per_s: float
    turns_per_s: float
    findings_per_s: float


class Site(NamedTuple):
    """One edge site. ``kind`` is the name of the table that describes it."""

    kind: str
    region: str
    table: Sites


class Link(_Table):
    """The connection between two regions."""

    between: Annotated[list[str], Field(min_length=2, max_length=2)]
    latency_ms: LatencyMs | None = None
    mbit_per_s: MbitPerS | None = None


class Workload(_Rates):
    """Agents' turns and findings, and writes of registers, to new keys or to shared ones."""

    message_bytes: TextBytes = 120
    answer_bytes: TextBytes = 500
    finding_bytes: TextBytes = 150
    value_bytes: Annotated[int, Field(ge=1, le=DEFAULT_LIMITS.value_bytes)] = 200
    shared_percent: Annotated[float, Field(ge=0, le=100)] = 10
    shared_keys: Annotated[int, Field(ge=1)] = 100


class Outage(_Table):
    """``cut`` parts regions from all others, or from those of ``off``; ``down`` stops nodes."""

    cut: Names = []
    off: Names = []
    down: Names = []
    at: Seconds
    lasts: Annotated[Seconds, Field(gt=0)]
    every: Annotated[Seconds, Field(ge=1)] | None = None
    shortened_to: Annotated[Seconds, Field(ge=1)] | None = None

    @property
    def played_s(self) -> float:
        """How long the outage lasts in the run."""
        return self.shortened_to or self.lasts

    def beginnings(self, duration: float) -> list[float]:
        """Return when it begins in a run: as often as it also ends there."""
        if self.every is None:
            return [self.at]
        repeats = min(int((duration - self.at - self.played_s) // self.every), MOST_OUTAGES)
        return [self.at + number * self.every for number in range(repeats + 1)]

    @model_validator(mode="after")
    def _check(self) -> Self:
        if bool(self.cut) == bool(self.down) or (self.off and not self.cut):
            raise ValueError("name either the regions that are cut, or those that are down")
        if "off" in self.model_fields_set and not self.off:
            raise ValueError("off is empty; leave it out to cut off from all other regions")
        if set(self.cut) & set(self.off):
            raise ValueError("a region cannot be cut off from itself")
        if self.every is not None and self.every <= self.lasts:
            raise ValueError("every counts from one beginning to the next; raise it above lasts")
        if self.played_s > self.lasts:
            raise ValueError("shortened_to is longer than lasts; lower it, or leave it out")
        return self

    def __str__(self) -> str:
        if self.down:
            return f"{listed(self.down)} down"
        return f"{listed(self.cut)} cut off" + f" from {listed(self.off)}" * bool(self.off)


def listed(names: Sequence[str], most: int = 4) -> str:
    """Return the first few names, and how many follow."""
    return ", ".join(names[:most]) + f" and {len(names) - most} more" * (len(names) > most)


class Deployment(_Table):
    """A whole file. ``latency_ms`` is that of the links for which nothing else names one."""

    duration: Annotated[Seconds, Field(gt=0)]
    seed: int = 1
    latency_ms: LatencyMs | None = None
    durability: Annotated[list[Durability], BeforeValidator(_names), Field(min_length=1)] = [
        "local"
    ]
    timeout_ms: Annotated[int, Field(ge=1, le=HOUR_S * 1_000)] = WriteOptions().timeout_ms
    regions: Annotated[dict[str, Region], Field(min_length=1)]
    sites: dict[str, Sites] = {}
    links: list[Link] = []
    workload: Workload = Workload()
    outages: list[Outage] = []

    def each_site(self) -> dict[str, Site]:
        """Return the sites by name, such as ``shop-07``; a single one has its table's name."""
        return {
            name: Site(kind, table.region[number % len(table.region)], table)
            for kind, table in self.sites.items()
            for number, name in enumerate(_site_names(kind, table))
        }

    def places(self) -> dict[str, Region | Sites]:
        """Return the table of each region and of each site."""
        return {**self.regions, **{name: site.table for name, site in self.each_site().items()}}

    def writes_per_s(self, region: str) -> float:
        """Return the rate of a region's plain writes."""
        return self.rates(self.regions[region]).writes_per_s

    def rates(self, table: Region | Sites) -> Rates:
        """Return the rates of a region or site. Plain writes are the default without agents."""

        def given(key: str, default: float = 0) -> float:
            found = (getattr(one, key) for one in (table, self.workload))
            return next((rate for rate in found if rate is not None), default)

        return Rates(
            given("writes_per_s", 0 if self.has_agents else 1),
            given("turns_per_hour") / HOUR_S,
            given("findings_per_hour") / HOUR_S,
        )

    @property
    def has_agents(self) -> bool:
        """Whether the file has a rate of turns or findings anywhere."""
        tables = self.workload, *self.regions.values(), *self.sites.values()
        return any(one.turns_per_hour or one.findings_per_hour for one in tables)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if len(set(self.durability)) < len(self.durability):
            raise ValueError("durability: name each level once")
        self._check_names()
        pairs = set[frozenset[str]]()
        for number, link in enumerate(self.links, 1):
            _require_known(f"links[{number}].between", link.between, self.regions, "region")
            if len(pair := frozenset(link.between)) < 2 or pair in pairs:
                raise ValueError(f"links[{number}].between: name two regions, and each pair once")
            pairs.add(pair)
        self._check_outages()
        self._check_size()
        return self

    def nodes(self) -> int:
        """Return the number of all nodes."""
        in_regions = sum(region.nodes for region in self.regions.values())
        return in_regions + sum(table.count for table in self.sites.values())

    def _check_names(self) -> None:
        if self.nodes() > DEFAULT_LIMITS.members:
            key = "regions and sites" if self.sites else "regions"
            raise ValueError(f"{key}: a cluster has at most {DEFAULT_LIMITS.members:,} nodes")
        for key, names in ("regions", [*self.regions]), ("sites", [*self.sites]):
            for name in names:
                if not 0 < len(name.encode()) <= 48 or any(one in name for one in ":/ "):
                    raise ValueError(
                        f"{key}.{name}: use up to 48 bytes without ':', '/' or a space"
                    )
        taken = set(self.regions)
        for kind, table in self.sites.items():
            _require_known(f"sites.{kind}.region", table.region, self.regions, "region")
            own = {kind, *_site_names(kind, table)}
            if twice := own & taken:
                raise ValueError(f"sites.{kind}: the name {min(twice)!r} is taken; choose another")
            taken |= own

    def _check_outages(self) -> None:
        known = {**self.regions, **self.sites, **self.places()}
        what = "region or site" if self.sites else "region"
        played: list[tuple[float, float, int]] = []
        for number, outage in enumerate(self.outages, 1):
            for key in "cut", "off", "down":
                _require_known(f"outages[{number}].{key}", getattr(outage, key), known, what)
            if set(outage.cut) == self.regions.keys():
                raise ValueError(f"outages[{number}].cut: leave out the regions on the other side")
            if outage.at + outage.played_s > self.duration:
                raise ValueError(
                    f"outages[{number}].lasts: it ends after the duration; raise that, or play a "
                    "part of the outage with shortened_to"
                )
            played += [
                (at, at + outage.played_s, number) for at in outage.beginnings(self.duration)
            ]
            if len(played) > MOST_OUTAGES:
                raise ValueError(
                    f"outages[{number}]: a run has at most {MOST_OUTAGES:,} outages with their "
                    "repetitions; raise every, or lower the duration"
                )
        self._check_shortened(sorted(played))

    def _check_shortened(self, played: list[tuple[float, float, int]]) -> None:
        """Refuse an overlap with a shortened outage: the month would prolong both outages."""
        latest_s, latest = 0.0, 0
        for begin_s, end_s, number in played:
            for one, other in ((number, latest), (latest, number)) if begin_s < latest_s else ():
                if self.outages[one - 1].shortened_to is not None:
                    raise ValueError(
                        f"outages[{one}].shortened_to: this outage overlaps outages[{other}] in "
                        "the run; move one with at, or name all that fails in one outage"
                    )
            latest_s, latest = max((latest_s, latest), (end_s, number))

    def _check_size(self) -> None:
        nodes, workload = self.nodes(), self.workload
        plain, turns, findings = (
            self.duration * sum(rates)
            for rates in zip(*map(self.rates, self.places().values()), strict=True)
        )
        writes = plain + 2 * turns + findings
        texts = turns * (workload.message_bytes + workload.answer_bytes)
        values = plain * workload.value_bytes + texts + findings * workload.finding_bytes
        stored = nodes * (values + writes * _BYTES_BESIDE_A_WRITE)
        if stored > MOST_STORED_BYTES:
            raise ValueError(
                f"duration: {writes:,.0f} writes on {nodes} nodes need about {stored / 2**30:,.0f} "
                f"GiB of memory, and the limit is {MOST_STORED_BYTES >> 30}; simulate less time, "
                "or divide the rates and bandwidths by the same number"
            )


def _site_names(kind: str, table: Sites) -> list[str]:
    if table.count == 1:
        return [kind]
    return [f"{kind}-{number:0{len(str(table.count))}}" for number in range(1, table.count + 1)]


def _require_known(key: str, names: list[str], known: Collection[str], what: str) -> None:
    for name in names:
        if name not in known:
            raise ValueError(f"{key}: there is no {what} {name!r}{_guess(name, known)}")


_TABLES: Final[dict[str, type[_Table]]] = {
    "regions": Region, "sites": Sites, "links": Link, "workload": Workload, "outages": Outage,
}  # fmt: skip


def read_deployment(path: Path) -> Deployment:
    """Return the deployment in a file. Raises ``BadPlan``, with the wrong line or key."""
    try:
        with path.open("rb") as file:
            content = file.read(MOST_BYTES + 1)
        if len(content) > MOST_BYTES:
            raise BadPlan(f"{path} is larger than 1 MiB, the limit of a deployment's file")
        return Deployment.model_validate(tomllib.loads(text_of(content, path)))
    except OSError as error:
        raise BadPlan(f"{path} cannot be read: {error.strerror}") from error
    except CrdtmemError as error:
        raise BadPlan(str(error)) from error
    except tomllib.TOMLDecodeError as error:
        raise BadPlan(f"{path} is not valid TOML: {error}") from error
    except ValidationError as error:
        # A misspelt key also makes the right one missing.
        first = min(error.errors(), key=lambda one: one["type"] != "extra_forbidden")
        raise BadPlan(f"{path}: {_problem(first)}") from error
    except (ValueError, RecursionError) as error:
        raise BadPlan(f"{path} has too long a number, or too many nested brackets") from error


def _problem(error: Any) -> str:
    path = error["loc"]
    key = "".join(f"[{one + 1}]" if isinstance(one, int) else f".{one}" for one in path)[1:]
    if error["type"] == "extra_forbidden":
        known = (_TABLES[path[0]] if path[1:] else Deployment).model_fields
        return f"{key}: there is no such key{_guess(path[-1], known)}"
    if error["type"] == "missing":
        return f"{key}: this key is required"
    if error["type"] == "value_error":
        return f"{key}: {error['ctx']['error']}".removeprefix(": ")
    if error["type"] in ("model_type", "dict_type"):
        return f"{key}: write a table, such as [{key}], not {error['input']!r:.40}"
    if error["type"] == "list_type" and len(path) == 1:
        return f"{key}: begin each of them with [[{key}]], in two brackets"
    if error["type"] == "too_short":
        return f"{key}: name at least {error['ctx']['min_length']}"
    return f"{key}: {error['msg'].removeprefix('Input ').lower()}, not {error['input']!r:.40}"


def _guess(name: str, known: Any) -> str:
    close = get_close_matches(name, known, 1)
    return (
        f"; did you mean {close[0]!r}?" if close else f"; use {listed([*known], _MOST_SUGGESTED)}"
    )
