"""Serves ``/metrics``: the node's figures in the text format of Prometheus.

Most figures are read from the node's state at each scrape. Events are counted where they happen, as
plain numbers. No label ever holds a user, a key or a space.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector, CollectorRegistry

from crdtmem.node.handlers.cluster import held_history, members_of
from crdtmem.node.health.findings import not_ready
from crdtmem.node.task_counts import counts_by_space, total_counts
from crdtmem.replica.tasks import STATES as TASK_STATES
from crdtmem.runtime.allowance import packing_status
from crdtmem.runtime.histogram import BOUNDS_US
from crdtmem.version import __version__

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

_STATES: Final = ("alive", "suspect", "dead", "left", "unknown")
_DAY_S: Final = 86_400
_DIGEST_BITS: Final = 48
_PEER_GAUGES: Final = (
    ("replication_lag_seconds", "lag_us", 1e6,
     "For how long a peer has lacked a change of this node."),
    ("replication_backlog_changes", "lag", 1,
     "Changes of this node that a peer has not acknowledged."),
    ("round_trip_seconds", "round_trip_us", 1e6, "Round trip to a peer."),
    ("clock_offset_seconds", "clock_offset_us", 1e6,
     "A peer's clock minus the clock of this node."),
)  # fmt: skip
"""Name, field of ``members_of``, unit and meaning of each figure about single peers."""


class Exposition:
    """Encodes the metrics of one node, of its process and of Python."""

    def __init__(self, node: NodeParts) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        self._node = node
        self._collector = _NodeCollector(node)
        self._registry.register(self._collector)
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self._registry)

    async def count_tasks(self) -> None:
        """Count the tasks for the next ``text``. That runs in slices, so ``text`` cannot do it."""
        queues = await counts_by_space(self._node.memory)
        self._collector.tasks = None if queues is None else total_counts(queues)

    def text(self, accept: str) -> tuple[bytes, str]:
        """Return all metrics and their media type.

        ``accept`` is the scraper's Accept header, which chooses the format.
        """
        encode, media = choose_encoder(accept)
        return encode(self._registry), media


class _NodeCollector(Collector):
    """Reads the metrics from a node's state."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self.tasks: Counter[str] | None = None

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        yield from self._node_metrics()
        yield from self._member_metrics()
        yield from self._work_metrics()
        yield from self._unlabelled_metrics()
        yield from self._index_metrics()
        yield from _history_metrics(self._node)
        yield from _packing_metrics(packing_status(self._node.memory.engine.state))
        yield from _footprint_metrics(self._node.health.footprint.as_value())
        if self.tasks is not None:
            yield from _task_metrics(self.tasks)

    def _node_metrics(self) -> Iterator[Metric]:
        node, settings = self._node, self._node.settings
        names = settings.cluster, settings.region, settings.node_name
        yield _gauge(
            "crdtmem_node_info",
            "The node; always 1.",
            "version cluster region node replica",
            [(__version__, *names, f"{node.memory.replica_id:016x}", 1)],
        )
        shard = node.shards.shard
        yield _gauge(
            "crdtmem_shard_map_version",
            "The newest version of the file of shards that the node goes by; none without shards.",
            "shard",
            [] if shard is None else [(str(shard.number), node.shards.map(shard).version)],
        )
        findings = [alarm.finding for alarm in node.health.board.standing.values()]
        yield _gauge(
            "crdtmem_alarm",
            "Standing alarms; 1 while an alarm stands.",
            "name severity subject",
            [(finding.name, finding.severity, finding.subject, 1) for finding in findings],
        )

    def _member_metrics(self) -> Iterator[Metric]:
        members = [row for row in members_of(self._node) if row["member"] or row["here"]]
        states = [row["state"] for row in members]
        yield _gauge(
            "crdtmem_members",
            "Members of the cluster, by their state as this node sees it.",
            "state",
            [(state, states.count(state)) for state in _STATES],
        )
        # Each peer needs a label of its own, and a replaced member has the name of its successor.
        named = [
            (row["replica"] if row["replaced_by"] else row["node"] or row["replica"], row)
            for row in members
            if not row["here"]
        ]
        for name, field, unit, text in _PEER_GAUGES:
            figures = [(peer, row[field] / unit) for peer, row in named if row[field] is not None]
            yield _gauge(f"crdtmem_{name}", text, "peer", figures)

    def _work_metrics(self) -> Iterator[Metric]:
        node = self._node
        times = node.runtime.commit_times
        buckets, total = [], 0
        for bound_us, count in zip((*BOUNDS_US, None), times.counts, strict=True):
            total += count
            buckets.append(("+Inf" if bound_us is None else str(bound_us / 1e6), float(total)))
        yield HistogramMetricFamily(
            "crdtmem_commit_duration_seconds",
            "Time of a group commit, the fsync included.",
            buckets=buckets,
            sum_value=times.total_us / 1e6,
        )
        faces: list[tuple[str, Counter[str], Counter[str]]] = [
            ("socket", node.service.requests, node.service.errors),
            *((face.name, face.requests, face.errors) for face in node.faces),
        ]
        yield _counter(
            "crdtmem_requests",
            "Requests of clients.",
            "face operation",
            [(name, *counted) for name, requests, _ in faces for counted in requests.items()],
        )
        yield _counter(
            "crdtmem_request_errors",
            "Requests that were answered with an error.",
            "face code",
            [(name, *counted) for name, _, errors in faces for counted in errors.items()],
        )
        yield CounterMetricFamily(
            "crdtmem_refused",
            "Requests refused because a limit of admission was reached.",
            node.admission.status()["refused"],
        )
        yield _counter(
            "crdtmem_connections_refused",
            "Connections of clients refused because as many as a setting allows were open.",
            "setting",
            [
                (setting, node.admission.connections_refused[setting])
                for setting in ("admission.connections", "http.connections", "kafka.connections")
            ],
        )

    def _unlabelled_metrics(self) -> Iterator[Metric]:
        """Yield the metrics that have no labels, except those whose value is unknown."""
        node, health, memory = self._node, self._node.health, self._node.memory
        checkpointer, driver = node.runtime.checkpointer, node.meshing.driver
        assert checkpointer is not None
        state, admission = memory.engine.state, node.admission.status()
        census = memory.engine.replica.census
        stranded = memory.engine.reclaimer.index.find(state)
        disk, certificate = health.disk, health.certificate
        figures: list[tuple[str, str, float | None]] = [
            ("ready", "Whether the node should get traffic.", not not_ready(node)),
            ("replication_paused_changes",
             "Changes of other members that wait until this node has memory for them.",
             memory.engine.sync.intake.waiting),
            ("requests_unanswered", "Requests that are not answered yet.", admission["operations"]),
            ("clients", "Open connections.", len(node.service.connections)),
            ("loop_lag_seconds", "How late the event loop ran last.",
             0 if driver is None else driver.lag_us / 1e6),
            ("keys", "Keys.", census.keys()),
            ("spaces", "Spaces.", len(state.digests)),
            ("conflicts_open", "Places that may hold concurrent values.",
             sum(len(table.contested) for table in census.contested())),
            ("budget_stranded_rights", "Rights of budgets that are stranded with former members.",
             sum(sum(held.values()) for held in stranded.values())),
            ("state_digest", "A number that is equal on all nodes of equal state.",
             state.digest()[0] >> (64 - _DIGEST_BITS)),
            ("memory_bytes", "Memory of the process.", admission["memory_bytes"]),
            ("memory_limit_bytes", "Memory at which writes are refused.",
             admission["memory_bytes_limit"]),
            ("store_bytes", "Size of the store.", health.footprint.store_bytes),
            ("disk_total_bytes", "Disk of the store.", disk and disk.total),
            ("disk_free_bytes", "Free space on the disk of the store.", disk and disk.free),
            ("checkpoint_bytes", "Size of the last checkpoint.", checkpointer.due.state_bytes),
            ("checkpoint_log_bytes",
             "Log since the last checkpoint. Small records count as the cost of their replay.",
             checkpointer.due.grown_bytes),
            ("checkpoint_last_success_timestamp_seconds",
             "When this run wrote its last checkpoint.",
             checkpointer.written_at_us and checkpointer.written_at_us / 1e6),
            ("certificate_end_timestamp_seconds", "When the certificate for clients ends.",
             certificate and certificate.end_us / 1e6),
            ("backup_last_success_timestamp_seconds",
             "When the last backup of this run was complete.",
             health.backup_us and health.backup_us / 1e6),
            ("recall_cache_bytes", "Size of the cached answers of recall.",
             memory.search_service.usage().size_bytes),
            ("recall_index_bytes", "Estimated memory of the open indexes of recall.",
             memory.recall_indexer.size_bytes),
        ]  # fmt: skip
        for name, text, value in figures:
            if value is not None:
                yield GaugeMetricFamily(f"crdtmem_{name}", text, value)

    def _index_metrics(self) -> Iterator[Metric]:
        memory = self._node.memory
        usage = memory.search_service.usage()
        yield _gauge(
            "crdtmem_quota_used_ratio",
            "The highest share of a quota that any space has used.",
            "quota",
            memory.engine.replica.census.greatest_shares().items(),
        )
        yield _gauge(
            "crdtmem_index_backlog",
            "Published facts, or changes of keys, that are not in the index yet.",
            "index",
            [("recall", memory.recall_indexer.backlog), ("history", memory.histories.backlog)],
        )
        yield _counter(
            "crdtmem_recall_questions",
            "Questions to recall, by whether a cached answer was valid.",
            "cache",
            [("hit", usage.hits), ("miss", usage.misses)],
        )


