"""Finds the problems of a node, each with its remedy, and why it is not ready for traffic.

Every finding is derived from the node's present state, never from past messages: so an alarm ends
when its cause ends. ``FINDINGS`` lists all names, for the docs and for alert rules.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from crdtmem.common.wall_clock import elapsed_us, now_us
from crdtmem.crdt.text.counted import span_text
from crdtmem.membership.upgrade import THROUGH_PREVIOUS_RELEASE, is_unsupported
from crdtmem.node.handlers.cluster import members_of
from crdtmem.node.health.alarms import CRITICAL, WARNING, Finding
from crdtmem.node.health.budgets import budget_findings
from crdtmem.node.health.history import history_findings
from crdtmem.node.health.machine import (
    certificate_findings,
    disk_findings,
    secret_findings,
    shelf_findings,
    writing_findings,
)
from crdtmem.node.health.shards import catch_up_findings, shard_findings
from crdtmem.node.health.subjects import erasure_findings
from crdtmem.node.peers.keyring import node_key_path
from crdtmem.node.peers.liveness import CONNECTION, PROBES
from crdtmem.version import PREVIOUS_RELEASE
from gossip.messages import State

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

_DEAD_US: Final = 30_000_000
_STOPPED_US: Final = 600_000_000
"""How long a member may be stopped without an alarm: longer than an upgrade takes."""

_START_US: Final = 5_000_000
_ADMISSION_US: Final = 5_000_000
_MEMORY_WARNING: Final = 0.7
"""The share of the memory limit that raises the alarm. It is lower than the share at which a node
that refused writes takes them again."""

_MEMORY_CLEARED: Final = 0.65
"""The share below which the alarm is cleared; the distance keeps it from flapping."""

FINDINGS: Final[Mapping[str, str]] = MappingProxyType({
    "defect": "the node found a defect of its own and stopped writing",
    "store": "writing to the store fails",
    "halted": "the node may not write any more: it was evicted, or its store was copied",
    "isolated": "the node was started with --isolated, and connects to no other node",
    "not_admitted": "no member has admitted the node yet, or the members have removed it",
    "mesh": "the mesh of the node does not run",
    "region_lost": "no member of a region with several members answers",
    "member_dead": "a member does not answer",
    "member_stopped": "a member was stopped over ten minutes ago, and still counts",
    "member_older": "a member runs an older version than this node",
    "member_replaced": "a node started on an empty disk, and its former member still counts",
    "name_twice": "two members that run now have one name",
    "member_lagging": "a member has lacked changes for over a minute, and is not catching up",
    "cut_off": "the node has no connection to any member, or no way to one that is alive",
    "writes_missing": "the node knows of changes of other members that do not arrive",
    "clock_skew": "a clock is further off the median than clock.skew_alarm_ms",
    "eviction": "members disagree about an eviction",
    "quarantined": "acknowledged writes wait in the node's quarantine, and no read shows them",
    "budget_stranded": "rights of budgets are stranded with a former member",
    "erasure_pending": "a member or the archive cannot erase the bytes of a person now",
    "history_at_risk": "only one member holds a part of the history, and no other one fetches it",
    "history_lost": "no member holds a part of the history that the retention covers",
    "shard": "the file of shards is wrong, or the shard's record cannot be written",
    "shard_behind": "the node lacks erasures, API keys or policies of other shards, or cannot ask",
    "split_unfinished": "a split has closed its tenants over two minutes ago, and is not finished",
    "judge": "the model of judge.url does not answer, or its verdicts cannot be stored",
    "learning": "the model of learn.url fails, turns were set aside, or they wait for calls",
    "embedding": "the model of recall.model gives no vectors, so recall goes by words alone",
    "disk": "the disk of the store is nearly full",
    "shelf": "the disk for packed tables is full or fails, so they stay in memory",
    "memory": "the node is near its memory limit, or refuses writes because of it",
    "certificate": "the certificate for clients ends soon, or has ended",
    "replication_paused": "changes of other members wait until the node has memory for them",
    "keyring": "the key ring cannot be written, so a new key is lost at the next start",
    "secret_file": "every user of the machine can read the file of the operator's API key or of "
    "the key ring",
})  # fmt: skip


def find_problems(node: NodeParts) -> Iterator[Finding]:
    """Yield a finding for each problem that a node has now."""
    yield from _store_findings(node)
    yield from _membership_findings(node)
    yield from _member_findings(node)
    yield from _version_findings(node)
    yield from _quarantine_findings(node)
    yield from budget_findings(node.memory.engine)
    yield from erasure_findings(node.runtime)
    yield from shard_findings(node.shards, node.memory.now_us())
    yield from catch_up_findings(node.shard_catch_up)
    yield from node.judges.findings()
    yield from node.learners.findings()
    yield from _embedding_findings(node)
    yield from _clock_findings(node)
    yield from _machine_findings(node)


def _quarantine_findings(node: NodeParts) -> Iterator[Finding]:
    rescuer = node.memory.services.rescuer
    if count := rescuer.waiting():
        remedy = "see them with crdtmem rescue list; then run crdtmem rescue apply, or discard"
        if rescuer.is_held_back:
            remedy = f"they wait for the rescue of another member's writes: {remedy}"
        elif rescuer.is_running:
            remedy = "none yet: the node rescues them once all members have evicted its former id"
        words = f"{count} acknowledged transactions are quarantined, so no read shows them"
        yield Finding("quarantined", WARNING, words, remedy)


def _embedding_findings(node: NodeParts) -> Iterator[Finding]:
    """Yield a finding if the model fails. ``/readyz`` is public, so it quotes no service."""
    if failure := node.memory.recall_indexer.health.failure:
        status = re.search(r"status ([45]\d\d)", failure)
        cause = f" (its service answers {status[1]})" if status else ""
        yield Finding(
            "embedding", WARNING, f"the embedding model fails{cause}: recall goes by words alone",
            "see the cause in the node's log, and the settings recall.*; "
            "the facts are embedded once the model works",
        )  # fmt: skip


def not_ready(node: NodeParts) -> list[str]:
    """Return the reasons for which a node should get no traffic; empty if it is ready."""
    runtime, engine = node.runtime, node.memory.engine
    reasons = []
    if node.stopping.is_set():
        reasons.append("the node is stopping")
    elif engine.departure.refuses_writes:
        reasons.append("the node retires from the cluster")
    if runtime.defect is not None:
        reasons.append(str(runtime.defect))
    if runtime.broken is not None:
        reasons.append(f"the store fails: {runtime.broken.message}")
    if engine.replica.halted:
        reasons.append(f"the node may not write: {engine.replica.halted}")
    if node.settings.isolated:
        reasons.append("the node is isolated")
    elif node.meshing.is_excluded:
        reasons.append("the node was excluded from the cluster")
    elif node.meshing.is_evicted:
        reasons.append("the node was evicted from the cluster")
    elif not engine.epoch.is_member:
        reasons.append("no member has admitted the node yet")
    elif node.earlier_cluster_at:
        reasons.append("the node has founded a second cluster")
    elif engine.membership.state_wait.is_waiting or not node.health.catch_up.done:
        reasons.append("the node is catching up with its peers")
    return reasons


def _store_findings(node: NodeParts) -> Iterator[Finding]:
    runtime, replica = node.runtime, node.memory.engine.replica
    if runtime.defect is not None:
        yield Finding("defect", CRITICAL, str(runtime.defect), "start the node again")
    yield from writing_findings(runtime)
    # A short-lived node that returns after its eviction takes a new id within moments.
    rejoins = node.settings.short_lived and node.memory.engine.membership.is_evicted
    if replica.halted and not (rejoins or node.memory.engine.departure.ends_process):
        yield Finding(
            "halted", CRITICAL, f"the node may not write: {replica.halted}",
            "start the node again: it continues under a new replica id",
        )  # fmt: skip


def _membership_findings(node: NodeParts) -> Iterator[Finding]:
    engine, driver = node.memory.engine, node.meshing.driver
    if node.settings.isolated:
        yield Finding(
            "isolated", WARNING, "the node is isolated: it connects to no other node",
            "start it without --isolated to connect it to the cluster",
        )  # fmt: skip
    elif node.meshing.is_excluded:
        key_path = node_key_path(node.settings)
        yield Finding(
            "not_admitted", CRITICAL, "the members have excluded this node from the cluster",
            "if it may come back, export what only it holds, start it with an empty disk, "
            + (f"without its former key pair ({key_path}), " if key_path else "")
            + "and with a copy of the present key ring",
        )  # fmt: skip
    elif node.meshing.is_evicted:
        yield Finding(
            "not_admitted", CRITICAL,
            "the members have evicted this node, and exchanged the key ring since",
            "if it may come back, start it with a copy of the present key ring",
        )  # fmt: skip
    elif address := node.earlier_cluster_at:
        yield Finding(
            "not_admitted", CRITICAL,
            f"this node has founded a second cluster: the one at {address} has its key ring",
            f"export what was written here, and start it on an empty disk with --join {address}",
        )  # fmt: skip
    elif not engine.epoch.is_member and _is_admission_overdue(node):
        cause, remedy = node.meshing.admission_diagnosis()
        words = f"no member has admitted this node yet: {cause}"
        # Behind a router, or without UDP, the first contact takes several time-outs.
        is_late = elapsed_us() - node.started_at_us > _DEAD_US
        yield Finding("not_admitted", CRITICAL if is_late else WARNING, words, remedy)
    if driver is not None and driver.closed and not node.stopping.is_set():
        yield Finding("mesh", CRITICAL, "the mesh has stopped", "start the node again")
    for alarm in engine.membership.evictions.disputes:
        yield Finding(
            "eviction", WARNING, alarm.message,
            "repeat crdtmem evict on the side that stays, with --force if its members are no "
            "majority",
            alarm.name,
        )  # fmt: skip
    if node.meshing.ring_file_error:
        yield Finding(
            "keyring", WARNING, node.meshing.ring_file_error,
            "let the node write the key ring's file and its folder",
        )  # fmt: skip


def _is_admission_overdue(node: NodeParts) -> bool:
    """Return whether a node has waited too long; the memory that arrives holds its admission."""
    if elapsed_us() - node.started_at_us <= _ADMISSION_US or node.health.links.is_receiving():
        return False
    met_us = [one.since_us for one in node.meshing.liveness().values() if one.state is State.ALIVE]
    return not met_us or max(met_us) > 2 * _ADMISSION_US


def _member_findings(node: NodeParts) -> Iterator[Finding]:
    if node.meshing.is_excluded or node.meshing.is_evicted:
        return  # The members refuse this node, so their silence is no sign of a failure.
    runs_for_us = elapsed_us() - node.started_at_us
    rows = members_of(node)
    yield from _duplicate_name_findings(rows)
    if not node.settings.isolated:
        yield from node.health.links.findings(rows)
        yield from node.health.regions.findings(rows, elapsed_us())
        yield from history_findings(node, _lasting_presence(rows))
    for row in rows:
        if row["here"] or not row["member"] or _awaits_automatic_eviction(node, row):
            continue
        name = row["node"] or row["replica"]
        if row["replaced_by"]:
            yield Finding(
                "member_replaced", WARNING,
                f"{name} is a new member, {row['replaced_by']}, and its former one, "
                f"{row['replica']}, still counts in every majority",
                f"if the former disk is gone for good: crdtmem evict {name}", row["replica"],
            )  # fmt: skip
            continue
        is_silent = row["state"] in ("dead", "unknown") and not node.settings.isolated
        silent_us = row["since_us"] if is_silent else 0
        is_unheard = row["state"] == "unknown" and not row["heard_by"]
        if silent_us > _DEAD_US and is_unheard and runs_for_us - silent_us < _START_US:
            yield Finding(
                "member_dead", CRITICAL,
                f"{name} has not answered since this node started, {span_text(runs_for_us)} ago",
                "start it, or correct the address, the key ring or the cluster name of this node; "
                f"if it is lost for good: crdtmem evict {name}", name,
            )  # fmt: skip
            continue
        if silent_us > _DEAD_US:
            yield Finding(
                "member_dead", CRITICAL,
                f"{name} has not answered for {span_text(silent_us)}",
                f"start it again; if it is lost for good: crdtmem evict {name}", name,
            )  # fmt: skip
            continue
        if row["state"] == "left" and (row["since_us"] or 0) > _STOPPED_US:
            yield Finding(
                "member_stopped", WARNING,
                f"{name} was stopped {span_text(row['since_us'])} ago, and still counts in every "
                "majority",
                f"start it again; if it is not to come back: crdtmem evict {name}", name,
            )  # fmt: skip
            continue
        yield from node.health.links.lag_finding(row)


def _awaits_automatic_eviction(node: NodeParts, row: dict[str, Any]) -> bool:
    """Return whether a short-lived member is gone, and the cluster is not late in handling that."""
    settings = node.settings
    patience_us = 2 * (settings.evict_after_ms * 1_000 + _DEAD_US)
    if row["away"]:
        patience_us += settings.remove_after_ms * 1_000
    return bool(row["short_lived"] and row["state"] != "alive" and row["since_us"] < patience_us)


def _lasting_presence(rows: list[dict[str, Any]]) -> dict[int, bool]:
    """Return for each member whether it answers, or is away too briefly for an alarm.

    A restart then neither raises nor ends an alarm about the history. A replaced member is left
    out: its disk is gone.
    """
    patience_us = {"dead": _DEAD_US, "unknown": _DEAD_US, "left": _STOPPED_US}
    return {
        int(row["replica"], 16): row["state"] not in patience_us
        or row["since_us"] <= patience_us[row["state"]]
        for row in rows
        if row["here"] or (row["member"] and not row["replaced_by"])
    }


def _duplicate_name_findings(rows: list[dict[str, Any]]) -> Iterator[Finding]:
    """Yield a finding for each name that several running members have.

    A node that was started again on an empty disk is two members at one address for a moment.
    """
    found: dict[str, dict[str, str]] = {}
    for row in rows:
        is_near = row["here"] or row["heard_by"] in (PROBES, CONNECTION)
        if row["state"] == "alive" and is_near and row["member"] and row["node"]:
            address = row["address"] or "an unknown address"
            found.setdefault(row["node"], {})[address] = row["replica"]
    for name, namesakes in found.items():
        if len(namesakes) > 1:
            named = " and ".join(f"{one} at {at}" for at, one in sorted(namesakes.items()))
            yield Finding(
                "name_twice", WARNING, f"{len(namesakes)} members are called {name}: {named}",
                "give each a node_name of its own, and start it again", name,
            )  # fmt: skip


def _version_findings(node: NodeParts) -> Iterator[Finding]:
    engine = node.memory.engine
    for member in engine.epoch.lacking():
        name = member.name
        if is_unsupported(member) and member.cluster_id == engine.epoch.cluster_id:
            words = f"{name} runs a version before {PREVIOUS_RELEASE}, which this node refuses"
            yield Finding("member_older", CRITICAL, words, THROUGH_PREVIOUS_RELEASE, name)
        elif engine.epoch.is_upgraded:
            words = f"{name} is refused: it runs an older version than the upgraded cluster"
            yield Finding("member_older", CRITICAL, words, "upgrade it; its writes are kept", name)
        else:
            words = f"{name} runs an older version than this node"
            remedy = "upgrade it, or evict it if it is gone for good"
            yield Finding("member_older", WARNING, words, remedy, name)


def _clock_findings(node: NodeParts) -> Iterator[Finding]:
    skew = node.memory.engine.skew
    rows = members_of(node) if skew.beyond else []
    names = {int(row["replica"], 16): row["node"] or row["replica"] for row in rows}
    # All nodes give a clock the same name, so that their alarms about it are one alert.
    far = {names.get(replica, f"{replica:016x}"): us for replica, us in skew.beyond.items()}
    if far and skew.is_disputed:
        named = ", ".join(sorted(far))
        apart_s = (max(far.values()) - min(far.values())) / 1e6
        yield Finding(
            "clock_skew", WARNING,
            f"clocks are {apart_s:.3f} s apart, and no majority shows which are wrong: {named}",
            "let NTP or chrony set the clocks of these machines", named,
        )  # fmt: skip
        return
    for name, offset_us in sorted(far.items()):
        yield Finding(
            "clock_skew", WARNING,
            f"the clock of {name} is {offset_us / 1e6:+.3f} s off the median",
            "let NTP or chrony set the clock of that machine", name,
        )  # fmt: skip


def _machine_findings(node: NodeParts) -> Iterator[Finding]:
    yield from disk_findings(node.health.disk)
    yield from shelf_findings(node.memory.engine.state.packing.shelf)
    yield from secret_findings(node.settings)
    yield from certificate_findings(node.health.certificate, now_us())
    admission: dict[str, Any] = node.admission.status()
    limit = admission["memory_bytes_limit"]
    share = _MEMORY_CLEARED if "memory" in node.health.board.standing else _MEMORY_WARNING
    if admission["writes_refused"] or (limit and admission["memory_bytes"] > share * limit):
        yield Finding(
            "memory", CRITICAL if admission["writes_refused"] else WARNING,
            f"the node takes {admission['memory_bytes'] >> 20} MiB of {limit >> 20} MiB"
            + (
                "; new writes are refused" if admission["writes_refused"]
                else "; beyond 85 % new writes are refused"
            ),
            "raise admission.memory_bytes, or delete values that are not needed",
        )  # fmt: skip
    if waiting := node.memory.engine.sync.intake.waiting:
        yield Finding(
            "replication_paused", CRITICAL,
            f"{waiting} changes of other members wait until this node has memory for them",
            "give the node more memory and raise admission.memory_bytes, or delete values that are "
            "not needed, on any member",
        )  # fmt: skip