def _history_metrics(node: NodeParts) -> Iterator[Metric]:
    """Yield the metrics of the history; they have no samples until the node has read it."""
    own = held_history(node, members_of(node)).of_member(node.memory.replica_id)
    spans = [] if own is None else [("node", own), ("cluster", own["cluster"])]
    yield _gauge(
        "crdtmem_history_since_timestamp_seconds",
        "Since when this node, or the members that answer, hold an unbroken history.",
        "of",
        [(name, held["since_us"] / 1e6) for name, held in spans],
    )
    yield GaugeMetricFamily(
        "crdtmem_history_gap_changes",
        "Changes that the gaps of this node's history still lack.",
        None if own is None else own["lacking_changes"],
    )
    yield GaugeMetricFamily(
        "crdtmem_history_scarce_changes",
        "Changes in a gap of any member that fewer than two answering members hold.",
        None if own is None else sum(period["changes"] for period in own["cluster"]["scarce"]),
    )
    yield CounterMetricFamily(
        "crdtmem_history_fetched_bytes",
        "History that this node has fetched from other members.",
        node.history.progress()["fetched_bytes"],
    )


def _packing_metrics(status: dict[str, Any]) -> Iterator[Metric]:
    yield _gauge(
        "crdtmem_tables",
        "Tables, each one datatype of one space, by whether they are packed.",
        "form",
        [(form, status[f"{form}_tables"]) for form in ("unpacked", "packed")],
    )
    for name, text in (
        ("allowance_bytes", "Memory for unpacked tables; less while the node is short of memory."),
        ("unpacked_bytes", "Estimated memory of the unpacked tables that could be packed."),
        ("packed_bytes", "Size of the chunks of packed tables."),
        ("shelf_bytes", "Size of the chunks that lie on disk."),
    ):
        yield GaugeMetricFamily(f"crdtmem_{name}", text, status[name] or 0)
    yield _counter(
        "crdtmem_table_uses",
        "Uses of idle tables: a hit was in line to be packed, a miss had to be unpacked.",
        "result",
        [("hit", status["hits"]), ("miss", status["misses"])],
    )
    yield CounterMetricFamily(
        "crdtmem_shelf_failures",
        "Chunks that stayed in memory, because the disk of the shelf was full or failed.",
        status["shelf_failures"],
    )


def _footprint_metrics(footprint: dict[str, Any]) -> Iterator[Metric]:
    for where, text in (("disk", "The node's data on disk"), ("memory", "Memory of the process")):
        yield _gauge(
            f"crdtmem_{where}_held_bytes",
            f"{text}, by kind; estimated.",
            "kind",
            footprint[where].items(),
        )
    rate, days = footprint["growth_bytes_per_day"], footprint["days_until_full"]
    yield GaugeMetricFamily(
        "crdtmem_disk_growth_bytes_per_second",
        "Growth of the node's data on disk within the last day.",
        None if rate is None else rate / _DAY_S,
    )
    yield GaugeMetricFamily(
        "crdtmem_disk_until_full_seconds",
        "Time until the disk of the store is full at that rate; none if the data does not grow.",
        None if days is None else days * _DAY_S,
    )


def _task_metrics(counts: Counter[str]) -> Iterator[Metric]:
    yield _gauge(
        "crdtmem_tasks",
        "Tasks of all spaces, by state. Every node counts those of the whole cluster.",
        "state",
        [(state, counts[state]) for state in TASK_STATES],
    )
    yield GaugeMetricFamily(
        "crdtmem_tasks_delayed", "Waiting tasks that are not due yet.", counts["delayed"]
    )
    yield GaugeMetricFamily(
        "crdtmem_task_oldest_wait_seconds",
        "How long the oldest task that is due has waited for a worker.",
        counts["oldest_ms"] / 1e3,
    )


def _labelled(
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    text: str,
    labels: str,
    rows: Iterable[tuple[Any, ...]],
) -> Metric:
    """Return a metric with a sample for each row: the values of the ``labels``, then a number."""
    family = kind(name, text, labels=labels.split())
    for *values, number in rows:
        family.add_metric(values, number)
    return family


_gauge: Final = partial(_labelled, GaugeMetricFamily)
_counter: Final = partial(_labelled, CounterMetricFamily)
